//! The operation by which a member tells what it has learnt about usage that may be missing.

use super::RegionId;
use quorate_quota::bucket::BucketId;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GapReport {
    pub region: RegionId,
    pub epoch: u64,
    /// Increases with each such report of this region and epoch.
    pub seq: u64,
    /// By entry on the roll.
    pub replicas: Vec<(u64, ReplicaFate)>,
    /// The log has the last totals of this lost dataset. Only these buckets are in doubt.
    pub recovered: Option<(u64, Vec<BucketId>)>,
}

/// What has become of the usage that a replica may have had in its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaFate {
    /// The replica is not heard, and may still be admitting requests.
    Silent,
    /// That usage may be lost, but no more will be.
    Ended,
    /// The store has all of it.
    Delivered,
}
