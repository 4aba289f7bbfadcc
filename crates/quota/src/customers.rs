//! The table of registered customers, and the limit and quota windows that each has under a policy.
//!
//! A customer's *terms* are what an operator has set for it: plan, own limits, anchor (billing date) and
//! suspension. An *entry* is one customer's record in the table. An *adjustment* is a top-up or limit
//! override of one bucket.
//!
//! Under a policy with a `customer_key`, each bucket id ends in the customer's id. So any code that has a
//! bucket id can look the terms up in [`Customers`], without further messages.

mod credits;
#[cfg(test)]
mod map_tests;
mod pieces;
mod scheduled;
mod tenant;
mod terms;
mod windows;

pub use credits::{CreditOwner, KeptStartingCredits, Plan, starting_credit};
pub use pieces::{CustomersHeader, IdRanges, Piece};
pub use scheduled::{SCHEDULED_MAX, Scheduled, ScheduledChange, Setting};
pub use tenant::Tenant;
pub use terms::{Catalogue, CustomerTerms, NAME_BYTES_MAX, TermsError};

use super::amount::Micros;
use super::bucket::BucketId;
use super::calendar::Window;
use super::framed_hasher::FramedHasher;
use super::limit::{Amount, Limit};
use super::policy::Policy;
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::sync::Arc;
use windows::AnchorTransition;

/// An ordered map whose copies share their memory, so that readers of a large table need no lock.
pub type SharedMap<K, V> = immutable_chunkmap::map::Map<K, V, 32>;

/// The most changes that [`Customers::changes_since`] can return.
pub const JOURNAL_MAX: u64 = 1_024;

/// A hash of a customer's name. It must be the same in every region and every version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CustomerId(#[serde(with = "postcard::fixint::le")] pub u64);

impl CustomerId {
    #[must_use]
    pub fn of(name: &str) -> Self {
        let digest = FramedHasher::new(b"customer").bytes(name.as_bytes()).finish();
        Self(u64::from_be_bytes(digest.0.first_chunk().copied().unwrap_or_default()))
    }

    /// The customer of a bucket whose policy has a `customer_key`.
    #[must_use]
    pub fn in_bucket(bucket: BucketId) -> Self {
        Self(u64::from_be_bytes(bucket.0.last_chunk().copied().unwrap_or_default()))
    }

    /// Embeds this customer id in the second half of `bucket`. The first half stays, and distinguishes the
    /// customer's buckets.
    #[must_use]
    pub fn mark(self, mut bucket: BucketId) -> BucketId {
        if let Some(end) = bucket.0.last_chunk_mut() {
            *end = self.0.to_be_bytes();
        }
        bucket
    }
}

/// One customer's record in the [`Customers`] table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Customer {
    pub name: Box<str>,
    /// The revision of the `Customers` at this customer's last change.
    pub revision: u64,
    /// The customer's plan and own limits. `None` once the customer is removed. The record then stays until
    /// the customer's quota windows follow the ordinary calendar again.
    pub terms: Option<CustomerTerms>,
    /// For each policy, the transitional quota windows around a change of the customer's anchor (billing
    /// date).
    bridges: Vec<AnchorTransition>,
}

/// The limit override and top-ups of one bucket in one window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adjustment {
    /// The quota that a request last set for this bucket with Envoy's limit override.
    pub quota: Option<u64>,
    /// The sum of the bucket's top-ups.
    pub added: u64,
}

/// The table of all customers, and of the buckets that have a top-up or limit override. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Customers {
    customers: SharedMap<CustomerId, Arc<Customer>>,
    /// The top-ups and limit overrides of buckets. The key begins with the customer's id, so that
    /// [`Self::knows`] needs no scan.
    adjustments: SharedMap<(CustomerId, BucketId), Adjustment>,
    revision: u64,
    /// The table's most recent changes, by revision. Copies of the table catch up from them.
    journal: SharedMap<u64, EntryChange>,
    /// The prepaid starting credits that customers keep after their plan's credit was lowered. Empty below
    /// the cluster's feature level 7. The snapshot format of 0.3.0 lacks this field, so code that stores the
    /// table appends it separately.
    #[serde(skip)]
    credits: KeptStartingCredits,
}

/// One change to the customers table: the new state of a customer, of a bucket's adjustment, or of a kept
/// credit. `None` is a removal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryChange {
    Customer(CustomerId, Option<Arc<Customer>>),
    Bucket(BucketId, Option<Adjustment>),
    /// The owner keeps this starting credit under the policy with this name.
    Credit(Arc<str>, CreditOwner, u64),
}

impl Customers {
    /// The version number of this map, which grows with every change.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    #[must_use]
    pub fn credits(&self) -> &KeptStartingCredits {
        &self.credits
    }

    /// Completes deserialized customers with the [credits](Self::credits) that were stored after them.
    #[must_use]
    pub fn with_credits(self, credits: KeptStartingCredits) -> Self {
        Self { credits, ..self }
    }

