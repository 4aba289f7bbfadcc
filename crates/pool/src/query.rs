//! Read-only queries of the pool. A *ledger* is the pool's state of one bucket. Queries bring a copy of it up
//! to date, so reading never changes the pool.

pub(super) mod allotments;
mod away;
pub(super) mod balance;
pub(super) mod customers;
mod dated;
pub(super) mod debts;
mod histories;
pub(super) mod keeping;
pub(super) mod leases;
mod moved;
pub(super) mod preview;
pub(super) mod reach;
pub(super) mod repayments;
pub(super) mod schedules;
pub(super) mod slots;
pub(super) mod statements;
pub(super) mod turns;
mod values;
pub(super) mod views;
pub(super) mod withheld;
pub(super) mod withheld_of_plans;

use super::Pool;
use super::capacity::{KnownCapacity, PoolCapacity};
use super::ledger::Ledger;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;

impl Pool {
    /// The rate and burst that a bucket's pool has to lease. For a quota's bucket without a ledger, that of
    /// the window that runs at `raft_time`.
    pub(super) fn capacity(&self, id: u32, bucket: BucketId, raft_time: Micros) -> Option<PoolCapacity<'_>> {
        self.capacity_knowing(id, bucket, raft_time, KnownCapacity::default())
    }

    /// Like `capacity`, but uses what the caller has already worked out (`known`).
    fn capacity_knowing<'a>(
        &'a self,
        id: u32,
        bucket: BucketId,
        raft_time: Micros,
        known: KnownCapacity<'a>,
    ) -> Option<PoolCapacity<'a>> {
        let start = self.ledgers.window(bucket).map(|window| window.start).or(known.start).or_else(|| {
            let quota = self.limits.policies.policy(id).filter(|policy| policy.period().is_some())?;
            Some(self.customers().window_at(quota, bucket, self.cluster.time(raft_time)?)?.start)
        });
        self.limits.capacity_knowing(&self.cluster, id, bucket, KnownCapacity { start, ..known })
    }

    /// A bucket's capacity, and a copy of its ledger as it is at `raft_time`.
    pub(super) fn ledger_at(
        &self,
        id: u32,
        bucket: BucketId,
        raft_time: Micros,
    ) -> Option<(PoolCapacity<'_>, Ledger)> {
        self.ledger_with_known_capacity(id, bucket, raft_time, KnownCapacity::default())
    }

    /// Like `ledger_at`, but uses what the caller has already worked out of the capacity (`known`).
    pub(super) fn ledger_with_known_capacity<'a>(
        &'a self,
        id: u32,
        bucket: BucketId,
        raft_time: Micros,
        known: KnownCapacity<'a>,
    ) -> Option<(PoolCapacity<'a>, Ledger)> {
        let capacity = self.capacity_knowing(id, bucket, raft_time, known)?;
        let ledger = self.ledgers.at(&self.limits.policies, &capacity, bucket, raft_time);
        Some((capacity, ledger))
    }
}
