//! Scheduled changes to one customer's *terms*: its plan, anchor (billing date), suspension and own limits.
//!
//! A change sets some of these fields, now or later, and permanently or until an end time. A *running* change
//! has begun and will be reverted. The *lasting* terms are those without the running changes. If two changes
//! set the same field, the one that was made later wins:
//!
//! | the later one is | the earlier one |
//! | --- | --- |
//! | immediate and permanent | loses the field |
//! | running | is hidden until the later one ends. If due meanwhile, it sets the value to revert to. |
//! | due, and permanent | loses the field if it is running, and otherwise still takes effect when due |

use super::{CustomerTerms, Plan};
use crate::amount::Micros;
use crate::limit::Amount;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most scheduled changes of one customer.
pub const SCHEDULED_MAX: usize = 16;

/// A field of [`CustomerTerms`] with its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Setting {
    Plan(Plan),
    Anchor(Option<Micros>),
    Suspended(bool),
    /// The customer's own limit under this policy.
    Limit(Arc<str>, Option<Amount>),
}

impl Setting {
    /// A key that identifies the field which this setting sets. Settings are sorted by it.
    fn field(&self) -> (u8, &str) {
        match self {
            Self::Plan(_) => (0, ""),
            Self::Anchor(_) => (1, ""),
            Self::Suspended(_) => (2, ""),
            Self::Limit(policy, _) => (3, policy),
        }
    }

    /// Whether one of the `settings` is for the same field as this setting.
    #[must_use]
    pub fn is_among(&self, settings: &[Self]) -> bool {
        settings.iter().any(|other| other.field() == self.field())
    }

    /// This setting's field, with the value that it has in `terms`.
    #[must_use]
    pub fn value_in(&self, terms: &CustomerTerms) -> Self {
        match self {
            Self::Plan(_) => Self::Plan(terms.plan.clone()),
            Self::Anchor(_) => Self::Anchor(terms.anchor),
            Self::Suspended(_) => Self::Suspended(terms.is_suspended),
            Self::Limit(policy, _) => {
                let own = terms.limits.iter().find(|(name, _)| name == policy);
                Self::Limit(Arc::clone(policy), own.map(|(_, amount)| *amount))
            }
        }
    }

    pub fn apply(&self, terms: &mut CustomerTerms) {
        match self {
            Self::Plan(plan) => terms.plan.clone_from(plan),
            Self::Anchor(anchor) => terms.anchor = *anchor,
            Self::Suspended(is_suspended) => terms.is_suspended = *is_suspended,
            Self::Limit(policy, amount) => {
                let others = terms.limits.iter().filter(|(name, _)| name != policy).cloned();
                let own = amount.map(|amount| (Arc::clone(policy), amount));
                terms.limits = BTreeMap::from_iter(others.chain(own)).into_iter().collect();
            }
        }
    }
}

impl CustomerTerms {
    /// These terms as a list of settings, limited to the fields that differ from `before` or occur in
    /// `named`.
    #[must_use]
    pub fn settings(&self, before: &Self, named: &[Setting]) -> Vec<Setting> {
        let limits = self.limits.iter().chain(&before.limits);
        let limits = limits.map(|(policy, _)| Setting::Limit(Arc::clone(policy), None));
        let all = [Setting::Plan(None), Setting::Anchor(None), Setting::Suspended(false)].into_iter();
        let changed = all.chain(limits).filter(|field| field.value_in(self) != field.value_in(before));
        sorted(changed.chain(named.iter().cloned()).map(|field| field.value_in(self)).collect())
    }
}

/// Sorts the settings by field, and keeps only the first for each field.
fn sorted(mut settings: Vec<Setting>) -> Vec<Setting> {
    settings.sort_by(|a, b| a.field().cmp(&b.field()));
    settings.dedup_by(|a, b| a.field() == b.field());
    settings
}

/// A change of a customer's terms with a start, an end, or both. The times are cluster times.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledChange {
    /// The change's number, or 0 until the pool has assigned one.
    pub id: u64,
    /// When the change begins. `None` once it has begun and only waits to be reverted.
    pub at: Option<Micros>,
    /// When the change is reverted. `None` if it is permanent.
    pub until: Option<Micros>,
    /// Whether the change's next time (`at`, else `until`) is the end of the customer's current billing
    /// period. Restarting that period early brings the time forward.
    pub awaits_period_end: bool,
    /// The fields to set, in the order of [`CustomerTerms::settings`].
    pub settings: Vec<Setting>,
}

