//! Divides a limit among regions by weight.
//!
//! A region's *share*, or *reserve*, is the part that it may use without a lease, and the rest is the pool.
//! Its *overdraft* is what it may admit beyond the limit in `approximate` mode. All overdrafts together are
//! the *overshoot*.

use crate::amount::{DRIFT_PPM, Micros, Rate, Scale, Tokens};
use crate::bucket::ReserveShape;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// A fraction in parts per million. Only an overshoot exceeds [`Self::ALL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Fraction(pub u32);

impl Fraction {
    pub const NONE: Self = Self(0);
    pub const ALL: Self = Self(1_000_000);

    #[must_use]
    pub const fn percent(p: u32) -> Self {
        Self(p.saturating_mul(10_000))
    }

    /// This fraction of `whole`, rounded down.
    #[must_use]
    pub fn of_tokens(self, whole: Tokens) -> Tokens {
        whole.mul_div(i64::from(self.0), 1_000_000)
    }

    /// This fraction of `whole`, rounded down.
    #[must_use]
    pub fn of_rate(self, whole: Rate) -> Rate {
        whole.mul_div(i64::from(self.0), 1_000_000)
    }
}

/// The part of a limit that one region may use without a lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    pub rate: Rate,
    /// Capacity, without the overdraft.
    pub burst: Tokens,
    /// How far below zero the region may go (approximate mode).
    pub overdraft: Tokens,
}

/// How much of a region's `share` of a `split` quota its secondary daemons (replicas) may spend before its
/// main daemon (member) has recorded that in the bucket's account. `length` is the window's length. A short
/// window gets the whole share: losing the rest of it costs less than asking the member about every bucket.
#[must_use]
pub fn advance(share: Tokens, length: Micros, scale: Scale) -> Tokens {
    const PERCENT: i64 = 10;
    if length <= super::SHORT_WINDOW_MAX {
        return share;
    }
    scale.down(share.percent(PERCENT)).max(scale.one()).min(share)
}

/// The most leased burst that may stay without tokens while the `pool` is full, for a token bucket whose
/// requests have this `cost`. A spike may fall short by that many tokens. A smaller tolerance would need more
/// lease requests.
#[must_use]
pub fn empty_burst_max(pool: Tokens, cost: Tokens) -> Tokens {
    const PERCENT: i64 = 3;
    const REQUESTS: i64 = 3;
    pool.percent(PERCENT).max(cost.mul_div(REQUESTS, 1))
}

/// How far a token bucket of this `size` may fall below full before the only serving region leases the whole
/// rate. Until then only the reserve's rate refills it. With a smaller tolerance, every occasional tenant of
/// a large limit would need a lease.
#[must_use]
pub fn unleased_deficit_max(size: Tokens) -> Tokens {
    size.percent(1)
}

impl Share {
    /// The capacity of the region's bucket. Stores represent a level that may fall to `-overdraft` as a
    /// bucket that holds `overdraft` more.
    #[must_use]
    pub fn cap(&self) -> Tokens {
        self.burst + self.overdraft
    }

    /// Limits this share to the rate and capacity of `other`. Burst and overdraft are compared only as their
    /// sum.
    #[must_use]
    pub fn capped_by(&self, other: &Self) -> Self {
        let cap = self.cap().min(other.cap());
        let overdraft = self.overdraft.min(cap);
        Self { rate: self.rate.min(other.rate), burst: self.burst.min(cap - overdraft), overdraft }
    }

    /// The share to use while a policy change is pending. `settled` is the share after the change. The
    /// capacity stays the same, but counts as burst up to `settled.burst`, and as overdraft beyond that. So a
    /// pending rise of the overdraft takes no tokens away. A share larger than `settled` is returned
    /// unchanged.
    #[must_use]
    pub fn while_changing_to(&self, settled: &Self) -> Self {
        if self.cap() > settled.cap() {
            return *self;
        }
        let burst = settled.burst.min(self.cap());
        Self { burst, overdraft: self.cap() - burst, ..*self }
    }

    /// The share as the store uses it, with the rate discounted for clock drift.
    #[must_use]
    pub fn shape(&self) -> ReserveShape {
        ReserveShape::refilling(self.rate.discount(DRIFT_PPM), self.cap())
    }

    /// Like `shape`, for a cluster in which only this region serves. One clock then measures the whole limit,
    /// so no discount for drift is needed. Leased rate is still discounted, so the reserve's rate is raised
    /// by as much.
    #[must_use]
    pub fn single_region_shape(&self, division: &Division) -> ReserveShape {
        let (in_pool, _) = division.pool();
        ReserveShape::refilling(self.rate + in_pool - in_pool.discount(DRIFT_PPM), self.cap())
    }
}

