//! Records the recent changes of a token bucket's limit, in a cluster where only one region serves requests.
//! Each *step* of this history is the region's reserve (its rate and capacity without a lease) from one
//! change to the next.
//!
//! A store learns of a change only at a bucket's next use. For a bucket that has missed one change, the time
//! of that change is enough: see [`AbsentBucket::Changed`](super::AbsentBucket). A bucket that has missed
//! several is refilled through each in turn, so a change takes effect at the same instant for every bucket.

use super::absent::{DatasetOrigin, ReserveChangedAt};
use super::shape::ReserveShape;
use super::state::{Bucket, ClockInterval};
use crate::amount::Micros;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The most limit changes that a `ReserveHistory` keeps. A bucket that was last written before all of them
/// refills at its stored rate until the oldest one.
pub const STEPS_MAX: usize = 16;

/// The successive reserves (rate and capacity) that a token bucket policy has given the region. Clones are
/// cheap.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReserveHistory {
    /// When the last step began. Like [`AbsentBucket::Changed`](super::AbsentBucket), it is on the daemon's
    /// monotonic clock until a call is sent.
    changed_at: Micros,
    steps: Arc<[HistoryStep]>,
}

/// One period of a [`ReserveHistory`]: a reserve that was in force until the next step began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryStep {
    /// The time from the start of this step to the start of the history's last step.
    pub lead: Micros,
    pub shape: ReserveShape,
}

impl ReserveHistory {
    /// Takes the time and the new reserve of each change, oldest first.
    #[must_use]
    pub fn new(changes: &[(Micros, ReserveShape)]) -> Self {
        let changed_at = changes.last().map_or(Micros::ZERO, |(at, _)| *at);
        let newest = changes.iter().skip(changes.len().saturating_sub(STEPS_MAX));
        let steps = newest.map(|(at, shape)| HistoryStep { lead: changed_at - *at, shape: shape.clamped() });
        Self { changed_at, steps: steps.collect() }
    }

    #[must_use]
    pub fn changed_at(&self) -> Micros {
        self.changed_at
    }

    /// The history's steps, oldest first. Clones of the history share them.
    #[must_use]
    pub fn steps(&self) -> &Arc<[HistoryStep]> {
        &self.steps
    }

    /// Converts the history to the store's clock, which is `ahead` of the daemon's monotonic clock.
    #[must_use]
    pub fn on_store_clock(&self, ahead: Micros) -> Self {
        Self { changed_at: self.changed_at + ahead, steps: Arc::clone(&self.steps) }
    }
}

impl Bucket {
    /// Refills a stored bucket up to `when`, through each limit change in `history` that it has missed. Call
    /// this after [`Self::extended`] and before [`Self::load`]. Returns whether the store must write the
    /// bucket.
    ///
    /// Daemons hear of a change at different moments, so a bucket may have been written under the previous or
    /// the next reserve. The bucket therefore follows only steps that were less than half over when it was
    /// written. It also skips steps from before its capacity last moved between the reserve and the pool.
    pub fn catch_up(
        &mut self,
        history: &ReserveHistory,
        origin: DatasetOrigin,
        session: u64,
        when: ClockInterval,
    ) -> bool {
        let (written_at, last) = (self.advanced_to, history.changed_at);
        if !self.shape.refills() || written_at < origin.start || written_at >= last.min(when.now) {
            return false;
        }
        let (mut steps, mut has_moved) = (history.steps.iter().peekable(), false);
        while let Some(&HistoryStep { lead, shape }) = steps.next() {
            let (from, until) = (last - lead, steps.peek().map(|next| last - next.lead));
            let is_over = until.is_some_and(|until| until - written_at <= written_at - from);
            if is_over || shape.moves.count < self.shape.moves.count {
                continue;
            }
            let end = until.map_or(when, |until| ClockInterval::at(until.min(when.now)));
            let since =
                ReserveChangedAt { raised: origin.start, changed: from.is_positive().then_some(from) };
            // Moving capacity between reserve and pool has dropped the bucket's lease. So later steps are
            // applied as moves too, or the bucket would not refill at the pool's rate.
            has_moved |= shape.moves.count != self.shape.moves.count;
            if has_moved {
                self.follow_move(shape, since.changed, end.now);
            }
            self.advance((shape, since), session, end);
        }
        self.advanced_to > written_at
    }
}
