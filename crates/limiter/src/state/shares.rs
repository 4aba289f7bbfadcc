//! The table of the shared buckets that this daemon has served lately, with each tenant's recent use. All of
//! this state is advisory.
//!
//! A *shared bucket* is one that priority classes (`yield`) or tenants (`fair_by`) compete for. The *member*
//! is the region's Raft node, and *replicas* are the region's other daemons. The *lease loop* is the
//! background task that leases tokens from the pool.

mod bucket;
mod overload;
mod room;
mod tenants;

pub use bucket::{LastKnownParts, ShareReport, SharedBucket};
pub use overload::Overloads;
pub use tenants::{RequestCosts, TenantRates, Totals};

use crate::lock;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::limit::TokenBucket;
use room::{ENTRIES_MAX, SharingRoom};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

const SHARDS: usize = 16;
/// A shard drops its unused buckets at most this often.
const SWEEP_EVERY: Micros = Micros::seconds(5);
/// The most buckets in one report of a replica.
const REPORTED_MAX: usize = 256;
/// The most buckets whose tenants are ranked by demand in one turn of the lease loop.
const RANKED_MAX: usize = 1_024;

/// The recently used buckets that have `yield` or `fair_by`.
#[derive(Debug, Default)]
pub struct SharedBuckets {
    shards: [Mutex<SharedBucketsShard>; SHARDS],
    room: Arc<SharingRoom>,
    /// On a replica: the buckets with counts that have yet to be sent to the member.
    unreported: Mutex<BTreeSet<BucketId>>,
    /// On a member: the `fair_by` buckets that have had requests since their tenants were last ranked by
    /// demand. Each comes with the time at which to rank them again.
    unranked: Mutex<VecDeque<(Micros, Weak<SharedBucket>)>>,
}

#[derive(Debug, Default)]
struct SharedBucketsShard {
    buckets: BTreeMap<BucketId, Arc<SharedBucket>>,
    swept_at: Micros,
}

impl SharedBuckets {
    pub fn get(&self, policy: u32, bucket: &BucketId) -> Option<Arc<SharedBucket>> {
        self.shard(bucket).buckets.get(bucket).filter(|shared| shared.policy == policy).cloned()
    }

    /// The state of a bucket with this `limit`, which is created if needed. If the table is full, new state
    /// lasts only for the one request.
    pub fn get_or_insert(&self, policy: u32, bucket: BucketId, limit: TokenBucket) -> Arc<SharedBucket> {
        let (mut shard, now) = (self.shard(&bucket), clock::now());
        if let Some(known) =
            shard.buckets.get(&bucket).filter(|known| (known.policy, known.limit) == (policy, limit))
        {
            return Arc::clone(known);
        }
        if now >= shard.swept_at + SWEEP_EVERY {
            shard.buckets.retain(|_, shared| !shared.is_unused(now));
            shard.swept_at = now;
        }
        let new = Arc::new(SharedBucket::new((policy, bucket), limit, Arc::clone(&self.room)));
        if shard.buckets.remove(&bucket).is_some() || !self.room.is_full() {
            shard.buckets.insert(bucket, Arc::clone(&new));
        }
        new
    }

    /// The buckets that are in use.
    pub fn all(&self) -> Vec<Arc<SharedBucket>> {
        let of_shard = |shard| Vec::from_iter(lock::<SharedBucketsShard>(shard).buckets.values().cloned());
        self.shards.iter().flat_map(of_shard).filter(|shared| !shared.is_unused(clock::now())).collect()
    }

    /// On a replica: notes that a bucket has counts to send to the member. Returns true if no other bucket
    /// had any.
    pub(crate) fn note_unreported(&self, bucket: BucketId) -> bool {
        let mut unreported = lock(&self.unreported);
        unreported.len() < ENTRIES_MAX && unreported.insert(bucket) && unreported.len() == 1
    }

    /// On a member: queues a bucket to have its tenants ranked by demand again.
    pub(crate) fn note_unranked(&self, shared: &Arc<SharedBucket>) {
        let mut unranked = lock(&self.unranked);
        if unranked.len() < ENTRIES_MAX {
            unranked.push_back((clock::now() + bucket::RANKING_INTERVAL, Arc::downgrade(shared)));
        } else {
            shared.clear_unranked();
        }
    }

    /// On a member: ranks the tenants of the buckets that are due. `daemons` is the number of daemons in the
    /// region.
    pub fn rank(&self, daemons: usize) {
        let (mut unranked, now) = (lock(&self.unranked), clock::now());
        let count = unranked.iter().take(RANKED_MAX).take_while(|(at, _)| *at <= now).count();
        let due = Vec::from_iter(unranked.drain(..count));
        drop(unranked);
        due.iter().filter_map(|(_, shared)| shared.upgrade()).for_each(|shared| shared.rank(daemons));
    }

    pub fn has_unreported(&self) -> bool {
        !lock(&self.unreported).is_empty()
    }

    /// On a replica: what its callers have asked for since the last call.
    pub fn take_reports(&self) -> Vec<ShareReport> {
        let mut buckets = std::mem::take(&mut *lock(&self.unreported)).into_iter();
        let find = |bucket: BucketId| self.shard(&bucket).buckets.get(&bucket).cloned();
        let reports =
            buckets.by_ref().take(REPORTED_MAX).filter_map(find).map(|of| of.take_report()).collect();
        lock(&self.unreported).extend(buckets);
        reports
    }

    fn shard(&self, bucket: &BucketId) -> MutexGuard<'_, SharedBucketsShard> {
        lock(&self.shards[usize::from(bucket.0[0]) % SHARDS])
    }
}
