//! Decides when a region reports its *debt* to the pool: tokens that it has charged beyond what its bucket
//! held. The pool covers what it can, and other regions deduct the rest from what they consider remaining.

use super::types::BorrowerInput;

/// Growth of a debt is reported once it exceeds this percentage of the limit.
const REPORT_PERCENT: i64 = 5;

/// Whether a debt has begun, grown or ended since the last report. False while waiting requests still expect
/// tokens from other regions (`awaits_returns`), since a report would cancel the request for those tokens.
pub(super) fn must_report(state: &BorrowerInput<'_>, awaits_returns: bool) -> bool {
    if awaits_returns && state.waiting() > state.level.or_zero() {
        return false;
    }
    let (debt, reported) = (state.debt(), state.pool.debt_of(state.region, state.bucket, state.raft_time()));
    let limit = state.pool.whole(state.policy, state.bucket).unwrap_or_default();
    debt > reported + limit.percent(REPORT_PERCENT) || debt.is_positive() != reported.is_positive()
}

/// Whether the debt that the pool has on record exceeds the real one by a token or more, as after a refund.
pub(super) fn is_overstated(state: &BorrowerInput<'_>) -> bool {
    state.debt() + state.scale().one() <= state.pool.debt_of(state.region, state.bucket, state.raft_time())
}

/// Whether the real debt exceeds the one on record by half a token or more. Other regions deduct the recorded
/// debt from their `remaining`.
pub(super) fn is_understated(state: &BorrowerInput<'_>) -> bool {
    (state.debt() - state.pool.debt_of(state.region, state.bucket, state.raft_time())).percent(200)
        >= state.scale().one()
}
