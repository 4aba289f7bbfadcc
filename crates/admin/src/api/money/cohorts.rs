//! Groups the customers that a policy treats alike, so that the money at stake in a policy change is worked
//! out once for each group.
//!
//! A *cohort* is the customers that have the same plan, and whose names the same policies match. One customer
//! represents the whole cohort, except those with a usage row, a limit or a top-up of their own. So a change
//! of many policies reads each customer and each usage row once, and not once for each policy.

use super::{CustomerSnapshot, quota_of};
use crate::api::usage::buckets_by_policy;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{Customer, CustomerId};
use quorate_quota::limit::Amount;
use quorate_quota::policy::{Policy, ValueMatch};
use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

/// The cohorts of a set of customers. They are computed on first use.
pub(super) struct Cohorts<'a> {
    pub(super) snapshot: &'a CustomerSnapshot,
    /// The customers to group. `None` means all customers, and also the usage rows of unregistered tenants.
    only: Option<&'a [CustomerId]>,
    /// The patterns that the policies match a customer's name against.
    rules: BTreeSet<&'a ValueMatch>,
    index: OnceCell<Index<'a>>,
}

/// The cohorts, and the customers that differ from the rest of their cohort.
#[derive(Default)]
struct Index<'a> {
    /// The sorted ids of each cohort's customers.
    members: Vec<Vec<CustomerId>>,
    /// Each customer's cohort, as an index into `members`.
    cohort_of: BTreeMap<CustomerId, usize>,
    /// The buckets that have a usage row, by policy name.
    rows: BTreeMap<&'a str, Vec<BucketId>>,
    /// The customers that have a limit of their own, by policy.
    own_limits: BTreeMap<&'a str, Vec<CustomerId>>,
    /// The sum of each bucket's top-ups with its customer, largest first. They are not grouped by policy,
    /// since a bucket's id does not say which policy it belongs to.
    top_ups: Vec<(u64, CustomerId)>,
    /// The customers with a bucket whose quota a request has overridden.
    overridden: Vec<CustomerId>,
}

/// Whether top-ups affect the calculation that a sample is drawn for.
#[derive(Clone, Copy)]
pub(super) enum TopUps {
    /// Top-ups change the result, so each customer that has one is sampled individually.
    Count,
    /// The calculation compares the same buckets under two limits, and a top-up adds the same to both.
    CancelOut,
}

/// A set of customers that stands for all customers in a calculation about some policies.
pub(super) struct CohortSample {
    /// Each customer with the number of customers that it represents, itself included.
    pub(super) customers: BTreeMap<CustomerId, u64>,
}

