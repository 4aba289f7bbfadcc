//! Fixed-point tokens, rates and times.
//!
//! The replicated pool must compute the same results on every machine, and a store must compute the same
//! results in Lua. Amounts are therefore integers below 2^53, which a double holds exactly. Rounding always
//! errs towards admitting less.

use quorate_bugs::{Bug, planted};
use serde::{Deserialize, Serialize};
use std::iter::Sum;
use std::ops::{Add, AddAssign, Neg, Sub, SubAssign};

pub const MICROS_PER_TOKEN: i64 = 1_000_000;
pub const MICROS_PER_SECOND: i64 = 1_000_000;
/// The largest burst, quota or per-second rate of a limit, in whole tokens. A limit plus an equal overshoot
/// stays below 2^53 micro-tokens, so Lua's doubles hold it exactly.
pub const TOKENS_MAX: i64 = 1 << 32;
/// The largest fixed-window quota, in whole tokens. Above [`TOKENS_MAX`] it needs [`Scale::Whole`].
pub const QUOTA_MAX: i64 = 1_000_000_000_000_000;
/// The largest error in a clock's *speed* that the guarantees tolerate (1%).
pub const DRIFT_PPM: i64 = 10_000;

macro_rules! amount {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub i64);

        impl $name {
            pub const ZERO: Self = Self(0);
            /// Greater than any limit.
            pub const MAX: Self = Self(i64::MAX);

            /// `self * num / den`, rounded towards minus infinity. Saturates, and returns 0 unless `den` is
            /// positive.
            #[must_use]
            pub fn mul_div(self, num: i64, den: i64) -> Self {
                Self(mul_div(self.0, num, den))
            }

            /// Like [`Self::mul_div`], but rounded towards plus infinity.
            #[must_use]
            pub fn mul_div_up(self, num: i64, den: i64) -> Self {
                Self(mul_div(self.0.saturating_neg(), num, den).saturating_neg())
            }

            /// Reduces the amount by `ppm` parts per million, rounding down.
            #[must_use]
            pub fn discount(self, ppm: i64) -> Self {
                if planted(Bug::NoDriftDiscount) {
                    return self;
                }
                self.mul_div(1_000_000_i64.saturating_sub(ppm), 1_000_000)
            }

            /// The least amount that is still `self` after [`Self::discount`].
            #[must_use]
            pub fn undiscount(self, ppm: i64) -> Self {
                let below = self.mul_div(1_000_000, Self(1_000_000).discount(ppm).0);
                if below.discount(ppm) < self { below + Self(1) } else { below }
            }

            /// `percent` percent of the amount, rounded down.
            #[must_use]
            pub fn percent(self, percent: i64) -> Self {
                self.mul_div(percent, 100)
            }

            /// Clamps a negative amount to zero.
            #[must_use]
            pub fn or_zero(self) -> Self {
                self.max(Self::ZERO)
            }

            #[must_use]
            pub fn is_positive(self) -> bool {
                self.0 > 0
            }
        }

        impl Add for $name {
            type Output = Self;
            fn add(self, other: Self) -> Self {
                Self(self.0.saturating_add(other.0))
            }
        }
        impl Sub for $name {
            type Output = Self;
            fn sub(self, other: Self) -> Self {
                Self(self.0.saturating_sub(other.0))
            }
        }
        impl Neg for $name {
            type Output = Self;
            fn neg(self) -> Self {
                Self(self.0.saturating_neg())
            }
        }
        impl AddAssign for $name {
            fn add_assign(&mut self, other: Self) {
                *self = *self + other;
            }
        }
        impl SubAssign for $name {
            fn sub_assign(&mut self, other: Self) {
                *self = *self - other;
            }
        }
        impl Sum for $name {
            fn sum<I: Iterator<Item = Self>>(iter: I) -> Self {
                iter.fold(Self::ZERO, Add::add)
            }
        }
    };
}

amount! {
    /// An amount of tokens, in micro-tokens (1 token = 1,000,000) unless its policy has another [`Scale`].
    /// Arithmetic saturates.
    Tokens
}
amount! {
    /// A rate in micro-tokens per second. Arithmetic saturates.
    Rate
}
amount! {
    /// An instant or a duration in microseconds. Each use names its clock. Arithmetic saturates.
    Micros
}

impl Tokens {
    /// Converts from whole tokens, saturating.
    #[must_use]
    pub const fn whole(tokens: i64) -> Self {
        Self(tokens.saturating_mul(MICROS_PER_TOKEN))
    }

