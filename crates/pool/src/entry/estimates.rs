//! The operation by which a region reports its open estimates.

use super::RegionId;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::estimates::{OpenEstimate, ToldCost};
use serde::{Deserialize, Serialize};

/// It precedes the [`UsageReport`](super::UsageReport) with the same epoch and number. Repeating a part of it
/// changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EstimateReport {
    pub region: RegionId,
    pub epoch: u64,
    pub seq: u64,
    /// The dataset that has counted them.
    pub data: u64,
    pub opened: Vec<(BucketId, OpenEstimate)>,
    /// The store has settled these. With `true` it has not seen the check, which may yet be reported.
    pub closed: Vec<(BucketId, bool)>,
    pub told: Vec<(BucketId, ToldCost)>,
    /// With this report, the region has passed on all that callers told it before this cluster time.
    pub heard_until: Option<Micros>,
}
