//! What only older logs and clusters of mixed versions need: timed leases of token buckets and of quotas, and
//! loans of reserve. Recorded logs of each release pin its results, so change nothing here.

pub(super) mod contention;
mod fair_share;
mod free;
pub(super) mod loans;
pub(super) mod rate;
pub(super) mod window;

use self::loans::ReserveLoan;
use super::entry::LendReserve;
use super::members::MemberPhase;
use super::state::PoolState;
use crate::quota::lease_times::LOAN_LENGTH;

/// Records the loan that comes with a valid lease request.
pub(super) fn lend(state: &mut PoolState, LendReserve { request, rate, seen_term, until }: &LendReserve) {
    let is_newer = state.record(request.bucket, request.region).is_none_or(|record| {
        record.epoch != request.epoch && request.epoch == state.members.epoch(request.region).0
            || request.seq > record.seq
    });
    let until = (*until).min(state.raft_time + LOAN_LENGTH);
    let is_wanted = state.buckets.contains_key(&request.bucket)
        && state.members.phase(request.region) == MemberPhase::Active;
    if is_newer && is_wanted && *seen_term == state.term && until > state.raft_time {
        let rate = rate.or_zero().min(state.policies.reserved_of(request.policy, request.region).0);
        let (region, policy, term) = (request.region, request.policy, state.term);
        // Advance first, so that the loan does not refill the pool retroactively.
        state.advance_one(request.bucket);
        state.loans.put(request.bucket, ReserveLoan { region, policy, rate, until, term, kept_until: until });
    }
}
