//! The kinds of limit that a policy can set: a token bucket, a quota per window, or a number of permits
//! (concurrency slots).

use super::amount::{Micros, QUOTA_MAX, Rate, Scale, TOKENS_MAX, Tokens};
use crate::policy::Mode;
use serde::{Deserialize, Serialize};
use std::fmt::{self, Display, Formatter};

/// The longest [`Period::Length`].
pub const LENGTH_MAX_S: u32 = 366 * 86_400;
/// The end of [`Period::Never`], in the year 2200. Its microseconds are still exact in a double.
const NEVER_S: i64 = 7_258_118_400;
/// The largest quota of a sliding log, which stores an entry per admitted request.
pub const LOG_QUOTA_MAX: u64 = 10_000;
/// The largest concurrency limit. Each permit in use is an entry in the store.
pub const PERMITS_MAX: u64 = 10_000;
/// The shortest lifetime that a policy may give its permits.
pub const TTL_MIN: Micros = Micros::seconds(1);
pub const TTL_MAX: Micros = Micros::seconds(86_400);
pub const TTL_DEFAULT: Micros = Micros::seconds(60);

/// The limit of a policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Limit {
    /// A refilling bucket, configured with `rate` and `burst`.
    TokenBucket(TokenBucket),
    /// The policy matches requests but never denies them.
    Unlimited,
    /// A number of tokens per window, configured with `quota` and `per`.
    Quota(Quota),
    /// A concurrency limit, configured with `concurrent` and `ttl`.
    Concurrent(Concurrent),
    /// Allows matching requests, and stops the domain's other policies from counting them.
    Exempt,
}

/// A token bucket limit as configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenBucket {
    /// The tokens added in each [`Self::per`].
    pub amount: u64,
    pub per: Unit,
    /// The capacity in whole tokens.
    pub burst: u64,
}

/// A number of tokens per window.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// The tokens per window, in whole tokens.
    pub quota: u64,
    pub per: Period,
    pub algorithm: Algorithm,
}

/// The period of a quota, which divides time into windows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Period {
    /// A unit of the (proleptic Gregorian) calendar in UTC; weeks begin on Monday (ISO 8601).
    Calendar(Unit),
    /// A fixed length from 1 to [`LENGTH_MAX_S`] seconds, aligned to the Unix epoch.
    Length { seconds: u32 },
    /// One window that outlasts every cluster: prepaid credit.
    Never,
}

/// The size of a limit, without its window or lifetime.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Amount {
    Quota(u64),
    Rate(TokenBucket),
    Permits(u64),
}

/// How a quota is counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Algorithm {
    /// Consecutive windows each have the full quota. Up to twice the quota can pass around a window boundary.
    #[default]
    FixedWindow,
    /// A count over the trailing window in bounded memory. `split` estimates it from two counters.
    SlidingWindow,
    /// An exact count over the trailing window, with an entry per request.
    SlidingLog,
}

/// A limit on permits in concurrent use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Concurrent {
    pub permits: u64,
    /// The time after which a permit expires unless it is renewed.
    pub ttl: Micros,
}

impl Limit {
    /// The size of the limit. `None` for `Unlimited` and `Exempt`.
    #[must_use]
    pub fn amount(&self) -> Option<Amount> {
        match *self {
            Self::TokenBucket(bucket) => Some(Amount::Rate(bucket)),
            Self::Quota(quota) => Some(Amount::Quota(quota.quota)),
            Self::Concurrent(concurrent) => Some(Amount::Permits(concurrent.permits)),
            Self::Unlimited | Self::Exempt => None,
        }
    }

