//! The tokens that operators' corrections have added to `split` quotas that keep usage. In a *correction*, an
//! operator sets how many tokens a bucket has left.
//!
//! No decision depends on these amounts: they only let usage reports show what is left. Pooled quotas have
//! theirs in `corrections`.

use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most corrected buckets that are remembered. Further corrections still apply, but reports then compute
/// the tokens left from the usage alone.
const BUCKETS_MAX: usize = 100_000;

/// For each corrected bucket: the whole tokens added, and the end of its window. Empty below feature level
/// 11.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SplitCorrections(BTreeMap<BucketId, (i64, Micros)>);

impl SplitCorrections {
    pub(super) fn added(&self, bucket: BucketId) -> i64 {
        self.0.get(&bucket).map_or(0, |(added, _)| *added)
    }

    pub(super) fn buckets(&self) -> impl Iterator<Item = BucketId> {
        self.0.keys().copied()
    }

    /// Records what corrections have added to a bucket, and drops the windows that have ended by cluster time
    /// `now`.
    pub(super) fn set(&mut self, bucket: BucketId, (added, end): (i64, Micros), now: Micros) {
        self.0.retain(|of, (_, end)| now < *end && *of != bucket);
        if self.0.len() < BUCKETS_MAX {
            self.0.insert(bucket, (added, end));
        }
    }

    pub(super) fn forget(&mut self, bucket: BucketId) {
        self.0.remove(&bucket);
    }
}
