//! Reads the registered customers, how their limits are divided among regions, and their usage.

use crate::Pool;
use crate::customers::CustomerEvent;
use crate::entry::RegionId;
use crate::former_terms::FormerTerms;
use crate::gaps::UsageGaps;
use crate::policies::slot::PolicySlot;
use crate::scheduled::ScheduledCustomerChanges;
use crate::usage::Usage;
use quorate_quota::amount::Micros;
use quorate_quota::amount::{Scale, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{Catalogue, CustomerTerms, Customers};
use quorate_quota::policy::{Division, Policy, Share};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Why a change of policies is refused: it would remove something that customers rely on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NeededByCustomers {
    #[error(
        "no policy would have the plan `{plan}`, which {customers} customers have; keep it, or move them to another first"
    )]
    Plan { plan: Arc<str>, customers: u64 },
    #[error(
        "the time zone of `{0}` would move the windows of customers with an anchor; keep it, or add a policy with another name"
    )]
    Zone(Arc<str>),
    #[error(
        "no policy would have the plan `{plan}`, which a scheduled change will give {customer:?}; keep it, or cancel that change first"
    )]
    ScheduledPlan { plan: Arc<str>, customer: Box<str> },
}

impl Pool {
    #[must_use]
    pub fn customers(&self) -> &Customers {
        self.limits.customers.customer_map()
    }

    #[must_use]
    pub fn scheduled(&self) -> &ScheduledCustomerChanges {
        &self.scheduled
    }

    /// The [end of the period](quorate_quota::customers::Customer::period_end) that contains `wall`, if the
    /// customer got these `terms` at cluster time `now`.
    #[must_use]
    pub fn period_end(
        &self,
        (name, terms): (&str, &CustomerTerms),
        now: Micros,
        wall: Micros,
    ) -> Option<Micros> {
        let policies = self.customer_policies();
        let customer = self.customer_with((name, Some(terms.clone())), &policies, now);
        customer.period_end(policies.iter().map(|policy| &**policy), wall)
    }

    /// The last changes of customers, newest first.
    pub fn customer_events(&self) -> impl Iterator<Item = &CustomerEvent> {
        self.limits.customers.events()
    }

    /// A counter that grows with every change of customers that may have lowered a bucket's limit.
    #[must_use]
    pub fn customer_reductions(&self) -> u64 {
        self.limits.customers.reductions()
    }

    #[must_use]
    pub fn usage(&self) -> &Usage {
        &self.usage
    }

    #[must_use]
    pub fn usage_gaps(&self) -> &UsageGaps {
        &self.gaps
    }

    /// The cluster time at which the pool last learnt that usage may have been lost. Zero if it never has.
    #[must_use]
    pub fn last_gap_at(&self) -> Micros {
        self.usage.last_lost_at().max(self.gaps.last_noted_at()).unwrap_or_default()
    }

    #[must_use]
    pub fn former_terms(&self) -> &FormerTerms {
        &self.former_terms
    }

    /// Why the policies cannot be replaced by `next`, if customers rely on something that it lacks.
    pub fn needed_by_customers<'a>(
        &self,
        next: impl Iterator<Item = &'a Policy> + Clone,
    ) -> Option<NeededByCustomers> {
        let offered = Catalogue::of(next.clone()).plans;
        let gone = self.limits.customers.subscribers().iter().find(|(plan, _)| !offered.contains(*plan));
        if let Some((plan, customers)) = gone {
            return Some(NeededByCustomers::Plan { plan: Arc::clone(plan), customers: *customers });
        }
        for (id, scheduled) in self.scheduled.all() {
            if let Some(plan) = scheduled.plans().find(|plan| !offered.contains(*plan)) {
                let customer = self.customers().get(id).map(|known| known.name.clone()).unwrap_or_default();
                return Some(NeededByCustomers::ScheduledPlan { plan: Arc::clone(plan), customer });
            }
        }
        let is_anchored = |policy: &&Policy| {
            self.limits.customers.has_anchors()
                && policy.plans.is_some()
                && policy.window_period().is_some_and(|p| p.follows_anchors())
        };
        let zones: BTreeMap<_, _> =
            self.limits.policies.latest().filter(is_anchored).map(|old| (&old.name, old.zone())).collect();
        let mut moved = next
            .filter(is_anchored)
            .filter(|new| zones.get(&new.name).is_some_and(|zone| *zone != new.zone()));
        moved.next().map(|policy| NeededByCustomers::Zone(Arc::clone(&policy.name)))
    }

    /// The unit in which the policy's buckets count tokens: whole tokens or millionths.
    #[must_use]
    pub fn scale(&self, policy: u32) -> Scale {
        let policy = self.limits.policies.slot(policy).and_then(PolicySlot::latest_policy);
        policy.map(|policy| policy.scale).unwrap_or_default()
    }

    /// How a bucket's limit is divided among regions and pool. Unlike [`Self::division`], this allows for a
    /// customer's own limit.
    #[must_use]
    pub fn division_of(&self, policy: u32, bucket: BucketId) -> Option<Cow<'_, Division>> {
        Some(self.capacity(policy, bucket, self.cluster.raft_time)?.division)
    }

    /// A bucket's whole burst or quota, without the overshoot.
    #[must_use]
    pub fn whole(&self, policy: u32, bucket: BucketId) -> Option<Tokens> {
        Some(self.division_of(policy, bucket)?.burst)
    }

    /// What a region may use of a bucket without a lease.
    #[must_use]
    pub fn reserve(&self, policy: u32, bucket: BucketId, region: RegionId) -> Share {
        let capacity = self.capacity(policy, bucket, self.cluster.raft_time);
        capacity.map(|capacity| self.limits.reserve(&capacity, region)).unwrap_or_default()
    }
}
