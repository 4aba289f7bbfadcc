//! The operation by which a member reports whether usage that was in doubt is lost or has been delivered.

use super::RegionId;
use quorate_quota::bucket::BucketId;
use serde::{Deserialize, Serialize};

/// A member's news about usage that may be missing from its region's reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GapReport {
    pub region: RegionId,
    pub epoch: u64,
    /// Increases with each such report of this region and epoch.
    pub seq: u64,
    /// The fate of each replica's usage, by its entry in the list of unbilled replicas.
    pub replicas: Vec<(u64, ReplicaFate)>,
    /// A lost dataset whose last totals have reached the log, with the only buckets that are still in doubt.
    pub recovered: Option<(u64, Vec<BucketId>)>,
}

/// What has become of the usage that a replica may have had in its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaFate {
    /// The replica is not heard, and may still be admitting requests.
    Silent,
    /// The replica has ended. Its unreported usage may be lost, but no more will be.
    Ended,
    /// The store has all of the replica's usage.
    Delivered,
}
