//! When token buckets' limits have changed, as this daemon has seen it.
//!
//! The store learns of a change only at a bucket's next use. Where one region serves, it is told the time
//! too, and refills at the former rate until then: see [`Initial::Changed`](quorate_quota::bucket::Initial).

use super::one::ActivePolicy;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{Book, Change, CustomerId, SharedMap};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most customers whose time is kept. Beyond that all are forgotten, as they are at a restart.
const CUSTOMERS_MAX: usize = 65_536;

/// When customers have got another plan or limit, on the monotonic clock.
#[derive(Clone, Debug, Default)]
pub struct PlanChanges(SharedMap<CustomerId, Times>);

/// One customer's last changes.
#[derive(Clone, Debug, Default)]
struct Times {
    plan: Option<Micros>,
    /// By the name of the policy.
    own_limits: BTreeMap<Arc<str>, Micros>,
}

impl PlanChanges {
    /// A copy in which the customers whose limits differ in the `next` book have changed `now`.
    pub(super) fn updated(&self, before: &Book, next: &Book, now: Micros) -> Self {
        let Some(changes) = next.changes_since(before.revision()) else { return Self::default() };
        let mut all = if self.0.len() < CUSTOMERS_MAX { self.0.clone() } else { SharedMap::default() };
        for change in changes {
            let Change::Customer(id, _) = change else { continue };
            let [(old_plan, old), (new_plan, new)] = [before, next].map(|book| {
                let terms = book.get(id).and_then(|customer| customer.terms.as_ref());
                terms.map(|terms| (terms.plan.as_ref(), &*terms.limits)).unwrap_or_default()
            });
            if (old_plan, old) == (new_plan, new) {
                continue;
            }
            let mut times = all.get(&id).cloned().unwrap_or_default();
            times.plan = if old_plan == new_plan { times.plan } else { Some(now) };
            let differing =
                old.iter().chain(new).filter(|limit| !(old.contains(limit) && new.contains(limit)));
            times.own_limits.extend(differing.map(|(policy, _)| (Arc::clone(policy), now)));
            all.insert_cow(id, times);
        }
        Self(all)
    }

    /// When the limit of a customer's bucket has last changed.
    pub(super) fn of(&self, shared: &ActivePolicy, book: &Book, bucket: BucketId) -> Option<Micros> {
        if !follows_customers(shared) {
            return shared.changed_at;
        }
        let (id, name) = (CustomerId::in_bucket(bucket), &shared.policy.name);
        let terms = book.get(id).and_then(|customer| customer.terms.as_ref());
        let has_own = terms.is_some_and(|terms| terms.limits.iter().any(|(of, _)| of == name));
        let times = self.0.get(&id);
        let of_own = times.and_then(|times| times.own_limits.get(name).copied());
        if has_own { of_own } else { of_own.max(times.and_then(|times| times.plan)).max(shared.changed_at) }
    }
}

/// When the limit of a `policy` has last changed, if it replaces the `former` one `now`.
pub(super) fn of_policy(former: &ActivePolicy, policy: &ActivePolicy, now: Micros) -> Option<Micros> {
    let (old, new) = (&former.policy, &policy.policy);
    let is_same = (&old.limit, &old.plans) == (&new.limit, &new.plans);
    if is_same { former.changed_at } else { Some(now) }.filter(|_| is_timed(policy))
}

/// Whether the store is told when the limits of its customers have changed.
pub(super) fn follows_customers(policy: &ActivePolicy) -> bool {
    is_timed(policy) && policy.policy.plans.is_some()
}

fn is_timed(policy: &ActivePolicy) -> bool {
    policy.is_sole && policy.policy.is_token_bucket()
}
