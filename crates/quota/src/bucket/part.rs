//! A pair of rate and burst: a part of a token bucket's limit.

use super::shape::clamp_exact;
use crate::amount::{DRIFT_PPM, Rate, Tokens};
use serde::{Deserialize, Serialize};

/// Some of a token bucket's rate and burst. Each operation treats the two separately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RateAndBurst {
    pub rate: Rate,
    pub burst: Tokens,
}

impl RateAndBurst {
    pub const NONE: Self = Self { rate: Rate::ZERO, burst: Tokens::ZERO };
    pub const ALL: Self = Self { rate: Rate::MAX, burst: Tokens::MAX };

    /// Whether the rate or the burst is not zero.
    #[must_use]
    pub fn is_any(self) -> bool {
        self != Self::NONE
    }

    #[must_use]
    pub fn at_most(self, other: Self) -> Self {
        Self { rate: self.rate.min(other.rate.or_zero()), burst: self.burst.min(other.burst.or_zero()) }
    }

    #[must_use]
    pub fn at_least(self, other: Self) -> Self {
        Self { rate: self.rate.max(other.rate), burst: self.burst.max(other.burst) }
    }

    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self { rate: self.rate + other.rate, burst: self.burst + other.burst }
    }

    /// Subtracts `other`, stopping at zero.
    #[must_use]
    pub fn less(self, other: Self) -> Self {
        Self { rate: (self.rate - other.rate).or_zero(), burst: (self.burst - other.burst).or_zero() }
    }

    /// Discounts the rate for clock drift, because the store's clock may run fast.
    #[must_use]
    pub fn discounted(self) -> Self {
        Self { rate: self.rate.discount(DRIFT_PPM), ..self }
    }

    pub(super) fn clamped(self) -> Self {
        Self { rate: Rate(clamp_exact(self.rate.0)), burst: Tokens(clamp_exact(self.burst.0)) }
    }
}
