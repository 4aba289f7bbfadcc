//! Computes the level (token count) of an *absent* bucket: one that the region's store (Redis, or memory)
//! does not hold.
//!
//! An absent bucket is normally full, because stores evict only full buckets. After a data loss or a policy
//! change that assumption would create tokens, so absent buckets start lower.
//!
//! A *dataset* is a store's data since the store was last empty. The *reserve* is the part of a limit that a
//! region may spend without a lease.

use super::shape::{KEEP_MAX, ReserveShape};
use crate::amount::{Level, Micros, Tokens};
use serde::{Deserialize, Serialize};

/// When a store's dataset (its data since it was last empty) began, and whether earlier data may have been
/// lost. Both determine the level of absent buckets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DatasetOrigin {
    /// The store time at which the dataset began.
    pub start: Micros,
    /// True if nothing was spent before `start`, so absent buckets are full. Otherwise they are empty at
    /// `start` and refill from then on.
    pub full: bool,
}

impl DatasetOrigin {
    /// The level at which absent buckets start: the `initial` level that a policy change has set, lowered
    /// further if the store has lost data. `None` means that absent buckets are full.
    #[must_use]
    pub fn initial_level(
        self,
        shape: ReserveShape,
        initial: Option<InitialLevel>,
        now: Micros,
    ) -> Option<InitialLevel> {
        if self.full {
            return initial;
        }
        let from = self.start;
        match initial {
            Some(initial) if initial.at > from => {
                let refilled = shape.rate().during(initial.at.min(now) - from).or_zero();
                Some(InitialLevel { level: initial.level.min(refilled), at: initial.at })
            }
            _ => Some(InitialLevel { level: Tokens::ZERO, at: from }),
        }
    }

    /// When a stored bucket's current reserve took effect. A larger reserve takes effect when absent buckets
    /// begin to refill to it.
    #[must_use]
    pub fn since(self, initial: AbsentBucket) -> ReserveChangedAt {
        ReserveChangedAt {
            raised: initial.level().map_or(self.start, |initial| initial.at.max(self.start)),
            changed: if let AbsentBucket::Changed(at) = initial {
                at.is_positive().then_some(at)
            } else {
                None
            },
        }
    }

    /// The store time from which absent buckets are full, or zero if they always or never are.
    ///
    /// Leases and refunds can fill a stored bucket sooner. Evicting it before this time would lose tokens.
    #[must_use]
    pub fn absent_full_at(self, shape: ReserveShape, initial: Option<InitialLevel>) -> Micros {
        if !shape.rate().is_positive() || self.full && initial.is_none() {
            return Micros::ZERO;
        }
        let after_loss = (!self.full).then_some(InitialLevel { level: Tokens::ZERO, at: self.start });
        let full_at = |from: Option<InitialLevel>| {
            let from = from?;
            Some(from.at + shape.rate().time_for(shape.cap - from.level)?.min(KEEP_MAX))
        };
        full_at(after_loss).max(full_at(initial)).unwrap_or_default()
    }
}

/// The store times at which a token bucket's reserve changed, for a stored bucket that was last used under a
/// different reserve.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReserveChangedAt {
    /// When a larger capacity, and the rate that comes with it, took effect.
    pub raised: Micros,
    /// When the limit last changed, if that is known: see [`AbsentBucket::Changed`].
    pub changed: Option<Micros>,
}

/// What a store assumes about the level of a bucket that it does not hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AbsentBucket {
    /// A token bucket that is full, unless the store has lost data.
    #[default]
    Full,
    /// Like `Full`, in a cluster with one serving region, for a limit that changed at this time. The time is
    /// on the daemon's monotonic clock until the call is sent to the store.
    Changed(Micros),
    /// A token bucket that starts at this level, because its policy has changed.
    Level(InitialLevel),
    /// The bucket of this quota window. It is full, unless the store may have lost or evicted it.
    Window(StoreWindow),
}

impl From<Option<InitialLevel>> for AbsentBucket {
    fn from(level: Option<InitialLevel>) -> Self {
        level.map_or(Self::Full, Self::Level)
    }
}

impl AbsentBucket {
    #[must_use]
    pub fn level(self) -> Option<InitialLevel> {
        if let Self::Level(level) = self { Some(level) } else { None }
    }

    #[must_use]
    pub fn window(self) -> Option<StoreWindow> {
        if let Self::Window(window) = self { Some(window) } else { None }
    }

