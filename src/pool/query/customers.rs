//! Reads the customers, their shares and their usage.

use crate::pool::Pool;
use crate::pool::capacity::PoolCapacity;
use crate::pool::customers::CustomerEvent;
use crate::pool::entry::RegionId;
use crate::pool::policies::slot::PolicySlot;
use crate::pool::usage::Usage;
use crate::quota::amount::{Micros, Scale, Tokens};
use crate::quota::bucket::BucketId;
use crate::quota::customers::{Book, Catalogue};
use crate::quota::policy::{Division, Layouts, Policy, Share};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a change of policies must not take from customers.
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
}

impl Pool {
    #[must_use]
    pub fn customers(&self) -> &Book {
        self.customers.book()
    }

    /// The last changes of customers, newest first.
    pub fn customer_events(&self) -> impl Iterator<Item = &CustomerEvent> {
        self.customers.events()
    }

    /// Grows with every change of customers that may have lowered a bucket's limit.
    #[must_use]
    pub fn customer_reductions(&self) -> u64 {
        self.customers.reductions()
    }

    /// How the sized policies divide their limits, by policy id.
    #[must_use]
    pub fn layouts(&self) -> &BTreeMap<u32, Layouts> {
        self.layouts.all()
    }

    #[must_use]
    pub fn usage(&self) -> &Usage {
        &self.usage
    }

    /// Why the policies cannot be replaced by `next`, if customers rely on something that it lacks.
    pub fn needed_by_customers<'a>(
        &self,
        next: impl Iterator<Item = &'a Policy> + Clone,
    ) -> Option<NeededByCustomers> {
        let offered = Catalogue::of(next.clone()).plans;
        let gone = self.customers.subscribers().iter().find(|(plan, _)| !offered.contains(*plan));
        if let Some((plan, customers)) = gone {
            return Some(NeededByCustomers::Plan { plan: Arc::clone(plan), customers: *customers });
        }
        let is_anchored = |policy: &&Policy| {
            self.customers.has_anchors()
                && policy.plans.is_some()
                && policy.period().is_some_and(|p| p.follows_anchors())
        };
        let zones: BTreeMap<_, _> =
            self.policies.latest().filter(is_anchored).map(|old| (&old.name, old.zone())).collect();
        let mut moved = next
            .filter(is_anchored)
            .filter(|new| zones.get(&new.name).is_some_and(|zone| *zone != new.zone()));
        moved.next().map(|policy| NeededByCustomers::Zone(Arc::clone(&policy.name)))
    }

    /// What the tokens of a policy's buckets count.
    #[must_use]
    pub fn scale(&self, policy: u32) -> Scale {
        self.policies
            .slot(policy)
            .and_then(|slot| slot.latest_policy())
            .map(|policy| policy.scale)
            .unwrap_or_default()
    }

    /// Like [`Self::division`], for a bucket that may have a size of its own.
    #[must_use]
    pub fn division_of(&self, policy: u32, bucket: BucketId) -> Option<Cow<'_, Division>> {
        self.own_capacity(policy, bucket)
            .map(|own| own.division)
            .or_else(|| self.division(policy).map(Cow::Borrowed))
    }

    /// A bucket's whole burst or quota, without the overshoot.
    #[must_use]
    pub fn whole(&self, policy: u32, bucket: BucketId) -> Option<Tokens> {
        Some(self.division_of(policy, bucket)?.burst)
    }

    /// Like [`Self::usable_reserve`], for a bucket that may have a size of its own.
    #[must_use]
    pub fn reserve(&self, policy: u32, bucket: BucketId, region: RegionId) -> Share {
        self.own_share(policy, bucket, region)
            .or_else(|| self.usable_reserve(policy, region))
            .unwrap_or_default()
    }

    pub(in crate::pool) fn own_share(
        &self,
        policy: u32,
        bucket: BucketId,
        region: RegionId,
    ) -> Option<Share> {
        Some(self.own_capacity(policy, bucket)?.share_of(region))
    }

    /// The capacity of a bucket that a layout divides, before corrections. Without a ledger a quota's is in
    /// the running window.
    pub(in crate::pool) fn own_capacity(&self, policy: u32, bucket: BucketId) -> Option<PoolCapacity<'_>> {
        self.own_capacity_at(policy, bucket, self.raft_time)
    }

    pub(in crate::pool) fn own_capacity_at(
        &self,
        policy: u32,
        bucket: BucketId,
        raft_time: Micros,
    ) -> Option<PoolCapacity<'_>> {
        self.own_capacity_in(self.policies.slot(policy)?, bucket, || {
            self.window_start(policy, bucket, raft_time)
        })
    }

    pub(in crate::pool) fn own_capacity_in<'a>(
        &self,
        slot: &'a PolicySlot,
        bucket: BucketId,
        start: impl Fn() -> Option<Micros>,
    ) -> Option<PoolCapacity<'a>> {
        let scheduled = self.schedules.capacity(self.customers(), slot, bucket, &start);
        scheduled.or_else(|| self.layouts.capacity(self.customers(), slot, bucket, start))
    }
}