    /// This limit in another size. `None` if the `amount` is of another kind, or too large.
    #[must_use]
    pub fn resized(&self, amount: Amount, mode: Mode) -> Option<Self> {
        let (limit, size) = match (self, amount) {
            (Self::TokenBucket(_), Amount::Rate(bucket)) => (
                Self::TokenBucket(bucket),
                bucket.burst.max(Tokens(bucket.rate().0).ceil_to_whole().floor().unsigned_abs()),
            ),
            (Self::Quota(own), Amount::Quota(quota)) => (Self::Quota(Quota { quota, ..*own }), quota),
            (Self::Concurrent(own), Amount::Permits(permits)) => {
                (Self::Concurrent(Concurrent { permits, ..*own }), permits)
            }
            _ => return None,
        };
        (size <= self.size_max(mode)).then_some(limit)
    }

    /// The largest burst, quota or number of permits of this kind of limit.
    #[must_use]
    pub const fn size_max(&self, mode: Mode) -> u64 {
        match self {
            Self::Quota(_) if !matches!(mode, Mode::Split) => QUOTA_MAX.unsigned_abs(),
            Self::Quota(Quota { algorithm: Algorithm::FixedWindow, .. }) => QUOTA_MAX.unsigned_abs(),
            Self::Quota(Quota { algorithm: Algorithm::SlidingLog, .. }) => LOG_QUOTA_MAX,
            Self::Concurrent(_) => PERMITS_MAX,
            _ => TOKENS_MAX.unsigned_abs(),
        }
    }

    /// The limit of envoyproxy/ratelimit's `requests_per_unit` and `unit`. A second is too short a window for
    /// regions to share, so it becomes a token bucket.
    #[must_use]
    pub fn of_envoy(amount: u64, unit: Unit) -> Self {
        let per = match unit {
            Unit::Second => return Self::TokenBucket(TokenBucket { amount, per: unit, burst: amount }),
            Unit::Minute | Unit::Hour | Unit::Day => Period::Calendar(unit),
            Unit::Week | Unit::Month | Unit::Quarter | Unit::Year => {
                Period::Length { seconds: u32::try_from(unit.seconds()).unwrap_or(u32::MAX) }
            }
        };
        Self::Quota(Quota { quota: amount, per, algorithm: Algorithm::FixedWindow })
    }
}

impl Amount {
    /// Whether this amount allows less than `other` in any respect.
    #[must_use]
    pub fn is_below(self, other: Self) -> bool {
        match (self, other) {
            (Self::Quota(own), Self::Quota(other)) | (Self::Permits(own), Self::Permits(other)) => {
                own < other
            }
            (Self::Rate(own), Self::Rate(other)) => own.rate() < other.rate() || own.burst < other.burst,
            _ => false,
        }
    }
}

impl Limit {
    /// The limit as text, such as `10/s, burst 100`, `1000 per month`, `5 per 15m, sliding_log` or
    /// `3 at a time, ttl 60s`. `number` writes its amounts.
    #[must_use]
    pub fn text(&self, number: impl Fn(u64) -> String) -> String {
        match *self {
            Self::TokenBucket(TokenBucket { amount, per, burst }) => {
                format!("{}/{}, burst {}", number(amount), per.suffix(), number(burst))
            }
            Self::Unlimited => "unlimited".into(),
            Self::Exempt => "exempt".into(),
            Self::Quota(Quota { quota, per: Period::Never, .. }) => format!("{} prepaid", number(quota)),
            Self::Quota(Quota { quota, per, algorithm: Algorithm::FixedWindow }) => {
                format!("{} per {per}", number(quota))
            }
            Self::Quota(Quota { quota, per, algorithm }) => {
                format!("{} per {per}, {}", number(quota), algorithm.name())
            }
            Self::Concurrent(Concurrent { permits, ttl }) => {
                format!("{} at a time, ttl {}s", number(permits), ttl.ceil_seconds())
            }
        }
    }
}

impl Display for Limit {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text(|amount| amount.to_string()))
    }
}

impl TokenBucket {
    /// The refill rate, rounded down to micro-tokens per second.
    #[must_use]
    pub fn rate(&self) -> Rate {
        Rate(whole(self.amount).mul_div(1, self.per.seconds()).0)
    }

    #[must_use]
    pub fn burst(&self) -> Tokens {
        whole(self.burst)
    }
}

