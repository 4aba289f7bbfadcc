//! The log operation by which a region reports its estimates.
//!
//! An *estimate* is a provisional charge for a request. It is *open* until the caller *settles* it with the
//! real cost, or until it *lapses* (times out).

use super::RegionId;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::estimates::{OpenEstimate, ReportedCost};
use serde::{Deserialize, Serialize};

/// The estimates that a region has opened and settled. This precedes the [`UsageReport`](super::UsageReport)
/// with the same `epoch` and `seq`. Repeating a part of it changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EstimateReport {
    pub region: RegionId,
    pub epoch: u64,
    pub seq: u64,
    /// The id of the dataset that has counted these estimates.
    pub dataset_id: u64,
    pub opened: Vec<(BucketId, OpenEstimate)>,
    /// The ids of the estimates that the store has settled. `true` means that the store has not seen the
    /// estimate being opened, which may yet be reported.
    pub closed: Vec<(BucketId, bool)>,
    /// The real costs that callers have reported, by the estimate's id.
    pub reported: Vec<(BucketId, ReportedCost)>,
    /// With this report, the region has passed on all costs that callers reported before this cluster time.
    pub heard_until: Option<Micros>,
}
