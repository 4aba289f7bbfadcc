//! Usage counts, which the store keeps beside the buckets until the Raft log has them.
//!
//! A *usage count* is the total that one bucket has been charged in one window, for billing. Its *label* is
//! the encoded description of what it counts.
//!
//! A count changes together with its request's charges, and is then *unreported*. The lease loop reads the
//! oldest such counts, and marks them as reported once the pool has them, unless they have changed again.
//! Counts that the lease loop has meanwhile *copied* to its disk wait in a separate queue, so that it copies
//! each change only once. `usage.lua` and `report.lua` do in Redis what [`UsageCounts`] does in memory.

use super::take::{Take, TakeCharge, Taken, TakenCharge};
use bytes::Bytes;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::estimates::EstimateLabel;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The label of a *local* count, which is never reported to the Raft log. Any label of one byte means the
/// same.
const LOCAL_LABEL: &[u8] = &[0];
/// The most usage counts that one step of a scan of the embedded store returns.
const COUNTS_PER_SCAN_MAX: usize = 1_024;

/// What a request adds to one usage count.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UsageCharge {
    pub bucket: BucketId,
    /// Whole tokens. Zero only reads, and a negative cost is a refund.
    pub cost: i64,
    /// The usage counts even if the request is denied.
    pub is_unconditional: bool,
    pub refund: UsageRefund,
    /// How long the store must keep the count from now on.
    pub ttl: Micros,
    /// An encoded [`UsageLabel`](quorate_quota::usage::UsageLabel), which says what is counted. If it is
    /// empty, the charge creates no new count.
    #[serde(with = "crate::plain_bytes")]
    pub label: Bytes,
}

/// How much of a refund is subtracted from the count of usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UsageRefund {
    Whole,
    /// The refund does not lower the count below this total.
    DownTo(i64),
    /// Like `DownTo`, but at most the tokens that the request has put back into the bucket. That bucket must
    /// count whole tokens.
    AsBucket(i64),
}

/// A request's usage, with each refund reduced by the part that did not fit into its bucket.
pub(super) fn usage_as_applied(take: &Take, taken: &Taken) -> impl Iterator<Item = UsageCharge> {
    let mut dropped = BTreeMap::new();
    take.usage.iter().cloned().map(move |mut usage| {
        let counts = taken.allowed || usage.is_unconditional;
        if counts && usage.cost < 0 && matches!(usage.refund, UsageRefund::AsBucket(_)) {
            let overflow = refunded(take, taken, usage.bucket).map_or(0, |b| (b.level - b.stored_level()).0);
            let left: &mut i64 = dropped.entry(usage.bucket).or_insert(overflow);
            let part = usage.cost.saturating_neg().min(*left);
            (usage.cost, *left) = (usage.cost + part, *left - part);
        }
        usage
    })
}

/// Like [`usage_as_applied`], for a store that counts usage in a separate call after the charges.
///
/// If a retry finds the bucket exactly full, the first attempt's refund may have overflowed by an unknown
/// amount. That refund then only stops at a total of zero.
pub(super) fn usage_for_separate_call(take: &Take, taken: &Taken) -> impl Iterator<Item = UsageCharge> {
    usage_as_applied(take, taken).map(|usage| {
        let is_just_full = || refunded(take, taken, usage.bucket).is_some_and(|b| b.level == b.cap);
        let is_unsure =
            matches!(usage.refund, UsageRefund::AsBucket(_)) && take.receipt.is_some() && is_just_full();
        if is_unsure { UsageCharge { refund: UsageRefund::DownTo(0), ..usage } } else { usage }
    })
}

/// The outcome of the request's refund to this bucket.
fn refunded(take: &Take, taken: &Taken, bucket: BucketId) -> Option<TakenCharge> {
    let is_refund = |charge: &TakeCharge| charge.bucket == bucket && charge.cost.0 < 0;
    let at = take.charges.iter().position(|charge| charge.as_bucket().is_some_and(is_refund))?;
    taken.outcomes.get(at)?.as_bucket()
}

