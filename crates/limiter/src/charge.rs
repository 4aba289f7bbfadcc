//! `LineCharge`: what a request asks of one limit. It is worked out before the store is called.
//!
//! A *line* is the part of a request that concerns one limit. The *store* is the region's Redis, or its
//! in-memory substitute. A *plan* is the quotas whose `then` names one prepaid credit, which pays once they
//! are used up. *Usage* is the count of tokens for billing, which the store keeps beside the bucket and
//! reports to the Raft log.

use super::policy::cluster_time::CurrentWindow;
use super::policy::customers::PolicyRef;
use super::state::counter::Counter;
use super::state::meter::MatchedEntry;
use super::state::resolved::Resolved;
use quorate_quota::amount::{Micros, Scale, Tokens};
use quorate_quota::bucket::{BucketId, ReserveShape};
use quorate_quota::calendar::Window;
use quorate_quota::counted::{CountAction, CountKind};
use quorate_quota::matching::{ChargeLimit, MatchedCharge, Request, bucket_of};
use quorate_quota::policy::{GatewayRule, OnStoreFailure, Share};
use quorate_quota::redaction::Redaction;
use quorate_quota::usage::PaidQuotaWindow;
use quorate_quota::verdict::ReportedLimit;
use std::cell::LazyCell;
use std::sync::Arc;

/// What a request asks of one limit: the bucket, the cost, and how the store must charge it.
#[derive(Clone)]
pub struct LineCharge<'a> {
    pub matched: MatchedCharge,
    /// The bucket's id without a window, so that it is the same in all windows of a quota.
    pub name: BucketId,
    pub policy: PolicyRef<'a>,
    pub kind: ChargeKind,
    /// What the store does on a counted limit, such as acquiring permits.
    pub action: CountAction,
    pub rule: ChargeRule,
    /// The region's standing allotment (the part of the pool that it gets in each window without asking). The
    /// store adds it to the window's bucket once.
    pub standing: Tokens,
    /// A refund to a sliding limit frees the slots that were occupied this long ago.
    pub refund_age: Micros,
    /// The usage count that the charge goes to, if the policy keeps usage.
    pub counter: Option<Box<Counter>>,
    /// Whether the bucket's customer is suspended.
    pub is_suspended: bool,
    /// The original cost, if the cost was set to zero because the request is denied whatever its limits say,
    /// such as for a suspended customer.
    pub dropped_cost: Tokens,
    /// The cache entry with this bucket's limit and window. `None` if the bucket is not cached.
    pub resolved: Option<Arc<Resolved>>,
    /// How the cost is divided between a quota with `then` and its prepaid credit. Set on the charges of
    /// both. The credit's charge follows those of its quotas.
    pub portion: Option<Box<Portion>>,
    /// For prepaid credit that pays in a quota's place, or is refunded such a payment: the counter of those
    /// payments.
    pub advance: Option<Box<Counter>>,
}

/// One line's part of a cost that is divided between a quota and the prepaid credit that its `then` names.
#[derive(Clone, Debug, Default)]
pub struct Portion {
    pub is_credit: bool,
    /// The cost before it is divided: what each quota and the credit pay together.
    pub whole: Tokens,
    pub payer_state: PayerState,
    /// Whether the cost is a refund that could not be divided because the store failed. No `on_store_failure`
    /// serves such a refund.
    pub is_undivided_refund: bool,
    /// For credit: whether it later pays any debt that this charge leaves on its quotas. That is so only if
    /// the quotas are charged unconditionally and the credit has a balance.
    pub covers_quota_debt: bool,
    /// For a quota in a settlement: the original request's window and quota, if that window has ended.
    pub ended: Option<Box<PaidQuotaWindow>>,
    /// For credit: the id and lifetime of the store's counter of what the credit has paid in its quotas'
    /// current windows.
    pub paid_in_window: Option<(BucketId, Micros)>,
    /// For credit: the id and lifetime of the store's counter of what the credit has paid for this request
    /// id.
    pub paid_for_id: Option<(BucketId, Micros)>,
}

/// Whether a quota or its credit pays for a request. In every state but `Pays` its line is *idle*.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PayerState {
    #[default]
    Pays,
    /// The line pays nothing, or nothing more, and is only read.
    Idle,
    /// The quota seems used up, so credit pays. The store checks that: it admits the request only if the
    /// region has spent at least this many tokens of the quota.
    IdleIfSpent(Tokens),
    /// This credit cannot pay what a used-up quota leaves of the cost, so it denies.
    TooLittle,
}

impl PayerState {
    pub fn idle_if(is_idle: bool) -> Self {
        if is_idle { Self::Idle } else { Self::Pays }
    }

