//! Derives the copy of a policy that applies to one bucket. A bucket needs a copy if it has a limit of its
//! own, such as a customer's, or if its window began under an earlier layout.
//!
//! A *layout* says how a limit is divided between the pool and the regions' reserves. The *reserve* is the
//! part of a limit that a region may spend without a lease.

use super::changes::PlanChanges;
use super::one::ActivePolicy;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, Customers};
use quorate_quota::limit::Limit;
use quorate_quota::policy::{Layouts, Policy, Schedule, Share};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

/// The customers, and what a region needs to find its share of a bucket's own limit.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ActiveCustomers {
    pub customer_map: Customers,
    /// Each policy's layouts, by policy id.
    pub layouts: Arc<BTreeMap<u32, Layouts>>,
    /// Each quota's layouts over time, by policy id. A schedule takes precedence over `layouts`. The message
    /// that takes policies to replicas encodes the schedules separately, at its end.
    #[serde(skip)]
    pub schedules: Arc<BTreeMap<u32, Schedule>>,
    /// The region's index in the layouts and schedules.
    pub region: usize,
    /// When the region was upgraded from an earlier release, or zero: see
    /// [`upgraded_at`](super::overrides::upgraded_at).
    pub upgraded_at: Micros,
    /// The changes of plans that this daemon has seen. Their times are on its own clock, so they are not sent
    /// to replicas.
    #[serde(skip)]
    pub changes: PlanChanges,
}

/// The policy that applies to one bucket. It dereferences to the copy with the bucket's `own` limit if there
/// is one, and otherwise to the `shared` policy.
#[derive(Clone, Debug)]
pub struct PolicyRef<'a> {
    pub(crate) shared: &'a ActivePolicy,
    pub(crate) own: Option<Arc<ActivePolicy>>,
}

impl Deref for PolicyRef<'_> {
    type Target = ActivePolicy;

    #[inline]
    fn deref(&self) -> &ActivePolicy {
        self.own.as_deref().unwrap_or(self.shared)
    }
}

impl ActiveCustomers {
    /// A copy of the `shared` policy with the bucket's own limit and layout. `None` if the policy applies to
    /// the bucket as it is.
    pub(super) fn with_own_limit(
        &self,
        shared: &ActivePolicy,
        bucket: BucketId,
        start: Option<Micros>,
        quota: Option<u64>,
    ) -> Option<Arc<ActivePolicy>> {
        let policy = &*shared.policy;
        let schedule = self.schedules.get(&shared.id).zip(start);
        let layouts = || self.layouts.get(&shared.id).filter(|_| policy.is_sized());
        let quota = quota.or_else(|| self.customer_map.adjustment(bucket).quota);
        let limit =
            self.customer_map.limit_with(policy, bucket, quota).unwrap_or_else(|| policy.limit.clone());
        let is_usual = limit == policy.limit || planted(Bug::DefaultReserveForAll);
        let past = self.changes.past_of(shared, &self.customer_map, CustomerId::in_bucket(bucket));
        let holdings = match schedule {
            Some((schedule, start)) if is_usual && schedule.is_newest(start) => return None,
            Some((schedule, start)) => schedule.holdings(&limit, policy.scale, start)?,
            None if is_usual && past.is_none() && !layouts()?.is_capped(start) => {
                return None;
            }
            None => layouts()?.holdings(&limit, policy.scale, start)?,
        };
        let settled = holdings.lack.and_then(|_| match schedule {
            Some((schedule, start)) => schedule.entitled(&limit, policy.scale, start),
            None => layouts()?.settled(&limit, policy.scale),
        });
        let mut applied = with_limit(policy, limit);
        if let Some(layout) = schedule.map(|(schedule, start)| schedule.layout_at(start)) {
            (applied.mode, applied.wait) = (layout.mode(), layout.wait());
        }
        let share = holdings.share(self.region);
        let share =
            settled.as_ref().map_or(share, |settled| share.while_changing_to(&settled.share(self.region)));
        let mut own = shared.resized(applied, &holdings.division, share);
        (own.initial, own.pool_capacity) = (shared.initial, holdings.pool.1);
        own.settled_pool = settled.as_ref().map_or(holdings.pool.1, |division| division.pool().1);
        own.settled_share = settled.map_or(share, |division| division.share(self.region));
        if let Some(start) = start {
            own.topped_up = policy
                .scale
                .tokens(self.customer_map.adjustment(bucket).added.try_into().unwrap_or(i64::MAX));
            // If the shared policy has a `previous_share` for this window, the region has missed a change of
            // time zone, and gets no reserve in that window.
            let is_late = shared.previous_share.is_some_and(|(before, _)| start < before);
            let share = if is_late { Share::default() } else { share };
            own.previous_share = (is_late || holdings.lack.is_some()).then_some((Micros::MAX, share));
            own.was_never_pooled = schedule.is_some() || !holdings.has_had_pool;
            own.may_be_pooled = schedule.is_some() && holdings.has_had_pool;
        }
        let mut own = own.with_sole_region(shared.is_sole);
        own.changes = match past {
            Some(past) => past.changes(own.shape, layouts(), self.region),
            None => shared.changes.clone(),
        };
        Some(Arc::new(own))
    }
}

/// A copy of the policy with one bucket's `limit`. It drops the regions' weights, which such a copy does not
/// need.
pub(super) fn with_limit(policy: &Policy, limit: Limit) -> Policy {
    Policy { limit, weights: BTreeMap::new(), ..policy.clone() }
}
