//! Code that is needed only for the Raft logs, snapshots and running quota windows of earlier releases. Tests
//! replay recorded logs of each release and compare the results, so do not change its behaviour.

pub(super) mod caps;
pub(super) mod contention;
pub(super) mod declared;
mod fair_share;
mod free;
mod levels;
pub(super) mod loans;
pub(super) mod ops;
pub(super) mod peaks;
pub(super) mod rate;
mod records;
mod resets;
pub(super) mod timed;
pub(super) mod window;

use self::loans::{LOAN_LENGTH, ReserveLoan};
use super::Pool;
use super::entry::LendReserve;
use super::members::MemberPhase;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;

impl Pool {
    /// Whether any lease may still rely, after `raft_time`, on rate that a region has lent from its reserve.
    /// Such a lease must keep its fixed expiry.
    #[must_use]
    pub fn has_loans(&self, raft_time: Micros) -> bool {
        self.limits.loans.is_any_running(raft_time)
    }

    /// Brings one bucket's ledger up to the current Raft time, unless the bucket is a quota's.
    fn advance_one(&mut self, bucket: BucketId) {
        let start = self.ledgers.window(bucket).map(|window| window.start);
        let Some(ledger) = self.ledgers.buckets.get_mut(&bucket) else { return };
        let capacity = self.limits.capacity(&self.cluster, ledger.policy, bucket, start);
        if let Some(capacity) = capacity.filter(|capacity| !capacity.windowed) {
            ledger.advance(&capacity, self.cluster.raft_time);
        }
    }

    /// Records the rate that a region lends to the pool from its reserve, along with a lease request.
    fn lend_reserve(&mut self, LendReserve { request, rate, seen_term, until }: &LendReserve) {
        if self.cluster.has_liveness_leases() || self.valid_window(request, None).is_err() {
            return;
        }
        let is_newer = self.record(request.bucket, request.region).is_none_or(|record| {
            record.epoch != request.epoch && request.epoch == self.cluster.members.epoch(request.region).0
                || request.seq > record.seq
        });
        let until = (*until).min(self.cluster.raft_time + LOAN_LENGTH);
        let is_wanted = self.ledgers.buckets.contains_key(&request.bucket)
            && self.cluster.members.phase(request.region) == MemberPhase::Active;
        if is_newer && is_wanted && *seen_term == self.cluster.term && until > self.cluster.raft_time {
            let rate = rate.or_zero().min(self.limits.policies.reserved_of(request.policy, request.region).0);
            let (region, policy, term) = (request.region, request.policy, self.cluster.term);
            // Advance first, so that the loan does not refill the pool retroactively.
            self.advance_one(request.bucket);
            self.limits
                .loans
                .put(request.bucket, ReserveLoan { region, policy, rate, until, term, kept_until: until });
        }
    }
}
