//! A customer's windows: those of its anchor, and the bridge from one anchor to the next.

use super::{Customer, Terms};
use crate::bugs::{Bug, planted};
use crate::quota::amount::Micros;
use crate::quota::calendar::Window;
use crate::quota::limit::Period;
use crate::quota::policy::Policy;
use crate::quota::zone::NOTICE;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// No window of a calendar is longer than this part of its shortest: a month has 28 to 31 days.
const LONGEST_PERCENT: i64 = 112;

/// Joins a policy's windows before and after a change of anchor, so that no day gets a second quota.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Bridge {
    policy: Arc<str>,
    period: Period,
    /// The first is the window that ran at the change. The last begins as it would have, and lasts until the
    /// new anchor's next day. A region that has yet to hear of the change thus has the same bucket.
    windows: Vec<Window>,
}

impl Bridge {
    fn end(&self) -> Micros {
        self.windows.last().map_or(Micros::ZERO, |window| window.end)
    }
}

impl Customer {
    /// A customer with the terms of one that the book lacks.
    #[must_use]
    pub fn unknown(name: &str) -> Self {
        Self { name: name.into(), ..Self::default() }
    }

    /// The customer with new `terms`, from cluster time `now`. If the anchor changes, the `running` policies
    /// keep their running window, and all others follow it at once.
    #[must_use]
    pub fn changed<'a>(
        &self,
        terms: Option<Terms>,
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

    /// Until when a change of anchor shapes its windows, if one does.
    #[must_use]
    pub fn bridged_until(&self) -> Option<Micros> {
        self.bridges.iter().map(|bridge| bridge.end() + NOTICE).max()
    }

    /// Whether its windows may differ from the calendar's.
    #[must_use]
    pub fn has_own_windows(&self) -> bool {
        self.anchor().is_some() || !self.bridges.is_empty()
    }

    #[must_use]
    pub fn anchor(&self) -> Option<Micros> {
        self.terms.as_ref()?.anchor
    }

    pub(super) fn window_at(&self, policy: &Policy, wall: Micros) -> Option<Window> {
        let period = policy.period()?;
        let bridge =
            self.bridges.iter().find(|bridge| (&bridge.policy, bridge.period) == (&policy.name, period));
        let mut bridged = bridge.into_iter().flat_map(|bridge| &bridge.windows);
        if let Some(window) = bridged.find(|window| wall < window.end) {
            return Some(*window);
        }
        match (self.anchor().filter(|_| period.follows_anchors()), policy.zone()) {
            (Some(anchor), Some(zone)) => Some(zone.window_from(period, anchor, wall)),
            (Some(anchor), None) => Some(period.window_from(anchor, wall)),
            (None, _) => policy.window_at(wall),
        }
    }

    fn bridge_to(&self, next: &Self, policy: &Policy, now: Micros) -> Option<Bridge> {
        let period = policy.period().filter(|period| period.follows_anchors())?;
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
