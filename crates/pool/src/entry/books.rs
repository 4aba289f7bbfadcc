//! The log operations that keep each bucket's *books* in balance: its remaining tokens must equal its limit
//! minus its reported usage.
//!
//! A *drift* is what a region's store has charged to a bucket beyond the usage that it has counted. A
//! *dataset* is the data of a region's store (its Redis) since that was last empty.

use super::RegionId;
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::BucketId;
use quorate_quota::usage::AdvanceLabel;
use serde::{Deserialize, Serialize};

/// Makes these buckets' remaining tokens agree with their usage, as far as that usage is complete. Repeating
/// it changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reconcile {
    pub region: RegionId,
    /// The id of the dataset in which the region has found the drifts.
    pub dataset_id: u64,
    pub buckets: Vec<BucketToReconcile>,
}

/// One bucket whose remaining tokens a region wants reconciled with its usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketToReconcile {
    /// The [policy's id](crate::PolicyView::id).
    pub policy: u32,
    pub bucket: BucketId,
    /// The tokens that the region's store has charged to the bucket beyond the usage that it has counted.
    pub drift: Tokens,
    /// The drift that the pool had on record. The new `drift` applies only if that is unchanged.
    pub former_drift: Tokens,
}

/// A region's totals of *advances*: the costs that prepaid credit has paid in place of quotas. They belong to
/// the [usage report](super::UsageReport) with the same `epoch` and `seq`, which follows in the log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdvanceReport {
    pub region: RegionId,
    pub epoch: u64,
    pub seq: u64,
    /// The id of the dataset that has counted these advances.
    pub dataset_id: u64,
    /// Each advance's credit and quota windows (its label), with the total tokens paid.
    pub counts: Vec<(AdvanceLabel, i64)>,
}
