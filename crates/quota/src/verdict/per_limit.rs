//! The verdict of a single limit, for each kind of limit and each kind of failure.

use super::reported::ReportedLimit;
use crate::amount::{Micros, Tokens};
use crate::limit::{Period, Unit};
use crate::policy::{EXEMPT, GatewayRule, Mode, UNLIMITED};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The retry time for a denial whose end cannot be predicted.
pub const RETRY_HINT: Micros = Micros::seconds(1);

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
    /// The cost does not fit, but the policy is a shadow (dry run), so the request is allowed.
    Shadow,
    /// The bucket does not exist, and callers have reached the limit on new buckets.
    TooManyBuckets,
    /// The customer is suspended.
    Suspended,
    /// The tokens count as spent to be safe, because data was lost or the limit was divided anew among
    /// regions.
    Withheld,
    /// The bucket has enough tokens, but keeps them for requests of higher priority or for other tenants.
    Yielded,
    /// A caller has paused the bucket for a time.
    Paused,
}

impl Reason {
    pub const ALL: [Self; 10] = [
        Self::Ok,
        Self::OverLimit,
        Self::NoLease,
        Self::StoreUnavailable,
        Self::Shadow,
        Self::TooManyBuckets,
        Self::Suspended,
        Self::Withheld,
        Self::Yielded,
        Self::Paused,
    ];

    /// Whether a denial for this reason is due to a fault or cap of Quorate, so that the request may be
    /// within its limit.
    #[must_use]
    pub const fn is_fault(self) -> bool {
        matches!(self, Self::NoLease | Self::Withheld | Self::StoreUnavailable | Self::TooManyBuckets)
    }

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
            Self::Yielded => "yielded",
            Self::Paused => "paused",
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
    /// A token bucket's rate as the policy file states it: the amount and its unit of time.
    pub rate: Option<(u64, Unit)>,
    /// The tokens left, in whole tokens rounded down.
    pub remaining: u64,
    /// True if the bucket's count could not be read, so `remaining` and `reset` mean nothing. Headers leave
    /// them out.
    pub is_count_unknown: bool,
    /// The tokens that all regions have used in the window, if the policy counts usage.
    pub used: Option<i64>,
    /// The whole tokens of a refund that the bucket had no room for.
    pub not_refunded: u64,
    /// True if the descriptor carried Envoy's limit override, which applies in this region only.
    pub is_override: bool,
    /// The store is down, and `on_store_failure: local` has decided and counted instead.
    pub by_fallback: bool,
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
    /// The part of the cost that this limit has paid. Set only for a quota that falls back on prepaid credit
    /// (`then`) and for that credit, if the customer has credit. The credit's verdict follows those of its
    /// quotas.
    pub payment: Option<Payment>,
}

/// The part of a request's cost that a quota, or its prepaid credit, has paid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Payment {
    /// The whole tokens paid. Negative for a refund.
    pub paid: i64,
    pub is_credit: bool,
    /// Whether this limit is the one that currently pays, so that responses report it. That is true either
    /// for the credit, or for all its quotas.
    pub is_in_use: bool,
}

impl LimitVerdict {
    /// This verdict, changed into a denial of a suspended customer. It has no retry time.
    #[must_use]
    pub fn suspended(self) -> Self {
        let reason = if self.shadow { Reason::Shadow } else { Reason::Suspended };
        Self {
            allowed: self.shadow,
            remaining: 0,
            is_count_unknown: false,
            retry_after: None,
            reason,
            ..self
        }
    }

    /// This verdict, changed into a denial by a paused bucket. `wait` is the time until a request can pass,
    /// if ever.
    #[must_use]
    pub fn paused(self, wait: Option<Micros>) -> Self {
        Self {
            allowed: self.shadow,
            remaining: 0,
            is_count_unknown: false,
            reset: wait.unwrap_or(self.reset),
            retry_after: wait.filter(|_| !self.shadow),
            reason: if self.shadow { Reason::Shadow } else { Reason::Paused },
            ..self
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
            is_count_unknown: true,
            reset: retry.unwrap_or(Micros::ZERO),
            retry_after: retry,
            reason: Reason::StoreUnavailable,
            ..Self::unlimited(reported, descriptor)
        }
    }

    /// The verdict when the bucket does not exist and the limit on new buckets forbids creating it. There
    /// is room after this `wait`, if ever.
    #[must_use]
    pub fn too_many_buckets(
        reported: ReportedLimit<'_>,
        descriptor: usize,
        cost: Tokens,
        wait: Option<Micros>,
    ) -> Self {
        let reason = if reported.shadow { Reason::Shadow } else { Reason::TooManyBuckets };
        let denial = Self::unavailable(reported, descriptor, cost, false);
        let retry_after = denial.retry_after.zip(wait).map(|(soonest, wait)| wait.max(soonest));
        Self { reason, retry_after, reset: retry_after.unwrap_or_default(), ..denial }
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
            is_count_unknown: false,
            used: None,
            not_refunded: 0,
            is_override: false,
            by_fallback: false,
            reset: Micros::ZERO,
            retry_after: None,
            reason: Reason::Ok,
            descriptor,
            unlimited: limit.is_none(),
            exempt: reported.exempt,
            shadow: reported.shadow,
            gateway: None,
            payment: None,
        }
    }

    /// The tokens that were left for the request. `None` if the count could not be read, or a pause or
    /// suspension hides it.
    #[must_use]
    pub fn known_remaining(&self) -> Option<u64> {
        let is_hidden = self.is_count_unknown || matches!(self.reason, Reason::Paused | Reason::Suspended);
        (!is_hidden).then_some(self.remaining)
    }

    /// Whether nothing could decide or count the request, because the store is down.
    #[must_use]
    pub fn is_undecided(&self) -> bool {
        self.reason == Reason::StoreUnavailable && !self.by_fallback
    }

    /// The limit as an amount per period, for Envoy's protocol, which cannot state a burst. A token bucket's
    /// rate is stated in the shortest unit of time in which it reaches the burst, so that the limit is never
    /// less than the remaining tokens.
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

    /// The mode for responses. See [`Policy::mode_name`](crate::policy::Policy::mode_name).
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
    pub fn binds_more_than(&self, other: &Self) -> bool {
        self.rank() > other.rank()
    }

    /// A greater rank is more restrictive: denials, then enforced limits, then shadows, then unlimited
    /// policies. Ties go to the longest retry, then the fewest tokens known to remain, then the latest reset.
    fn rank(&self) -> (u8, i64, std::cmp::Reverse<u64>, i64) {
        let class = match self {
            Self { payment: Some(Payment { is_in_use: false, .. }), .. } => 0,
            Self { allowed: false, .. } => 3,
            Self { unlimited: true, .. } => 0,
            Self { shadow: true, .. } => 1,
            _ => 2,
        };
        let retry = if self.allowed { 0 } else { self.retry_after.unwrap_or(Micros::MAX).0 };
        let remaining = if self.is_count_unknown && self.allowed { u64::MAX } else { self.remaining };
        (class, retry, std::cmp::Reverse(remaining), self.reset.0)
    }
}
