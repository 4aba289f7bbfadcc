//! A limit as verdicts report it to callers.

use crate::amount::{Scale, Tokens};
use crate::limit::{Limit, Period, TokenBucket, Unit};
use crate::policy::{Mode, Policy};
use std::sync::Arc;

/// The limit that a verdict reports on.
#[derive(Clone, Copy, Debug)]
pub struct ReportedLimit<'a> {
    /// The policy's name, or a placeholder for an override that matched no policy.
    pub policy: &'a Arc<str>,
    pub mode: Mode,
    /// `None` if unlimited.
    pub limit: Option<ReportedQuota>,
    pub exempt: bool,
    pub shadow: bool,
    pub scale: Scale,
}

impl<'a> From<&'a Policy> for ReportedLimit<'a> {
    fn from(policy: &'a Policy) -> Self {
        let (limit, exempt) = (ReportedQuota::of(&policy.limit), policy.limit == Limit::Exempt);
        Self {
            policy: &policy.name,
            mode: policy.written_mode(),
            limit,
            exempt,
            shadow: policy.shadow,
            scale: policy.scale,
        }
    }
}

impl ReportedLimit<'_> {
    /// The burst, the quota or the permits, without the overshoot.
    #[must_use]
    pub fn size(&self) -> Tokens {
        let whole = |limit: ReportedQuota| self.scale.tokens(i64::try_from(limit.burst).unwrap_or(i64::MAX));
        self.limit.map_or(Tokens::MAX, whole)
    }

    /// The largest cost that this limit can ever admit.
    #[must_use]
    pub fn cost_max(&self) -> Tokens {
        let burst = self.size();
        if self.limit.is_some_and(|limit| limit.per.is_none()) {
            // Permits have no overshoot.
            return burst;
        }
        burst + self.mode.overshoot().of_tokens(burst).max(self.mode.overdraft_min(self.scale)).min(burst)
    }
}

/// A limit's numbers as responses report them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReportedQuota {
    /// The tokens per period, or the permits. Never less than `burst`.
    pub amount: u64,
    /// `None` for a concurrency limit.
    pub per: Option<Period>,
    /// The most whole tokens available at once.
    pub burst: u64,
    /// A token bucket's rate as it is written.
    pub rate: Option<(u64, Unit)>,
}

impl ReportedQuota {
    /// Returns `None` for unlimited and exempting policies.
    #[must_use]
    pub fn of(limit: &Limit) -> Option<Self> {
        match limit {
            Limit::TokenBucket(bucket) => Some((*bucket).into()),
            Limit::Quota(quota) => {
                Some(Self { amount: quota.quota, per: Some(quota.per), burst: quota.quota, rate: None })
            }
            Limit::Concurrent(concurrent) => {
                Some(Self { amount: concurrent.permits, per: None, burst: concurrent.permits, rate: None })
            }
            Limit::Unlimited | Limit::Exempt => None,
        }
    }
}

impl From<TokenBucket> for ReportedQuota {
    /// If the burst exceeds the amount per unit, reports the burst per fill time. `10/s` with a burst of 100
    /// becomes 100 per ten seconds.
    fn from(TokenBucket { amount, per, burst }: TokenBucket) -> Self {
        let unit = Self { amount, per: Some(Period::Calendar(per)), burst, rate: Some((amount, per)) };
        if burst <= amount {
            return unit;
        }
        let time = u64::try_from(per.seconds()).unwrap_or(0);
        let up = burst.saturating_mul(time).saturating_add(amount.saturating_sub(1));
        let fill_s = up.checked_div(amount).map(|seconds| u32::try_from(seconds).unwrap_or(u32::MAX));
        Self { amount: burst, per: fill_s.map(|seconds| Period::Length { seconds }), ..unit }
    }
}