    /// Rounds up to whole tokens, saturating.
    #[must_use]
    pub fn ceil_to_whole(self) -> Self {
        Self::whole((self + Self(MICROS_PER_TOKEN.saturating_sub(1))).floor())
    }

    /// The number of whole tokens, rounded down.
    #[must_use]
    pub fn floor(self) -> i64 {
        self.0.div_euclid(MICROS_PER_TOKEN)
    }
}

/// The unit of the [`Tokens`] in a policy's buckets: millionths of a token, or whole tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scale {
    /// Millionths of a token. A bucket that refills needs such fractions.
    #[default]
    Micro,
    /// Whole tokens, which lets a fixed-window quota reach [`QUOTA_MAX`].
    Whole,
}

impl Scale {
    /// Converts a cost or limit of `count` whole tokens to this scale. A count beyond the largest limit plus
    /// its overshoot is clamped to one token more than that, so it still never fits.
    #[must_use]
    pub fn tokens(self, count: i64) -> Tokens {
        let (least, most) = match self {
            Self::Micro => const { (-2 * TOKENS_MAX - 1, 2 * TOKENS_MAX + 1) },
            Self::Whole => const { (-2 * QUOTA_MAX - 1, 2 * QUOTA_MAX + 1) },
        };
        Tokens(count.clamp(least, most).saturating_mul(self.one().0))
    }

    /// One whole token in this scale.
    #[must_use]
    pub const fn one(self) -> Tokens {
        match self {
            Self::Micro => Tokens::whole(1),
            Self::Whole => Tokens(1),
        }
    }

    /// The number of whole tokens, rounded down.
    #[must_use]
    pub fn count(self, tokens: Tokens) -> i64 {
        if self == Self::Micro { tokens.floor() } else { tokens.0 }
    }

    /// Rounds down to whole tokens.
    #[must_use]
    pub fn down(self, tokens: Tokens) -> Tokens {
        if self == Self::Micro { Tokens::whole(tokens.floor()) } else { tokens }
    }

    /// Rounds up to whole tokens.
    #[must_use]
    pub fn up(self, tokens: Tokens) -> Tokens {
        if self == Self::Micro { tokens.ceil_to_whole() } else { tokens }
    }

    /// Converts `tokens` of this scale to micro-tokens, the unit of metrics and status pages. Saturates.
    #[must_use]
    pub fn shown(self, tokens: Tokens) -> Tokens {
        if self == Self::Micro { tokens } else { Tokens::whole(tokens.0) }
    }
}

impl Rate {
    /// Converts from whole tokens per second, saturating.
    #[must_use]
    pub const fn per_second(tokens: i64) -> Self {
        Self(tokens.saturating_mul(MICROS_PER_TOKEN))
    }

    /// The tokens that accrue in `time`, rounded down.
    #[must_use]
    pub fn during(self, time: Micros) -> Tokens {
        Tokens(mul_div(self.0, time.0, MICROS_PER_SECOND))
    }

    /// The time in which `tokens` accrue, rounded up. `None` if they never do because the rate is not
    /// positive.
    #[must_use]
    pub fn time_for(self, tokens: Tokens) -> Option<Micros> {
        if tokens.0 <= 0 {
            return Some(Micros::ZERO);
        }
        if self.0 <= 0 {
            return None;
        }
        let num = i128::from(tokens.0).saturating_mul(i128::from(MICROS_PER_SECOND));
        let den = i128::from(self.0);
        let up = num.saturating_add(den.saturating_sub(1)).checked_div(den)?;
        Some(Micros(i64::try_from(up).unwrap_or(i64::MAX)))
    }
}

impl Micros {
    /// Converts from milliseconds, saturating.
    #[must_use]
    pub const fn millis(ms: i64) -> Self {
        Self(ms.saturating_mul(1_000))
    }

    /// Converts from seconds, saturating.
    #[must_use]
    pub const fn seconds(s: i64) -> Self {
        Self(s.saturating_mul(MICROS_PER_SECOND))
    }

    /// Whole seconds, rounded up; negative times are 0.
    #[must_use]
    pub fn ceil_seconds(self) -> i64 {
        ceil_div(self.0, MICROS_PER_SECOND)
    }

    /// Whole milliseconds, rounded up; negative times are 0.
    #[must_use]
    pub fn ceil_millis(self) -> i64 {
        ceil_div(self.0, 1_000)
    }

