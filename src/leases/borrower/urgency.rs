//! Lets a lease request skip the usual spacing when it would serve callers that are waiting.

use super::permits;
use super::state::BorrowerState;
use super::types::Situation;
use crate::quota::amount::Micros;

/// The most early lease requests of a bucket without a [`PAUSE`] in between.
const EARLY_MAX: u8 = 4;
/// A bucket that has sent no lease request for this long is not under sustained contention.
const PAUSE: Micros = Micros::millis(500);

/// Whether a lease request may go out ahead of its time. If so, counts it and ends the backoff.
pub(super) fn skips_spacing(state: &mut BorrowerState, s: &Situation<'_>) -> bool {
    if s.now >= state.last_request + PAUSE {
        state.early_requests = 0;
    }
    let is_early = s.now < state.next_request || !state.may_request_more(s.now) || state.is_in_flight();
    let skips =
        is_early && s.now >= state.next_check && state.early_requests < EARLY_MAX && is_urgent(state, s);
    if skips {
        (state.early_requests, state.gap) = (state.early_requests.saturating_add(1), Micros::ZERO);
    }
    skips
}

/// Whether a lease request should go out at once. It may supersede one that can bring nothing.
fn is_urgent(state: &BorrowerState, s: &Situation<'_>) -> bool {
    let is_blocked = state.in_flight.is_some_and(|request| request.void || !request.wants_no_more);
    if is_blocked || s.pool.period(s.policy).is_some() {
        return false;
    }
    if s.pool.leases_permits(s.policy) {
        return permits::is_urgent(state, s);
    }
    let lacks = s.lacks();
    lacks.is_positive() && s.pool.free(s.policy, s.bucket, s.raft_time_at_apply()) >= lacks
}
