//! The log operation by which a region reports whether usage that was in doubt is lost or has been delivered.
//!
//! A *replica* is a further daemon of a region, which may hold usage in memory while the region's store is
//! down. A *dataset* is the data of a region's store (its Redis) since that was last empty.

use super::RegionId;
use quorate_quota::bucket::BucketId;
use serde::{Deserialize, Serialize};

/// A region's update on usage that may be missing from its reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GapReport {
    pub region: RegionId,
    pub epoch: u64,
    /// Increases with each such report of this region and epoch.
    pub seq: u64,
    /// What has become of each replica's usage, by the replica's id in the region's list of replicas with
    /// undelivered usage.
    pub replicas: Vec<(u64, ReplicaUsageOutcome)>,
    /// The id of a lost dataset whose last usage totals were recovered and have reached the log, and the
    /// buckets whose usage is still in doubt.
    pub recovered: Option<(u64, Vec<BucketId>)>,
}

/// What has become of the usage that a replica may have had in its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaUsageOutcome {
    /// The replica is not heard, and may still be admitting requests.
    Silent,
    /// The replica has ended. Its unreported usage may be lost, but no more will be.
    Ended,
    /// The store has all of the replica's usage.
    Delivered,
}
