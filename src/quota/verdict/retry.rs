//! Computes when a denied caller should retry, from the state of the bucket and the pool.

use crate::quota::amount::{DRIFT_PPM, Micros, Rate, Tokens};
use crate::quota::calendar::Window;
use crate::quota::policy::{Division, Share};

/// The retry delay after a denial caused by an unreachable store or pool.
pub const RETRY_HINT: Micros = Micros::seconds(1);
/// The least time until a new or larger share takes effect, because the other regions must first give up
/// theirs.
pub const SETTLE_TIME_MIN: Micros = Micros::seconds(30);

/// The state of a token bucket after a request's charge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObservedBucket {
    /// True if the cost fits.
    pub fits: bool,
    pub level: Tokens,
    pub rate: Rate,
    pub cap: Tokens,
}

/// The state of a fixed-window quota after a request's charge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObservedQuota {
    /// True if the cost fits.
    pub fits: bool,
    /// The region's own tokens plus those that it believes the pool can allot.
    pub remaining: Tokens,
    pub window: Window,
    /// The cluster time.
    pub now: Micros,
    /// The time to obtain an allotment, or `None` if the region cannot get one.
    pub grant_delay: Option<Micros>,
}

/// A region's estimate of the tokens and rate that it can lease from the pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolEstimate {
    /// The tokens in the pool.
    pub level: Tokens,
    /// The bucket's refill rate with a fair lease, discounted for clock drift.
    pub rate: Rate,
    /// The bucket's capacity if it leased the whole pool.
    pub cap: Tokens,
    /// The time to obtain a lease.
    pub grant_delay: Micros,
}

impl PoolEstimate {
    /// The estimate for the region with `share`, if the pool holds `level` and answers in `round_trip`.
    ///
    /// The delay is two round trips, because the pool refills spent tokens only after it learns of them.
    #[must_use]
    pub fn new(division: &Division, share: Share, level: Tokens, round_trip: Micros) -> Self {
        let other_rates = division.shares.iter().map(|share| share.rate).sum::<Rate>() - share.rate;
        let other_caps = division.shares.iter().map(Share::cap).sum::<Tokens>() - share.cap();
        Self {
            level,
            rate: (division.rate - other_rates).discount(DRIFT_PPM.saturating_mul(2)),
            cap: division.burst + division.overshoot() - other_caps,
            grant_delay: round_trip + round_trip,
        }
    }
}

/// The time until a denied `cost` fits, or `None` if it never does.
///
/// The current refill rate is certain, while a lease is only an estimate. The estimate shortens the wait only
/// if a fair lease delivers sooner; otherwise callers would retry too early.
#[must_use]
pub fn retry_after(cost: Tokens, bucket: ObservedBucket, pool: Option<PoolEstimate>) -> Option<Micros> {
    let shortfall = cost - bucket.level;
    let by_refill = if cost <= bucket.cap { bucket.rate.time_for(shortfall) } else { None };
    let by_lease = pool.filter(|pool| cost <= pool.cap).and_then(|pool| {
        Some(
            pool.grant_delay
                + pool.rate.max(bucket.rate).time_for((shortfall - pool.level).or_zero())?.max(Micros(1)),
        )
    });
    match (by_refill, by_lease) {
        (Some(by_refill), Some(by_lease)) => Some(by_refill.min(by_lease)),
        (by_refill, by_lease) => by_refill.or(by_lease),
    }
}

/// The time until an idle bucket gains its next whole token, or zero if it never does.
#[must_use]
pub fn until_next_token(bucket: ObservedBucket) -> Micros {
    let more = Tokens::whole(bucket.level.or_zero().floor().saturating_add(1));
    let time = if more <= bucket.cap { bucket.rate.time_for(more - bucket.level) } else { None };
    time.unwrap_or(Micros::ZERO)
}
