//! Tracks how long a store is still recovering from an outage, and what this daemon has admitted meanwhile.
//!
//! The *store* is the region's Redis, or its in-memory substitute. The *backlog* holds the costs that were
//! admitted while the store was down.

use super::deferred_cost::LimitRefill;
use crate::lock;
use crate::policy::active::ActivePolicy;
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_store::Store;
use quorate_store::maps::BucketMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

/// How long recovery lasts after the store has lost its data. In that time the lost leases end, and usual
/// limits refill.
const AFTER_LOSS: Micros = Micros::seconds(60);
/// Within this time after a data loss, a region has told the pool of the loss and can lease again.
const REPORTED_WITHIN: Micros = Micros::seconds(5);
/// How long recovery lasts after the backlog was last sent. In that time the leases arrive that pay for the
/// backlog's costs.
const AFTER_BACKLOG: Micros = Micros::seconds(5);
/// The most buckets in each of the two maps (`young` and `old`) of recently admitted tokens.
const GENERATION_MAX: usize = 50_000;

/// Tracks the recovery after an outage or data loss of the store. Times are on the daemon's clock.
#[derive(Default)]
pub struct StoreRecovery {
    loss_until: AtomicI64,
    backlog_until: AtomicI64,
    spent: Mutex<RecentSpending>,
}

/// What this daemon has admitted during outages and recoveries. It forgets the buckets used longest ago.
#[derive(Default)]
struct RecentSpending {
    young: BucketMap<(Tokens, Micros)>,
    old: BucketMap<(Tokens, Micros)>,
}

impl RecentSpending {
    /// The tokens that this daemon has admitted of the bucket, less what the `refill` has offset since.
    fn of(&self, bucket: &BucketId, refill: LimitRefill) -> Tokens {
        let known = self.young.get(bucket).or_else(|| self.old.get(bucket));
        known.map_or(Tokens::ZERO, |&(spent, since)| {
            LimitRefill { since, ..refill }.leaves(spent, refill.since)
        })
    }

    fn add(&mut self, bucket: BucketId, refill: LimitRefill, cost: Tokens) {
        let spent = self.of(&bucket, refill) + cost;
        if self.young.len() >= GENERATION_MAX {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(bucket, (spent, refill.since));
    }
}

impl StoreRecovery {
    /// Notes that the backlog is being sent, which extends the recovery by `AFTER_BACKLOG`.
    pub fn note_backlog(&self, store: &impl Store) {
        self.backlog_until.store((clock::now() + AFTER_BACKLOG).0, Relaxed);
        self.read_last_loss(store);
    }

    fn read_last_loss(&self, store: &impl Store) {
        self.loss_until.store(store.emptied_at().map_or(0, |at| (at + AFTER_LOSS).0), Relaxed);
    }

    /// Whether the store may still show the effects of an outage.
    pub fn is_under_way(&self, store: &impl Store) -> bool {
        self.read_last_loss(store);
        self.follows_loss() || clock::now().0 < self.backlog_until.load(Relaxed)
    }

    /// Whether the store has lost its data within the last `AFTER_LOSS`.
    pub fn follows_loss(&self) -> bool {
        clock::now().0 < self.loss_until.load(Relaxed)
    }

    /// Whether the store has lost its data so recently that the pool may not know yet.
    pub fn has_just_lost(&self) -> bool {
        self.follows_loss()
            && clock::now() < Micros(self.loss_until.load(Relaxed)) - AFTER_LOSS + REPORTED_WITHIN
    }

    pub fn count(&self, policy: &ActivePolicy, bucket: BucketId, cost: Tokens) {
        lock(&self.spent).add(bucket, LimitRefill::of(policy, clock::now()), cost);
    }

    /// After a recent data loss, reserves the `cost` in this daemon's in-memory count of admitted tokens.
    /// `None` if there was no such loss, or if the cost would take that count over the limit.
    pub fn set_aside(
        &self,
        policy: &ActivePolicy,
        bucket: BucketId,
        cost: Tokens,
    ) -> Option<ReservedCost<'_>> {
        let (mut spent, refill) = (lock(&self.spent), LimitRefill::of(policy, clock::now()));
        if !self.follows_loss()
            || spent.of(&bucket, refill) + cost.max(policy.policy.scale.one()) > refill.cap
        {
            return None;
        }
        spent.add(bucket, refill, cost);
        Some(ReservedCost { spent: &self.spent, bucket, refill, cost })
    }
}

/// A cost that is reserved in this daemon's count of admitted tokens until this guard is dropped. It keeps
/// concurrent requests from counting on the same tokens.
pub struct ReservedCost<'a> {
    spent: &'a Mutex<RecentSpending>,
    bucket: BucketId,
    refill: LimitRefill,
    cost: Tokens,
}

impl Drop for ReservedCost<'_> {
    fn drop(&mut self) {
        lock(self.spent).add(self.bucket, LimitRefill { since: clock::now(), ..self.refill }, -self.cost);
    }
}
