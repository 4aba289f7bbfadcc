//! Counts recent denials by bucket for operators, including those that shadow policies would have made. No
//! decision depends on the counts. A *cause* is a policy, a bucket and a reason.
//!
//! The *member* is the region's Raft node, and *replicas* are the region's other daemons.
//!
//! The counts stay here for about a second. Then a replica sends them to its member, or a member moves them
//! to its long-term record of denials. Callers choose descriptor values freely, so each policy has its own
//! memory limit. Denials beyond that limit still count, but without their bucket.

use crate::lock;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use quorate_quota::redaction::Redaction;
use quorate_quota::usage::Values;
use quorate_quota::verdict::Reason;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Mutex;

const SHARDS: usize = 16;
/// The most bytes of counts in one shard. One policy may take half. For a policy that counts by IP address,
/// all shards together hold about 2,000 addresses.
const SHARD_BYTES_MAX: usize = 16 << 10;
const POLICY_BYTES_MAX: usize = SHARD_BYTES_MAX / 2;
/// The encoded size of a count, without its values.
const COUNT_BYTES: usize = 48;
/// The most characters that are kept of a descriptor value when it is hidden. At most a third of the value is
/// kept.
const PREFIX_MAX: usize = 8;

/// Which limit has denied, and why. It is stored and sent, so it must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BucketDenialCause {
    /// The policy's id.
    pub policy: u32,
    /// The bucket's id without a window. `None` stands for all buckets that the memory limit left no room to
    /// count separately.
    pub name: Option<BucketId>,
    pub reason: Reason,
}

/// The number of denials for one policy, bucket and reason. It is stored and sent, so its encoding must not
/// change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CauseCount {
    pub requests: u64,
    /// The bucket's id in its latest window.
    pub bucket: BucketId,
    pub label: RedactedValues,
}

/// The descriptor values that select a bucket. They are redacted as configured, but may still hold secrets.
/// This type is stored and sent, so its encoding must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedactedValues {
    pub values: Values,
    /// The hashes of the full values, once `hide` has cut `values` down to prefixes. Empty before that.
    hashes: Vec<CustomerId>,
}

impl RedactedValues {
    #[must_use]
    pub fn of(values: Values) -> Self {
        Self { values, hashes: Vec::new() }
    }

    /// Each key with the hash of its whole value.
    pub fn hashes(&self) -> impl Iterator<Item = (&str, CustomerId)> {
        let mut kept = self.hashes.iter().copied();
        self.values
            .entries()
            .map(move |(key, value)| (key, kept.next().unwrap_or_else(|| CustomerId::of(value))))
    }

    /// Replaces each value with its first characters, and keeps its hash.
    pub fn hide(&mut self) {
        let prefix = |value: &str| match Redaction::is_hash(value) {
            true => value.to_owned(),
            false => value.chars().take(PREFIX_MAX.min(value.chars().count() / 3)).chain(['…']).collect(),
        };
        if self.hashes.is_empty() {
            self.hashes = self.hashes().map(|(_, hash)| hash).collect();
            self.values = Values::of(self.values.entries().map(|(key, value)| (key, prefix(value))));
        }
    }
}

impl BucketDenialCause {
    /// This cause without its bucket, under which denials count if there is no room to name the bucket.
    #[must_use]
    pub fn unnamed(self) -> Self {
        Self { name: None, ..self }
    }
}

impl CauseCount {
    /// The approximate size of this count in bytes, once it is encoded.
    #[must_use]
    pub fn size(&self) -> usize {
        COUNT_BYTES + self.label.values.size() + size_of_val(self.label.hashes.as_slice())
    }
}

#[derive(Debug, Default)]
pub struct BucketDenials([Mutex<BucketDenialsShard>; SHARDS]);

#[derive(Debug, Default)]
struct BucketDenialsShard {
    counts: BTreeMap<BucketDenialCause, CauseCount>,
    /// The bytes of the counts that name a bucket. `bytes_by_policy` has the same for each policy.
    bytes: usize,
    bytes_by_policy: BTreeMap<u32, usize>,
}

impl BucketDenials {
    /// Counts one denied request to this `bucket`. `values` is called only if this is the first denial with
    /// that cause.
    pub fn count(&self, cause: BucketDenialCause, bucket: BucketId, values: impl FnOnce() -> Values) {
        self.add(cause, (1, bucket), values);
    }

    /// Removes and returns all counts.
    #[must_use]
    pub fn take(&self) -> Vec<(BucketDenialCause, CauseCount)> {
        self.0.iter().flat_map(|shard| std::mem::take(&mut *lock(shard)).counts).collect()
    }

    /// Adds counts that were [taken](Self::take) in this daemon or in another.
    pub fn merge(&self, counts: Vec<(BucketDenialCause, CauseCount)>) {
        for (cause, CauseCount { requests, bucket, label }) in counts {
            self.add(cause, (requests, bucket), || label.values);
        }
    }

    fn add(
        &self,
        cause: BucketDenialCause,
        (requests, bucket): (u64, BucketId),
        values: impl FnOnce() -> Values,
    ) {
        let shard = &mut *lock(&self.0[usize::from(cause.name.unwrap_or_default().0[0]) % SHARDS]);
        if let Some(count) = shard.counts.get_mut(&cause) {
            (count.requests, count.bucket) = (count.requests.saturating_add(requests), bucket);
            return;
        }
        let of_policy = shard.bytes_by_policy.entry(cause.policy).or_default();
        if cause.name.is_some() && shard.bytes < SHARD_BYTES_MAX && *of_policy < POLICY_BYTES_MAX {
            let count = CauseCount { requests, bucket, label: RedactedValues::of(values()) };
            (shard.bytes, *of_policy) = (shard.bytes + count.size(), *of_policy + count.size());
            shard.counts.insert(cause, count);
        } else {
            let others = shard.counts.entry(cause.unnamed()).or_default();
            others.requests = others.requests.saturating_add(requests);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_buckets_is_bounded_loses_no_request_and_leaves_room_to_other_policies() {
        let (replica, member) = (BucketDenials::default(), BucketDenials::default());
        let deny = |policy, number: u128| {
            let bucket = BucketId(number.to_le_bytes());
            let values = || Values::of([("ip", number.to_string())].into_iter());
            replica.count(
                BucketDenialCause { policy, name: Some(bucket), reason: Reason::OverLimit },
                bucket,
                values,
            );
        };
        (0..50_000).for_each(|number| deny(1, number));
        (0..43).for_each(|_| deny(2, 7));
        member.merge(replica.take());
        let (flood, other): (Vec<_>, Vec<_>) = member.take().into_iter().partition(|(of, _)| of.policy == 1);
        assert_eq!(flood.iter().map(|(_, count)| count.requests).sum::<u64>(), 50_000);
        assert!((1_000..3_000).contains(&flood.len()), "{}", flood.len());
        let other =
            Vec::from_iter(other.iter().map(|(_, count)| (count.label.values.to_string(), count.requests)));
        assert_eq!(other, [("ip=7".to_owned(), 43)]);
        assert_eq!(replica.take(), []);
    }
}
