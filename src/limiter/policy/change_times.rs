//! When token buckets' limits have changed, as this daemon has seen it.
//!
//! The store learns of a change only at a bucket's next use. Where one region serves, it is told the time
//! too, and refills at the former rate until then: see [`Initial::Changed`](crate::quota::bucket::Initial).

use super::one::ActivePolicy;
use crate::quota::amount::Micros;
use crate::quota::bucket::BucketId;
use crate::quota::customers::{Book, Change, CustomerId, SharedMap};

/// The most customers whose time is kept. Beyond that all are forgotten, as they are at a restart.
const CUSTOMERS_MAX: usize = 65_536;

/// When customers have got another plan or limit, on the monotonic clock.
#[derive(Clone, Debug, Default)]
pub struct PlanChanges(SharedMap<CustomerId, Micros>);

impl PlanChanges {
    /// A copy in which the customers whose limits differ in the `next` book have changed `now`.
    pub(super) fn updated(&self, before: &Book, next: &Book, now: Micros) -> Self {
        let Some(changes) = next.changes_since(before.revision()) else { return Self::default() };
        let mut times = if self.0.len() < CUSTOMERS_MAX { self.0.clone() } else { SharedMap::default() };
        for change in changes {
            let Change::Customer(id, _) = change else { continue };
            let [old, new] = [before, next].map(|book| {
                let terms = book.get(id).and_then(|customer| customer.terms.as_ref());
                terms.map(|terms| (terms.plan.as_ref(), &*terms.limits)).unwrap_or_default()
            });
            if old != new {
                times.insert_cow(id, now);
            }
        }
        Self(times)
    }

    /// When the limit of a customer's bucket has last changed.
    pub(super) fn of(&self, shared: &ActivePolicy, book: &Book, bucket: BucketId) -> Option<Micros> {
        if !follows_customers(shared) {
            return shared.changed_at;
        }
        let id = CustomerId::in_bucket(bucket);
        let terms = book.get(id).and_then(|customer| customer.terms.as_ref());
        let has_own = terms.is_some_and(|terms| terms.limits.iter().any(|(of, _)| *of == shared.policy.name));
        self.0.get(&id).copied().max(shared.changed_at.filter(|_| !has_own))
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
