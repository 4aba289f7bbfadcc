//! Tracks data loss in the regions' stores, which decides whether leases and allotments survive a new epoch.
//!
//! A *dataset* is the data of a region's store (its Redis) since that was last empty. An *epoch* numbers one
//! daemon's use of its region's store, and grows when either of them restarts or loses state. An *allotment*
//! is a region's lease of a quota's tokens.

use super::entry::{Gaps, NameDataset, RegionId};
use quorate_bugs::{Bug, planted};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The identity of the data in each region's store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Datasets(BTreeMap<RegionId, DatasetEpochs>);

/// A dataset's id, and the epochs in which its region has reported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct DatasetEpochs {
    dataset_id: u64,
    /// The region's first epoch with this data.
    first_epoch: u64,
    /// The latest epoch in which the region confirmed this data.
    last_epoch: u64,
}

impl Datasets {
    /// Records a region's report, if it carries the nonce of the region's current epoch. Returns whether the
    /// store has other data than before.
    pub(super) fn note(&mut self, report: &NameDataset, (epoch, nonce): (u64, u64)) -> bool {
        if nonce != report.nonce || epoch == 0 {
            return false;
        }
        let new = DatasetEpochs { dataset_id: report.dataset_id, first_epoch: epoch, last_epoch: epoch };
        let identity = self.0.entry(report.region).or_insert(new);
        let is_same = identity.dataset_id == report.dataset_id || planted(Bug::AllotmentBackAfterLoss);
        *identity = if is_same { DatasetEpochs { last_epoch: epoch, ..*identity } } else { new };
        !is_same
    }

    /// The first epoch in which the region had the dataset that it has in `epoch`. `None` until the region
    /// has reported its dataset's id in `epoch`.
    pub(super) fn first_epoch_with_data(&self, region: RegionId, epoch: u64) -> Option<u64> {
        self.0
            .get(&region)
            .filter(|identity| identity.last_epoch == epoch || planted(Bug::TwoSessions))
            .map(|identity| identity.first_epoch)
    }

    /// The first epoch in which the region had the dataset that it reported last.
    pub(super) fn first_epoch(&self, region: RegionId) -> Option<u64> {
        self.0.get(&region).map(|identity| identity.first_epoch)
    }

    pub(super) fn dataset_id(&self, region: RegionId) -> Option<u64> {
        self.0.get(&region).map(|identity| identity.dataset_id)
    }
}

/// What the regions have reported about their datasets: which quota windows each has lost, and whether a
/// standby daemon may take it over. Each value has the dataset's id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DatasetGapsAndOffers {
    pub(super) gaps: BTreeMap<RegionId, (u64, Gaps)>,
    pub(super) offers: BTreeMap<RegionId, u64>,
}
