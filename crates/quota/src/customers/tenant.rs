//! Classifies a bucket by its tenant, which decides the memory caps that apply to it.

use super::{CustomerId, Customers};
use crate::bucket::BucketId;
use crate::policy::{KeyMatch, Policy};

/// Whose bucket it is, which decides the memory cap that it counts against. Callers can invent tenant names,
/// and values for a policy's other `match` keys, but cannot invent registered customers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tenant {
    /// The tenant is not a registered customer, or the policy has no `customer_key`.
    Stranger,
    /// A registered customer, who has only this bucket in the policy's window.
    Customer,
    /// A registered customer, who has one bucket for each value of another key in the policy's `match`.
    FurtherKey(CustomerId),
}

impl Customers {
    #[must_use]
    pub fn tenant(&self, policy: &Policy, bucket: BucketId) -> Tenant {
        let is_further = |m: &KeyMatch| m.value.has_many_buckets() && Some(&*m.key) != policy.customer_key();
        match self.terms_of(policy, bucket) {
            None => Tenant::Stranger,
            Some(_) if policy.matches.iter().any(is_further) => {
                Tenant::FurtherKey(CustomerId::in_bucket(bucket))
            }
            Some(_) => Tenant::Customer,
        }
    }
}
