//! The policies in force in this region, compiled for the decision path.

use super::checked_first::CheckedFirst;
use super::cluster_time::ClusterTime;
use super::customers::ActiveCustomers;
use crate::pool::Until;
use crate::quota::amount::{Micros, Rate, Tokens};
use crate::quota::bucket::{BucketId, DebtRule, Initial, InitialLevel, ReserveShape, StoreWindow};
use crate::quota::calendar::Window;
use crate::quota::counted::{Allowance, CountAction, CountKind, LeasedPermits};
use crate::quota::limit::{Limit, Period, TokenBucket, Unit};
use crate::quota::matching::Matcher;
use crate::quota::policy::{Charging, Division, Mode, OnStoreFailure, Policy, Reserve, Share};
use crate::quota::redaction::Redaction;
use crate::quota::verdict::PoolEstimate;
use crate::store::maps::PolicyMap;
use crate::store::{AccountedCharges, Charge, ChargeWindow, CountCharge, Take, TakeCharge, WindowPast};
use crate::telemetry::{Metrics, PolicyMetrics};
use std::collections::BTreeMap;
use std::sync::Arc;

/// An immutable set of policies. The lease loop replaces it as a whole. Clones are cheap.
#[derive(Clone, Debug)]
pub struct ActivePolicies {
    /// The cluster's policy version, or 0 until the policies are read.
    pub version: u64,
    /// Turns requests into charges.
    pub matcher: Arc<Matcher>,
    /// Whether a descriptor that matches no policy is allowed.
    pub unmatched_allowed: bool,
    /// The stand-in policy for Envoy overrides that match no policy.
    pub overrides: Arc<ActivePolicy>,
    /// Whether any policy is a fixed-window quota.
    pub has_windows: bool,
    /// Whether any policy [takes overrides](Policy::takes_overrides).
    pub takes_overrides: bool,
    /// Whether any policy counts usage.
    pub keeps_usage: bool,
    /// Whether any policy has leases or standing allotments that last as long as the region is live.
    pub needs_liveness: bool,
    /// The store's clock or note is still unread, so the level of absent buckets is unknown. The limiter must
    /// not take from the store.
    pub awaits_store: bool,
    pub customers: ActiveCustomers,
    policies: Arc<PolicyMap<ActivePolicy>>,
    /// The ids in the order of the policy file.
    order: Arc<[u32]>,
}

/// One policy in force.
#[derive(Debug)]
pub struct ActivePolicy {
    /// The policy's id in the pool.
    pub id: u32,
    /// The policy as configured.
    pub policy: Arc<Policy>,
    /// How the limit is divided. `None` if unlimited.
    pub division: Option<Division>,
    /// See [`Take::edition`]. Zero on a member.
    pub edition: u64,
    /// The reserve that the region may currently use without coordination.
    pub share: Share,
    /// The reserve once pending policy changes have settled.
    pub settled_share: Share,
    /// [`Self::share`] as a bucket, with the rate discounted for clock drift.
    pub shape: ReserveShape,
    /// The kind and span of a counted limit.
    pub count: Option<(CountKind, Micros)>,
    /// The level of absent buckets; `None` means full. For a counted limit, it caps usage until one span
    /// after its time. Quotas use a [`StoreWindow`] instead.
    pub initial: Option<InitialLevel>,
    /// The period of a fixed-window quota.
    pub period: Option<Period>,
    /// How long callers may still hold permits that the store has lost.
    pub permit_lifetime: Micros,
    /// Windows that began before this cluster time use this share instead of [`Self::share`].
    pub previous_share: Option<(Micros, Share)>,
    /// The quota had no pool at any time in the windows that use [`Self::previous_share`].
    pub was_never_pooled: bool,
    /// See [`ChargeWindow::may_be_pooled`].
    pub may_be_pooled: bool,
    /// What the region's accounts must know of a `split` quota's running windows.
    pub past: Past,
    /// Whether the limit has a pool.
    pub pooled: bool,
    /// The tokens in a full pool of one bucket.
    pub pool_capacity: Tokens,
    /// The same once no former layout concerns the bucket.
    pub settled_pool: Tokens,
    /// What the region can expect from an empty pool, for retry hints.
    pub pool_prospect: PoolEstimate,
    /// Whether a gateway has asked without a cost of the descriptor's own.
    pub(super) checked_first: CheckedFirst,
    bound: Option<(Rate, Tokens)>,
    /// The policy's counters. The copy for a customer's request shares them all at once.
    pub metrics: Arc<PolicyMetrics>,
}

/// See [`WindowPast`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Past {
    pub largest_share: Option<(Until, Tokens)>,
    pub given_back_at: Option<Micros>,
}

