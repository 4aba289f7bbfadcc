//! The tokens that open estimates *hold* of each bucket, and those that lapsed estimates have refunded.
//!
//! An *estimate* is a provisional charge for a request. It is *open* until the caller *settles* it with the
//! real cost, or until it *lapses* (times out). A *usage row* is what one bucket has used in one window, for
//! billing.

use super::Usage;
use quorate_bugs::{Bug, planted};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use serde::{Deserialize, Serialize};

/// The estimates of one bucket. Amounts are whole tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EstimateTotals {
    /// How many estimates are open.
    open: i64,
    /// The tokens that the open estimates have charged.
    pub(super) held: i64,
    /// The tokens that were refunded because estimates lapsed.
    pub(super) abandoned: i64,
}

impl Usage {
    /// The tokens that open estimates have charged to a bucket, even one without a usage row.
    #[must_use]
    pub fn held(&self, bucket: BucketId) -> i64 {
        self.estimated.get(&bucket).map_or(0, |estimated| estimated.held)
    }

    /// Whether the bucket has an open estimate.
    pub(crate) fn is_held(&self, bucket: BucketId) -> bool {
        self.estimated.get(&bucket).is_some_and(|estimated| estimated.open > 0)
    }

    /// Whether a bucket's usage in this `window` can no longer change. An open estimate keeps only the
    /// buckets that it has charged from being final, so that no other invoice waits for it.
    pub(crate) fn is_final(&self, bucket: BucketId, window: Window) -> bool {
        window.end <= self.final_until && (!self.is_held(bucket) || planted(Bug::HeldRowFinal))
    }

    /// Adds this number of open `estimates` to a bucket, and the `tokens` that they have charged. Both are
    /// negative to remove estimates.
    pub(crate) fn hold(&mut self, bucket: BucketId, estimates: i64, tokens: i64) {
        self.change_estimated(bucket, |of| {
            (of.open, of.held) = (of.open.saturating_add(estimates), of.held.saturating_add(tokens));
        });
    }

    /// Adds `tokens` that lapsed estimates have refunded to a bucket's row, unless that is final.
    pub(crate) fn add_abandoned(&mut self, bucket: BucketId, tokens: i64) {
        if self.row(bucket).is_some_and(|row| !row.is_final) {
            self.change_estimated(bucket, |of| of.abandoned = of.abandoned.saturating_add(tokens).max(0));
        }
    }

    /// Counts an estimate as dropped, because the pool's table of estimates is full.
    pub(crate) fn note_dropped(&mut self) {
        self.dropped = self.dropped.saturating_add(1);
    }

    pub(super) fn change_estimated(&mut self, bucket: BucketId, change: impl FnOnce(&mut EstimateTotals)) {
        let before = self.estimated.get(&bucket).copied().unwrap_or_default();
        let mut after = before;
        change(&mut after);
        if after != before {
            self.revision = self.revision.saturating_add(1);
            match after == EstimateTotals::default() {
                true => self.estimated.remove_cow(&bucket),
                false => self.estimated.insert_cow(bucket, after),
            };
        }
    }
}
