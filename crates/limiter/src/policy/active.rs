//! The policies in force in this region, compiled for the decision path.
//!
//! The *store* is the region's Redis, or its in-memory substitute. An *override* is a limit that an Envoy
//! descriptor brings with it. The *lease loop* is the background task that leases tokens from the pool.

pub use super::one::{ActivePolicy, PastWindows};

use super::changes::{self, BucketLimitHistory};
use super::checked_first::CostFreeCheckFlags;
use super::customers::{ActiveCustomers, PolicyRef};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::limit::{Limit, TokenBucket, Unit};
use quorate_quota::matching::Matcher;
use quorate_quota::policy::{Mode, Policy, Share};
use quorate_quota::redaction::Redaction;
use quorate_store::maps::PolicyMap;
use quorate_telemetry::Metrics;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The most keys in which a denied request is searched for a customer's name.
const CUSTOMER_KEYS_MAX: usize = 16;

/// A number that identifies one set of policies and customers within this process. A clone of the set may be
/// changed, so cloning draws a new number.
#[derive(Debug)]
pub(crate) struct Revision(u64);

impl Revision {
    pub fn number(&self) -> u64 {
        self.0
    }
}

impl Default for Revision {
    fn default() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

impl Clone for Revision {
    fn clone(&self) -> Self {
        Self::default()
    }
}

/// An immutable set of policies. The lease loop replaces it as a whole. Clones are cheap.
#[derive(Clone, Debug)]
pub struct ActivePolicies {
    /// The cluster's policy version, or 0 until the policies are read.
    pub version: u64,
    /// Turns requests into charges.
    pub matcher: Arc<Matcher>,
    /// Whether a descriptor that matches no policy is allowed.
    pub unmatched_allowed: bool,
    /// The placeholder policy for overrides that match no configured policy.
    pub overrides: Arc<ActivePolicy>,
    /// Whether any policy is a fixed-window quota, or a meter that counts usage in windows.
    pub has_windows: bool,
    /// Whether any policy says `limit_override: global`: see [`Policy::takes_overrides`].
    pub takes_overrides: bool,
    /// Whether any policy has `yield`, `fair_by` or `pause_max`.
    pub has_sharing: bool,
    /// Whether any policy counts usage.
    pub keeps_usage: bool,
    /// Whether any policy can have open estimates, which are billed only once they are settled: see
    /// [`Policy::holds_estimates`].
    pub holds_estimates: bool,
    /// Whether any policy has leases that last for as long as the region keeps renewing its liveness with the
    /// cluster.
    pub needs_liveness: bool,
    /// Whether the daemon has yet to read the store's clock, or the store's record of the policies. The level
    /// of buckets that the store does not hold is then unknown, so the limiter must not charge the store.
    pub awaits_store: bool,
    /// Whether the region is leaving the cluster. It then charges nothing, since it could no longer report
    /// the usage.
    pub is_closed: bool,
    pub customers: ActiveCustomers,
    pub(crate) revision: Revision,
    /// Whether the warning that a policy ignores an override has been logged for this set of policies.
    pub(crate) has_ignored_limit: Arc<AtomicBool>,
    policies: Arc<PolicyMap<ActivePolicy>>,
    /// The ids in the order of the policy file.
    order: Arc<[u32]>,
    /// `None` unless a quota has `then`.
    credits: Option<Arc<Credits>>,
    customer_keys: Arc<[Box<str>]>,
}

/// Maps each quota with `then` to the prepaid credit that it names, by policy id.
#[derive(Debug)]
struct Credits {
    by_quota: BTreeMap<u32, u32>,
    all: BTreeSet<u32>,
}

impl Credits {
    fn of(policies: &[ActivePolicy]) -> Option<Arc<Self>> {
        let prepaid = policies.iter().filter(|p| p.policy.is_prepaid());
        let ids: BTreeMap<&str, u32> = prepaid.map(|p| (&*p.policy.name, p.id)).collect();
        let by_quota: BTreeMap<u32, u32> =
            policies.iter().filter_map(|p| Some((p.id, *ids.get(p.policy.then.as_deref()?)?))).collect();
        (!by_quota.is_empty()).then(|| Arc::new(Self { all: by_quota.values().copied().collect(), by_quota }))
    }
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

