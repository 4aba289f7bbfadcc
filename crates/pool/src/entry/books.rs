//! The operations that keep each bucket's books in balance.

use super::RegionId;
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::BucketId;
use quorate_quota::usage::AdvanceLabel;
use serde::{Deserialize, Serialize};

/// Balances the books of these buckets, as far as their usage is complete. Repeating it changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reconcile {
    pub region: RegionId,
    /// The id of the dataset in which the region has found the drifts.
    pub dataset_id: u64,
    pub buckets: Vec<Reconciled>,
}

/// One bucket whose books a region wants balanced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reconciled {
    /// The [policy's id](crate::PolicyView::id).
    pub policy: u32,
    pub bucket: BucketId,
    /// What the region's store has taken from the bucket beyond the usage that it has counted.
    pub drift: Tokens,
    /// The drift that the pool had on record. The new `drift` applies only if that is unchanged.
    pub former_drift: Tokens,
}

/// The counts of what credit has paid in quotas' place. They belong to the [report](super::UsageReport) with
/// the same epoch and number, which follows in the entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdvanceReport {
    pub region: RegionId,
    pub epoch: u64,
    pub seq: u64,
    /// The id of the dataset that has counted these advances.
    pub dataset_id: u64,
    /// The advances' labels, each with its total tokens.
    pub counts: Vec<(AdvanceLabel, i64)>,
}
