//! The operation by which a region reports its open estimates.

use super::RegionId;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::estimates::{OpenEstimate, ReportedCost};
use serde::{Deserialize, Serialize};

/// The estimates that a region has opened and settled. This precedes the [`UsageReport`](super::UsageReport)
/// with the same epoch and number. Repeating a part of it changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EstimateReport {
    pub region: RegionId,
    pub epoch: u64,
    pub seq: u64,
    /// The id of the dataset that has counted these estimates.
    pub dataset_id: u64,
    pub opened: Vec<(BucketId, OpenEstimate)>,
    /// The estimates that the store has settled. `true` means that it has not seen the estimate's check,
    /// which may yet be reported.
    pub closed: Vec<(BucketId, bool)>,
    pub reported: Vec<(BucketId, ReportedCost)>,
    /// With this report, the region has passed on all costs that callers reported before this cluster time.
    pub heard_until: Option<Micros>,
}