    /// The number of customer records, including those of removed customers that are still kept.
    #[must_use]
    pub fn size(&self) -> usize {
        self.customers.len()
    }

    #[must_use]
    pub fn get(&self, id: CustomerId) -> Option<&Customer> {
        self.customers.get(&id).map(|customer| &**customer)
    }

    /// The customers with an id above `after`, or all customers for `None`, in the order of their ids.
    pub fn after(&self, after: Option<CustomerId>) -> impl Iterator<Item = (CustomerId, &Customer)> {
        let rest = self.customers.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        rest.map(|(id, customer)| (*id, &**customer))
    }

    /// Adds or replaces a customer's record, under the table's next revision.
    pub fn put(&mut self, customer: Customer) {
        let customer = Customer { revision: self.revision.saturating_add(1), ..customer };
        self.change(EntryChange::Customer(CustomerId::of(&customer.name), Some(Arc::new(customer))));
    }

    /// Applies a change, increments the revision, and records the change in the journal.
    pub fn change(&mut self, change: EntryChange) {
        match &change {
            EntryChange::Customer(id, next) => {
                let former = match next {
                    Some(customer) => self.customers.insert_cow(*id, Arc::clone(customer)),
                    None => self.customers.remove_cow(id),
                };
                former.inspect(|former| self.credits.carry_over(*id, former));
            }
            EntryChange::Credit(policy, keeper, credit) => {
                self.credits.keep(policy, keeper, *credit, self.revision)
            }
            EntryChange::Bucket(id, Some(adjustment)) => {
                _ = self.adjustments.insert_cow(by_customer(*id), *adjustment);
            }
            EntryChange::Bucket(id, None) => drop(self.adjustments.remove_cow(&by_customer(*id))),
        }
        self.revision = self.revision.saturating_add(1);
        self.journal.insert_cow(self.revision, change);
        self.journal.remove_cow(&self.revision.saturating_sub(JOURNAL_MAX));
    }

    /// Removes all data about a customer. The journal may contain its name, so that is cleared, and the
    /// revision jumps beyond the range of [`Self::changes_since`]. Every copy must therefore reload the
    /// customers.
    pub fn erase(&mut self, id: CustomerId) {
        self.customers.remove_cow(&id);
        for bucket in Vec::from_iter(self.adjusted_buckets(id)) {
            self.adjustments.remove_cow(&by_customer(bucket));
        }
        self.credits.erase(id);
        self.journal = SharedMap::default();
        self.revision = self.revision.saturating_add(JOURNAL_MAX).saturating_add(1);
    }

    /// The customer's buckets that have a top-up or limit override.
    pub fn adjusted_buckets(&self, id: CustomerId) -> impl Iterator<Item = BucketId> {
        let buckets = (id, BucketId([0; 16]))..=(id, BucketId([u8::MAX; 16]));
        self.adjustments.range(buckets).map(|((_, bucket), _)| *bucket)
    }

    /// The changes that lead from an earlier `revision` to this one, unless they are too many.
    #[must_use]
    pub fn changes_since(&self, revision: u64) -> Option<Vec<EntryChange>> {
        let later = || self.journal.range((Bound::Excluded(revision), Bound::Unbounded));
        (self.revision.checked_sub(revision)? <= JOURNAL_MAX)
            .then(|| later().map(|(_, change)| change.clone()).collect())
    }

    #[must_use]
    pub fn adjustment(&self, bucket: BucketId) -> Adjustment {
        self.adjustments.get(&by_customer(bucket)).copied().unwrap_or_default()
    }

    /// Whether the table has a record of the customer, or a top-up or limit override for one of its buckets.
    #[must_use]
    pub fn knows(&self, id: CustomerId) -> bool {
        let buckets = (id, BucketId([0; 16]))..=(id, BucketId([u8::MAX; 16]));
        self.get(id).is_some() || self.adjustments.range(buckets).next().is_some()
    }

    /// The number of buckets that have a top-up or limit override.
    #[must_use]
    pub fn adjusted(&self) -> usize {
        self.adjustments.len()
    }

    #[must_use]
    pub fn is_suspended(&self, policy: &Policy, bucket: BucketId) -> bool {
        policy.meter.is_none() && self.terms_of(policy, bucket).is_some_and(|terms| terms.is_suspended)
    }

    /// A customer's limit without top-ups. Unlike [`limit_of`], this includes a larger starting credit that
    /// the customer has kept.
    #[must_use]
    pub fn base_limit(&self, policy: &Policy, id: CustomerId) -> Limit {
        self.base_limit_of(policy, id, self.get(id))
    }

    fn base_limit_of(&self, policy: &Policy, id: CustomerId, customer: Option<&Customer>) -> Limit {
        let terms = customer.and_then(|customer| customer.terms.as_ref());
        let mut limit = limit_of(terms, policy);
        if let (Limit::Quota(offered), Some(customer), Some(terms)) = (&mut limit, customer, terms)
            && policy.is_prepaid()
            && terms.limits.iter().all(|(name, _)| *name != policy.name)
        {
            offered.quota = offered.quota.max(self.credits.of(&policy.name, id, customer));
        }
        limit
    }

