//! Follows the level of a reserve's absent buckets through policy changes.
//!
//! A bucket expires once it would be full under the reserve of its last use. After a change to a lower rate
//! or a larger capacity that is too early, and nothing tells such a bucket from one that was never used.
//!
//! An expired bucket has refilled at the former rate, which the larger of the two limits allows. So a
//! reduction leaves absent buckets full, as long as no other holder gets that rate too. That holds while the
//! region keeps its [part](AbsentLevel::changed) of the limit's rate. Once the part falls, absent buckets
//! hold only what the worst of them would have if it had never expired.

use super::absent::{DatasetOrigin, InitialLevel};
use super::shape::{KEEP_MAX, ReserveShape};
use crate::amount::{Level, Micros, Rate, Tokens};
use crate::policy::Fraction;

/// A region's reserve of one token bucket, and what its absent buckets hold. `None` means full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbsentLevel {
    shape: ReserveShape,
    part: Fraction,
    level: Option<InitialLevel>,
    /// The level of absent buckets if their refill at former rates does not count. It replaces `level` when
    /// the region's `part` of the rate falls.
    if_moved: Option<InitialLevel>,
}

/// What `AbsentLevel` needs to know of a policy change, besides the new reserve.
#[derive(Clone, Copy, Debug)]
pub struct ChangeContext {
    pub dataset_origin: DatasetOrigin,
    /// The time of the change, on the store's clock.
    pub now: Micros,
    /// Every bucket that was written under the former reserve refills from this long after `now`.
    pub delay: Micros,
    /// Whether the pool holds the region's fraction of a raised rate for it until the region acknowledges the
    /// change. False with an older Raft log.
    pub is_part_held: bool,
}

impl AbsentLevel {
    /// Creates the state from the pair that [`Self::levels`] returned earlier, or from one level given twice.
    #[must_use]
    pub fn new(shape: ReserveShape, part: Fraction, [level, if_moved]: [Option<InitialLevel>; 2]) -> Self {
        Self { shape, part, level, if_moved }
    }

    /// The level in use, and the one that replaces it if the region's part falls.
    #[must_use]
    pub fn levels(&self) -> [Option<InitialLevel>; 2] {
        [self.level, self.if_moved]
    }

    /// Follows a change to the reserve `shape`. `part` is the region's part of the limit's rate under the
    /// newest policies, whatever their size.
    #[must_use]
    pub fn changed(self, shape: ReserveShape, part: Fraction, when: ChangeContext) -> Self {
        let keeps_part = when.is_part_held && part >= self.part;
        let level = if keeps_part { self.level } else { self.if_moved };
        if shape == self.shape {
            return Self { part, level, ..self };
        }
        let fastest = if keeps_part { shape.rate().max(self.shape.rate()) } else { shape.rate() };
        let after =
            |level, rate| Some(self.worst_bucket(level, rate, when)).filter(|worst| worst.level < shape.cap);
        Self { shape, part, level: after(level, fastest), if_moved: after(self.if_moved, shape.rate()) }
    }

    /// The least that an absent bucket holds if buckets count as refilling at `rate` from the change on.
    ///
    /// The worst one is empty at the change, and expires when the former rate would have filled it. So the
    /// level stays at what that bucket then holds, until it has caught up. A larger capacity adds no tokens.
    fn worst_bucket(&self, before: Option<InitialLevel>, rate: Rate, when: ChangeContext) -> InitialLevel {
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
