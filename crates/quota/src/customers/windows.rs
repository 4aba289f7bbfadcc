//! Computes a customer's quota windows, which begin at its *anchor* (billing date).
//!
//! When the anchor changes, a *bridge* lists the transitional windows from the old anchor to the new one. A
//! *restart* ends the customer's current windows early, and anchors new ones at that moment.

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
/// How many windows from before a restart of the billing period are remembered, for receipts and usage counts
/// that are still in flight.
const ENDED_WINDOWS_KEPT: usize = 8;
/// When a billing period restarts, windows that ended more than this long ago are forgotten.
const ENDED_WINDOW_MEMORY: Micros = Micros::seconds(86_400);

/// One policy's transitional quota windows around a change of a customer's anchor (billing date). They ensure
/// that no day gets a second quota.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AnchorTransition {
    policy: Arc<str>,
    period: Period,
    /// The windows that span the change. The first was running at the change. The last starts where it would
    /// have under the old anchor, and lasts until the new anchor's next boundary, so a region that has yet to
    /// hear of the change uses the same bucket.
    ///
    /// After a customer's restart, the last window begins at the restart, and the one before is cut short.
    windows: Vec<Window>,
}

impl AnchorTransition {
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

    /// The customer with new `terms`, from cluster time `now`. If the anchor changes, the policies in
    /// `running` finish their current window first. All other policies follow the new anchor at once.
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
            false => running.filter_map(|policy| self.windows_for_new_anchor(&next, policy, now)).collect(),
        };
        next
    }

    /// The customer with its billing period restarted: its calendar windows end at the whole second `at`,
    /// which becomes its anchor. `None` if it is not registered. Also `None` if a window began in this same
    /// second, because the new window would share its bucket.
    #[must_use]
    pub fn restarted<'a>(&self, policies: impl Iterator<Item = &'a Policy>, at: Micros) -> Option<Self> {
        let terms = CustomerTerms { anchor: Some(at), ..self.terms.clone()? };
        let next = Self { terms: Some(terms), revision: self.revision, ..Self::unknown(&self.name) };
        let on_calendar =
            policies.filter(|policy| policy.window_period().is_some_and(Period::follows_anchors));
        let bridges =
            on_calendar.map(|policy| self.windows_for_restart(&next, policy, at)).collect::<Option<_>>()?;
        Some(Self { bridges, ..next })
    }

    /// The customer after cluster time was set back to `now`. Transitional windows (bridges) that begin later
    /// are dropped, because they would leave it without a current window. `None` if there are none to drop.
    #[must_use]
    pub fn set_back(&self, now: Micros) -> Option<Self> {
        let has_begun =
            |bridge: &&AnchorTransition| bridge.windows.first().is_some_and(|first| first.start <= now);
        let bridges: Vec<AnchorTransition> = self.bridges.iter().filter(has_begun).cloned().collect();
        (bridges.len() < self.bridges.len()).then(|| Self { bridges, ..self.clone() })
    }

    /// The time until which a change of anchor affects the customer's windows, if any does.
    #[must_use]
    pub fn anchor_transition_end(&self) -> Option<Micros> {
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

    /// The customer's transitional windows under this policy, from its last change of anchor, oldest first.
    pub(super) fn bridged(&self, policy: &Policy) -> impl Iterator<Item = Window> {
        let is_its = |bridge: &&AnchorTransition| {
            bridge.policy == policy.name && Some(bridge.period) == policy.window_period()
        };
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

    /// The transitional windows for a restart: the current window ends at `at`, and the first window of
    /// `next` begins there.
    fn windows_for_restart(&self, next: &Self, policy: &Policy, at: Micros) -> Option<AnchorTransition> {
        let running = self.window_at(policy, at).filter(|running| running.start < at)?;
        let previous = |window: &Window| {
            let previous = self.window_at(policy, window.start - Micros(1))?;
            (previous.end == window.start && at < previous.end + ENDED_WINDOW_MEMORY).then_some(previous)
        };
        let ended = std::iter::successors(Some(Window { end: at, ..running }), previous);
        let mut windows: Vec<Window> = ended.take(ENDED_WINDOWS_KEPT).collect();
        windows.reverse();
        windows.push(Window { start: at, end: next.window_at(policy, at)?.end });
        Some(AnchorTransition { policy: Arc::clone(&policy.name), period: policy.window_period()?, windows })
    }

    /// The transitional windows from this customer's anchor to that of `next`. No current window is cut
    /// short.
    fn windows_for_new_anchor(&self, next: &Self, policy: &Policy, now: Micros) -> Option<AnchorTransition> {
        let period = policy.window_period().filter(|period| period.follows_anchors())?;
        let (running, last) = (self.window_at(policy, now - NOTICE)?, self.window_at(policy, now + NOTICE)?);
        let following = self.window_at(policy, last.end)?;
        // `following` may already be a lengthened transitional window. Repeated changes must not lengthen it
        // again and again.
        let usual_end = following.end.min(last.end + period.shortest().percent(LONGEST_PERCENT));
        let end = next.window_at(policy, usual_end - Micros(1))?.end;
        let mut windows = vec![running, last, Window { start: last.end, end }];
        windows.dedup();
        Some(AnchorTransition { policy: Arc::clone(&policy.name), period, windows })
    }
}
