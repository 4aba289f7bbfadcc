//! Applies [resets](crate::pool::resets).

use crate::pool::Pool;
use crate::pool::capacity::PoolCapacity;
use crate::pool::entry::{Applied, ResetBucket, ResetRefusal, TakeReset};
use crate::pool::members::{Member, MemberPhase};
use crate::pool::resets::RESET_TEXT_MAX;
use crate::pool::state::BUCKETS_MAX;
use crate::quota::amount::Tokens;

impl Pool {
    pub(super) fn reset_bucket(
        &mut self,
        reset: &ResetBucket,
        applied: &mut Applied,
    ) -> Result<u64, ResetRefusal> {
        let ResetBucket { policy, bucket, by, reason } = reset;
        if by.len() > RESET_TEXT_MAX || reason.len() > RESET_TEXT_MAX {
            return Err(ResetRefusal::TooLong);
        }
        let slot = self.policies.slot(*policy).ok_or(ResetRefusal::NoLimit)?;
        if slot.policy().is_some_and(|policy| policy.period().is_some()) {
            // Quotas are reset through `SetBucket`.
            return Err(ResetRefusal::NoLimit);
        }
        let own = self.layouts.capacity(self.customers.book(), slot, *bucket, || None);
        let capacity = own.or_else(|| slot.capacity()).ok_or(ResetRefusal::NoLimit)?;
        let capacity = PoolCapacity { liveness: Some(&self.liveness), ..capacity };
        if !self.resets.has_room(*bucket, self.raft_time, |policy| self.policies.slot(policy).is_some()) {
            return Err(ResetRefusal::TooMany);
        }
        if capacity.division.pooled {
            if self.buckets.len() >= BUCKETS_MAX && !self.buckets.contains_key(bucket) {
                return Err(ResetRefusal::TooMany);
            }
            let ledger = self.buckets.get_or_insert_with(*bucket, || slot.new_ledger(&capacity));
            let ledger = ledger.ok_or(ResetRefusal::TooMany)?;
            if ledger.policy != *policy {
                return Err(ResetRefusal::NoLimit);
            }
            ledger.advance(&capacity, self.raft_time);
            if ledger.frozen {
                return Err(ResetRefusal::Frozen);
            }
            let pushed = ledger.reset(&capacity);
            applied.records.extend(pushed.into_iter().map(|region| (region, *bucket)));
        }
        let present = self.members.all().filter(|member| member.phase != MemberPhase::Removed);
        let share = |member: Member| {
            let lease = self.record(*bucket, member.id).filter(|record| record.stays_in().is_some());
            let leased = lease.map_or(Tokens::ZERO, |record| record.burst);
            (member.id, self.reserve(*policy, *bucket, member.id).cap() + leased)
        };
        let pending = present.map(share).filter(|(_, share)| share.is_positive()).collect();
        Ok(self.resets.add(reset, pending, self.raft_time))
    }

    pub(super) fn take_reset(&mut self, take: &TakeReset, applied: &mut Applied) {
        let stale_epoch = take.epoch != self.members.epoch(take.region).0;
        if stale_epoch || self.members.phase(take.region) == MemberPhase::Removed {
            return;
        }
        self.resets.take(take);
        applied.acknowledged = true;
    }
}
