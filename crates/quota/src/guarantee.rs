//! Computes a policy's bounds and throughput for a list of regions, for `quorate validate` and the console.
//!
//! A region's *reserve* is the part of a limit that it may spend without a lease. An *allotment* is a lease
//! of a quota's tokens. In `split` mode each region has a fixed share, and there is no pool.

pub mod counted;

use super::amount::{DRIFT_PPM, MICROS_PER_SECOND, MICROS_PER_TOKEN, Micros, Rate, Tokens};
use super::lease_times::LIVENESS_DEFAULT;
use super::limit::{Limit, Quota, TokenBucket};
use super::policy::{Division, Policy, RegionName, Share};

/// The round trip between regions to assume if none is configured.
pub const RTT_ASSUMED: Micros = Micros::millis(250);
/// The shortest interval between a region's lease requests for one bucket, while no caller waits. See
/// `docs/design/protocol.md`.
pub const LEASE_REQUEST_GAP: Micros = Micros::millis(200);
/// The largest allotment of a long window that a region holds beyond the needs of waiting requests, in
/// percent of the quota.
pub const ALLOTMENT_MAX_PERCENT: i64 = 10;

/// What a token bucket policy admits at most, and how its limit is divided among regions. Amounts are per
/// bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guarantee {
    /// The limit as configured.
    pub limit: TokenBucket,
    /// The enforced rate, rounded down to whole micro-tokens per second.
    pub rate: Rate,
    pub burst: Tokens,
    /// How far all regions together may exceed the limit in approximate mode.
    pub overshoot: Tokens,
    /// The share that each region keeps in a partition, before the discount for clock drift.
    pub shares: Vec<(RegionName, Share)>,
    /// `None` in split mode.
    pub pool: Option<PoolThroughput>,
}

/// The throughput that a pool sustains, given [`Self::move_time`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolThroughput {
    /// The rate available for leases.
    pub rate: Rate,
    /// The burst available for leases.
    pub burst: Tokens,
    /// How long a partitioned region keeps its lease, unless the `liveness` setting changes that.
    pub lease: Micros,
    /// The time to move tokens between regions: a round trip plus [`LEASE_REQUEST_GAP`].
    pub move_time: Micros,
    /// The highest rate for the region with the smallest reserve, when it has all the demand. It is the limit
    /// minus the other reserves, less 1% for clock drift.
    pub single_region_rate_max: Rate,
    /// The rate that the limit sustains even while demand keeps moving between regions: `(burst + overshoot)
    /// / move_time`, because regions can spend the tokens they hold once per `move_time`. It is clamped
    /// between the reserves' rate and the limit's, less 1% for clock drift. Demand that stays in one region
    /// gets more, because the pool also leases rate.
    pub moving_demand_rate_max: Rate,
    /// The burst, including overshoot, at which `moving_demand_rate_max` reaches the whole rate: `rate *
    /// move_time`.
    pub burst_needed: Tokens,
}

/// What a fixed-window quota admits at most, and how it is divided among regions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaGuarantee {
    /// The limit as configured.
    pub quota: Quota,
    pub per_window: Tokens,
    /// How far all regions together may exceed the limit in approximate mode.
    pub overshoot: Tokens,
    /// Each region's reserve per window, or its whole share in split mode.
    pub shares: Vec<(RegionName, Share)>,
    /// `None` in split mode.
    pub pool: Option<QuotaPool>,
}

/// The size of a quota's pool, and the bounds on the tokens that it allots to a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaPool {
    /// The tokens available for allotment in each window.
    pub pool: Tokens,
    /// The most unspent tokens that a region may hold from the pool beyond what waiting requests need, if
    /// each request costs one token.
    pub unspent_max: Tokens,
    /// How long a region may hold an allotment: until the window ends.
    pub held_for: Micros,
}

