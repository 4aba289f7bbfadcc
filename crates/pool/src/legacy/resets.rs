//! Resets a token bucket by adding tokens, as earlier releases did. Today a reset sets the bucket's level to
//! the full limit instead.

use crate::Pool;
use crate::capacity::PoolCapacity;
use crate::entry::{Applied, RegionId, ResetBucket, ResetRefusal};
use crate::ledger::Ledger;
use crate::ledgers::BUCKETS_MAX;
use crate::legacy::loans::BucketLoans;
use crate::members::{Member, MemberPhase};
use crate::resets::RESET_TEXT_MAX;
use quorate_quota::amount::{Level, Tokens};

impl Pool {
    pub(crate) fn reset_bucket(
        &mut self,
        reset: &ResetBucket,
        applied: &mut Applied,
    ) -> Result<u64, ResetRefusal> {
        let ResetBucket { policy, bucket, by, reason } = reset;
        if by.len() > RESET_TEXT_MAX || reason.len() > RESET_TEXT_MAX {
            return Err(ResetRefusal::TooLong);
        }
        let slot = self.limits.policies.slot(*policy).ok_or(ResetRefusal::NoLimit)?;
        if slot.policy().is_some_and(|policy| policy.period().is_some()) {
            // Quotas are reset through `SetBucket`.
            return Err(ResetRefusal::NoLimit);
        }
        let capacity =
            self.limits.capacity(&self.cluster, *policy, *bucket, None).ok_or(ResetRefusal::NoLimit)?;
        let capacity = PoolCapacity { loans: BucketLoans::default(), ..capacity };
        if !self.ledgers.resets.has_room(*bucket, self.cluster.raft_time, &self.limits.policies) {
            return Err(ResetRefusal::TooMany);
        }
        if capacity.division.pooled {
            if self.ledgers.buckets.len() >= BUCKETS_MAX && !self.ledgers.buckets.contains_key(bucket) {
                return Err(ResetRefusal::TooMany);
            }
            let ledger = self.ledgers.buckets.get_or_insert_with(*bucket, || capacity.new_ledger());
            let ledger = ledger.ok_or(ResetRefusal::TooMany)?;
            if ledger.policy != *policy {
                return Err(ResetRefusal::NoLimit);
            }
            ledger.advance(&capacity, self.cluster.raft_time);
            if ledger.frozen {
                return Err(ResetRefusal::Frozen);
            }
            let pushed = ledger.reset(&capacity);
            applied.records.extend(pushed.into_iter().map(|region| (region, *bucket)));
        }
        let present = self.cluster.members.all().filter(|member| member.phase != MemberPhase::Removed);
        let share = |member: Member| {
            let lease = self.record(*bucket, member.id).filter(|record| record.tied_incarnation().is_some());
            let leased = lease.map_or(Tokens::ZERO, |record| record.burst);
            (member.id, self.reserve(*policy, *bucket, member.id).cap() + leased)
        };
        let pending = present.map(share).filter(|(_, share)| share.is_positive()).collect();
        Ok(self.ledgers.resets.add(reset, pending, self.cluster.raft_time))
    }
}

impl Ledger {
    /// Fills the pool and grants each timed lease its burst again. Returns the regions whose records changed.
    /// If a lease has no fixed expiry, its region fills it by itself, along with its reserve.
    ///
    /// An unconfirmed offer to shrink is withdrawn, because that burst is not back in the pool yet.
    fn reset(&mut self, capacity: &PoolCapacity<'_>) -> Vec<RegionId> {
        let mut pushed = Vec::new();
        self.clear_debts();
        if capacity.permits {
            // Permits become free only when their holders release them.
            return pushed;
        }
        for record in self.records.iter_mut().filter(|r| r.timed_end().is_some() && r.burst.is_positive()) {
            record.set_timed_offer(record.burst);
            record.granted += record.burst;
            record.push = record.push.saturating_add(1);
            pushed.push(record.region);
        }
        let (_, burst) = self.free(capacity);
        self.level = Level::new(burst.or_zero());
        pushed
    }
}
