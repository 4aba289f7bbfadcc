//! Computes the most that a *counted* limit admits: a sliding window or sliding log in `split` mode, or a
//! limit on permits (concurrency slots).

use crate::amount::Micros;
use crate::counted::CountKind;
use crate::policy::{Policy, RegionName};

/// What a sliding or concurrency limit admits at most, and how it is divided among regions. Amounts are per
/// bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CountedGuarantee {
    pub kind: CountKind,
    /// The limit, in whole tokens or permits.
    pub limit: i64,
    /// The window's length, or a permit's `ttl`.
    pub span: Micros,
    /// Each region's share, or its reserve for strict permits. Shares and pool add up to the limit.
    pub shares: Vec<(RegionName, i64)>,
    /// The permits in the pool, and the longest time a partitioned region keeps them. `None` in split mode.
    pub pool: Option<(i64, Micros)>,
}

impl CountedGuarantee {
    /// Returns `None` unless the policy has a counted limit.
    #[must_use]
    pub fn of(policy: &Policy, regions: &[RegionName]) -> Option<Self> {
        let (kind, span) = CountKind::of(policy)?;
        let span = policy.permits().map_or(span, |permits| permits.ttl);
        let division = policy.divide(regions)?;
        let shares = division.shares.iter().map(|share| share.burst.floor());
        let shares: Vec<_> = regions.iter().cloned().zip(shares).collect();
        let reserved = shares.iter().map(|(_, share)| *share).fold(0, i64::saturating_add);
        let limit = division.burst.floor();
        let pool = division.pooled.then(|| (limit.saturating_sub(reserved), division.lease));
        Some(Self { kind, limit, span, shares, pool })
    }

    /// The most that all regions together admit in any `window`. For permits, the most in use at any time.
    #[must_use]
    pub fn bound(&self, window: Micros) -> i64 {
        match self.kind {
            CountKind::Permits => self.limit,
            CountKind::Log => {
                let spans = window.0.saturating_add(self.span.0.saturating_sub(1)).checked_div(self.span.0);
                self.limit.saturating_mul(spans.unwrap_or(1).max(1))
            }
            CountKind::Counters => {
                let more =
                    i128::from(self.limit).saturating_mul(window.0.into()).checked_div(self.span.0.into());
                self.limit.saturating_add(more.and_then(|more| i64::try_from(more).ok()).unwrap_or(i64::MAX))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limit::{Algorithm, Concurrent, Limit, Period, Quota};
    use crate::policy::Mode;

    #[test]
    fn shares_add_up_and_bounds_follow_the_algorithm() {
        let quota =
            |algorithm| Limit::Quota(Quota { quota: 5, per: Period::Length { seconds: 60 }, algorithm });
        let policy = |limit| Policy {
            name: "p".into(),
            domain: "d".into(),
            weights: [("a".into(), 3), ("b".into(), 1)].into(),
            ..Policy::new(limit, Mode::Split)
        };
        let regions: Vec<RegionName> = ["a", "b"].map(Into::into).to_vec();
        let of = |limit| CountedGuarantee::of(&policy(limit), &regions);
        let bounds = |limit| {
            let counted = of(limit).unwrap();
            assert_eq!(counted.shares.iter().map(|(_, share)| share).sum::<i64>(), counted.limit);
            [1, 60, 61, 120].map(|seconds| counted.bound(Micros::seconds(seconds)))
        };
        assert_eq!(bounds(quota(Algorithm::SlidingLog)), [5, 5, 10, 10]);
        assert_eq!(bounds(quota(Algorithm::SlidingWindow)), [5, 10, 10, 15]);
        let permits = Concurrent { permits: 3, ttl: Micros::seconds(60) };
        assert_eq!(bounds(Limit::Concurrent(permits)), [3; 4]);
        assert_eq!(of(quota(Algorithm::FixedWindow)), None);
        assert_eq!(of(Limit::Unlimited), None);
    }
}