impl ActivePolicies {
    /// The placeholder until policies are read: see [`Self::is_known`].
    #[must_use]
    pub fn none(unmatched_allowed: bool, metrics: &Metrics) -> Self {
        Self::new(0, Vec::new(), unmatched_allowed, metrics)
    }

    /// Whether the cluster's policies have been read. Until then no request may pass as unmatched.
    #[must_use]
    pub fn is_known(&self) -> bool {
        self.version > 0
    }

    /// Compiles the policies.
    #[must_use]
    pub fn new(
        version: u64,
        policies: Vec<ActivePolicy>,
        unmatched_allowed: bool,
        metrics: &Metrics,
    ) -> Self {
        let matcher = Arc::new(Matcher::new(policies.iter().map(|p| (p.id, &*p.policy))));
        let takes_overrides = policies.iter().any(|p| p.policy.takes_overrides);
        let has_windows = policies.iter().any(|policy| policy.period.is_some());
        let keeps_usage = policies.iter().any(|p| p.policy.keeps_usage.is_some());
        let needs_liveness = policies.iter().any(|p| p.policy.needs_liveness());
        let order = policies.iter().map(|p| p.id).collect();
        let policies = Arc::new(policies.into_iter().map(|p| (p.id, p)).collect());
        let overrides = Arc::new(override_policy(metrics));
        Self {
            version,
            matcher,
            unmatched_allowed,
            overrides,
            has_windows,
            takes_overrides,
            keeps_usage,
            needs_liveness,
            awaits_store: false,
            customers: ActiveCustomers::default(),
            policies,
            order,
        }
    }

    /// Derives bucket ids from the redacted form of values.
    #[must_use]
    pub(super) fn redacting(self, redaction: &Redaction) -> Self {
        Self {
            matcher: Arc::new(Arc::unwrap_or_clone(self.matcher).with_redaction(redaction.clone())),
            ..self
        }
    }

    /// Whether both are the same apart from their customers.
    #[must_use]
    pub fn has_policies_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.policies, &other.policies)
    }

    /// A policy by its id in the pool.
    #[must_use]
    pub fn policy(&self, id: u32) -> Option<&ActivePolicy> {
        self.policies.get(&id)
    }

    /// All policies, in the order in which they match.
    pub fn in_order(&self) -> impl Iterator<Item = &ActivePolicy> {
        self.order.iter().filter_map(|id| self.policy(*id))
    }

    /// All policies, in no particular order.
    pub fn policies(&self) -> impl Iterator<Item = &ActivePolicy> {
        self.policies.values()
    }
}

impl ActivePolicy {
    /// The region's share in a window.
    #[must_use]
    pub fn share_in(&self, window: Window) -> Share {
        self.previous_share
            .filter(|(before, _)| window.start < *before)
            .map_or(self.share, |(_, share)| share)
    }

    /// The region's bucket in a window.
    #[must_use]
    pub fn shape_in(&self, window: Window) -> ReserveShape {
        ReserveShape::windowed(self.share_in(window).cap())
    }

    /// A policy of which the region may use `share`. An unlimited policy has no `division`.
    #[must_use]
    pub fn new(
        id: u32,
        policy: Arc<Policy>,
        division: Option<&Division>,
        share: Share,
        initial: Option<InitialLevel>,
        metrics: &Metrics,
    ) -> Self {
        let metrics = Arc::new(metrics.policy(&policy.name, policy.mode_name()));
        Self::counting_in(id, policy, division, share, initial, metrics)
    }

    /// This policy with another limit.
    pub(super) fn resized(&self, policy: Policy, division: &Division, share: Share) -> Self {
        let resized = Self::counting_in(
            self.id,
            Arc::new(policy),
            Some(division),
            share,
            None,
            Arc::clone(&self.metrics),
        );
        Self { edition: self.edition, permit_lifetime: self.permit_lifetime, past: self.past, ..resized }
    }

    fn counting_in(
        id: u32,
        policy: Arc<Policy>,
        division: Option<&Division>,
        share: Share,
        initial: Option<InitialLevel>,
        metrics: Arc<PolicyMetrics>,
    ) -> Self {
        let period = policy.period();
        let pool_capacity = division.filter(|d| d.pooled).map_or(Tokens::ZERO, |d| {
            (d.burst + d.overshoot() - d.shares.iter().map(Share::cap).sum()).or_zero()
        });
        let pooled = division.is_some_and(|d| d.pooled);
        Self {
            id,
            share,
            settled_share: share,
            division: division.cloned(),
            edition: 0,
            shape: match policy.slide() {
                Some(slide) => ReserveShape::sliding(slide, share.cap()),
                None if period.is_some() => ReserveShape::windowed(share.cap()),
                None => share.shape(),
            },
            initial,
            period,
            permit_lifetime: Micros::ZERO,
            previous_share: None,
            was_never_pooled: false,
            may_be_pooled: false,
            past: Past::default(),
            pooled,
            pool_capacity,
            settled_pool: pool_capacity,
            pool_prospect: division
                .map(|division| PoolEstimate::new(division, share, Tokens::ZERO, Micros::ZERO))
                .unwrap_or_default(),
            checked_first: CheckedFirst::for_policy(),
            bound: division.map(|d| (d.rate, d.burst + d.overshoot())),
            count: CountKind::of(&policy),
            metrics,
            policy,
        }
    }