impl QuotaGuarantee {
    /// Returns `None` unless the policy has a fixed-window quota. The amounts are in the policy's scale.
    #[must_use]
    pub fn of(policy: &Policy, regions: &[RegionName]) -> Option<Self> {
        let Limit::Quota(quota) = policy.limit else { return None };
        policy.period()?;
        let division = policy.divide(regions)?;
        let reserved: Tokens = division.shares.iter().map(|share| share.burst).sum();
        let rest = (division.burst - reserved).or_zero();
        let unspent = match policy.has_standing_allotments() {
            // An allotment that carries over from window to window may grow to the whole pool.
            true => rest,
            false => division.burst.percent(ALLOTMENT_MAX_PERCENT).min(rest),
        };
        let pool =
            QuotaPool { pool: rest, unspent_max: policy.scale.down(unspent), held_for: quota.per.shortest() };
        Some(Self {
            quota,
            per_window: division.burst,
            overshoot: division.overshoot(),
            pool: division.pooled.then_some(pool),
            shares: regions.iter().cloned().zip(division.shares).collect(),
        })
    }

    /// The most that can pass in a short time around a window boundary.
    #[must_use]
    pub fn around_boundary(&self) -> Tokens {
        let window = self.per_window + self.overshoot;
        window + window
    }

    /// True if moving tokens between regions takes more than a tenth of the window.
    #[must_use]
    pub fn is_too_short_for_pool(&self, rtt: Micros) -> bool {
        let move_time = rtt.or_zero() + LEASE_REQUEST_GAP;
        self.pool.is_some() && self.quota.per.shortest() < Micros(move_time.0.saturating_mul(10))
    }
}

impl Guarantee {
    /// Returns `None` unless the policy has a token bucket. `rtt` is the round trip between regions.
    #[must_use]
    pub fn of(policy: &Policy, regions: &[RegionName], rtt: Micros) -> Option<Self> {
        let Limit::TokenBucket(limit) = policy.limit else { return None };
        let division = policy.divide(regions)?;
        Some(Self {
            limit,
            rate: division.rate,
            burst: division.burst,
            overshoot: division.overshoot(),
            pool: division.pooled.then(|| PoolThroughput::of(&division, rtt)),
            shares: regions.iter().cloned().zip(division.shares).collect(),
        })
    }

    /// The most that all regions together admit in any window of this length: `burst + overshoot + rate x
    /// window`.
    #[must_use]
    pub fn bound(&self, window: Micros) -> Tokens {
        self.burst + self.overshoot + self.rate.during(window)
    }

    /// The fraction of the configured rate that is lost by rounding to whole micro-tokens per second.
    #[must_use]
    pub fn rounding_ppm(&self) -> i64 {
        let configured = i128::from(self.limit.amount).saturating_mul(i128::from(MICROS_PER_TOKEN));
        let enforced = i128::from(self.rate.0).saturating_mul(i128::from(self.limit.per.seconds()));
        let lost = configured.saturating_sub(enforced).saturating_mul(1_000_000);
        lost.checked_div(configured).and_then(|ppm| i64::try_from(ppm).ok()).unwrap_or(0)
    }
}

/// The discount for clock drift on a token bucket's rate, in parts per million, if this many `regions` share
/// it.
#[must_use]
pub const fn drift_ppm(regions: usize) -> i64 {
    if regions > 1 { DRIFT_PPM } else { 0 }
}

impl PoolThroughput {
    fn of(division: &Division, rtt: Micros) -> Self {
        let reserved: Rate = division.shares.iter().map(|share| share.rate).sum();
        let mut rate = (division.rate - reserved).or_zero();
        let burst = (division.burst - division.shares.iter().map(|share| share.burst).sum()).or_zero();
        let smallest_reserve = division.shares.iter().map(|share| share.rate).min().unwrap_or(Rate::ZERO);
        let move_time = rtt.or_zero() + LEASE_REQUEST_GAP;
        let mut held = division.burst + division.overshoot();
        if burst == Tokens::ZERO {
            // The reserves hold the whole burst, so the pool has no capacity to lease.
            (rate, held) = Default::default();
        }
        let by_tokens = Rate(held.mul_div(MICROS_PER_SECOND, move_time.0).0);
        let drift = drift_ppm(division.shares.len());
        Self {
            rate,
            burst,
            lease: LIVENESS_DEFAULT,
            move_time,
            single_region_rate_max: (rate + smallest_reserve).discount(drift),
            moving_demand_rate_max: by_tokens.min(division.rate).max(reserved).discount(drift),
            burst_needed: division.rate.during(move_time),
        }
    }

