//! The pool's record of *corrections*, in which an operator sets how many tokens a bucket has left.
//! `apply/corrections.rs` explains and applies them.

use super::resets::{Reset, Resets};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Marks a bucket's newest [`Reset`] as a correction. The reset's amount for each region is then the level to
/// set its bucket to, instead of tokens to add.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Correction {
    /// The [`Reset::number`] of the reset that carries this correction.
    pub(super) number: u64,
    /// The start of the window, for a quota.
    pub start: Option<Micros>,
    /// The tokens that the bucket should have left in all regions together. `None` means the full limit.
    pub left: Option<Tokens>,
}

/// Each bucket's newest correction, and what corrections have added to running windows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Corrections {
    /// For each corrected quota bucket: the tokens added to its window's total. May be negative.
    added: BTreeMap<BucketId, Tokens>,
    newest: BTreeMap<BucketId, Correction>,
}

impl Corrections {
    pub(super) fn added(&self, bucket: &BucketId) -> Tokens {
        self.added.get(bucket).copied().unwrap_or_default()
    }

    pub(super) fn add(&mut self, bucket: BucketId, more: Tokens) {
        *self.added.entry(bucket).or_default() += more;
    }

    /// Whether a correction has changed the total of this bucket's window. If so, its ledger must stay until
    /// the window ends.
    pub(super) fn has_adjusted(&self, bucket: &BucketId) -> bool {
        self.added.contains_key(bucket)
    }

    /// The buckets whose window total a correction has changed.
    pub(super) fn adjusted(&self) -> impl Iterator<Item = BucketId> {
        self.added.keys().copied()
    }

    /// The correction that belongs to this reset, if any.
    pub(super) fn get(&self, bucket: &BucketId, reset: &Reset) -> Option<&Correction> {
        self.newest.get(bucket).filter(|correction| correction.number == reset.number)
    }

    /// Forgets what corrections have added to a bucket. Call this when its ledger is evicted.
    pub(super) fn forget(&mut self, bucket: &BucketId) {
        self.added.remove(bucket);
    }

    /// Keeps only the adjustments of the `selected` buckets.
    pub(super) fn retain(&mut self, selected: impl Fn(&BucketId) -> bool) {
        self.added.retain(|bucket, _| selected(bucket));
    }

    /// Records a correction, and drops those whose reset is gone or superseded.
    pub(super) fn note(&mut self, bucket: BucketId, correction: Correction, resets: &Resets) {
        self.newest.insert(bucket, correction);
        let is_known = |bucket: &BucketId, of: &Correction| {
            resets.get(bucket).is_some_and(|reset| reset.number == of.number)
        };
        self.newest.retain(|bucket, correction| is_known(bucket, correction));
    }
}