impl UsageCharge {
    /// A charge on a local count, which is never reported. With a cost of zero it does not create the count.
    #[must_use]
    pub fn local(bucket: BucketId, cost: i64, ttl: Micros) -> Self {
        let label = Bytes::from_static(if cost == 0 { &[] } else { LOCAL_LABEL });
        Self { bucket, cost, is_unconditional: false, refund: UsageRefund::Whole, ttl, label }
    }

    #[must_use]
    pub fn is_local(&self) -> bool {
        self.label.len() == LOCAL_LABEL.len()
    }

    /// Whether this charge counts an [estimated cost that is not settled yet](quorate_quota::estimates),
    /// instead of billable usage.
    #[must_use]
    pub fn counts_open_estimate(&self) -> bool {
        EstimateLabel::marks(&self.label)
    }

    /// A charge that only reads the same count.
    #[must_use]
    pub fn as_reading(&self) -> Self {
        Self { cost: 0, label: Bytes::new(), ..*self }
    }
}

/// A count of usage as read from the store. The Raft log may not have it yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredCount {
    pub bucket: BucketId,
    pub total: i64,
    /// Says what is counted: see [`UsageCharge::label`]. Empty if the count has expired.
    pub label: Bytes,
}

/// The usage counts that have waited longest to be reported to the Raft log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unreported {
    pub counts: Vec<StoredCount>,
    /// How long the oldest unreported count that is not in `counts` has waited. Zero if there is none.
    pub backlog: Micros,
    /// A shard of the Redis Cluster is down, and may have older counts.
    pub is_partial: bool,
}

/// Which of the unreported counts to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listing {
    /// The counts that are marked as copied to disk or, if there are none, the other unreported ones.
    Oldest,
    /// The counts that have no up-to-date copy on the daemon's disk. `page` skips that many earlier pages.
    Uncopied { page: usize },
}

/// The status to give counts of usage. A count whose total has changed since it was read stays unreported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CountStatus {
    /// The Raft log has the counts as they were this long `ago`.
    Reported { ago: Micros },
    /// The daemon's disk has a copy of the counts as they were this long `ago`.
    Copied { ago: Micros },
    /// The usage of the counts' windows can no longer change, so their buckets are deleted. If `drops_until`
    /// (the latest end of those windows) is set, the counts are deleted too.
    Final { drops_until: Option<Micros> },
    /// The counts' customer is erased, so they are deleted whatever their totals. Their buckets stay.
    Erased,
    /// The Raft log has the counts and nothing else needs them, so they are deleted.
    Obsolete,
}

impl CountStatus {
    /// This status with `later` added to its `ago`, for a call that is sent that much later.
    #[must_use]
    pub fn after(self, later: Micros) -> Self {
        match self {
            Self::Reported { ago } => Self::Reported { ago: ago + later },
            Self::Copied { ago } => Self::Copied { ago: ago + later },
            Self::Final { .. } | Self::Erased | Self::Obsolete => self,
        }
    }
}

/// Selects counts by their encoded labels.
pub type LabelFilter<'a> = dyn Fn(&[u8]) -> bool + Sync + 'a;

/// A cursor in a scan of all of a store's keys. The default is the beginning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyCursor {
    pub(super) shard: usize,
    pub(super) at: u64,
    /// The Redis process on which `at` is valid: see
    /// [`RegionStore::generation`](super::RegionStore::generation).
    generation: u64,
}

impl KeyCursor {
    /// The cursor to use on the server of this `generation`. A cursor of `SCAN` means nothing to another
    /// process of Redis, so the shard's scan restarts if the generation has changed.
    pub(super) fn on(self, generation: u64) -> Self {
        Self { at: if generation == self.generation { self.at } else { 0 }, generation, ..self }
    }