    /// True if the burst is too small to sustain the whole rate while demand moves between regions.
    #[must_use]
    pub fn is_short_of_burst(&self, guarantee: &Guarantee) -> bool {
        guarantee.burst + guarantee.overshoot < self.burst_needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limit::Unit;
    use crate::policy::{Fraction, Mode, Reserve};

    fn policy(amount: u64, per: Unit, burst: u64, mode: Mode) -> Policy {
        Policy {
            name: "p".into(),
            domain: "d".into(),
            reserve: Reserve { rate: Fraction::percent(10), burst: Fraction::percent(10) },
            weights: [("a".into(), 3), ("b".into(), 1)].into(),
            ..Policy::new(Limit::TokenBucket(TokenBucket { amount, per, burst }), mode)
        }
    }

    fn regions() -> Vec<RegionName> {
        ["a", "b"].map(Into::into).to_vec()
    }

    #[test]
    fn pool_without_burst_leases_nothing() {
        let mut all_reserved = policy(100, Unit::Second, 100, Mode::Strict);
        all_reserved.reserve = Reserve { rate: Fraction::percent(10), burst: Fraction::ALL };
        let throughput = Guarantee::of(&all_reserved, &regions(), RTT_ASSUMED).unwrap().pool.unwrap();
        assert_eq!((throughput.rate, throughput.burst), (Rate::ZERO, Tokens::ZERO));
        assert_eq!(throughput.moving_demand_rate_max, Rate::per_second(10).discount(DRIFT_PPM));
    }

    #[test]
    fn the_bound_counts_burst_overshoot_and_rate() {
        let mode = Mode::Approximate { max_overshoot: Fraction::percent(20) };
        let guarantee = Guarantee::of(&policy(100, Unit::Second, 50, mode), &regions(), RTT_ASSUMED).unwrap();
        assert_eq!(guarantee.bound(Micros::seconds(10)), Tokens::whole(50 + 10 + 1000));
        assert_eq!(guarantee.rounding_ppm(), 0);
    }

    #[test]
    fn small_burst_limits_throughput_below_the_rate() {
        let guarantee =
            Guarantee::of(&policy(100, Unit::Second, 20, Mode::Strict), &regions(), RTT_ASSUMED).unwrap();
        let throughput = guarantee.pool.unwrap();
        assert!(throughput.is_short_of_burst(&guarantee));
        assert_eq!(throughput.burst_needed, Tokens::whole(45));
        // 20 tokens each 450 ms, less 1%.
        assert_eq!(throughput.moving_demand_rate_max, Rate(20_000_000 * 100 / 45).discount(DRIFT_PPM));
        // All but `a`'s reserve of 7.5/s, less 1%.
        assert_eq!(throughput.single_region_rate_max, Rate(92_500_000).discount(DRIFT_PPM));

        let guarantee =
            Guarantee::of(&policy(100, Unit::Second, 45, Mode::Strict), &regions(), RTT_ASSUMED).unwrap();
        let throughput = guarantee.pool.unwrap();
        assert!(!throughput.is_short_of_burst(&guarantee));
        assert_eq!(throughput.moving_demand_rate_max, Rate::per_second(99));
        assert_eq!(throughput.rate, Rate::per_second(90));
    }

    #[test]
    fn slow_limits_lose_to_rounding() {
        let guarantee =
            Guarantee::of(&policy(1, Unit::Day, 1, Mode::Split), &regions(), RTT_ASSUMED).unwrap();
        assert_eq!(guarantee.rounding_ppm(), 49_600);
        assert!(guarantee.pool.is_none());
        let nothing = Guarantee::of(&policy(0, Unit::Day, 0, Mode::Strict), &regions(), RTT_ASSUMED).unwrap();
        assert_eq!(nothing.rounding_ppm(), 0);
        assert_eq!(nothing.bound(Micros::MAX), Tokens::ZERO);
        let mut unlimited = policy(1, Unit::Day, 1, Mode::Split);
        unlimited.limit = Limit::Unlimited;
        assert_eq!(Guarantee::of(&unlimited, &regions(), RTT_ASSUMED), None);
        assert!(Guarantee::of(&policy(1, Unit::Second, 1, Mode::Strict), &[], Micros::MAX).is_some());
    }
}
