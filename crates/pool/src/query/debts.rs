//! Reads regions' debts, the tokens charged beyond what their part of a bucket held, as other regions see
//! them.
//!
//! A region's bucket goes below zero through usage that is charged afterwards, or requests admitted ahead of
//! their lease. The region then requests tokens and reports the debt. Granted tokens pay it off, and the rest
//! stays on its lease record, where other regions read it. A region may owe up to its *overdraft*. Beyond
//! that, its debt makes the others deny requests that their own share does not cover.
//!
//! A token bucket's debt shrinks as the bucket refills. A quota's stays until the region updates it or the
//! window ends.
//!
//! Permits (concurrency slots) have no debts, but regions may hold more of them than a lowered limit allows.
//! That excess counts as a debt, so that the other regions do not use their reserves.

use super::slots::SlotViewpoint;
use crate::Pool;
use crate::allocate::rate;
use crate::capacity::PoolCapacity;
use crate::entry::RegionId;
use crate::ledger::Ledger;
use crate::record::LeaseRecord;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;

/// The debt of other regions that the pool's level does not cover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UncoveredDebt {
    pub tokens: Tokens,
    /// The rate at which refill pays the debt off.
    pub rate: Rate,
    /// The time until the debt is gone.
    pub lasts: Micros,
}

impl Pool {
    /// The part of a region's reported debt that remains at `raft_time`.
    #[must_use]
    pub fn debt_of(&self, region: RegionId, bucket: BucketId, raft_time: Micros) -> Tokens {
        let Some((capacity, ledger)) = self.in_debt(bucket, raft_time) else { return Tokens::ZERO };
        ledger.record(region).map_or(Tokens::ZERO, |record| record.debt_at(raft_time, &capacity).0)
    }

    /// The debt of regions other than `me` that exceeds both their overdrafts and the pool's tokens. `None`
    /// if there is none.
    #[must_use]
    pub fn uncovered_debt(&self, me: RegionId, bucket: BucketId, raft_time: Micros) -> Option<UncoveredDebt> {
        if let Some(policy) = self.ledgers.policy_of(bucket).filter(|policy| self.leases_permits(*policy)) {
            return self.excess_permits(me, (policy, bucket), raft_time);
        }
        let (capacity, ledger) = self.in_debt(bucket, raft_time)?;
        if let Some(slots) = SlotViewpoint::of(self, &capacity, &ledger, me) {
            return slots.uncovered_debt();
        }
        let others = ledger.records.iter().filter(|record| record.region != me && record.has_debt());
        let beyond_overdraft = |record: &LeaseRecord| {
            let (tokens, rate) = record.debt_at(raft_time, &capacity);
            let overdraft = self.limits.reserve(&capacity, record.region).overdraft;
            (tokens > overdraft).then_some((tokens - overdraft, rate))
        };
        let debt =
            others.filter_map(beyond_overdraft).fold(UncoveredDebt::default(), |all, (tokens, rate)| {
                UncoveredDebt { tokens: all.tokens + tokens, rate: all.rate + rate, ..all }
            });
        let tokens = debt.tokens - ledger.level.tokens;
        if !debt.tokens.is_positive() || tokens <= self.tokens_returning_for_debts(&ledger) {
            return None;
        }
        let refilled = debt.rate.time_for(tokens).unwrap_or(Micros::MAX);
        let window = self.ledgers.window(bucket).zip(self.cluster.time(raft_time));
        let lasts = window.map_or(refilled, |(window, cluster_time)| (window.end - cluster_time).or_zero());
        Some(UncoveredDebt { tokens, lasts, ..debt })
    }

    /// The part of its reserve that a region must not use, because the others' permits leave no room for it.
    fn excess_permits(
        &self,
        me: RegionId,
        (policy, bucket): (u32, BucketId),
        raft_time: Micros,
    ) -> Option<UncoveredDebt> {
        let capacity = self.capacity(policy, bucket, raft_time)?;
        let is_overdrawn = |ledger: &Ledger| ledger.free(&capacity).1 < Tokens::ZERO;
        // Time only frees permits, so most ledgers need not be copied and advanced.
        self.ledgers.buckets.get(&bucket).filter(|stored| is_overdrawn(stored))?;
        let ledger = Some(self.ledgers.at(&self.limits.policies, &capacity, bucket, raft_time))
            .filter(is_overdrawn)?;
        let reserve = |region| self.limits.reserve(&capacity, region).burst;
        let in_use = |record: &LeaseRecord| record.burst.min(record.need.wanted());
        let holders =
            || ledger.records.iter().filter(|r| r.region != me && r.state.live && in_use(r).is_positive());
        let held: Tokens = holders().map(|record| in_use(record) + reserve(record.region)).sum();
        let tokens = (held + reserve(me) - capacity.division.burst).min(reserve(me));
        let lasts = holders().map(|record| record.expires - ledger.at).min()?;
        tokens.is_positive().then_some(UncoveredDebt { tokens, lasts, ..UncoveredDebt::default() })
    }

    /// The unspent tokens that other regions are about to return to pay the debts. A region's store gives
    /// them up before its lease record shows that, so the debt must not also count against what it has left.
    fn tokens_returning_for_debts(&self, ledger: &Ledger) -> Tokens {
        if ledger.records.iter().any(|record| record.has_debt() && !rate::has_recent_request(ledger, record))
        {
            return Tokens::ZERO;
        }
        let holders = ledger.records.iter().filter(|r| !r.has_debt() && !self.cluster.is_silent(r));
        holders.map(LeaseRecord::unspent).sum()
    }

    /// A bucket's ledger, if a region has reported a debt. Refill or a larger reserve may have paid it.
    fn in_debt(&self, bucket: BucketId, raft_time: Micros) -> Option<(PoolCapacity<'_>, Ledger)> {
        let stored = self.ledgers.buckets.get(&bucket).filter(|ledger| ledger.has_debt())?;
        self.ledger_at(stored.policy, bucket, raft_time)
    }
}
