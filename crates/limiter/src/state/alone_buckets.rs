//! The buckets for which this daemon has admitted requests without a lease, as in a partition. Each stays
//! listed until the pool has been told of its use.

use crate::lock;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// The most buckets that the list holds. Further buckets are served too, but the pool is not told of their
/// use.
const BUCKETS_MAX: usize = 200_000;
/// The most buckets whose use is reported to the pool in one pass.
const PAGE: usize = 256;

/// The buckets that were used without a lease, and whose use the pool has yet to hear of.
#[derive(Debug, Default)]
pub struct AloneBuckets {
    /// Whether `buckets` has any entry. It lets requests skip the lock.
    has_any: AtomicBool,
    buckets: Mutex<BTreeMap<BucketId, AloneBucket>>,
    /// The next page begins after this bucket.
    after: Mutex<Option<BucketId>>,
}

/// The policy and window of a bucket that was used without a lease.
#[derive(Clone, Copy, Debug)]
pub struct AloneBucket {
    pub policy: u32,
    pub window: Option<Window>,
    /// Whether the region reaches the pool, but has had no memory for the bucket's lease.
    pub lacks_lease_memory: bool,
}

impl AloneBuckets {
    pub fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    pub fn contains(&self, bucket: &BucketId) -> bool {
        self.has_any() && lock(&self.buckets).contains_key(bucket)
    }

    pub fn lacks_lease_memory(&self, bucket: &BucketId) -> bool {
        self.has_any() && lock(&self.buckets).get(bucket).is_some_and(|entry| entry.lacks_lease_memory)
    }

    pub fn insert(&self, bucket: BucketId, entry: AloneBucket) {
        let mut buckets = lock(&self.buckets);
        if buckets.len() < BUCKETS_MAX {
            buckets.insert(bucket, entry);
            self.has_any.store(true, Ordering::Relaxed);
        }
    }

    pub fn remove(&self, bucket: &BucketId) {
        let mut buckets = lock(&self.buckets);
        buckets.remove(bucket);
        self.has_any.store(!buckets.is_empty(), Ordering::Relaxed);
    }

    pub fn next_page(&self) -> Vec<(BucketId, AloneBucket)> {
        let (buckets, mut after) = (lock(&self.buckets), lock(&self.after));
        let rest = buckets.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let page: Vec<_> = rest.take(PAGE).map(|(bucket, entry)| (*bucket, *entry)).collect();
        *after = page.get(PAGE - 1).map(|(bucket, _)| *bucket);
        page
    }
}