    /// The limit of a bucket, with its top-ups. `None` unless the policy's limit [can differ between
    /// buckets](Policy::is_sized).
    #[must_use]
    pub fn limit(&self, policy: &Policy, bucket: BucketId) -> Option<Limit> {
        self.limit_with(policy, bucket, self.adjustment(bucket).quota)
    }

    /// Like [`Self::limit`], but with `overridden` in place of the bucket's last limit override.
    #[must_use]
    pub fn limit_with(&self, policy: &Policy, bucket: BucketId, overridden: Option<u64>) -> Option<Limit> {
        self.limit_of_customer(policy, bucket, self.customer_of(policy, bucket), overridden)
    }

    /// Like [`Self::limit`], but as if the bucket's customer had these `terms`. Not for prepaid credit.
    #[must_use]
    pub fn limit_under(
        &self,
        policy: &Policy,
        bucket: BucketId,
        terms: Option<&CustomerTerms>,
    ) -> Option<Limit> {
        let customer = Customer { terms: terms.cloned(), ..Customer::default() };
        self.limit_of_customer(policy, bucket, Some(&customer), self.adjustment(bucket).quota)
    }

    fn limit_of_customer(
        &self,
        policy: &Policy,
        bucket: BucketId,
        customer: Option<&Customer>,
        overridden: Option<u64>,
    ) -> Option<Limit> {
        let id = CustomerId::in_bucket(bucket);
        let terms = customer.and_then(|customer| customer.terms.as_ref());
        let mut limit = policy.is_sized().then(|| self.base_limit_of(policy, id, customer))?;
        let most = limit.size_max(policy.mode);
        if let Limit::Quota(own) = &mut limit
            && !is_unpaid(terms, policy)
        {
            let quota = overridden.filter(|_| policy.takes_overrides()).unwrap_or(own.quota);
            own.quota = quota.saturating_add(self.adjustment(bucket).added).min(most);
        }
        Some(limit)
    }

    /// Like [`Policy::window_at`], but follows the anchor (billing date) of the bucket's customer. `bucket`
    /// may be the id with or without a window.
    #[must_use]
    pub fn window_at(&self, policy: &Policy, bucket: BucketId, wall: Micros) -> Option<Window> {
        match self.customer_of(policy, bucket) {
            Some(customer) => customer.window_at(policy, wall),
            None => policy.window_at(wall),
        }
    }

    /// The bucket's window that begins exactly at `start`, if there is one.
    #[must_use]
    pub fn window_starting_at(&self, policy: &Policy, bucket: BucketId, start: Micros) -> Option<Window> {
        self.window_at(policy, bucket, start).filter(|window| window.start == start)
    }

    /// Like [`Self::window_starting_at`], but searches only the transitional windows around a change of the
    /// customer's anchor or a restart of its billing period.
    #[must_use]
    pub fn transitional_window(&self, policy: &Policy, bucket: BucketId, start: Micros) -> Option<Window> {
        self.customer_of(policy, bucket)?.bridged(policy).find(|window| window.start == start)
    }

    fn customer_of(&self, policy: &Policy, bucket: BucketId) -> Option<&Customer> {
        policy.plans.as_ref().and_then(|_| self.get(CustomerId::in_bucket(bucket)))
    }

    fn terms_of(&self, policy: &Policy, bucket: BucketId) -> Option<&CustomerTerms> {
        self.customer_of(policy, bucket)?.terms.as_ref()
    }
}

fn by_customer(bucket: BucketId) -> (CustomerId, BucketId) {
    (CustomerId::in_bucket(bucket), bucket)
}

/// Whether the policy is prepaid credit and the tenant is not registered. Only registered customers have
/// credit.
#[must_use]
pub fn is_unpaid(terms: Option<&CustomerTerms>, policy: &Policy) -> bool {
    terms.is_none() && policy.is_prepaid()
}

/// The limit of a customer with these `terms`. Its own limit comes first, then its plan's, then the policy's.
#[must_use]
pub fn limit_of(terms: Option<&CustomerTerms>, policy: &Policy) -> Limit {
    let Some(terms) = terms else {
        let unpaid = policy.limit.resized(Amount::Quota(0), policy.mode).filter(|_| policy.is_prepaid());
        return unpaid.unwrap_or_else(|| policy.limit.clone());
    };
    let own = terms.limits.iter().find(|(name, _)| *name == policy.name).map(|(_, amount)| amount);
    let of_plan =
        policy.plans.as_ref().zip(terms.plan.as_ref()).and_then(|(plans, plan)| plans.amounts.get(plan));
    let fitting =
        own.into_iter().chain(of_plan).find_map(|amount| policy.limit.resized(*amount, policy.mode));
    fitting.unwrap_or_else(|| policy.limit.clone())
}