    /// The cursor after a step for which `SCAN` returned `at`, which is 0 at the end of a shard. `None` at
    /// the end.
    pub(super) fn next(self, at: u64, shards: usize) -> Option<Self> {
        Some(Self { shard: self.shard + usize::from(at == 0), at, ..self }).filter(|next| next.shard < shards)
    }
}

/// The result of one step of a scan for all usage counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CountPage {
    /// A count may turn up twice. The last page has no `next`. Counts of the windows that end by
    /// `dropped_until` may be [gone](CountStatus::Final).
    Found { counts: Vec<StoredCount>, next: Option<KeyCursor>, dropped_until: Micros },
    /// The server does not allow `SCAN`.
    Refused,
}

#[derive(Clone, Debug)]
struct StoredUsageCount {
    total: i64,
    label: Bytes,
    expires: Micros,
}

/// The usage counts of the embedded store.
#[derive(Clone, Debug, Default)]
pub struct UsageCounts {
    counts: BTreeMap<BucketId, StoredUsageCount>,
    unreported: BucketQueue,
    copied: BucketQueue,
    expiring: BTreeSet<(Micros, BucketId)>,
}

/// A queue of buckets, ordered by how long each has waited.
#[derive(Clone, Debug, Default)]
struct BucketQueue {
    since: BTreeMap<BucketId, Micros>,
    oldest_first: BTreeSet<(Micros, BucketId)>,
}

impl BucketQueue {
    /// Queues a bucket. One that is already queued keeps its place.
    fn add(&mut self, bucket: BucketId, since: Micros) {
        self.oldest_first.insert((*self.since.entry(bucket).or_insert(since), bucket));
    }

    fn remove(&mut self, bucket: BucketId) {
        self.since.remove(&bucket).map(|since| self.oldest_first.remove(&(since, bucket)));
    }

    /// How long the bucket at position `rank` in the queue has waited. Zero only if there is no such bucket.
    fn age_at(&self, rank: usize, now: Micros) -> Micros {
        self.oldest_first.iter().nth(rank).map_or(Micros::ZERO, |(since, _)| (now - *since).max(Micros(1)))
    }
}

impl UsageCounts {
    /// Counts the usage of a request that the store has just decided, and adds the totals to its answer.
    pub fn add(&mut self, take: &Take, taken: &mut Taken) {
        let mut used = std::mem::take(&mut taken.used);
        // Expire here too, in case nobody ever asks for unreported counts.
        self.expire(taken.now);
        for charge in usage_as_applied(take, taken) {
            if (!taken.is_skipped() || planted(Bug::RetryCountedAgain))
                && (taken.allowed || charge.is_unconditional)
            {
                self.add_one(&charge, taken.now);
            }
            used.push(self.counts.get(&charge.bucket).map_or(0, |count| count.total));
        }
        taken.used = used;
    }

    fn add_one(&mut self, charge: &UsageCharge, now: Micros) {
        let UsageCharge { bucket, cost, ttl, ref label, .. } = *charge;
        if !label.is_empty() && !self.counts.contains_key(&bucket) {
            let count = StoredUsageCount { total: 0, label: label.clone(), expires: now + ttl };
            self.expiring.insert((count.expires, bucket));
            self.counts.insert(bucket, count);
        }
        if let Some(count) = self.counts.get_mut(&bucket).filter(|_| cost != 0) {
            let least = match charge.refund {
                UsageRefund::DownTo(least) | UsageRefund::AsBucket(least) => count.total.min(least),
                UsageRefund::Whole => i64::MIN,
            };
            count.total = count.total.saturating_add(cost).max(least);
            if charge.counts_open_estimate() {
                self.expiring.remove(&(std::mem::replace(&mut count.expires, now + ttl), bucket));
                self.expiring.insert((count.expires, bucket));
            }
            if count.label.len() != LOCAL_LABEL.len() {
                self.unreported.add(bucket, now);
            }
        }
    }

