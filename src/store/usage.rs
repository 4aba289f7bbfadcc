//! Counts of usage, which the store keeps beside the buckets until the log has them.
//!
//! A count changes together with its request's charges, and is then *unreported*. The lease loop reads the
//! oldest such counts, and marks them as reported once the pool has them, unless they have changed again.
//! `usage.lua` and `report.lua` are the twins of [`UsageCounts`].

use super::take::{Take, Taken};
use crate::bugs::{Bug, planted};
use crate::quota::amount::Micros;
use crate::quota::bucket::BucketId;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// What a request adds to the usage of one window's bucket.
#[derive(Clone, Debug)]
pub struct UsageCharge {
    pub bucket: BucketId,
    /// Whole tokens. Zero only reads, and a negative cost is a refund.
    pub cost: i64,
    /// It counts even if the request is denied.
    pub is_unconditional: bool,
    /// How long the store must keep the count from now on.
    pub ttl: Micros,
    /// An encoded [`Label`](crate::quota::usage::Label). Without one, an absent count stays absent.
    pub label: Bytes,
}

impl UsageCharge {
    /// The same count, only read.
    #[must_use]
    pub fn as_reading(&self) -> Self {
        Self { cost: 0, label: Bytes::new(), ..*self }
    }
}

/// A count that the log may lack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredCount {
    pub bucket: BucketId,
    pub total: i64,
    /// Empty if the count has expired.
    pub label: Bytes,
}

/// The counts that have been unreported for longest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unreported {
    pub counts: Vec<StoredCount>,
    /// No other count has been unreported for longer.
    pub backlog: Micros,
}

#[derive(Clone, Debug)]
struct Count {
    total: i64,
    label: Bytes,
    expires: Micros,
    unreported_since: Option<Micros>,
}

/// The counts of the embedded store.
#[derive(Clone, Debug, Default)]
pub struct UsageCounts {
    counts: BTreeMap<BucketId, Count>,
    unreported: BTreeSet<(Micros, BucketId)>,
    expiring: BTreeSet<(Micros, BucketId)>,
}

impl UsageCounts {
    /// Counts the usage of a request that the store has just decided, and adds the totals to its answer.
    pub fn add(&mut self, take: &Take, taken: &mut Taken) {
        for charge in &take.usage {
            if (!taken.is_skipped() || planted(Bug::RetryCountedAgain))
                && (taken.allowed || charge.is_unconditional)
            {
                self.add_one(charge, taken.now);
            }
            taken.used.push(self.counts.get(&charge.bucket).map_or(0, |count| count.total));
        }
    }

    fn add_one(&mut self, charge: &UsageCharge, now: Micros) {
        let UsageCharge { bucket, cost, ttl, ref label, .. } = *charge;
        if !label.is_empty() && !self.counts.contains_key(&bucket) {
            let count = Count { total: 0, label: label.clone(), expires: now + ttl, unreported_since: None };
            self.expiring.insert((count.expires, bucket));
            self.counts.insert(bucket, count);
        }
        if let Some(count) = self.counts.get_mut(&bucket).filter(|_| cost != 0) {
            count.total = count.total.saturating_add(cost);
            self.unreported.insert((*count.unreported_since.get_or_insert(now), bucket));
        }
    }

    /// See [`RegionStore::unreported`](super::RegionStore::unreported).
    pub fn unreported(&mut self, max: usize, now: Micros) -> Unreported {
        while let Some((_, bucket)) = self.expiring.first().copied().filter(|(at, _)| *at <= now) {
            self.expiring.pop_first();
            let since = self.counts.remove(&bucket).and_then(|count| count.unreported_since);
            since.map(|since| self.unreported.remove(&(since, bucket)));
        }
        let stored = |&(_, bucket): &(Micros, BucketId)| {
            self.counts.get(&bucket).map(|count| StoredCount {
                bucket,
                total: count.total,
                label: count.label.clone(),
            })
        };
        let backlog = self.unreported.iter().nth(max).map_or(Micros::ZERO, |(since, _)| now - *since);
        Unreported { counts: self.unreported.iter().take(max).filter_map(stored).collect(), backlog }
    }

    /// See [`RegionStore::mark_reported`](super::RegionStore::mark_reported). They were read at `read_at`.
    pub fn mark_reported(&mut self, counts: &[StoredCount], read_at: Micros) {
        for &StoredCount { bucket, total, .. } in counts {
            let Some(count) = self.counts.get_mut(&bucket) else { continue };
            count.unreported_since.take().map(|since| self.unreported.remove(&(since, bucket)));
            if count.total != total && !planted(Bug::ChangedUsageMarked) {
                self.unreported.insert((*count.unreported_since.insert(read_at), bucket));
            }
        }
    }
}
