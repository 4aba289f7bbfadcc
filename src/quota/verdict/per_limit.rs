//! The verdict of a single limit, for each kind of limit and each kind of failure.

use super::reported::ReportedLimit;
use super::retry::{ObservedBucket, ObservedQuota, PoolEstimate, RETRY_HINT, retry_after, until_next_token};
use crate::quota::amount::{Micros, Tokens};
use crate::quota::counted::CountOutcome;
use crate::quota::limit::{Period, Unit};
use crate::quota::policy::{EXEMPT, GatewayRule, Mode, UNLIMITED};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The latest retry after a denial that a fault has caused.
const FAULT_RETRY_MAX: Micros = Micros::seconds(60);
/// The retry if nothing but the end of the fault would help by then.
const FAULT_RETRY: Micros = Micros::seconds(10);

/// The reason for a limit's verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// The cost fits.
    Ok,
    /// The cost does not fit.
    OverLimit,
    /// The cost exceeds the region's tokens, and the pool did not answer in time.
    NoLease,
    /// The region's store did not answer.
    StoreUnavailable,
    /// The cost does not fit, but the policy is a shadow.
    Shadow,
    /// The bucket does not exist, and callers have reached the limit on new buckets.
    TooManyBuckets,
    /// The customer is suspended.
    Suspended,
    /// The tokens count as spent, because data was lost or shares have moved.
    Withheld,
}

impl Reason {
    pub const ALL: [Self; 8] = [
        Self::Ok,
        Self::OverLimit,
        Self::NoLease,
        Self::StoreUnavailable,
        Self::Shadow,
        Self::TooManyBuckets,
        Self::Suspended,
        Self::Withheld,
    ];

    /// The name in responses and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::OverLimit => "over_limit",
            Self::NoLease => "no_lease",
            Self::StoreUnavailable => "store_unavailable",
            Self::Shadow => "shadow",
            Self::TooManyBuckets => "too_many_buckets",
            Self::Suspended => "suspended",
            Self::Withheld => "withheld",
        }
    }

    const fn of(fits: bool, shadow: bool, denial: Self) -> Self {
        match (fits, shadow) {
            (true, _) => Self::Ok,
            (false, true) => Self::Shadow,
            (false, false) => denial,
        }
    }
}

/// The verdict of one limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitVerdict {
    /// The policy's name.
    pub policy: Arc<str>,
    pub mode: Mode,
    /// True if this limit allows the request, regardless of the others.
    pub allowed: bool,
    /// The tokens in each [`Self::per`]. Never less than `remaining`.
    pub limit: u64,
    /// The period of [`Self::limit`], or `None` for a concurrency limit.
    pub per: Option<Period>,
    /// The length of the request's quota window, since months and years vary.
    pub window: Option<Micros>,
    /// The bucket's capacity in whole tokens.
    pub burst: u64,
    /// A token bucket's rate as it is written.
    pub rate: Option<(u64, Unit)>,
    /// In whole tokens, rounded down.
    pub remaining: u64,
    /// What all regions have used of the window, if the policy counts usage.
    pub used: Option<i64>,
    /// The whole tokens of a refund that the bucket had no room for.
    pub not_refunded: u64,
    /// The descriptor brought its own limit, which holds in this region.
    pub is_override: bool,
    /// The time until `remaining` grows, which may be too soon to retry a large cost.
    pub reset: Micros,
    /// The time until an idle token bucket or a quota has all of its limit again, if that is known.
    pub until_full: Option<Micros>,
    /// The time until a denied request can succeed. `None` if it never can, or if it was allowed.
    pub retry_after: Option<Micros>,
    pub reason: Reason,
    /// The index of the descriptor that this limit matched.
    pub descriptor: usize,
    /// True if the policy has no limit, in which case the numbers are meaningless.
    pub unlimited: bool,
    /// True if the policy exempts the whole request.
    pub exempt: bool,
    /// True if the policy never denies. Responses report an enforced limit in preference to it.
    pub shadow: bool,
    /// Set if the policy comes from a gateway.
    pub gateway: Option<Arc<GatewayRule>>,
}