    /// A negative time becomes zero.
    #[must_use]
    pub fn to_duration(self) -> std::time::Duration {
        std::time::Duration::from_micros(u64::try_from(self.0).unwrap_or(0))
    }

    /// Rounds down to microseconds and saturates.
    #[must_use]
    pub fn from_duration(d: std::time::Duration) -> Self {
        Self(i64::try_from(d.as_micros()).unwrap_or(i64::MAX))
    }
}

fn ceil_div(x: i64, den: i64) -> i64 {
    if x <= 0 {
        return 0;
    }
    x.saturating_sub(1).div_euclid(den).saturating_add(1)
}

/// `x * num / den` in 128 bits, rounded down. Saturates, and returns 0 unless `den` is positive.
fn mul_div(x: i64, num: i64, den: i64) -> i64 {
    if den <= 0 {
        return 0;
    }
    if let Some(product) = x.checked_mul(num) {
        // Several times as fast as a wide division.
        return product.div_euclid(den);
    }
    let wide = i128::from(x).saturating_mul(i128::from(num)).div_euclid(i128::from(den));
    i64::try_from(wide).unwrap_or(if wide > 0 { i64::MAX } else { i64::MIN })
}

/// A token level that refills lazily. It keeps an exact remainder, so frequent refills lose nothing to
/// rounding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Level {
    pub tokens: Tokens,
    /// The accrued fraction of a micro-token, in millionths (below 1,000,000).
    pub remainder: i64,
}

impl Level {
    #[must_use]
    pub const fn new(tokens: Tokens) -> Self {
        Self { tokens, remainder: 0 }
    }

    /// Refills at `rate` for `time`, then clips to `cap`. A negative time or rate adds nothing.
    pub fn accrue(&mut self, rate: Rate, time: Micros, cap: Tokens) {
        if rate.0 > 0 && time.0 > 0 {
            let flow = i128::from(rate.0)
                .saturating_mul(i128::from(time.0))
                .saturating_add(i128::from(self.remainder));
            let whole = flow.div_euclid(i128::from(MICROS_PER_SECOND));
            let remainder = flow.rem_euclid(i128::from(MICROS_PER_SECOND));
            self.tokens += Tokens(i64::try_from(whole).unwrap_or(i64::MAX));
            self.remainder = i64::try_from(remainder).unwrap_or(0);
        }
        self.clip(cap);
    }

    /// Discards tokens above `cap`.
    pub fn clip(&mut self, cap: Tokens) {
        if self.tokens >= cap {
            self.tokens = cap;
            self.remainder = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounding_errs_towards_admitting_less() {
        assert_eq!(Tokens(10).mul_div(1, 3), Tokens(3));
        assert_eq!(Tokens(-10).mul_div(1, 3), Tokens(-4));
        assert_eq!(Tokens(10).mul_div(1, 0), Tokens(0));
        assert_eq!(Tokens(i64::MAX).mul_div(3, 1), Tokens(i64::MAX));
        assert_eq!(Rate(3).time_for(Tokens(1)), Some(Micros(333_334)));
        assert_eq!(Rate(0).time_for(Tokens(1)), None);
        assert_eq!(Micros(1).ceil_seconds(), 1);
        assert_eq!(Micros(1_000_000).ceil_seconds(), 1);
        assert_eq!(Micros(1_000_001).ceil_seconds(), 2);
        assert_eq!(Micros(-5).ceil_seconds(), 0);
    }

    #[test]
    fn frequent_refills_lose_nothing_to_rounding() {
        let cap = Tokens::whole(100);
        let (mut often, mut once) = (Level::default(), Level::default());
        for _ in 0..1_000_000 {
            often.accrue(Rate(7), Micros(1), cap);
        }
        once.accrue(Rate(7), Micros(1_000_000), cap);
        assert_eq!(often, once);
        assert_eq!(often.tokens, Tokens(7));
    }

    #[test]
    fn level_never_exceeds_its_cap() {
        let mut level = Level::new(Tokens::whole(5));
        level.accrue(Rate::MAX, Micros::MAX, Tokens::whole(6));
        assert_eq!(level, Level::new(Tokens::whole(6)));
        level.accrue(Rate::per_second(1), Micros(0), Tokens::whole(4));
        assert_eq!(level, Level::new(Tokens::whole(4)));
    }
}
