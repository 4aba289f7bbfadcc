//! The rate and capacity of a region's reserve, and the bounds on a bucket's amounts and lifetime.

use crate::quota::amount::{Micros, Rate, Tokens};

/// The largest amount in a bucket, 2^53 - 1: Lua's doubles hold it exactly.
pub const EXACT_MAX: i64 = 9_007_199_254_740_991;
/// The longest time for which a store keeps an unused bucket, so that every key has an expiry. Only a bucket
/// that takes longer to fill, or has rate 0, expires before it is full. A shorter limit would hand out spent
/// tokens a second time.
pub const KEEP_MAX: Micros = Micros::seconds(100 * 365 * 86_400);
/// Extra time for which a store keeps every bucket. It exceeds all clock tolerances.
pub const KEEP_MARGIN: Micros = Micros::seconds(10);

/// The rate and capacity of a region's bucket without a lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReserveShape {
    /// The refill rate, discounted for clock drift. A negative number marks a quota.
    pub rate: Rate,
    /// The capacity, including the overdraft.
    pub cap: Tokens,
}

impl ReserveShape {
    /// The sentinel rate that marks the bucket of a quota window.
    const WINDOWED: Rate = Rate(-1);

    /// The shape of a quota window's bucket, which never refills.
    #[must_use]
    pub const fn windowed(cap: Tokens) -> Self {
        Self { rate: Self::WINDOWED, cap }
    }

    /// This shape of a window's bucket, with a standing allotment that the store adds to it once.
    #[must_use]
    pub fn with_standing(self, tokens: Tokens) -> Self {
        Self { rate: Self::WINDOWED - Rate(tokens.or_zero().0), ..self }
    }

    /// The inverse of [`Self::with_standing`].
    #[must_use]
    pub fn without_standing(self) -> (Self, Tokens) {
        let standing = Tokens((Self::WINDOWED - self.clamped().rate).0).or_zero();
        (Self { rate: self.rate.max(Self::WINDOWED), ..self }, standing)
    }

    /// The rate without the label that 0.2.0 gave a quota's bucket.
    #[must_use]
    pub fn unlabelled_rate(&self) -> Rate {
        self.rate.max(Self::WINDOWED)
    }

    /// See [`Self::windowed`].
    #[must_use]
    pub fn is_windowed(&self) -> bool {
        self.rate < Rate::ZERO
    }

    /// Clamps rate and capacity to `0..=EXACT_MAX`, preserving a quota's negative rate.
    #[must_use]
    pub fn clamped(self) -> Self {
        // Keep this a single clamp. At `opt-level = 1`, rustc 1.95 wrongly treats a choice between a negative
        // number and a clamp to `0..` as non-negative.
        Self { rate: Rate(self.rate.0.clamp(-EXACT_MAX, EXACT_MAX)), cap: Tokens(clamp_exact(self.cap.0)) }
    }
}

pub(super) fn clamp_exact(x: i64) -> i64 {
    x.clamp(0, EXACT_MAX)
}
