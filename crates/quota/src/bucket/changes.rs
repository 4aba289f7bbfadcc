//! Tracks, across policy changes, how many tokens a region assumes in an *absent* bucket: one that its store
//! (Redis, or memory) does not hold. The *reserve* is the rate and capacity that the region may use without a
//! lease.
//!
//! A stored bucket expires once it would be full under the reserve of its last use. If the rate has since
//! fallen or the capacity has grown, the bucket expires before it is really full. The store cannot tell such
//! a bucket from one that was never used.
//!
//! An expired bucket has refilled at the former rate, which the larger of the two limits allows. So lowering
//! a limit leaves absent buckets full, as long as no other region or the pool gets that rate too. That holds
//! while the region keeps its [fraction](AbsentLevel::changed) of the limit's rate. Once that fraction falls,
//! every absent bucket starts with only what the emptiest one would hold if it had never expired.

use super::absent::{DatasetOrigin, InitialLevel};
use super::shape::{KEEP_MAX, ReserveShape};
use crate::amount::{Level, Micros, Rate, Tokens};
use crate::policy::Fraction;

/// A region's reserve under one token bucket policy, and the level at which its absent buckets start. A level
/// of `None` means full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbsentLevel {
    shape: ReserveShape,
    /// The region's fraction of the limit's rate.
    part: Fraction,
    level: Option<InitialLevel>,
    /// The level of absent buckets if their refill at former rates does not count. It replaces `level` when
    /// the region's `part` of the rate falls.
    level_if_rate_share_falls: Option<InitialLevel>,
}

/// What `AbsentLevel` needs to know of a policy change, besides the new reserve.
#[derive(Clone, Copy, Debug)]
pub struct ChangeContext {
    pub dataset_origin: DatasetOrigin,
    /// The time of the change, on the store's clock.
    pub now: Micros,
    /// The time after `now` by which every bucket that was written under the former reserve has begun to
    /// refill.
    pub delay: Micros,
    /// Whether the pool holds the region's fraction of a raised rate for it until the region acknowledges the
    /// change. False with an older Raft log.
    pub pool_holds_rate_share: bool,
}

impl AbsentLevel {
    /// Creates the state from the pair that [`Self::levels`] returned earlier, or from one level given twice.
    #[must_use]
    pub fn new(
        shape: ReserveShape,
        part: Fraction,
        [level, level_if_rate_share_falls]: [Option<InitialLevel>; 2],
    ) -> Self {
        Self { shape, part, level, level_if_rate_share_falls }
    }

    /// The starting level of absent buckets, and the level that replaces it if the region's fraction of the
    /// rate falls.
    #[must_use]
    pub fn levels(&self) -> [Option<InitialLevel>; 2] {
        [self.level, self.level_if_rate_share_falls]
    }

    /// The state after a policy change that gives the region the reserve `shape`. `part` is the region's
    /// fraction of the limit's rate under the newest policies, however large that limit is.
    #[must_use]
    pub fn changed(self, shape: ReserveShape, part: Fraction, when: ChangeContext) -> Self {
        let keeps_part = when.pool_holds_rate_share && part >= self.part;
        let level = if keeps_part { self.level } else { self.level_if_rate_share_falls };
        if shape == self.shape {
            return Self { part, level, ..self };
        }
        let fastest = if keeps_part { shape.rate().max(self.shape.rate()) } else { shape.rate() };
        let after = |level, rate| {
            Some(self.lowest_absent_level(level, rate, when)).filter(|worst| worst.level < shape.cap)
        };
        Self {
            shape,
            part,
            level: after(level, fastest),
            level_if_rate_share_falls: after(self.level_if_rate_share_falls, shape.rate()),
        }
    }

    /// The lowest level that an absent bucket can have, assuming that buckets refill at `rate` from the
    /// change on.
    ///
    /// The worst case is a bucket that is empty at the change, and expires when the former rate would have
    /// filled it. The result is that bucket's level at its expiry. The level does not rise until `rate` would
    /// have refilled that much. A larger capacity adds no tokens.
    fn lowest_absent_level(
        &self,
        before: Option<InitialLevel>,
        rate: Rate,
        when: ChangeContext,
    ) -> InitialLevel {
        let (old, ChangeContext { dataset_origin, now, delay, .. }) = (self.shape, when);
        let at_expiry =
            |level: Tokens| if rate < old.rate() { level.mul_div(rate.0, old.rate().0) } else { level };
        let level = match dataset_origin.initial_level(old, before, now) {
            None => at_expiry(old.cap),
            // Buckets from before an earlier change are still to expire.
            Some(before) if before.at > now => at_expiry(before.level.min(old.cap)),
            Some(before) => {
                let mut level = Level::new(before.level.min(old.cap));
                level.accrue(old.rate(), now - before.at, old.cap);
                level.tokens.min(at_expiry(old.cap))
            }
        };
        let catches_up = rate.time_for(level).unwrap_or_default().min(KEEP_MAX);
        InitialLevel { level, at: now + delay + catches_up }
    }
}
