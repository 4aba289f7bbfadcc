//! Tells the limiter of other regions' debts: tokens that they have charged beyond what their buckets held.

use quorate_clock as clock;
use quorate_pool::Pool;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_raft::{Log, PoolChanges};
use quorate_region::Region;
use quorate_region::pace::ROUND_MAX;
use quorate_store::RegionStore;
use std::collections::{BTreeSet, HashMap};

/// Copies other regions' debts from the pool to the limiter. The limiter extrapolates a token bucket's debt,
/// which refill pays steadily. A sliding limit's debt falls in steps, so it is copied again at each step.
#[derive(Debug, Default)]
pub(super) struct DebtPublisher {
    /// When each sliding limit's debt next falls, on the daemon's clock. `step_of` has the same entries by
    /// bucket.
    steps: BTreeSet<(Micros, BucketId)>,
    step_of: HashMap<BucketId, Micros>,
}

impl DebtPublisher {
    /// Publishes the debts that these `changes` concern. Call this after records or policies have changed.
    pub(super) fn follow(&mut self, region: &Region<impl Log, impl RegionStore>, changes: &PoolChanges) {
        let pool = region.pool();
        let mut publish = |bucket| self.publish(region, &pool, bucket);
        // When a region acknowledges a policy change, the pool gets what its reserve has shrunk by, which may
        // cover a debt.
        if changes.everything || changes.policies || changes.acknowledged {
            region.core().pool().debts().buckets().into_iter().for_each(&mut publish);
        }
        if changes.everything {
            pool.ledgers().buckets_in_debt().for_each(publish);
        } else {
            changes.records.iter().for_each(|(_, bucket)| publish(*bucket));
        }
    }

    /// Publishes again those debts of sliding limits that have fallen since they were last read.
    pub(super) fn renew(&mut self, region: &Region<impl Log, impl RegionStore>, now: Micros) {
        let due = self.steps.iter().take_while(|(at, _)| *at <= now).take(ROUND_MAX);
        for bucket in Vec::from_iter(due.map(|(_, bucket)| *bucket)) {
            self.publish(region, &region.pool(), bucket);
        }
    }

    fn publish(&mut self, region: &Region<impl Log, impl RegionStore>, pool: &Pool, bucket: BucketId) {
        if let Some(at) = self.step_of.remove(&bucket) {
            self.steps.remove(&(at, bucket));
        }
        let Some(me) = region.id() else { return };
        let (debts, now) = (region.core().pool().debts(), clock::now());
        let (policy, raft_time) = (pool.ledgers().policy_of(bucket), region.raft_time(pool, now));
        let debt = pool.uncovered_debt(me, bucket, raft_time);
        debts.set(bucket, debt);
        let prospect = debt.and(policy).and_then(|policy| pool.slot_prospect(policy, bucket, raft_time, me));
        if let Some((step, _)) = prospect.and_then(|prospect| prospect.elsewhere.steps().next()) {
            self.step_of.insert(bucket, now + step);
            self.steps.insert((now + step, bucket));
        }
    }
}