    /// Whether requests may be charged: the policies are known, and the region is not leaving the cluster.
    pub(crate) fn is_open(&self) -> bool {
        self.is_known() && !self.is_closed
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
        let takes_overrides = policies.iter().any(|p| p.policy.takes_overrides());
        let has_windows = policies.iter().any(|p| p.policy.window_period().is_some());
        let has_sharing = policies.iter().any(|p| p.policy.sharing.is_some());
        let holds_estimates = policies.iter().any(|p| p.policy.holds_estimates());
        let keeps_usage = policies.iter().any(|p| p.policy.keeps_usage.is_some());
        let customer_keys = BTreeSet::from_iter(policies.iter().filter_map(|p| p.policy.customer_key()));
        let customer_keys = customer_keys.into_iter().take(CUSTOMER_KEYS_MAX).map(Box::from).collect();
        let needs_liveness = policies.iter().any(|p| {
            p.policy.needs_liveness()
                || p.policy.uses_all_permits_cut_off()
                || p.policy.reuses_away_regions_parts() && !p.is_sole
        });
        let (order, credits) = (policies.iter().map(|p| p.id).collect(), Credits::of(&policies));
        let policies = Arc::new(policies.into_iter().map(|p| (p.id, p)).collect());
        let overrides = Arc::new(override_policy(metrics));
        Self {
            version,
            matcher,
            unmatched_allowed,
            overrides,
            has_windows,
            takes_overrides,
            has_sharing,
            keeps_usage,
            holds_estimates,
            needs_liveness,
            awaits_store: false,
            is_closed: false,
            customers: ActiveCustomers::default(),
            revision: Revision::default(),
            has_ignored_limit: Arc::default(),
            policies,
            order,
            credits,
            customer_keys,
        }
    }

    /// The descriptor keys that any policy names as its `customer_key`.
    pub(crate) fn customer_keys(&self) -> &[Box<str>] {
        &self.customer_keys
    }

    /// Whether any quota has `then`.
    #[must_use]
    pub fn has_credits(&self) -> bool {
        self.credits.is_some()
    }

    /// The id of the credit that a quota's `then` names.
    pub(crate) fn credit_of(&self, quota: u32) -> Option<u32> {
        self.credits.as_ref()?.by_quota.get(&quota).copied()
    }

    /// Whether this policy is a prepaid credit that a quota's `then` names. Such a credit is charged only
    /// together with its quotas.
    pub(crate) fn is_credit(&self, id: u32) -> bool {
        self.credits.as_ref().is_some_and(|credits| credits.all.contains(&id))
    }

    /// Derives bucket ids from the redacted form of values.
    #[must_use]
    pub(crate) fn redacting(self, redaction: &Redaction) -> Self {
        Self {
            matcher: Arc::new(Arc::unwrap_or_clone(self.matcher).with_redaction(redaction.clone())),
            ..self
        }
    }

    /// Whether both sets share the very same policies, and so can differ only in their customers.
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

    /// Records which limits have changed, when this set replaces the set `before` at the time `now`.
    pub(crate) fn note_changes(&mut self, before: &Self, now: Micros) {
        // If both sets share their policies, `get_mut` fails and nothing has changed.
        for policy in Arc::get_mut(&mut self.policies).into_iter().flat_map(|all| all.values_mut()) {
            // Keep former versions that another daemon has supplied already.
            if let Some(former) = before.policy(policy.id).filter(|_| policy.versions.0.is_empty()) {
                policy.versions =
                    changes::versions((former, before.customers.layouts.get(&policy.id)), policy, now);
            }
            policy.changes =
                BucketLimitHistory::of_policy(policy).changes(policy.shape, None, self.customers.region);
        }
        if before.is_known() && self.policies().any(changes::tracks_customer_limits) {
            let (old, new) = (&before.customers, &mut self.customers);
            new.changes = old.changes.updated(&old.customer_map, &new.customer_map, now);
        }
    }

    /// The window of a quota's bucket at cluster time `now`.
    #[must_use]
    pub fn window_at(&self, policy: &ActivePolicy, bucket: BucketId, now: Micros) -> Option<Window> {
        self.customers.customer_map.window_at(&policy.policy, bucket, now)
    }

    /// The policy `id` with any limit that `bucket` has of its own. For a quota, `start` is the start of the
    /// bucket's window.
    #[must_use]
    pub fn policy_of(&self, id: u32, bucket: BucketId, start: Option<Micros>) -> Option<PolicyRef<'_>> {
        Some(self.policy_for_bucket(self.policy(id)?, bucket, start, None))
    }

    /// Like [`Self::policy_of`], for a request that may bring a `quota` of its own.
    #[inline]
    pub(crate) fn policy_for_bucket<'a>(
        &self,
        shared: &'a ActivePolicy,
        bucket: BucketId,
        start: Option<Micros>,
        quota: Option<u64>,
    ) -> PolicyRef<'a> {
        let own = if shared.policy.is_sized() || !self.customers.schedules.is_empty() {
            self.customers.with_own_limit(shared, bucket, start, quota)
        } else {
            None
        };
        PolicyRef { shared, own }
    }
}

fn override_policy(metrics: &Metrics) -> ActivePolicy {
    let policy = Policy {
        name: "override".into(),
        ..Policy::new(Limit::TokenBucket(TokenBucket { amount: 0, per: Unit::Second, burst: 0 }), Mode::Split)
    };
    let mut policy = ActivePolicy::new(u32::MAX, Arc::new(policy), None, Share::default(), None, metrics);
    policy.checked_first = CostFreeCheckFlags::for_overrides();
    policy
}