impl LimitVerdict {
    /// The verdict of a token bucket. `denial` is the reason if the cost does not fit: [`Reason::OverLimit`]
    /// or [`Reason::NoLease`].
    #[must_use]
    pub fn token_bucket(
        reported: ReportedLimit<'_>,
        descriptor: usize,
        cost: Tokens,
        bucket: ObservedBucket,
        pool: Option<PoolEstimate>,
        denial: Reason,
    ) -> Self {
        let allowed = bucket.fits || reported.shadow;
        let retry = if bucket.fits { None } else { retry_after(cost, bucket, pool) };
        let reset = reset_time(until_next_token(bucket), retry.filter(|_| !allowed));
        Self {
            allowed,
            remaining: whole_tokens(reported, bucket.level),
            until_full: reported.limit.and_then(|limit| limit.time_to_fill(bucket.level)),
            reset,
            retry_after: retry.filter(|_| !allowed),
            reason: Reason::of(bucket.fits, reported.shadow, denial),
            ..Self::unlimited(reported, descriptor)
        }
    }

    /// A denial because the lease did not arrive in time, although the pool has the tokens. `level` is the
    /// region's own level, and `after` is the expected delay.
    #[must_use]
    pub fn lease_pending(
        reported: ReportedLimit<'_>,
        descriptor: usize,
        level: Tokens,
        after: Micros,
        reason: Reason,
    ) -> Self {
        Self {
            allowed: false,
            remaining: whole_tokens(reported, level),
            reset: after,
            retry_after: Some(after),
            reason,
            ..Self::unlimited(reported, descriptor)
        }
    }

    /// Puts this denial down to a fault, which may end at any time.
    pub fn blame(&mut self, fault: Reason) {
        let retry = Some(self.retry_after.filter(|retry| *retry <= FAULT_RETRY_MAX).unwrap_or(FAULT_RETRY));
        (self.reason, self.retry_after, self.reset) = (fault, retry, reset_time(self.reset, retry));
    }

    /// This verdict for a suspended customer, whom no wait helps.
    #[must_use]
    pub fn suspended(self) -> Self {
        let reason = Reason::of(false, self.shadow, Reason::Suspended);
        Self { allowed: self.shadow, remaining: 0, retry_after: None, reason, ..self }
    }

    /// The verdict of a counted limit. `denial` is as for [`Self::token_bucket`].
    #[must_use]
    pub fn counted(
        reported: ReportedLimit<'_>,
        descriptor: usize,
        outcome: &CountOutcome,
        denial: Reason,
    ) -> Self {
        let allowed = outcome.fits || reported.shadow;
        let wait = outcome.wait.filter(|_| !allowed);
        Self {
            allowed,
            remaining: u64::try_from(outcome.remaining).unwrap_or(0),
            reset: reset_time(outcome.reset, wait),
            retry_after: wait,
            reason: Reason::of(outcome.fits, reported.shadow, denial),
            ..Self::unlimited(reported, descriptor)
        }
    }

    /// The verdict of a fixed-window quota. `denial` is as for [`Self::token_bucket`]. A denial lasts until
    /// the window ends or the pool allots enough tokens.
    #[must_use]
    pub fn fixed_window(
        reported: ReportedLimit<'_>,
        descriptor: usize,
        cost: Tokens,
        quota: &ObservedQuota,
        denial: Reason,
    ) -> Self {
        let allowed = quota.fits || reported.shadow;
        let ends = reported.limit.is_none_or(|limit| limit.per != Some(Period::Never));
        let window_left = ends.then(|| (quota.window.end - quota.now).or_zero());
        let grant_delay = quota.grant_delay.filter(|_| cost <= quota.remaining);
        let wait = grant_delay.into_iter().chain(window_left).min().map(|wait| wait.max(Micros(1)));
        let retry = wait.filter(|_| !allowed && cost <= reported.cost_max());
        Self {
            allowed,
            remaining: whole_tokens(reported, quota.remaining),
            reset: retry.or(window_left).unwrap_or_default(),
            retry_after: retry,
            reason: Reason::of(quota.fits, reported.shadow, denial),
            window: Some(quota.window.length()),
            until_full: window_left,
            ..Self::unlimited(reported, descriptor)
        }
    }

    /// The verdict while the store is unavailable; `allow` comes from `on_store_failure`. A cost that can
    /// never fit gets no retry time.
    #[must_use]
    pub fn unavailable(reported: ReportedLimit<'_>, descriptor: usize, cost: Tokens, allow: bool) -> Self {
        let allowed = allow || reported.shadow;
        let retry = (!allowed && cost <= reported.cost_max()).then_some(RETRY_HINT);
        Self {
            allowed,
            remaining: 0,
            reset: retry.unwrap_or(Micros::ZERO),
            retry_after: retry,
            reason: Reason::StoreUnavailable,
            ..Self::unlimited(reported, descriptor)
        }
    }

