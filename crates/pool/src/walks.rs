//! The state of *walks*: scans of all buckets that follow a data loss or a give-back. A walk is spread in
//! steps over many log entries, since applying one entry to millions of buckets would outlast the leases.
//! `apply/walks.rs` runs the steps.
//!
//! A *give-back* returns tokens that a quota has *withheld*: assumed spent after a data loss or a policy
//! change. A *ledger* records which region holds how much of one bucket's pool. A *usage row* is what one
//! bucket has used in one window, for billing. A bucket's *books* balance if its remaining tokens agree with
//! its usage.

use super::entry::{GiveBackScope, LEVEL_USAGE_RECONCILIATION};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The most buckets that one step of a give-back refills. Also the most payments of prepaid credit (advances)
/// that quotas repay in one step.
pub const WALK_STEP: usize = 2_048;
/// The most buckets that one step of a walk examines, also in the scan for tokens that a store has lost.
pub const WALK_SCAN_MAX: usize = 4 * WALK_STEP;

/// The number of items in one step of a walk: `size`, or unlimited below feature level 10.
pub(super) fn step(size: usize, feature_level: u32) -> usize {
    if feature_level >= LEVEL_USAGE_RECONCILIATION { size } else { usize::MAX }
}

/// The state of the running walks. [`Ledgers`](crate::Ledgers) has the scan after a data loss, which comes
/// before these.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Walks {
    /// The Raft time of the next step.
    pub(super) next_at: Micros,
    pub(super) give_back_progress: Option<GiveBackProgress>,
    /// The position of the walk in which quotas repay what prepaid credit has paid for them. It follows a
    /// give-back.
    pub(super) repaying: Option<WalkCursor>,
}

/// The position of a walk: it resumes after this bucket, or at the start for `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WalkCursor {
    pub(super) after: Option<BucketId>,
}

/// A give-back under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GiveBackProgress {
    pub(super) scope: GiveBackScope,
    /// The cluster time at which the give-back began.
    pub(super) at: Micros,
    pub(super) basis: GiveBackBasis,
    /// The policies that get withheld tokens back. Each has the
    /// [`unused`](crate::given_back::GiveBackAmount::unused) tokens of the buckets visited so far.
    pub(super) give_backs: BTreeMap<u32, BTreeMap<BucketId, Tokens>>,
    /// The policies that get no withheld tokens back. Their buckets are only made to agree with their usage.
    pub(super) books_only: BTreeSet<u32>,
    /// The `books_only` policies in which the walk has found and corrected a difference.
    pub(super) rebalanced: BTreeSet<u32>,
    /// The policies in which every used bucket has a usage row, so that even buckets without a row are made
    /// to agree with their usage.
    pub(super) policies_with_all_rows: BTreeSet<u32>,
    /// The position in the ledgers. `None` once the walk has passed them all, and goes on with the usage
    /// rows.
    pub(super) ledgers: Option<WalkCursor>,
    pub(super) rows: WalkCursor,
}

/// The state of the cluster when a give-back began. The give-back stops if any of it changes, since it would
/// otherwise return tokens that nobody has approved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GiveBackBasis {
    pub(super) version: u64,
    pub(super) set_backs: u64,
    /// The id of each region's dataset.
    pub(super) dataset_id: Vec<Option<u64>>,
}

impl GiveBackProgress {
    pub(super) fn concerns(&self, policy: u32) -> bool {
        self.give_backs.contains_key(&policy) || self.books_only.contains(&policy)
    }
}
