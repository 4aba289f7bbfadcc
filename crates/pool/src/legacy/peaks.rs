//! Limits what each region and the pool get when an earlier release changes a quota during a running window.
//! It records the largest share that each has had, its *peak*. From feature level 7 on,
//! [schedules](crate::schedules) take over once such windows have ended.
//!
//! The *holders* of a window are the pool and the regions, and their *holdings* are the shares that they
//! actually get. The pool does not know what a region has spent, so it presumes that each holder has spent
//! the most that it ever had. A change therefore picks holdings that are as close to the new division as two
//! rules allow:
//!
//! - They are at least the holdings of every earlier quota that is not larger. So a raise distributes its
//!   difference, and a restored quota has its former holdings again.
//! - They are at most the holdings of every earlier quota that is larger.
//!
//! Take any run of consecutive versions. The holdings of its largest quota cover all others in the run, so
//! together they admit at most that quota. If only the size changes, the holdings equal the division.

use super::caps::{QuotaBeforeChange, WindowCaps, is_running};
use crate::allocate::offer::max_min;
use crate::entry::RegionId;
use crate::policies::Policies;
use crate::policies::slot::PolicySlot;
use crate::windows::latest_usable_window_start;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::limit::Amount;
use quorate_quota::policy::{Division, Layout, Policy, Share};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;

/// From this feature level on, the pool records each holder's largest share. Below it, a change that moves
/// shares leaves each holder its smallest share until the window ends.
pub(crate) const RECORDS_PEAKS: u32 = 6;

/// The most successive reductions of one quota that are recorded. After one more, no share can grow until the
/// window ends.
const STEPS_MAX: usize = 64;

/// The quotas that have changed during a running window, by policy id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Peaks(BTreeMap<u32, PeakHistory>);

/// The shares that pool and regions have had of one quota during its running windows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PeakHistory {
    /// The history concerns windows that start before this cluster time. `Micros::MAX` until the change
    /// settles.
    before: Micros,
    /// The shares under each size of the quota, from the largest down to the one in force. Empty if some
    /// change went unrecorded.
    steps: Vec<PeakHoldings>,
}

/// The shares of the pool and the regions under one size of a quota.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct PeakHoldings {
    /// The quota with its overshoot. The holders have at most this in all.
    whole: Tokens,
    /// The pool's part, and then each region's.
    parts: Vec<Tokens>,
}

impl PeakHoldings {
    fn of(division: &Division) -> Self {
        let reserves = || division.shares.iter().map(Share::cap);
        let rest = division.burst + division.overshoot() - reserves().sum();
        let pool = if division.pooled { rest } else { Tokens::ZERO };
        Self { whole: pool + reserves().sum(), parts: once(pool).chain(reserves()).collect() }
    }

    fn part(&self, holder: usize) -> Tokens {
        self.parts.get(holder).copied().unwrap_or_default()
    }

    fn covers(&self, other: &Self) -> bool {
        other.parts.iter().enumerate().all(|(holder, part)| *part <= self.part(holder))
    }

    /// Grows these shares towards `target`, but not past `ceiling`. The pool comes first, because it serves
    /// every region.
    fn grown(mut self, target: &Self, ceiling: Option<&Self>) -> Self {
        self.parts.resize(self.parts.len().max(target.parts.len()), Tokens::ZERO);
        let room = |(holder, part): (usize, &Tokens)| {
            let most = ceiling.map_or(Tokens::MAX, |ceiling| ceiling.part(holder));
            (target.part(holder).min(most) - *part).or_zero().floor()
        };
        let mut rooms = self.parts.iter().enumerate().map(room);
        let spare = (target.whole - self.parts.iter().copied().sum()).or_zero().floor();
        let for_pool = rooms.next().unwrap_or(0).min(spare);
        let for_regions = max_min(spare.saturating_sub(for_pool), rooms);
        for (part, more) in self.parts.iter_mut().zip(once(for_pool).chain(for_regions)) {
            *part += Tokens::whole(more);
        }
        Self { whole: target.whole, ..self }
    }
}