    /// The verdict when the bucket does not exist and the limit on new buckets forbids creating it.
    #[must_use]
    pub fn too_many_buckets(reported: ReportedLimit<'_>, descriptor: usize, cost: Tokens) -> Self {
        let reason = if reported.shadow { Reason::Shadow } else { Reason::TooManyBuckets };
        Self { reason, ..Self::unavailable(reported, descriptor, cost, false) }
    }

    /// The verdict of a policy without a limit.
    #[must_use]
    pub fn unlimited(reported: ReportedLimit<'_>, descriptor: usize) -> Self {
        let limit = reported.limit;
        Self {
            policy: Arc::clone(reported.policy),
            mode: reported.mode,
            allowed: true,
            limit: limit.map_or(u64::MAX, |l| l.amount),
            per: limit.and_then(|l| l.per),
            window: None,
            burst: limit.map_or(u64::MAX, |l| l.burst),
            rate: limit.and_then(|l| l.rate),
            until_full: None,
            remaining: u64::MAX,
            used: None,
            not_refunded: 0,
            is_override: false,
            reset: Micros::ZERO,
            retry_after: None,
            reason: Reason::Ok,
            descriptor,
            unlimited: limit.is_none(),
            exempt: reported.exempt,
            shadow: reported.shadow,
            gateway: None,
        }
    }

    /// The limit for a protocol that knows only units of time. A token bucket's rate is stated in the first
    /// unit in which it reaches the burst, so that it is never less than what remains.
    #[must_use]
    pub fn in_unit(&self) -> (u64, Option<Period>) {
        let Some((amount, per)) = self.rate.filter(|(amount, _)| (1..self.burst).contains(amount)) else {
            return (self.limit, self.per);
        };
        let within = |unit: Unit| {
            amount.saturating_mul(unit.seconds().checked_div(per.seconds()).unwrap_or(0).unsigned_abs())
        };
        let unit = Unit::OF_ENVOY.into_iter().find(|unit| within(*unit) >= self.burst).unwrap_or(Unit::Year);
        (within(unit).max(self.burst), Some(Period::Calendar(unit)))
    }

    /// True for a gateway's descriptor that has no `rate_limit`, or whose limit another one has replaced.
    #[must_use]
    pub fn is_absent(&self) -> bool {
        self.unlimited && self.gateway.as_ref().is_some_and(|rule| !rule.unlimited)
    }

    /// The mode for responses. See [`Policy::mode_name`](crate::quota::policy::Policy::mode_name).
    #[must_use]
    pub const fn mode_name(&self) -> &'static str {
        match self {
            Self { exempt: true, .. } => EXEMPT,
            Self { unlimited: true, .. } => UNLIMITED,
            _ => self.mode.name(),
        }
    }

    /// True if this limit is more restrictive than `other`, so a response should report it instead.
    #[must_use]
    pub(super) fn binds_more_than(&self, other: &Self) -> bool {
        self.rank() > other.rank()
    }

    /// A greater rank is more restrictive: denials, then enforced limits, then shadows, then unlimited
    /// policies. Ties go to the longest retry, then the fewest tokens remaining, then the latest reset.
    fn rank(&self) -> (u8, i64, std::cmp::Reverse<u64>, i64) {
        let class = match self {
            Self { allowed: false, .. } => 3,
            Self { unlimited: true, .. } => 0,
            Self { shadow: true, .. } => 1,
            _ => 2,
        };
        let retry = if self.allowed { 0 } else { self.retry_after.unwrap_or(Micros::MAX).0 };
        (class, retry, std::cmp::Reverse(self.remaining), self.reset.0)
    }
}

/// The time until more tokens are available, which is no later than the end of a denial.
fn reset_time(more: Micros, retry: Option<Micros>) -> Micros {
    retry.map_or(more, |retry| if more.is_positive() { more.min(retry) } else { retry })
}

/// A level in whole tokens, capped at the burst so that callers do not rely on the overshoot.
fn whole_tokens(reported: ReportedLimit<'_>, level: Tokens) -> u64 {
    let most = reported.limit.map_or(u64::MAX, |limit| limit.burst);
    u64::try_from(reported.scale.count(level)).unwrap_or(0).min(most)
}