impl Quota {
    /// The tokens per window, in micro-tokens.
    #[must_use]
    pub fn tokens(&self) -> Tokens {
        whole(self.quota)
    }

    /// The tokens per window, as buckets of this `scale` hold them.
    #[must_use]
    pub fn tokens_in(&self, scale: Scale) -> Tokens {
        scale.tokens(i64::try_from(self.quota).unwrap_or(i64::MAX))
    }
}

impl Concurrent {
    /// The limit in tokens, at one token per permit.
    #[must_use]
    pub fn tokens(&self) -> Tokens {
        whole(self.permits)
    }
}

fn whole(tokens: u64) -> Tokens {
    Tokens::whole(i64::try_from(tokens).unwrap_or(i64::MAX))
}

impl Algorithm {
    /// The name in YAML.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::FixedWindow => "fixed_window",
            Self::SlidingWindow => "sliding_window",
            Self::SlidingLog => "sliding_log",
        }
    }
}

impl Period {
    /// The length in seconds, approximate for calendar months and years.
    #[must_use]
    pub fn seconds(self) -> i64 {
        match self {
            Self::Calendar(unit) => unit.seconds(),
            Self::Length { seconds } => seconds.into(),
            Self::Never => NEVER_S,
        }
    }
}

impl Display for Period {
    /// Formats as in YAML: `month`, or a length such as `15m` in the largest exact unit.
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let seconds = match *self {
            Self::Calendar(unit) => return f.write_str(unit.name()),
            Self::Length { seconds } => seconds,
            Self::Never => return f.write_str("never"),
        };
        for unit in [Unit::Day, Unit::Hour, Unit::Minute] {
            let length = u32::try_from(unit.seconds()).unwrap_or(u32::MAX);
            if seconds >= length && seconds.is_multiple_of(length) {
                return write!(f, "{}{}", seconds.div_euclid(length), unit.suffix());
            }
        }
        write!(f, "{seconds}s")
    }
}

/// A unit of time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Unit {
    Second,
    Minute,
    Hour,
    Day,
    /// Only quotas and Envoy's overrides use this and the longer units.
    Week,
    /// 30 days when used in a rate.
    Month,
    /// 365 days when used in a rate.
    Year,
    /// Three months from January, April, July or October. Only quotas use it.
    Quarter,
}

impl Unit {
    /// Every unit, shortest first.
    pub const ALL: [Self; 8] = [
        Self::Second,
        Self::Minute,
        Self::Hour,
        Self::Day,
        Self::Week,
        Self::Month,
        Self::Quarter,
        Self::Year,
    ];
    /// The units that Envoy's rate limit API has.
    pub const OF_ENVOY: [Self; 7] =
        [Self::Second, Self::Minute, Self::Hour, Self::Day, Self::Week, Self::Month, Self::Year];

    /// The spelling in a rate.
    #[must_use]
    pub const fn suffix(self) -> &'static str {
        match self {
            Self::Second => "s",
            Self::Minute => "m",
            Self::Hour => "h",
            Self::Day => "d",
            Self::Week => "week",
            Self::Month => "month",
            Self::Quarter => "quarter",
            Self::Year => "year",
        }
    }

    /// The spelling in a quota's `per`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Second => "second",
            Self::Minute => "minute",
            Self::Hour => "hour",
            Self::Day => "day",
            Self::Week => "week",
            Self::Month => "month",
            Self::Quarter => "quarter",
            Self::Year => "year",
        }
    }

    /// The length in seconds when used in a rate. Calendar months and years vary.
    #[must_use]
    pub const fn seconds(self) -> i64 {
        match self {
            Self::Second => 1,
            Self::Minute => 60,
            Self::Hour => 3_600,
            Self::Day => 86_400,
            Self::Week => 604_800,
            Self::Month => 2_592_000,
            Self::Quarter => 7_776_000,
            Self::Year => 31_536_000,
        }
    }
}