impl<'a> Cohorts<'a> {
    /// Groups the customers for calculations about these `policies`.
    pub(super) fn new(
        snapshot: &'a CustomerSnapshot,
        only: Option<&'a [CustomerId]>,
        policies: impl IntoIterator<Item = &'a Arc<Policy>>,
    ) -> Self {
        let rule = |policy: &'a Arc<Policy>| {
            Some(&policy.matches.iter().find(|rule| Some(&*rule.key) == policy.customer_key())?.value)
        };
        Self {
            snapshot,
            only,
            rules: policies.into_iter().filter_map(rule).collect(),
            index: OnceCell::new(),
        }
    }

    /// The policy's buckets that have a usage row.
    pub(super) fn rows(&self, policy: &Policy) -> &[BucketId] {
        self.index().rows.get(&*policy.name).map_or(&[], Vec::as_slice)
    }

    /// One customer of each cohort.
    pub(super) fn examples(&self) -> impl Iterator<Item = CustomerId> {
        self.index().members.iter().filter_map(|members| members.first().copied())
    }

    /// The customers that represent all others under these `policies`. A representative has a lower id than
    /// those that it represents.
    pub(super) fn sample(&self, policies: &[&Policy], top_ups: TopUps) -> CohortSample {
        let index = self.index();
        if policies.iter().any(|policy| policy.is_prepaid()) {
            // No customer can represent another, since each may have kept a different starting credit.
            return CohortSample { customers: index.cohort_of.keys().map(|id| (*id, 1)).collect() };
        }
        let mut customers = BTreeMap::new();
        let mut others = Vec::from_iter(index.members.iter().map(|members| members.len() as u64));
        for id in policies.iter().flat_map(|policy| self.exceptions(policy, top_ups)) {
            if let Some(cohort) = index.cohort_of.get(&id)
                && customers.insert(id, 1).is_none()
            {
                others[*cohort] -= 1;
            }
        }
        for (members, count) in index.members.iter().zip(others).filter(|(_, count)| *count > 0) {
            let first = members.iter().find(|id| !customers.contains_key(*id));
            customers.extend(first.map(|id| (*id, count)));
        }
        CohortSample { customers }
    }

    /// The customers that must be sampled individually under this policy: those with usage, top-ups, an
    /// overridden quota or a limit of their own.
    fn exceptions(&self, policy: &Policy, top_ups: TopUps) -> impl Iterator<Item = CustomerId> {
        let index = self.index();
        let harmless_sum = match top_ups {
            TopUps::Count => 0,
            TopUps::CancelOut => room_for_top_ups(policy),
        };
        let topped_up = index.top_ups.iter().take_while(move |(added, _)| *added > harmless_sum);
        let overridden = index.overridden.iter().take_while(|_| policy.takes_overrides());
        let own_limits = index.own_limits.get(&*policy.name).into_iter().flatten();
        let with_rows = self.rows(policy).iter().map(|bucket| CustomerId::in_bucket(*bucket));
        with_rows.chain(topped_up.map(|(_, id)| id).chain(overridden).chain(own_limits).copied())
    }

    fn index(&self) -> &Index<'a> {
        self.index.get_or_init(|| {
            let (CustomerSnapshot { customer_map, usage, .. }, mut index) = (self.snapshot, Index::default());
            if let Some(only) = self.only {
                let ids = BTreeSet::from_iter(only.iter().copied());
                index.rows = buckets_by_policy(ids.iter().flat_map(|id| usage.rows(Some(*id), None)));
                self.add(&mut index, ids.into_iter().filter_map(|id| Some((id, customer_map.get(id)?))));
            } else {
                index.rows = buckets_by_policy(usage.rows(None, None));
                self.add(&mut index, customer_map.after(None));
            }
            index
        })
    }

    /// Adds the `customers`, which must be sorted, to the index.
    fn add(&self, index: &mut Index<'a>, customers: impl Iterator<Item = (CustomerId, &'a Customer)>) {
        let (customer_map, mut positions) = (&self.snapshot.customer_map, HashMap::new());
        for (id, customer) in customers {
            let plan = customer.terms.as_ref().map(|terms| &terms.plan);
            let matched = Vec::from_iter(self.rules.iter().map(|rule| rule.accepts(&customer.name)));
            let cohort = *positions.entry((plan, matched)).or_insert_with(|| {
                index.members.push(Vec::new());
                index.members.len() - 1
            });
            index.members[cohort].push(id);
            index.cohort_of.insert(id, cohort);
            for (policy, _) in customer.terms.iter().flat_map(|terms| &*terms.limits) {
                index.own_limits.entry(policy).or_default().push(id);
            }
            for adjustment in customer_map.adjusted_buckets(id).map(|bucket| customer_map.adjustment(bucket))
            {
                index.top_ups.push((adjustment.added, id));
                index.overridden.extend(adjustment.quota.map(|_| id));
            }
        }
        index.top_ups.sort_unstable_by_key(|(added, _)| Reverse(*added));
    }
}

impl CohortSample {
    /// How many customers the customer with this `id` represents. An unregistered tenant represents only
    /// itself.
    pub(super) fn count(&self, id: CustomerId) -> u64 {
        self.customers.get(&id).copied().unwrap_or(1)
    }

    /// The same sample with only the customers that are `wanted`.
    pub(super) fn filter(mut self, wanted: impl Fn(CustomerId) -> bool) -> Self {
        self.customers.retain(|id, _| wanted(*id));
        self
    }

    /// Each sampled customer's `amount`, with the number of customers that it represents.
    pub(super) fn amounts(&self, amount: impl Fn(CustomerId) -> u64) -> impl Iterator<Item = (u64, u64)> {
        self.customers.iter().map(move |(id, count)| (amount(*id), *count))
    }

    /// How many customers the sample represents.
    pub(super) fn total(&self) -> u64 {
        self.customers.values().sum()
    }
}

/// The largest sum of top-ups that fits on top of every plan of the policy without exceeding the largest
/// possible limit.
fn room_for_top_ups(policy: &Policy) -> u64 {
    let of_plans = policy.plans.iter().flat_map(|plans| plans.amounts.values());
    let quotas = of_plans.map(|amount| if let Amount::Quota(quota) = amount { *quota } else { 0 });
    policy.limit.size_max(policy.mode).saturating_sub(quotas.fold(quota_of(&policy.limit), u64::max))
}