/// How a limit is divided among the regions of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Division {
    /// The whole limit's rate.
    pub rate: Rate,
    /// The whole limit's burst, without the overshoot.
    pub burst: Tokens,
    /// One share per region, in cluster order. The overdrafts add up to the overshoot. Rates and bursts add
    /// up to at most the limit, and the rest is the pool.
    pub shares: Vec<Share>,
    /// The length of a lease.
    pub lease: Micros,
    /// False in split mode, which has no pool.
    pub pooled: bool,
}

impl Division {
    /// The share of the region with this index. A region that joined after this division has an empty share.
    #[must_use]
    pub fn share(&self, member: usize) -> Share {
        self.shares.get(member).copied().unwrap_or_default()
    }

    /// The sum of all overdrafts.
    #[must_use]
    pub fn overshoot(&self) -> Tokens {
        self.shares.iter().map(|p| p.overdraft).sum()
    }

    /// The rate and burst outside the reserves.
    #[must_use]
    pub fn pool(&self) -> (Rate, Tokens) {
        let whole = if self.pooled { (self.rate, self.burst) } else { Default::default() };
        let rest = |(rate, burst): (Rate, Tokens), share: &Share| (rate - share.rate, burst - share.burst);
        let (rate, burst) = self.shares.iter().fold(whole, rest);
        (rate.or_zero(), burst.or_zero())
    }

    /// Raises each region's reserve to at least one token, if the burst has three tokens for each region with
    /// a non-zero weight. `rate` is the fraction of the limit's rate that all reserves together get.
    pub(super) fn apply_min_bucket_reserves(&mut self, rate: Fraction, weights: &[u32]) {
        let regions = weighted(weights);
        if self.burst < Tokens::whole(regions.saturating_mul(3)) {
            return;
        }
        let rates = shares_of(rate.of_rate(self.rate).0, weights).map(Rate);
        for ((share, rate), _) in self.shares.iter_mut().zip(rates).zip(weights).filter(|(_, w)| **w > 0) {
            (share.rate, share.burst) = (rate, share.burst.max(Tokens::whole(1)));
        }
    }

    /// Gives one token to each region that has a non-zero weight but an empty reserve. It stops when the pool
    /// would have fewer than two tokens per weighted region. So neither a share nor the pool shrinks when the
    /// quota grows, which raising a quota relies on.
    pub(super) fn apply_min_quota_reserves(&mut self, weights: &[u32], scale: Scale) {
        let spare = scale.count(self.pool().1).saturating_sub(weighted(weights).saturating_mul(2));
        let empty = self.shares.iter_mut().zip(weights).filter(|(s, w)| **w > 0 && s.burst == Tokens::ZERO);
        for (share, _) in empty.take(usize::try_from(spare).unwrap_or(0)) {
            share.burst = scale.one();
        }
    }
}

/// The number of regions whose weight is not zero.
fn weighted(weights: &[u32]) -> i64 {
    weights.iter().map(|weight| i64::from(*weight > 0)).fold(0, i64::saturating_add)
}

/// Divides `whole` by weight, rounding each share down.
pub(super) fn shares_of(whole: i64, weights: &[u32]) -> impl Iterator<Item = i64> {
    let total = total(weights);
    weights.iter().map(move |weight| Tokens(whole).mul_div(i64::from(*weight), total).0)
}

/// Divides the whole tokens of `whole` by weight with no remainder, using Jefferson's (d'Hondt's) method.
///
/// Each leftover token goes to the region that would then have the largest weight per token. No share shrinks
/// when the total grows (Balinski and Young, *Fair Representation*, 1982). Raising a quota relies on that.
pub(super) fn whole_shares(whole: Tokens, weights: &[u32], scale: Scale) -> SmallVec<[Tokens; 8]> {
    let tokens = scale.count(whole);
    let mut shares: SmallVec<[i64; 8]> = shares_of(tokens, weights).collect();
    if total(weights) > 0 {
        for _ in sum(&shares)..tokens {
            // Maximise weight / (share + 1). The first region wins a tie.
            let candidates = shares.iter_mut().zip(weights).rev();
            let first = candidates.max_by(|(a, weight_a), (b, weight_b)| {
                let priority = |weight: u32, other: i64| {
                    i128::from(weight).saturating_mul(i128::from(other).saturating_add(1))
                };
                priority(**weight_a, **b).cmp(&priority(**weight_b, **a))
            });
            if let Some((share, _)) = first {
                *share = share.saturating_add(1);
            }
        }
    }
    shares.into_iter().map(|count| scale.one().mul_div(count, 1)).collect()
}

fn sum(shares: &[i64]) -> i64 {
    shares.iter().copied().fold(0, i64::saturating_add)
}

fn total(weights: &[u32]) -> i64 {
    weights.iter().map(|weight| i64::from(*weight)).fold(0, i64::saturating_add)
}