impl PeakHistory {
    const UNRECORDED: Self = Self { before: Micros::MAX, steps: Vec::new() };

    /// Records a change to `division`. Returns whether every holder gets all of its share.
    fn step(&mut self, division: &Division) -> bool {
        let target = PeakHoldings::of(division);
        let larger = self.steps.iter().take_while(|step| step.whole > target.whole).count();
        if larger >= STEPS_MAX {
            *self = Self::UNRECORDED;
            return false;
        }
        let floor = self.steps.drain(larger..).next().unwrap_or_default();
        let next = floor.grown(&target, self.steps.last());
        let is_whole = next.covers(&target);
        self.steps.push(next);
        is_whole
    }
}

impl Peaks {
    /// Forgets an uncapped quota's past shares, if `layout` gives every holder at least as much. Returns the
    /// largest quota on record, or `None` if the past shares are still needed.
    pub(super) fn hand_over(&mut self, slot: &PolicySlot, layout: &Layout) -> Option<u64> {
        let (policy, now) = slot.policy().zip(slot.division())?;
        let Some(history) = self.0.get(&slot.id) else { return Some(0) };
        let quota_of = |step: &PeakHoldings| {
            let quota = step.whole.mul_div(now.burst.0.max(1), (now.burst + now.overshoot()).0.max(1));
            let quota = policy.scale.count(quota).unsigned_abs();
            let whole = PeakHoldings::of(
                &layout.divide(&policy.limit.resized(Amount::Quota(quota), policy.mode)?, policy.scale)?,
            );
            // The layouts of a sized policy have a record of their own.
            (policy.is_sized() || whole.covers(step)).then_some(quota)
        };
        let quotas: Vec<u64> = history.steps.iter().map(quota_of).collect::<Option<_>>()?;
        self.0.remove(&slot.id);
        Some(quotas.into_iter().max().unwrap_or(0))
    }

    /// Whether the quota's past shares are all recorded, so that its caps can be computed from them.
    pub(crate) fn is_recorded(&self, policy: u32) -> bool {
        self.0.get(&policy).is_some_and(|history| !history.steps.is_empty())
    }

    /// The largest share that the region has had of the quota, with the cluster time before which the
    /// affected windows start.
    pub(crate) fn largest_share(&self, policy: u32, region: RegionId) -> Option<(Micros, Tokens)> {
        let history = self.0.get(&policy)?;
        Some((history.before, history.steps.first()?.part(usize::from(region.0).saturating_add(1))))
    }

    /// Gives the pool and each region their whole share, if the quota's change has settled. The record of
    /// earlier shares stays, so that a later change does not hand the same tokens out again.
    pub(crate) fn give_back(&mut self, policy: u32, windows: &mut WindowCaps, policies: &Policies) {
        let is_settled = windows.capped_before(policy).is_some_and(|before| before != Micros::MAX);
        let Some((_, division)) = policies.quota(policy).filter(|_| is_settled) else { return };
        let whole = PeakHoldings::of(division);
        let Some(history) = self.0.get_mut(&policy).filter(|history| !history.steps.is_empty()) else {
            self.0.remove(&policy);
            return windows.lift_caps(policy);
        };
        for step in &mut history.steps {
            let holders = 0..step.parts.len().max(whole.parts.len());
            step.parts = holders.map(|holder| step.part(holder).max(whole.part(holder))).collect();
        }
        windows.replace_caps(policy, division.shares.clone(), whole.part(0));
    }

    /// Notes that holders of these quotas may have had more in a running window than the record shows.
    pub(crate) fn distrust(&mut self, policies: impl Iterator<Item = u32>) {
        self.0.extend(policies.map(|id| (id, PeakHistory::UNRECORDED)));
    }

