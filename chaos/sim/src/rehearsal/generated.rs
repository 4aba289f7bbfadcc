//! Generates requests that suit a limit.

use crate::replay::ideal::hold_time;
use crate::rng::SimRng;
use quorate_quota::amount::{Micros, TOKENS_MAX, Tokens};
use quorate_quota::limit::{Limit, Period, Unit};

/// Each tenant repeats its requests after this time.
pub const PERIOD: Micros = Micros::seconds(90);
/// The number of generated tenants.
pub const TENANTS: usize = 24;
/// The greedy tenant asks each region for this much of its limit.
const GREED_PERCENT: i64 = 150;

/// The times and costs of one tenant's requests.
pub type Requests = Vec<(Micros, Tokens)>;

/// How a tenant uses its limit. A fast limit gets a short visit with costly requests, so that runs stay
/// short.
#[derive(Clone, Copy)]
pub struct Habit {
    /// Its pace during a visit, as a part of the limit's.
    percent: i64,
    requests_max: i64,
    /// At least so many of its requests fit the limit at once, unless each costs one token.
    fitting: i64,
}

impl Habit {
    /// All callers of a bucket that they share.
    pub const CROWD: Self = Self { percent: 50, requests_max: 400, fitting: 50 };

    pub fn of(tenant: usize) -> Self {
        match tenant {
            0..3 => Self { percent: 70, requests_max: 50, fitting: 10 },
            3..6 => Self { percent: 35, requests_max: 30, fitting: 30 },
            6..12 => Self { percent: 10, requests_max: 12, fitting: 100 },
            _ => Self { percent: 2, requests_max: 3, fitting: 1_000 },
        }
    }

    /// One visit within a [`PERIOD`].
    pub fn visit(self, limit: &Limit, rng: &SimRng) -> Requests {
        let wanted = (sustained(limit, PERIOD).percent(self.percent).floor()).max(1);
        let cost = (wanted / self.requests_max).min(size(limit).floor() / self.fitting).clamp(1, TOKENS_MAX);
        let (count, gap) = ((wanted / cost).min(self.requests_max), PERIOD.mul_div(cost, wanted));
        let start = rng.time(Micros::ZERO, PERIOD - gap.mul_div(count, 1));
        (0..count)
            .map(|n| (start + gap.mul_div(n, 1) + rng.time(Micros::ZERO, gap), Tokens::whole(cost)))
            .collect()
    }
}

/// What a greedy tenant sends to each region within `time`.
pub fn greed(limit: &Limit, time: Micros) -> Requests {
    let wanted = (size(limit) + sustained(limit, time)).percent(GREED_PERCENT).floor().max(2);
    let cost = (wanted / 60).min(size(limit).floor() / 4).clamp(1, TOKENS_MAX);
    let gap = time.mul_div(cost, wanted);
    (0..(wanted / cost).min(400)).map(|n| (gap.mul_div(n, 1), Tokens::whole(cost))).collect()
}

/// The most that passes at once.
pub fn size(limit: &Limit) -> Tokens {
    match limit {
        Limit::TokenBucket(bucket) => bucket.burst(),
        Limit::Quota(quota) => quota.tokens(),
        Limit::Concurrent(permits) => permits.tokens(),
        Limit::Unlimited | Limit::Exempt => Tokens::MAX,
    }
}

/// What passes in `time` at an even pace. Prepaid credit lasts a month.
fn sustained(limit: &Limit, time: Micros) -> Tokens {
    let lasts = match *limit {
        Limit::TokenBucket(bucket) => return bucket.rate().during(time),
        Limit::Quota(quota) if quota.per == Period::Never => Micros::seconds(Unit::Month.seconds()),
        Limit::Quota(quota) => Micros::seconds(quota.per.seconds()),
        Limit::Concurrent(permits) => hold_time(permits),
        Limit::Unlimited | Limit::Exempt => return Tokens::MAX,
    };
    size(limit).mul_div(time.0, lasts.0)
}
