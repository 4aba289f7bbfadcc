//! The log operations for recovery. They report what a region's store has lost, let a standby daemon take
//! over, return the tokens that quotas have *withheld* (assumed spent), and set cluster time back.
//!
//! A *dataset* is the data of a region's store (its Redis) since that was last empty. *Cluster time* is the
//! wall-clock time that a majority of the regions' clocks has reached. A *member* is a region's Raft node, or
//! a *witness*, which only votes.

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
    /// For a new dataset: the time from this proposal until no daemon can use the previous dataset any more.
    pub starts_in: Option<Micros>,
}

/// The quota windows whose spending a region has lost with its store's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gaps {
    /// The store has lost counts of the windows that began by this cluster time. `None` if nothing was spent
    /// before its present dataset began.
    pub store: Option<Micros>,
    /// The daemon's own copies of the spending of `split` quotas (their *accounts*) lack the windows that
    /// began by this cluster time.
    pub accounts: Micros,
    /// The region's replicas may have spent the tokens that each account has allowed them in advance.
    pub has_advances: bool,
}

impl Gaps {
    /// Whether the store has lost counts of the window that begins at `start`.
    #[must_use]
    pub fn store_lacks(&self, start: Micros) -> bool {
        self.store.is_some_and(|until| start <= until)
    }
}

/// Allows the region's standby daemon to take over the present dataset. The member promises to start no other
/// dataset before a [`Join`] of its own has committed, which withdraws the offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferDataset {
    pub region: RegionId,
    /// The nonce of the [`Join`] that began the region's epoch.
    pub nonce: u64,
}

/// A standby daemon's [`Join`]. It applies only while this dataset is [on offer](OfferDataset), and does not
/// withdraw the offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeOver {
    pub join: Join,
    pub dataset_id: u64,
}

/// Returns the tokens that quotas [withhold](crate::Withholding) (assume spent) in their running windows.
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
    /// Only the buckets whose usage is complete, and so proves what is unspent. Buckets whose usage may be
    /// missing get nothing.
    Counted,
}

/// After a restore, a region has looked for usage in its store that the backup lacks, and has reported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recounted {
    pub region: RegionId,
    /// False if the store has refused the search for usage, so some may be missing.
    pub is_whole: bool,
}

/// Sets cluster time back, after a majority of the wall clocks was ahead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetBack {
    pub by: Micros,
    /// How many times the proposer knows cluster time to have been set back. If the pool's count differs,
    /// nothing changes.
    pub set_backs: u64,
    pub note: ChangeNote,
}
