//! Finds the token buckets whose refill rate has been lowered, where one region serves. Their Redis keys must
//! be kept longer, or they would expire before the buckets have refilled.
//!
//! The *reserve* is the part of a limit that a region may spend without a lease.

use super::active::ActivePolicies;
use super::changes::{BucketLimitHistory, tracks_customer_limits};
use super::one::ActivePolicy;
use quorate_quota::amount::Rate;
use quorate_quota::bucket::{BucketId, Slowdowns};
use quorate_quota::customers::{CustomerId, CustomerTerms, Customers, EntryChange, limit_of};
use quorate_quota::limit::Limit;
use quorate_quota::matching::bucket_id;

impl ActivePolicies {
    /// The reserves whose rate has fallen because their policy has changed since the set `before`.
    #[must_use]
    pub fn slowdowns_since(&self, before: &Self) -> Slowdowns {
        let mut all = Slowdowns::default();
        let has_changed = |policy: &&ActivePolicy| {
            let former = before.policy(policy.id).filter(|_| !policy.versions.0.is_empty());
            former.is_some_and(|former| !former.policy.decides_like(&policy.policy))
        };
        for policy in self.policies().filter(|_| !self.has_policies_of(before)).filter(has_changed) {
            let versions = policy.versions.0.iter().map(|(_, version)| &version.policy);
            let plans = versions.chain([&policy.policy]).filter_map(|version| version.plans.as_deref());
            let mut plans = Vec::from_iter(plans.flat_map(|plans| plans.amounts.keys().cloned().map(Some)));
            plans.push(None);
            plans.sort_unstable();
            plans.dedup();
            for plan in plans {
                let past =
                    BucketLimitHistory::on_terms(policy, &CustomerTerms { plan, ..CustomerTerms::default() });
                past.add_slowdowns(&mut all, self.customers.layouts.get(&policy.id), self.customers.region);
            }
        }
        all
    }

    /// The policy id and bucket of each customer whose rate is lower than it was `before`. Only policies
    /// whose sole key is the customer's are covered, since other bucket ids cannot be derived.
    #[must_use]
    pub fn slowed_customers_since(&self, before: &Self) -> Vec<(u32, BucketId)> {
        let (old, new, mut all) = (&before.customers.customer_map, &self.customers.customer_map, Vec::new());
        let changes =
            new.changes_since(old.revision()).filter(|changes| !changes.is_empty() && before.is_known());
        let Some(changes) = changes else { return all };
        for policy in self.in_order().filter(|policy| tracks_customer_limits(policy)) {
            let ([only], Some(former)) = (&policy.policy.matches[..], before.policy(policy.id)) else {
                continue;
            };
            for change in &changes {
                let EntryChange::Customer(id, _) = *change else { continue };
                let Some(customer) = new.get(id).or(old.get(id)) else { continue };
                if rate_of(new, policy, id) < rate_of(old, former, id) {
                    let name = bucket_id(&policy.policy.bucket_name(), [(&*only.key, &*customer.name)]);
                    all.push((policy.id, id.mark(name)));
                }
            }
        }
        all
    }
}

fn rate_of(customer_map: &Customers, policy: &ActivePolicy, customer: CustomerId) -> Rate {
    match limit_of(customer_map.get(customer).and_then(|known| known.terms.as_ref()), &policy.policy) {
        Limit::TokenBucket(limit) => limit.rate(),
        _ => Rate::ZERO,
    }
}