    /// For [`Self::IdleIfSpent`]: the tokens of the quota that the region must have spent.
    pub fn spent_min(self) -> Option<Tokens> {
        if let Self::IdleIfSpent(tokens) = self { Some(tokens) } else { None }
    }
}

/// How the store keeps a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChargeKind {
    /// No limit applies. The charge may still count as usage.
    Unlimited,
    /// The bucket is new, and the cap on new buckets refuses it. The value is the time until a retry may
    /// succeed, or `None` for never.
    Refused(Option<Micros>),
    TokenBucket,
    /// A fixed window, or prepaid credit. The charge goes to the bucket of the current window.
    Quota(CurrentWindow),
    /// A sliding-window limit that has a pool. Each admitted token occupies one *slot* for the window's
    /// length.
    Slots,
    /// A concurrency limit, or a sliding limit in `split` mode. The duration is the permits' lifetime or the
    /// window's length.
    Count(CountKind, Micros),
}

/// How a cost is charged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChargeRule {
    /// The cost is charged only if the bucket has the tokens.
    Fitting,
    /// Unconditionally, because the policy says `charge: always`.
    Always,
    /// Unconditionally, because the caller reports past usage.
    Reported,
}

impl<'a> LineCharge<'a> {
    pub fn cost(&self) -> Tokens {
        self.matched.cost
    }

    /// The request's cost before it is divided between a quota and its credit.
    pub fn whole_cost(&self) -> Tokens {
        self.portion.as_ref().map_or(self.cost(), |portion| portion.whole)
    }

    /// Whether this line pays for the request. A limit without `then` always does.
    pub fn payer_state(&self) -> PayerState {
        self.portion.as_ref().map_or(PayerState::Pays, |portion| portion.payer_state)
    }

    /// Whether the line pays nothing, and is only read.
    pub fn is_idle(&self) -> bool {
        self.payer_state() != PayerState::Pays
    }

    /// Whether this is a refund that a store failure kept from being divided between quota and credit. See
    /// [`Portion::is_undivided_refund`].
    pub fn is_undivided_refund(&self) -> bool {
        self.portion.as_ref().is_some_and(|portion| portion.is_undivided_refund)
    }

    /// Whether this credit later pays any debt that the charge leaves on its quotas. See
    /// [`Portion::covers_quota_debt`].
    pub fn covers_quota_debt(&self) -> bool {
        self.portion.as_ref().is_some_and(|portion| portion.covers_quota_debt)
    }

    pub fn is_credit(&self) -> bool {
        self.portion.as_ref().is_some_and(|portion| portion.is_credit)
    }

    /// Whether the policy is a meter: it has no limit, and only counts usage.
    pub fn is_meter(&self) -> bool {
        self.policy.policy.meter.is_some()
    }

    /// The window in which the charge is counted, for a quota or for a meter (a policy that only counts
    /// usage).
    pub fn counted_window(&self) -> Option<Window> {
        self.window().or_else(|| self.counter.as_ref().map(|counter| counter.window))
    }

    pub fn bucket(&self) -> BucketId {
        match self.kind {
            ChargeKind::Count(kind, span) => kind.bucket_id(self.matched.bucket, span),
            _ => self.matched.bucket,
        }
    }

    /// The window of a quota charge.
    pub fn window(&self) -> Option<Window> {
        if let ChargeKind::Quota(current) = &self.kind { Some(current.window) } else { None }
    }

    /// For how long a quota's window runs after the request.
    pub fn window_left(&self) -> Option<Micros> {
        if let ChargeKind::Quota(current) = &self.kind {
            Some(current.window.end - current.now)
        } else {
            None
        }
    }

    /// The quota's window, if it is so short that regions get their part of the pool in each window without
    /// asking.
    pub fn short_window(&self) -> Option<Window> {
        self.window().filter(|_| self.policy.policy.has_standing_allotments())
    }

    /// The region's reserve: what it has without a lease.
    pub fn share(&self) -> Share {
        self.window().map_or(self.policy.share, |window| self.policy.share_in(window))
    }

    /// The capacity and refill of the region's reserve, as the store needs them.
    pub fn shape(&self) -> ReserveShape {
        self.window().map_or(self.policy.shape, |window| self.policy.shape_in(window))
    }

    /// Whether the charge has a limit for the store to check.
    pub fn is_limited(&self) -> bool {
        !matches!(self.kind, ChargeKind::Unlimited | ChargeKind::Refused(_))
    }

