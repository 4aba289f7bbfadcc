//! The operations by which a region tells what its store has lost, lets a standby continue, gives back what
//! quotas withhold, and sets cluster time back.

use super::{ChangeNote, Join, RegionId};
use quorate_quota::amount::Micros;
use serde::{Deserialize, Serialize};

/// Reports which windows a region's dataset lacks. Advisory, apart from [`Self::starts_in`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeDataset {
    pub region: RegionId,
    /// The nonce of the [`Join`] that began the region's epoch.
    pub nonce: u64,
    pub gaps: Gaps,
    /// For new data: the time from the proposal until nobody can use the former data any more.
    pub starts_in: Option<Micros>,
}

/// The windows whose spending a region does not know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gaps {
    /// The store lacks the windows that began by this cluster time. `None` if nothing was spent before its
    /// data.
    pub store: Option<Micros>,
    /// The accounts of `split` quotas lack the windows that began by this cluster time.
    pub accounts: Micros,
    /// Replicas may have spent each account's advance.
    pub has_advances: bool,
}

impl Gaps {
    /// Whether the store lacks a part of the window that begins at `start`.
    #[must_use]
    pub fn store_lacks(&self, start: Micros) -> bool {
        self.store.is_some_and(|until| start <= until)
    }
}

/// Lets the region's standby continue its data. The member promises to start no other data before a
/// [`Join`] of its own has committed, which withdraws the offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferDataset {
    pub region: RegionId,
    /// The nonce of the [`Join`] that began the region's epoch.
    pub nonce: u64,
}

/// A standby's [`Join`]. It applies only while this data is [on offer](OfferDataset), and keeps the offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeOver {
    pub join: Join,
    pub dataset_id: u64,
}

/// Gives back what quotas [withhold](crate::Withholding) in their running windows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GiveBack {
    /// The [policies' ids](crate::PolicyView::id).
    pub policies: Vec<u32>,
    /// The version of the policies that the proposer has seen. If another is in force, nothing changes.
    pub version: u64,
    pub note: ChangeNote,
}

/// Which buckets a [`GiveBack`] refills.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GiveBackScope {
    All,
    /// Only those whose usage is complete, and so proves what is unspent.
    /// Buckets that a gap marks get nothing.
    Counted,
}

/// After a restore, a region has looked for usage in its store that the backup lacks, and has reported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recounted {
    pub region: RegionId,
    /// False if the store has refused the search.
    pub is_whole: bool,
}

/// Sets cluster time back, after a majority of the wall clocks was ahead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetBack {
    pub by: Micros,
    /// The number of earlier set-backs that the proposer knows of. If the pool's differs, nothing changes.
    pub set_backs: u64,
    pub note: ChangeNote,
}
