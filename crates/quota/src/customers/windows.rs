//! A customer's windows: those of its anchor, and the bridge from one anchor to the next.

use super::{Customer, CustomerTerms};
use crate::amount::Micros;
use crate::calendar::Window;
use crate::limit::{Period, Unit};
use crate::policy::Policy;
use crate::zone::NOTICE;
use quorate_bugs::{Bug, planted};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The longest calendar window, in percent of the shortest of its period: a month has 28 to 31 days.
const LONGEST_PERCENT: i64 = 112;
/// How many windows before a restart stay known, for the receipts and counts that are still on their way.
const ENDED_WINDOWS_KEPT: usize = 8;
/// A window that ended longer before the restart than this is forgotten.
const ENDED_WINDOW_MEMORY: Micros = Micros::seconds(86_400);

/// Joins a policy's windows before and after a change of anchor, so that no day gets a second quota.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Bridge {
    policy: Arc<str>,
    period: Period,
    /// The windows that span the change. The first was running at the change. The last starts where it would
    /// have under the old anchor, and lasts until the new anchor's next boundary, so a region that has yet to
    /// hear of the change uses the same bucket.
    ///
    /// After a customer's restart, the last window begins at the restart, and the one before is cut short.
    windows: Vec<Window>,
}

impl Bridge {
    fn end(&self) -> Micros {
        self.windows.last().map_or(Micros::ZERO, |window| window.end)
    }
}

impl Customer {
    /// An unregistered customer, which has a name and no terms.
    #[must_use]
    pub fn unknown(name: &str) -> Self {
        Self { name: name.into(), ..Self::default() }
    }

    /// The customer with new `terms`, from cluster time `now`. If the anchor changes, the `running` policies
    /// keep their running window, and all others follow it at once.
    #[must_use]
    pub fn changed<'a>(
        &self,
        terms: Option<CustomerTerms>,
        running: impl Iterator<Item = &'a Policy>,
        now: Micros,
    ) -> Self {
        let mut next = Self { name: self.name.clone(), revision: self.revision, terms, bridges: Vec::new() };
        next.bridges = match next.anchor() == self.anchor() {
            true => self.bridges.iter().filter(|bridge| now < bridge.end() + NOTICE).cloned().collect(),
            false if planted(Bug::AnchorAtOnce) => Vec::new(),
            false => running.filter_map(|policy| self.bridge_to(&next, policy, now)).collect(),
        };
        next
    }

    /// The customer with its calendar windows ended at the whole second `at`, and anchored there. `None` if
    /// it is not registered, or if a window has begun in this second, whose bucket the new one would share.
    #[must_use]
    pub fn restarted<'a>(&self, policies: impl Iterator<Item = &'a Policy>, at: Micros) -> Option<Self> {
        let terms = CustomerTerms { anchor: Some(at), ..self.terms.clone()? };
        let next = Self { terms: Some(terms), revision: self.revision, ..Self::unknown(&self.name) };
        let on_calendar =
            policies.filter(|policy| policy.window_period().is_some_and(Period::follows_anchors));
        let bridges = on_calendar.map(|policy| self.cut_over_to(&next, policy, at)).collect::<Option<_>>()?;
        Some(Self { bridges, ..next })
    }

    /// The customer after cluster time was set back to `now`: without the bridges that begin later, which
    /// would leave it no running window. `None` if it has no such bridge.
    #[must_use]
    pub fn set_back(&self, now: Micros) -> Option<Self> {
        let has_begun = |bridge: &&Bridge| bridge.windows.first().is_some_and(|first| first.start <= now);
        let bridges: Vec<Bridge> = self.bridges.iter().filter(has_begun).cloned().collect();
        (bridges.len() < self.bridges.len()).then(|| Self { bridges, ..self.clone() })
    }

    /// The time until which a change of anchor affects the customer's windows, if any does.
    #[must_use]
    pub fn bridged_until(&self) -> Option<Micros> {
        self.bridges.iter().map(|bridge| bridge.end() + NOTICE).max()
    }

    /// Whether the customer's windows may differ from the calendar's.
    #[must_use]
    pub fn has_own_windows(&self) -> bool {
        self.anchor().is_some() || !self.bridges.is_empty()
    }

    #[must_use]
    pub fn anchor(&self) -> Option<Micros> {
        self.terms.as_ref()?.anchor
    }

    /// The windows of the policy's bridge, oldest first.
    pub(super) fn bridged(&self, policy: &Policy) -> impl Iterator<Item = Window> {
        let is_its =
            |bridge: &&Bridge| bridge.policy == policy.name && Some(bridge.period) == policy.window_period();
        self.bridges.iter().find(is_its).into_iter().flat_map(|bridge| &bridge.windows).copied()
    }

    /// The window of the policy's quota that contains `wall`, by this customer's anchor.
    #[must_use]
    pub fn window_at(&self, policy: &Policy, wall: Micros) -> Option<Window> {
        let period = policy.window_period()?;
        if let Some(window) = self.bridged(policy).find(|window| wall < window.end) {
            return Some(window);
        }
        match (self.anchor().filter(|_| period.follows_anchors()), policy.zone()) {
            (Some(anchor), Some(zone)) => Some(zone.window_from(period, anchor, wall)),
            (Some(anchor), None) => Some(period.window_from(anchor, wall)),
            (None, _) => policy.window_at(wall),
        }
    }

    /// The end of the customer's billing period that contains `wall`. The period is a month if one of the
    /// `policies` counts months, and otherwise the longest of their windows, preferring calendar windows.
    #[must_use]
    pub fn period_end<'a>(&self, policies: impl Iterator<Item = &'a Policy>, wall: Micros) -> Option<Micros> {
        let periods = policies.filter_map(|policy| Some((policy, policy.window_period()?)));
        let (policy, _) =
            periods.filter(|(_, period)| *period != Period::Never).max_by_key(|(of, period)| {
                let is_month = *period == Period::Calendar(Unit::Month);
                (is_month, period.follows_anchors(), period.shortest(), of.meter.is_none())
            })?;
        Some(self.window_at(policy, wall)?.end)
    }

    fn cut_over_to(&self, next: &Self, policy: &Policy, at: Micros) -> Option<Bridge> {
        let running = self.window_at(policy, at).filter(|running| running.start < at)?;
        let previous = |window: &Window| {
            let previous = self.window_at(policy, window.start - Micros(1))?;
            (previous.end == window.start && at < previous.end + ENDED_WINDOW_MEMORY).then_some(previous)
        };
        let ended = std::iter::successors(Some(Window { end: at, ..running }), previous);
        let mut windows: Vec<Window> = ended.take(ENDED_WINDOWS_KEPT).collect();
        windows.reverse();
        windows.push(Window { start: at, end: next.window_at(policy, at)?.end });
        Some(Bridge { policy: Arc::clone(&policy.name), period: policy.window_period()?, windows })
    }

    fn bridge_to(&self, next: &Self, policy: &Policy, now: Micros) -> Option<Bridge> {
        let period = policy.window_period().filter(|period| period.follows_anchors())?;
        let (running, last) = (self.window_at(policy, now - NOTICE)?, self.window_at(policy, now + NOTICE)?);
        let following = self.window_at(policy, last.end)?;
        // `following` may be a bridge, which repeated changes must not lengthen again and again.
        let usual_end = following.end.min(last.end + period.shortest().percent(LONGEST_PERCENT));
        let end = next.window_at(policy, usual_end - Micros(1))?.end;
        let mut windows = vec![running, last, Window { start: last.end, end }];
        windows.dedup();
        Some(Bridge { policy: Arc::clone(&policy.name), period, windows })
    }
}
