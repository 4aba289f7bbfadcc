//! Quota windows: which window a ledger belongs to.
//!
//! A bucket's id includes its window (see [`window_bucket`](quorate_quota::matching::window_bucket)), so each
//! window has its own ledger. The pool refuses requests for a window that is not open, whatever the region's
//! clock says. It evicts the ledgers of ended windows.
//!
//! A *ledger* records which region holds how much of one bucket's pool. A *reserve* is the part of a bucket's
//! limit that a region may spend without asking the pool. *Cluster time* is the wall-clock time that a
//! majority of the regions' clocks has reached.

use super::capacity::PoolCapacity;
use super::ledger::Ledger;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::calendar::Window;
use quorate_quota::policy::Policy;
use serde::{Deserialize, Serialize};

/// A region may start a window this long before the pool does.
const EARLY_START_MAX: Micros = Micros::seconds(1);
/// The longest that a window can be, in percent of the shortest window of its period. This includes the
/// stretched window when a customer's window start (anchor) changes.
pub(super) const WINDOW_MAX_PERCENT: i64 = 250;

/// A window that has a ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LedgerWindow {
    pub(super) window: Window,
    /// The pool's share of the quota when `rebase` last adjusted the ledger.
    pub(super) pool: Tokens,
}

impl LedgerWindow {
    /// Adjusts the ledger's tokens by as much as the pool's share of the quota has changed, even to below
    /// zero: spent tokens stay spent. The stores treat the regions' buckets likewise.
    pub(super) fn rebase(&mut self, capacity: &PoolCapacity<'_>, ledger: &mut Ledger) {
        if !capacity.windowed {
            return;
        }
        ledger.level.tokens += capacity.burst - std::mem::replace(&mut self.pool, capacity.burst);
        for record in &mut ledger.records {
            let reserve = capacity.share_of(record.region).burst;
            ledger.level.tokens -= record.cap_returned_before_loss(reserve);
            if capacity.has_layout() {
                record.rebase_balance_on_reserve(reserve);
            }
        }
    }
}

/// The latest start of a window that a region may be using at this cluster time.
pub(super) fn latest_usable_window_start(cluster_time: Micros) -> Micros {
    cluster_time + EARLY_START_MAX
}

/// The time by which every window of the quota that a region may be using at `cluster_time` has ended.
pub(super) fn last_end(policy: &Policy, cluster_time: Micros) -> Option<Micros> {
    let (period, start) = (policy.period()?, latest_usable_window_start(cluster_time));
    let end = policy.window_at(start)?.end;
    let may_have_anchors = policy.plans.is_some() && period.follows_anchors();
    Some(if may_have_anchors { start + period.shortest().percent(WINDOW_MAX_PERCENT) } else { end })
}

/// Whether the pool accepts requests for the window at this cluster time.
pub(super) fn is_open(window: Window, cluster_time: Micros) -> bool {
    window.start <= cluster_time + EARLY_START_MAX
        && (window.end > cluster_time || planted(Bug::EndedWindowAccepted))
}

/// The quota windows to which a former share, layout or quota still applies. It is serialized as one time,
/// with the largest value standing for `Unsettled`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "Micros", into = "Micros")]
pub enum WindowsUntil {
    /// The windows that start before this cluster time.
    Before(Micros),
    /// All windows, since a region may still use the former value.
    Unsettled,
}

impl WindowsUntil {
    #[must_use]
    pub fn concerns(self, window: Window) -> bool {
        Self::Before(window.start) < self
    }
}

impl From<Micros> for WindowsUntil {
    fn from(before: Micros) -> Self {
        if before == Micros::MAX { Self::Unsettled } else { Self::Before(before) }
    }
}

impl From<WindowsUntil> for Micros {
    fn from(until: WindowsUntil) -> Self {
        if let WindowsUntil::Before(time) = until { time } else { Self::MAX }
    }
}
