//! The corrections that regions have yet to apply to their stores. In a *correction*, an operator sets how
//! many tokens a bucket has left. A *reset* is a correction to the full limit.
//!
//! Each region *takes* (claims) its part of the tokens with [`TakeReset`], and adds them to its store only
//! after that commits. A crash in between loses the region's part, but no part is ever added twice.

use super::entry::{RegionId, ResetBucket, TakeReset};
use super::policies::Policies;
use super::record::REQUEST_AGE_MAX;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most pending resets. The pool refuses further ones.
pub const RESETS_MAX: usize = 1_000;

/// The longest operator name or reason, in bytes.
pub const RESET_TEXT_MAX: usize = 512;

/// A bucket's newest reset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reset {
    /// Increases with each reset of any bucket.
    pub number: u64,
    pub policy: u32,
    /// The Raft time of the reset.
    pub at: Micros,
    /// The operator.
    pub by: String,
    pub reason: String,
    /// The regions that have yet to claim their part of the reset, each with its tokens.
    pending: Vec<(RegionId, Tokens)>,
    /// The regions that have claimed their part of the reset, each with its epoch at the time and its tokens.
    taken: Vec<(RegionId, u64, Tokens)>,
}

impl Reset {
    /// The regions that have yet to claim their part of the reset.
    pub fn pending(&self) -> impl Iterator<Item = RegionId> {
        self.pending.iter().map(|(region, _)| *region)
    }

    /// The region's part of the reset's tokens, if it has yet to claim them.
    #[must_use]
    pub fn pending_for(&self, region: RegionId) -> Option<Tokens> {
        self.pending.iter().find(|(r, _)| *r == region).map(|(_, tokens)| *tokens)
    }

    /// The region's part of the reset's tokens, if it claimed them in this `epoch` (its daemon's session with
    /// the store).
    #[must_use]
    pub fn taken(&self, region: RegionId, epoch: u64) -> Option<Tokens> {
        Some(self.taken.iter().find(|taken| (taken.0, taken.1) == (region, epoch))?.2)
    }
}

/// The newest reset of each bucket, until every region has taken it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Resets {
    /// The number of the newest reset.
    last: u64,
    of: BTreeMap<BucketId, Reset>,
}

impl Resets {
    pub(super) fn iter(&self) -> impl Iterator<Item = (BucketId, &Reset)> {
        self.of.iter().map(|(bucket, reset)| (*bucket, reset))
    }

    pub(super) fn get(&self, bucket: &BucketId) -> Option<&Reset> {
        self.of.get(bucket)
    }

    /// Drops finished resets and those of deleted policies, then returns whether a reset of `bucket` fits.
    pub(super) fn has_room(&mut self, bucket: BucketId, raft_time: Micros, policies: &Policies) -> bool {
        // Keep a taken reset for a while, so that regions can read their tokens from their local pools.
        self.of.retain(|_, reset| {
            let is_due = !reset.pending.is_empty() || raft_time - reset.at < REQUEST_AGE_MAX;
            is_due && policies.slot(reset.policy).is_some()
        });
        self.of.len() < RESETS_MAX || self.of.contains_key(&bucket)
    }

    /// Replaces the bucket's previous reset and returns the new number. `pending` has each region's tokens.
    pub(super) fn add(
        &mut self,
        op: &ResetBucket,
        pending: Vec<(RegionId, Tokens)>,
        raft_time: Micros,
    ) -> u64 {
        let reset = Reset {
            number: self.next_number(),
            policy: op.policy,
            at: raft_time,
            by: op.by.clone(),
            reason: op.reason.clone(),
            pending,
            taken: Vec::new(),
        };
        self.of.insert(op.bucket, reset);
        self.last
    }

    /// Allocates the next reset number, for an entry in the audit trail.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last = self.last.saturating_add(1);
        self.last
    }

    /// Marks a region's part of a reset as claimed. Duplicates have no effect.
    pub(super) fn take(&mut self, op: &TakeReset) {
        let Some(reset) = self.of.get_mut(&op.bucket).filter(|reset| reset.number == op.number) else {
            return;
        };
        let Some(at) = reset.pending.iter().position(|(region, _)| *region == op.region) else { return };
        let (region, tokens) = reset.pending.swap_remove(at);
        reset.taken.push((region, op.epoch, tokens));
    }

    /// Clears the operator's name and reason in the resets of the buckets that `is_erased` selects. Regions
    /// still apply those resets.
    pub(super) fn erase_notes(&mut self, is_erased: impl Fn(BucketId) -> bool) {
        for (_, reset) in self.of.iter_mut().filter(|(bucket, _)| is_erased(**bucket)) {
            (reset.by, reset.reason) = Default::default();
        }
    }

    pub(super) fn clear(&mut self) {
        self.of.clear();
    }

    /// Stops waiting for `removed` regions to claim their parts of the resets.
    pub(super) fn forget(&mut self, removed: impl Fn(RegionId) -> bool) {
        for reset in self.of.values_mut() {
            reset.pending.retain(|(region, _)| !removed(*region));
        }
    }
}
