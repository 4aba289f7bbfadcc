//! Passes refunds that overflow the region's bucket on to the pool.

use super::state::BorrowerState;
use super::types::{LeasePlan, Situation};
use crate::quota::amount::{Micros, Tokens};

/// Plans a lease request that only delivers refunds, unless there is a plan already. The region keeps its
/// lease.
///
/// A refund overflows the bucket if its tokens came from another region or an expired lease. Quotas drop
/// such refunds, which may belong to the previous window.
pub(super) fn extend_plan(
    state: &BorrowerState,
    s: &Situation<'_>,
    plan: Option<LeasePlan>,
) -> Option<LeasePlan> {
    if plan.is_some() || !are_pending(state, s) {
        return plan;
    }
    let lease = state.live_lease(s.now);
    let (hold_burst, hold_rate) = lease.map_or_else(Default::default, |lease| (lease.burst, lease.rate));
    let largest_cost = state.largest_cost(s);
    let demand = state.demand.rate(s.now, largest_cost);
    // Without `want`, the pool would offer a smaller lease, and installing that destroys tokens.
    Some(LeasePlan { hold_burst, hold_rate, demand, want: hold_burst, largest_cost, ..LeasePlan::default() })
}

/// Whether the region has refunds that the pool would accept.
pub(super) fn are_pending(state: &BorrowerState, s: &Situation<'_>) -> bool {
    state.refunded.is_positive() && s.pool.tracks_debts()
}

/// The shortfall to report. A negative shortfall delivers refunded tokens to the pool.
pub(super) fn take_shortfall(state: &mut BorrowerState, shortfall: Tokens) -> Tokens {
    if shortfall.is_positive() { shortfall } else { -std::mem::take(&mut state.refunded) }
}

/// The earliest time to deliver pending refunds.
pub(super) fn due_at(state: &BorrowerState) -> Option<Micros> {
    state.refunded.is_positive().then(|| state.next_request.max(state.next_check))
}