impl ScheduledChange {
    /// When the change next begins or ends.
    #[must_use]
    pub fn due(&self) -> Micros {
        self.at.or(self.until).unwrap_or_default()
    }

    /// Whether the change has begun, and waits to be reverted.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.at.is_none()
    }

    /// Whether both changes have the same times and settings.
    fn is_like(&self, other: &Self) -> bool {
        (self.at, self.until, &self.settings) == (other.at, other.until, &other.settings)
    }
}

/// One customer's scheduled changes: those that have yet to begin or to be reverted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scheduled {
    /// The changes, in the order in which they were made.
    changes: Vec<ScheduledChange>,
    /// The permanent values of the fields that temporary changes currently override.
    hidden: Vec<Setting>,
}

impl Scheduled {
    /// Builds a schedule from `changes`, in this order, and applies the running ones to the lasting `terms`.
    #[must_use]
    pub fn of(changes: Vec<ScheduledChange>, terms: &mut CustomerTerms) -> Self {
        let mut scheduled = Self { changes, hidden: Vec::new() };
        *terms = scheduled.apply_running(std::mem::take(terms));
        scheduled
    }

    /// The scheduled changes, in the order in which they were made.
    #[must_use]
    pub fn changes(&self) -> &[ScheduledChange] {
        &self.changes
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// When the next change begins or ends.
    #[must_use]
    pub fn due(&self) -> Option<Micros> {
        self.changes.iter().map(ScheduledChange::due).min()
    }

    /// The names of the plans that these changes will give the customer, or revert it to.
    pub fn plans(&self) -> impl Iterator<Item = &Arc<str>> {
        let settings = self.changes.iter().flat_map(|change| &change.settings).chain(&self.hidden);
        settings.filter_map(|setting| if let Setting::Plan(plan) = setting { plan.as_ref() } else { None })
    }

    /// The customer's permanent terms: `terms` with all temporary changes reverted.
    #[must_use]
    pub fn lasting(&self, terms: &CustomerTerms) -> CustomerTerms {
        let mut lasting = terms.clone();
        self.hidden.iter().for_each(|setting| setting.apply(&mut lasting));
        lasting
    }

    /// What the schedule `next` has dropped from this one: each affected change, with only its dropped
    /// settings.
    pub fn lost_in<'a>(&'a self, next: &'a Self) -> impl Iterator<Item = ScheduledChange> + 'a {
        self.changes.iter().filter_map(|change| {
            let (mut lost, kept) = (change.clone(), next.changes.iter().find(|kept| kept.id == change.id));
            lost.settings.retain(|setting| kept.is_none_or(|kept| !kept.settings.contains(setting)));
            (!lost.settings.is_empty()).then_some(lost)
        })
    }

    /// The values that the fields of change `id` will have just after it is reverted. `None` if it has no
    /// end, or another change supersedes it first.
    #[must_use]
    pub fn after_end_of(&self, id: u64, terms: &CustomerTerms) -> Option<Vec<Setting>> {
        let (mut future, mut terms) = (self.clone(), terms.clone());
        let until = self.changes.iter().find(|change| change.id == id)?.until?;
        let mut steps = std::iter::from_fn(|| future.step(&mut terms, until));
        let ended = steps.find(|made| made.id == id && made.is_running())?;
        Some(ended.settings.iter().map(|field| field.value_in(&terms)).collect())
    }

    /// Removes the fields of `settings` from all scheduled changes. Call this when they are set immediately
    /// and permanently.
    pub fn overrule(&mut self, settings: &[Setting]) {
        for change in &mut self.changes {
            change.settings.retain(|own| !own.is_among(settings));
        }
        self.tidy();
    }

    /// Adds a change, and applies it to `terms` at once unless it has a start time (`at`). Adding the same
    /// change again has no effect.
    pub fn add(&mut self, change: ScheduledChange, terms: &mut CustomerTerms) {
        let meets = |old: &&ScheduledChange| old.settings.iter().any(|own| own.is_among(&change.settings));
        if self.changes.iter().rfind(meets).is_some_and(|last| last.is_like(&change)) {
            return;
        }
        let lasting = self.lasting(terms);
        for old in &mut self.changes {
            let both_run = old.is_running() && change.is_running();
            let is_covered =
                (old.at, old.until) == (change.at, change.until) || both_run && old.until <= change.until;
            // If the new change sets the same value, its end replaces the old change's end, even if it is
            // earlier.
            old.settings.retain(|own| {
                !(is_covered && own.is_among(&change.settings) || both_run && change.settings.contains(own))
            });
        }
        self.changes.push(change);
        *terms = self.apply_running(lasting);
    }

    /// Removes the change with this `id` from the schedule, and returns whether it existed. A running change
    /// is then never reverted.
    pub fn cancel(&mut self, id: u64, terms: &CustomerTerms) -> bool {
        let Some(index) = self.changes.iter().position(|change| change.id == id) else { return false };
        let (mut lasting, change) = (self.lasting(terms), self.changes.remove(index));
        if change.is_running() {
            self.make_lasting(index, &change.settings, &mut lasting);
        }
        self.apply_running(lasting);
        true
    }

    /// Begins or reverts the earliest change that is due by `now`. Returns the change as it was before this
    /// step.
    pub fn step(&mut self, terms: &mut CustomerTerms, now: Micros) -> Option<ScheduledChange> {
        let mut lasting = self.lasting(terms);
        // An end comes before a beginning at the same time.
        let order = |(_, change): &(usize, &mut ScheduledChange)| (change.due(), !change.is_running());
        let (index, change) = self.changes.iter_mut().enumerate().min_by_key(order)?;
        let made = (change.due() <= now).then(|| change.clone())?;
        if made.at.and(made.until).is_some() {
            (change.at, change.awaits_period_end) = (None, false);
        } else {
            self.changes.remove(index);
        }
        if made.until.is_none() {
            self.make_lasting(index, &made.settings, &mut lasting);
        }
        *terms = self.apply_running(lasting);
        Some(made)
    }

    /// Brings the changes that wait for the end of the billing period forward to `end`. Call this when a
    /// restart has ended the customer's period.
    pub fn end_period(&mut self, end: Micros) {
        for change in self.changes.iter_mut().filter(|change| change.awaits_period_end) {
            let first = if change.is_running() { &mut change.until } else { &mut change.at };
            *first = first.map(|due| due.min(end));
        }
    }

    /// Gives each change the id of the `known` change with the same times and settings, if there is one.
    pub fn recognize(&mut self, known: &Self) {
        let mut known = Vec::from_iter(&known.changes);
        for change in &mut self.changes {
            if let Some(index) = known.iter().position(|known| known.is_like(change)) {
                change.id = known.remove(index).id;
            }
        }
    }

    /// Assigns ids after `last_id` to the changes that have none yet, and returns those changes.
    pub fn number(&mut self, last_id: &mut u64) -> Vec<ScheduledChange> {
        let numbered = self.changes.iter_mut().filter(|change| change.id == 0).map(|change| {
            *last_id = last_id.saturating_add(1);
            change.id = *last_id;
            change.clone()
        });
        numbered.collect()
    }

    /// Applies `settings` to the `lasting` terms, and removes their fields from the running changes before
    /// the index `earlier`.
    fn make_lasting(&mut self, earlier: usize, settings: &[Setting], lasting: &mut CustomerTerms) {
        settings.iter().for_each(|setting| setting.apply(lasting));
        for change in self.changes.iter_mut().take(earlier).filter(|change| change.is_running()) {
            change.settings.retain(|own| !own.is_among(settings));
        }
    }

    /// Applies the running changes to the permanent terms, `lasting`, and returns the result. Saves the
    /// overridden values in `hidden`.
    fn apply_running(&mut self, mut lasting: CustomerTerms) -> CustomerTerms {
        self.hidden = sorted(self.running().map(|field| field.value_in(&lasting)).collect());
        self.running().for_each(|setting| setting.apply(&mut lasting));
        self.tidy();
        lasting
    }

    fn running(&self) -> impl Iterator<Item = &Setting> {
        self.changes.iter().filter(|change| change.is_running()).flat_map(|change| &change.settings)
    }

    /// Drops changes that have no settings left, and saved values that no running change overrides.
    fn tidy(&mut self) {
        self.changes.retain(|change| !change.settings.is_empty());
        let running = Vec::from_iter(self.running().cloned());
        self.hidden.retain(|setting| setting.is_among(&running));
    }
}