    fn expire(&mut self, now: Micros) {
        while let Some((_, bucket)) = self.expiring.first().copied().filter(|(at, _)| *at <= now) {
            self.expiring.pop_first();
            // An expired estimate stays queued: reporting it without a count tells the Raft log that it is
            // settled.
            if self.counts.remove(&bucket).is_none_or(|count| !EstimateLabel::marks(&count.label)) {
                self.remove(bucket);
            }
        }
    }

    /// See [`RegionStore::unreported`](super::RegionStore::unreported).
    pub fn unreported(&mut self, max: usize, listing: Listing, now: Micros) -> Unreported {
        self.expire(now);
        let (queue, skipped, others) = match listing {
            Listing::Oldest if self.copied.since.is_empty() => (&self.unreported, 0, Micros::ZERO),
            Listing::Oldest => (&self.copied, 0, self.unreported.age_at(0, now)),
            Listing::Uncopied { page } => (&self.unreported, max * page, Micros::ZERO),
        };
        let stored = |&(_, bucket): &(Micros, BucketId)| {
            let count = self.counts.get(&bucket).map(|count| (count.total, count.label.clone()));
            let (total, label) = count.unwrap_or_default();
            StoredCount { bucket, total, label }
        };
        let counts = queue.oldest_first.iter().skip(skipped).take(max).map(stored).collect();
        Unreported { counts, backlog: queue.age_at(skipped + max, now).max(others), is_partial: false }
    }

    /// See [`RegionStore::find_counts`](super::RegionStore::find_counts). The cursor is the first half of a
    /// bucket's id.
    pub(super) fn find(&self, from: KeyCursor) -> CountPage {
        let mut rest = self.counts.range(BucketId((u128::from(from.at) << 64).to_be_bytes())..);
        let stored = |(&bucket, count): (&BucketId, &StoredUsageCount)| StoredCount {
            bucket,
            total: count.total,
            label: count.label.clone(),
        };
        let counts = rest.by_ref().take(COUNTS_PER_SCAN_MAX).map(stored).collect();
        let next = rest.next().and_then(|(bucket, _)| bucket.0.first_chunk().copied());
        let next = next.map(|at| KeyCursor { at: u64::from_be_bytes(at), ..from });
        CountPage::Found { counts, next, dropped_until: Micros::ZERO }
    }

    /// Sets the status of these `counts`: see [`RegionStore::mark_counts`](super::RegionStore::mark_counts).
    /// Returns the buckets that the caller must delete.
    pub fn mark(&mut self, counts: &[StoredCount], mark: CountStatus, now: Micros) -> Vec<BucketId> {
        let (oldest, mut ended) = (now - self.unreported.age_at(0, now), Vec::new());
        for &StoredCount { bucket, total, .. } in counts {
            let stored = self.counts.get(&bucket).map(|count| count.total);
            let has_changed = stored.is_some_and(|stored| stored != total);
            let ago = match mark {
                CountStatus::Final { drops_until } => {
                    ended.extend((!has_changed).then_some(bucket));
                    if !has_changed && drops_until.is_some() {
                        self.remove(bucket);
                    }
                    continue;
                }
                CountStatus::Erased => {
                    self.remove(bucket);
                    continue;
                }
                CountStatus::Obsolete => {
                    if !has_changed {
                        self.remove(bucket);
                    }
                    continue;
                }
                CountStatus::Copied { .. }
                    if !self.unreported.since.contains_key(&bucket) && stored.is_none() =>
                {
                    continue;
                }
                CountStatus::Reported { ago } => {
                    self.copied.remove(bucket);
                    ago
                }
                CountStatus::Copied { ago } => {
                    self.copied.add(bucket, oldest);
                    ago
                }
            };
            self.unreported.remove(bucket);
            if has_changed && !planted(Bug::ChangedUsageMarked) {
                self.unreported.add(bucket, now - ago);
            }
        }
        ended
    }

    fn remove(&mut self, bucket: BucketId) {
        self.counts.remove(&bucket).map(|count| self.expiring.remove(&(count.expires, bucket)));
        self.unreported.remove(bucket);
        self.copied.remove(bucket);
    }
}