    /// Whether the charge goes to the store, because it has a limit or counts usage.
    pub fn is_stored(&self) -> bool {
        self.is_limited() || self.counter.is_some()
    }

    /// Whether the store keeps the limit as a bucket of tokens.
    pub fn has_bucket(&self) -> bool {
        matches!(self.kind, ChargeKind::TokenBucket | ChargeKind::Quota(_) | ChargeKind::Slots)
    }

    /// Whether the limit is a sliding window with a pool.
    pub fn slides(&self) -> bool {
        matches!(self.kind, ChargeKind::Slots)
    }

    pub fn is_permits(&self) -> bool {
        matches!(self.kind, ChargeKind::Count(CountKind::Permits, _))
    }

    /// Whether the descriptor brought its own limit (an Envoy override), which is local to the region.
    pub fn is_override(&self) -> bool {
        matches!(self.matched.limit, ChargeLimit::Override { .. })
    }

    /// Whether the cost is kept and charged later if the store fails.
    pub fn is_deferrable(&self) -> bool {
        self.is_allow_and_count() && self.policy.policy.permits().is_none()
    }

    /// Whether the policy says `on_store_failure: allow_and_count`. Unlike `is_deferrable`, this includes
    /// concurrency limits, whose permits are queued separately.
    pub fn is_allow_and_count(&self) -> bool {
        self.policy.policy.on_store_failure == OnStoreFailure::AllowAndCount
    }

    /// Set if the policy comes from a gateway.
    pub fn gateway_rule(&self) -> Option<&'a GatewayRule> {
        self.policy.shared.policy.gateway.as_deref()
    }

    /// The most tokens that the bucket can admit at once: the whole limit plus its overshoot, or the region's
    /// share in `split`.
    pub fn bound(&self) -> Tokens {
        match self.policy.pooled {
            true => self.policy.bound().map_or(Tokens::ZERO, |(_, burst)| burst),
            false => self.shape().cap,
        }
    }

    /// The cost that the verdict refers to. A usage report is answered like a zero-cost check.
    pub fn cost_to_judge(&self) -> Tokens {
        let is_check = self.rule == ChargeRule::Reported || self.cost() == Tokens::ZERO;
        if is_check { self.zero_cost_tokens_needed() } else { self.cost() }
    }

    /// The tokens that a zero-cost check must find.
    ///
    /// Usually none, because the debt of later usage denies the next check. A limit of 0, or a `split` share
    /// below one token, has no room for that debt and would pass every check.
    pub fn zero_cost_tokens_needed(&self) -> Tokens {
        let one = self.scale().one();
        if self.is_limited() && self.bound() < one { one } else { Tokens::ZERO }
    }

    /// Whether the charge is denied because its limit is 0. The store is not needed to know that.
    pub fn meets_zero_limit(&self) -> bool {
        self.cost_to_judge().is_positive() && self.reported_limit().cost_max() == Tokens::ZERO
    }

    /// The limit to report to the caller.
    pub fn reported_limit(&self) -> ReportedLimit<'_> {
        ReportedLimit::from(&*self.policy.policy)
    }

    /// The burst, the quota or the permits, without the overshoot.
    pub fn size(&self) -> Tokens {
        self.reported_limit().size()
    }

    /// The largest cost that can pass. Prepaid credit may briefly exceed its size: a quota may have repaid
    /// tokens to it, which a refund then returns again.
    pub fn ceiling(&self) -> Tokens {
        if self.is_credit() { self.size().max(self.cost()) } else { self.size() }
    }

    pub fn scale(&self) -> Scale {
        self.policy.policy.scale
    }

    /// The cost in micro-tokens, for metrics.
    pub fn shown_cost(&self) -> Tokens {
        self.scale().shown(self.cost())
    }

    /// The descriptor entries that selected the bucket.
    pub fn entries<'r>(
        &'r self,
        request: &Request<'r>,
        redaction: &'r Redaction,
    ) -> impl Iterator<Item = MatchedEntry<'r>> + use<'r> {
        let (request, policy, name, descriptor) =
            (*request, &*self.policy.policy, self.name, self.matched.descriptor);
        // Computed lazily, because most callers never read the entries.
        let all = LazyCell::new(move || {
            request.entries(descriptor, |reading| bucket_of(redaction, policy, reading) == Some(name))
        });
        policy.matches.iter().filter_map(move |m| {
            let shared = m.value.shared_as();
            let value =
                shared.or_else(|| all.iter().find(|(key, _)| *key == &*m.key).map(|(_, value)| *value))?;
            Some(MatchedEntry { key: &m.key, value: m.value.bucket_value(value), shared: shared.is_some() })
        })
    }
}