    /// Records a change of policies or members at cluster time `now`. Returns the quotas whose running
    /// windows need caps.
    pub(crate) fn after_change(
        &mut self,
        mut before: Vec<QuotaBeforeChange>,
        windows: &mut WindowCaps,
        policies: &Policies,
        now: Option<Micros>,
    ) -> Vec<QuotaBeforeChange> {
        let were_quotas: BTreeSet<u32> = before.iter().map(|quota| quota.id).collect();
        let returned = self.0.keys().copied().filter(|id| !were_quotas.contains(id));
        for id in returned.collect::<Vec<_>>() {
            let Some((policy, division)) = policies.quota(id) else { continue };
            self.close_ended(id, policy, windows, now);
            if let Some(history) = self.0.get_mut(&id).filter(|history| !history.steps.is_empty()) {
                history.before = Micros::MAX;
                history.step(division);
                windows.extend_caps(id);
            }
        }
        before.retain(|quota| quota.has_other_division(policies));
        before.retain(|quota| self.needs_caps(quota, windows, policies, now));
        before
    }

    /// Records the change of one quota. Returns whether its running windows need caps.
    fn needs_caps(
        &mut self,
        was: &QuotaBeforeChange,
        windows: &mut WindowCaps,
        policies: &Policies,
        now: Option<Micros>,
    ) -> bool {
        self.close_ended(was.id, &was.policy, windows, now);
        let is_capped = windows.capped_before(was.id).is_some();
        let history = self.0.entry(was.id).or_insert_with(|| match is_capped {
            true => PeakHistory::UNRECORDED,
            false => PeakHistory { before: Micros::MAX, steps: vec![PeakHoldings::of(&was.division)] },
        });
        history.before = Micros::MAX;
        let Some((policy, division)) = policies.quota(was.id) else { return true };
        if history.steps.is_empty() {
            return *policy == *was.policy || !policy.divides_like(&was.policy);
        }
        !history.step(division) || is_capped || division.pooled != was.division.pooled
    }

    /// Forgets a capped quota's past shares if its capped windows have ended. If they are about to end, marks
    /// the record as incomplete: a region may just have begun the next window, with shares that it does not
    /// show.
    fn close_ended(&mut self, id: u32, policy: &Policy, windows: &mut WindowCaps, now: Option<Micros>) {
        let Some(before) = windows.capped_before(id).filter(|before| *before != Micros::MAX) else { return };
        if now.is_some_and(|now| !is_running(policy, before, now)) {
            self.0.remove(&id);
            windows.lift_caps(id);
        } else if now.is_none_or(|now| !is_running(policy, before, latest_usable_window_start(now))) {
            self.distrust(once(id));
        }
    }

    /// Caps each recorded quota at the shares that were picked for its latest change.
    pub(crate) fn set_caps(&self, windows: &mut WindowCaps, policies: &Policies) {
        for (id, history) in &self.0 {
            let Some((held, (_, division))) = history.steps.last().zip(policies.quota(*id)) else { continue };
            let capped = |(share, holder): (&Share, usize)| {
                share.capped_by(&Share { burst: held.part(holder), ..Share::default() })
            };
            let pool = held.part(0).min(PeakHoldings::of(division).part(0));
            windows.replace_caps(*id, division.shares.iter().zip(1..).map(capped).collect(), pool);
        }
    }

    /// For each quota whose change has settled, restricts its past shares to the windows that have begun by
    /// `cluster_time`.
    pub(crate) fn note_settled(&mut self, policies: &Policies, cluster_time: Option<Micros>) {
        self.0.retain(|id, history| {
            let Some(slot) = policies.slot(*id) else { return false };
            if let Some(now) = cluster_time.filter(|_| history.before == Micros::MAX && slot.is_settled()) {
                history.before = latest_usable_window_start(now) + Micros(1);
            }
            true
        });
    }

    /// Forgets the past shares that concern no running window. Keeps those of a policy without windows, which
    /// may become a quota again.
    pub(crate) fn drop_ended(&mut self, policies: &Policies, cluster_time: Micros) {
        self.0.retain(|id, history| {
            policies.quota(*id).is_none_or(|(policy, _)| is_running(policy, history.before, cluster_time))
        });
    }
}