    /// The rate and burst (with overshoot) that all regions together may admit per bucket. `None` if
    /// unlimited.
    #[must_use]
    pub fn bound(&self) -> Option<(Rate, Tokens)> {
        self.bound
    }

    /// What the region may use of a counted limit with this span.
    #[must_use]
    pub fn allowance(&self, span: Micros) -> Allowance {
        let limit = self.share.burst.floor();
        let (cap, capped_until) =
            self.initial.map_or((limit, Micros::ZERO), |i| (i.level.floor(), i.at + span));
        let leased = self.pooled.then(LeasedPermits::default);
        Allowance { limit, span, capped_until, cap, loss_span: self.permit_lifetime, leased }
    }

    /// Ties the charge at this index to its bucket's account for a window.
    #[must_use]
    pub fn account(&self, charge: usize, window: Window, now: Micros) -> ChargeWindow {
        let is_capped = self.previous_share.is_some_and(|(before, _)| window.start < before);
        let split_since_start = !is_capped || self.was_never_pooled;
        ChargeWindow {
            charge,
            window,
            now,
            split_since_start,
            is_capped,
            may_be_pooled: self.may_be_pooled,
            scale: self.policy.scale,
            past: self.past_of(window),
        }
    }

    /// When the store counts this window from and until. `None` while cluster time is unknown.
    #[must_use]
    pub fn store_window(&self, window: Window, time: &ClusterTime) -> Option<StoreWindow> {
        time.for_store(self.past_of(window).counted(window))
    }

    /// What has happened to a `split` quota in this window.
    fn past_of(&self, window: Window) -> WindowPast {
        let largest = self.past.largest_share.filter(|(until, _)| until.concerns(window));
        WindowPast {
            largest_share: largest.map_or(Tokens::ZERO, |(_, share)| share),
            given_back_at: self
                .past
                .given_back_at
                .filter(|at| !self.pooled && (window.start..window.end).contains(at)),
        }
    }

    /// A store call that takes `cost` from a single bucket.
    #[must_use]
    pub fn take(&self, bucket: BucketId, cost: Tokens) -> Take {
        let enforce = true;
        let Some((kind, span)) = self.count else {
            let (shape, initial) = (self.shape, self.initial.into());
            let charge = TakeCharge { bucket, shape, initial, cost, enforce, debt: DebtRule::default() };
            return Take::of([Charge::Bucket(charge)]);
        };
        let (bucket, allowance, action) =
            (kind.bucket_id(bucket, span), self.allowance(span), CountAction::Count);
        Take::of([Charge::Count(CountCharge {
            bucket,
            kind,
            allowance,
            cost,
            action,
            enforce,
            debt_max: None,
        })])
    }

    /// Like [`Self::take`], for a quota window.
    #[must_use]
    pub fn take_in(
        &self,
        (window, now): (Window, Micros),
        for_store: StoreWindow,
        bucket: BucketId,
        cost: Tokens,
    ) -> Take {
        let mut take = self.take(bucket, cost);
        if !self.pooled {
            take.accounts = AccountedCharges::new(std::iter::once(self.account(0, window, now)));
        }
        if let [Charge::Bucket(charge)] = &mut take.charges[..] {
            (charge.shape, charge.initial) = (self.shape_in(window), Initial::Window(for_store));
        }
        take
    }
}

fn override_policy(metrics: &Metrics) -> ActivePolicy {
    let policy = Policy {
        name: "override".into(),
        domain: "".into(),
        matches: Vec::new(),
        limit: Limit::TokenBucket(TokenBucket { amount: 0, per: Unit::Second, burst: 0 }),
        mode: Mode::Split,
        reserve: Reserve::default(),
        weights: BTreeMap::new(),
        charge: Charging::Fitting,
        wait: Micros::ZERO,
        on_store_failure: OnStoreFailure::Deny,
        shadow: false,
        calendar: None,
        gateway: None,
        cost: None,
        plans: None,
        keeps_usage: None,
        scale: Default::default(),
        takes_overrides: false,
        counted_as: None,
        on_partition: None,
    };
    let policy = ActivePolicy::new(u32::MAX, Arc::new(policy), None, Share::default(), None, metrics);
    ActivePolicy { checked_first: CheckedFirst::for_overrides(), ..policy }
}
