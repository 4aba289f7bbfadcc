//! What only older logs need: timed leases of token buckets and of quotas, and loans of reserve.
//! Recorded logs of each release pin its results, so change nothing here.

pub(super) mod contention;
mod fair_share;
mod free;
pub(super) mod loans;
pub(super) mod peaks;
pub(super) mod rate;
pub(super) mod window;
use self::loans::{LOAN_LENGTH, ReserveLoan};
use super::Pool;
use super::entry::LendReserve;
use super::members::MemberPhase;
use crate::quota::amount::Micros;

impl Pool {
    /// Whether a loan may back a lease after `raft_time`. Such a lease must not come to stay.
    #[must_use]
    pub fn has_loans(&self, raft_time: Micros) -> bool {
        self.loans.is_any_running(raft_time)
    }

    /// Records the loan that comes with a valid lease request.
    pub(super) fn lend_reserve(&mut self, LendReserve { request, rate, seen_term, until }: &LendReserve) {
        let is_newer = self.record(request.bucket, request.region).is_none_or(|record| {
            record.epoch != request.epoch && request.epoch == self.members.epoch(request.region).0
                || request.seq > record.seq
        });
        let until = (*until).min(self.raft_time + LOAN_LENGTH);
        let is_wanted = self.buckets.contains_key(&request.bucket)
            && self.members.phase(request.region) == MemberPhase::Active;
        if is_newer && is_wanted && *seen_term == self.term && until > self.raft_time {
            let rate = rate.or_zero().min(self.policies.reserved_of(request.policy, request.region).0);
            let (region, policy, term) = (request.region, request.policy, self.term);
            // Advance first, so that the loan does not refill the pool retroactively.
            self.advance_one(request.bucket);
            self.loans
                .put(request.bucket, ReserveLoan { region, policy, rate, until, term, kept_until: until });
        }
    }
}
