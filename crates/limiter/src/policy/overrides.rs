//! *Overrides*: limits that an Envoy descriptor brings with it, in place of a policy's limit.
//!
//! By default an override is *regional*: each region admits the whole limit by itself. If its policy [says
//! `limit_override: global`](Policy::takes_overrides), the override becomes the bucket's quota, which the
//! pool must learn first. Either way a suspended customer is denied, and the replaced policies still count
//! their usage.

use super::active::{ActivePolicies, ActivePolicy};
use super::cluster_time::ClusterTime;
use super::customers::{PolicyRef, with_limit};
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Scale};
use quorate_quota::bucket::{BucketId, ReserveShape};
use quorate_quota::limit::{Limit, TokenBucket};
use quorate_quota::matching::MatchedCharge;
use quorate_quota::policy::{Mode, Policy, Pooling};
use quorate_store::RegionStore;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Store data younger than this is taken to come from a daemon that started together with this one, and not
/// from an earlier release.
const STARTED_TOGETHER_WITHIN: Micros = Micros::seconds(2);

/// The upgrade time to record in a store that has none yet: now if an earlier release has used the store, and
/// otherwise zero. That release kept overrides as token buckets, and windows that began before the upgrade go
/// on using them.
pub fn upgraded_at(store: &impl RegionStore) -> Micros {
    let is_kept = store.session().borrow().session().is_some_and(|session| session.kept);
    let is_inherited = is_kept && store.now() - store.dataset_origin().start > STARTED_TOGETHER_WITHIN;
    if is_inherited { clock::wall() } else { Micros::ZERO }
}

/// The policy and bucket of a regional override, which replaces the limit of `shared`.
pub(crate) fn regional<'a>(
    (active, shared): (&ActivePolicies, &'a ActivePolicy),
    limit: TokenBucket,
    (bucket, former): (BucketId, BucketId),
    time: &ClusterTime,
) -> (PolicyRef<'a>, BucketId) {
    let (own, bucket) = match Limit::of_envoy(limit.amount, limit.per) {
        Limit::Quota(quota)
            if time.now().is_none_or(|now| quota.per.window_at(now).start < active.customers.upgraded_at) =>
        {
            (Limit::TokenBucket(limit), former)
        }
        own => (own, bucket),
    };
    let (mode, pooling, scale) = (Mode::Split, Pooling::AsWritten, Scale::Micro);
    let (plans, keeps_usage, calendar, then) = (None, None, None, None);
    let policy = Policy {
        mode,
        pooling,
        scale,
        plans,
        keeps_usage,
        calendar,
        then,
        ..with_limit(&shared.policy, own)
    };
    let own = policy.divide(std::slice::from_ref(&policy.name)).map(|division| {
        let mut own = shared.resized(policy, &division, division.shares.first().copied().unwrap_or_default());
        if own.period.is_none() {
            own.shape = ReserveShape::refilling(limit.rate(), limit.burst());
        }
        Arc::new(own)
    });
    (PolicyRef { shared, own }, bucket)
}

/// Whether a charge that an override has `replaced` is that of a suspended customer.
pub(crate) fn is_suspended(active: &ActivePolicies, replaced: &MatchedCharge) -> bool {
    let policy = replaced.policy().and_then(|id| active.policy(id));
    policy.is_some_and(|policy| active.customers.customer_map.is_suspended(&policy.policy, replaced.bucket))
}

/// Logs a warning, once for each set of policies, that the policy with this `id` has ignored a descriptor's
/// limit override.
#[cold]
pub(crate) fn note_ignored(active: &ActivePolicies, id: u32) {
    if let Some(policy) =
        active.policy(id).filter(|_| !active.has_ignored_limit.swap(true, Ordering::Relaxed))
    {
        quorate_logging::warn!(
            policy = &*policy.policy.name,
            "a descriptor brings its own limit, which does not replace a customer's; to let it, write `limit_override: regional` or `global` in the policy"
        );
    }
}