    /// Converts the times in this value from the daemon's monotonic clock to the store's clock, which runs
    /// `ahead` by this much.
    #[must_use]
    pub fn on_store_clock(self, ahead: Micros) -> Self {
        match self {
            Self::Window(StoreWindow { start, end }) => {
                let start = if let WindowStart::At(at) = start { WindowStart::At(at + ahead) } else { start };
                Self::Window(StoreWindow { start, end: end + ahead })
            }
            Self::Changed(at) => Self::Changed(at + ahead),
            Self::Full | Self::Level(_) => self,
        }
    }
}

/// The start and end of a quota's window, in the form that is sent to a store. The times stay on the daemon's
/// monotonic clock until the call is sent. A window can outlive the daemon's use of one store, and the next
/// store may have another clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreWindow {
    pub start: WindowStart,
    /// The store may evict the window's buckets after this.
    pub end: Micros,
}

/// When a quota's window began. The store needs this to tell whether an absent bucket is unused (full) or may
/// have been lost (empty).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WindowStart {
    /// The window began at this time or later. An absent bucket is unused if the dataset is older than that.
    At(Micros),
    /// The window has lasted so long that the store may have evicted a used bucket.
    LongAgo,
    /// An absent bucket counts as unused. The region's account of the bucket, which is kept outside the
    /// store, records what was spent before any data loss.
    Accounted,
    /// The endless window of prepaid credit. Credit has no reserve. Spending beyond the credit is a debt,
    /// which is forgotten if the store loses its data.
    Endless,
}

impl StoreWindow {
    #[must_use]
    pub const fn between(start: Micros, end: Micros) -> Self {
        Self { start: WindowStart::At(start), end }
    }

    pub(super) fn is_endless(self) -> bool {
        self.start == WindowStart::Endless
    }

    /// Whether a bucket that this dataset does not hold is unused. Takes times on the store's clock.
    pub(super) fn is_absent_unused_in(self, dataset: DatasetOrigin) -> bool {
        match self.start {
            WindowStart::At(start) => start > Micros::ZERO && (dataset.full || start > dataset.start),
            WindowStart::LongAgo => false,
            WindowStart::Accounted | WindowStart::Endless => true,
        }
    }
}

/// The level at which an absent token bucket starts if it is not full, and when it begins to refill.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialLevel {
    pub level: Tokens,
    /// The store time from which `level` refills. If it lies in the future, a bucket that is stored before
    /// then refills at once, unless it is empty.
    pub at: Micros,
}

impl InitialLevel {
    /// The level at which absent buckets start after a policy change at `now`, as the pool estimates it.
    /// `None` means full. A region that sees the change itself computes a better value: see
    /// [`AbsentLevel`](super::AbsentLevel).
    ///
    /// A bucket expires once it would be full at the rate of its last use. With a lower rate or a higher
    /// capacity, it expires too early. This function assumes the worst case for a change from rate `r0` and
    /// capacity `c0` to `r1` and `c1`. That bucket is empty at the change and expires `c0/r0` later. It then
    /// holds `c0 * r1/r0` if the rate fell, and at least `c0` otherwise: a raise adds capacity, not tokens.
    ///
    /// The refill may start up to `delay` later. `before` is the result for the previous change.
    #[must_use]
    pub fn after_change(
        old: ReserveShape,
        new: ReserveShape,
        delay: Micros,
        before: Option<Self>,
        now: Micros,
    ) -> Option<Self> {
        if old == new {
            return before;
        }
        // At rate 0 a bucket that is not full does not expire.
        let fill = old.rate().time_for(old.cap).map_or(Micros::ZERO, |t| t.min(KEEP_MAX));
        let fill = if old.rate().is_positive() { fill + delay } else { fill };
        let scaled = |level: Tokens| {
            if new.rate() < old.rate() { level.mul_div(new.rate().0, old.rate().0) } else { level }
        };
        let (level, from) = match before {
            None => (scaled(old.cap), now),
            // Every bucket that could expire early after the previous change has expired.
            Some(initial) if initial.at <= now => {
                let mut level = Level::new(initial.level.min(old.cap));
                level.accrue(old.rate(), now - initial.at, old.cap);
                (level.tokens.min(scaled(old.cap)), now)
            }
            Some(initial) => (scaled(initial.level.min(old.cap)), initial.at),
        };
        (level < new.cap).then_some(Self { level, at: from + fill })
    }

    /// Converts to another clock, which reads `to` when the current clock reads `from`.
    #[must_use]
    pub fn on_clock(self, from: Micros, to: Micros) -> Self {
        Self { level: self.level, at: to + (self.at - from) }
    }
}
