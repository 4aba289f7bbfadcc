//! Finds customers by a part of their name, and ranks them. It also finds *free users*: unregistered tenants,
//! which are known only by their usage or denials.

use crate::denials::CustomerDenialTotal;
use quorate_pool::{Usage, UsageRow};
use quorate_quota::amount::Micros;
use quorate_quota::customers::{CustomerId, CustomerTerms, Customers, Plan};
use quorate_quota::limit::Amount;
use quorate_quota::policy::Policy;
use quorate_server::admin::{CustomerSearch, SearchOrder};
use quorate_server::state::{CustomerMatch, CustomerMatches, QuotaUse};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// A copy of the customers, usage and denials, so that a search needs no lock on the pool.
pub(super) struct CustomerDirectory {
    pub customer_map: Customers,
    pub usage: Usage,
    /// The policies with a `customer_key`, by name.
    pub policies: BTreeMap<Arc<str>, Arc<Policy>>,
    /// The denials of the last 24 hours, by customer's id.
    pub denied: HashMap<u64, CustomerDenialTotal>,
    pub now: Micros,
}

/// A customer or unregistered tenant that a search may match.
struct Candidate<'a> {
    id: CustomerId,
    name: &'a str,
    /// The customer's plan and own limits. `None` for an unregistered tenant.
    terms: Option<&'a CustomerTerms>,
}

/// How much a customer has used of one quota's current window.
struct QuotaFill<'a> {
    /// The sort key: whether the window ever ends, and then the used fraction in millionths. So prepaid
    /// credit ranks last, because its fraction is of all credit that was ever bought.
    rank: (bool, u128),
    policy: &'a str,
    used: u64,
    limit: u64,
}

impl CustomerDirectory {
    /// Scans all customers and all usage. `stored` is the search text, hashed as a redacted name would be.
    pub(super) fn search(
        &self,
        search: &CustomerSearch,
        stored: &str,
        plan: Option<&Plan>,
    ) -> CustomerMatches {
        let (part, end) = (search.name.to_lowercase(), search.skip.saturating_add(search.limit));
        let (mut best, mut total) = (BTreeMap::new(), 0_usize);
        for found in self.registered().chain(self.free_users()).chain(self.denied_free_users()) {
            let name = found.name.to_lowercase();
            let has_plan = |plan: &Plan| found.terms.and_then(|terms| terms.plan.as_ref()) == plan.as_ref();
            if !(name.contains(&part) || found.name == stored) || !plan.is_none_or(has_plan) {
                continue;
            }
            let rank = match search.order {
                SearchOrder::Name => u128::from(name == part),
                SearchOrder::Used => self.fullest(found.id).map_or(0, |share| share.rank.1),
                SearchOrder::Denied => self.denied.get(&found.id.0).map_or(0, |total| total.requests.into()),
            };
            total += 1;
            best.insert((Reverse(rank), name, found.id), found);
            if best.len() > end {
                best.pop_last();
            }
        }
        CustomerMatches {
            customers: best.values().skip(search.skip).map(|found| self.describe(found)).collect(),
            total: total as u64,
            next: (end < total.min(CustomerSearch::DEPTH_MAX)).then(|| end.to_string()),
        }
    }

    fn registered(&self) -> impl Iterator<Item = Candidate<'_>> {
        let entries = self.customer_map.after(None).filter(|(_, known)| known.terms.is_some());
        entries.map(|(id, known)| Candidate { id, name: &known.name, terms: known.terms.as_ref() })
    }

    fn is_registered(&self, id: CustomerId) -> bool {
        self.customer_map.get(id).is_some_and(|known| known.terms.is_some())
    }

    /// The name of an unregistered tenant that was denied lately. If the denials lack the name, it is taken
    /// from the record that a removed customer may still have.
    fn denied_name(&self, id: CustomerId) -> Option<&str> {
        let total = self.denied.get(&id.0).filter(|_| !self.is_registered(id))?;
        total.name.as_deref().or_else(|| Some(&self.customer_map.get(id)?.name))
    }

    fn denied_free_users(&self) -> impl Iterator<Item = Candidate<'_>> {
        let ids = self.denied.keys().copied().map(CustomerId);
        ids.filter_map(|id| Some(Candidate { id, name: self.denied_name(id)?, terms: None }))
    }

    /// The unregistered tenants that have usage rows, except those that `denied_free_users` already lists.
    fn free_users(&self) -> impl Iterator<Item = Candidate<'_>> {
        // One tenant's usage rows are adjacent, so remembering the last id avoids duplicates.
        let mut last = None;
        self.usage.rows(None, None).filter_map(move |row| {
            let id = Some(CustomerId::in_bucket(row.bucket)).filter(|id| last != Some(*id))?;
            let key = self.policies.get(&row.period.policy)?.customer_key()?;
            let (_, name) = row.values.entries().find(|(of, _)| *of == key)?;
            last = Some(id);
            let is_listed = self.is_registered(id) || self.denied_name(id).is_some();
            // A usage row from before its policy had this `customer_key` belongs to no customer.
            (!is_listed && CustomerId::of(name) == id).then_some(Candidate { id, name, terms: None })
        })
    }

    /// The quota of which the customer has used the largest fraction.
    fn fullest(&self, id: CustomerId) -> Option<QuotaFill<'_>> {
        let shares = self.usage.rows(Some(id), None).filter_map(|row| self.share(&row));
        shares.max_by_key(|share| share.rank)
    }

    fn share(&self, row: &UsageRow<'_>) -> Option<QuotaFill<'_>> {
        let policy = self.policies.get(&row.period.policy).filter(|_| self.now < row.period.window.end)?;
        let Amount::Quota(limit) = self.customer_map.limit(policy, row.bucket)?.amount()? else {
            return None;
        };
        let used = row.used.max(0).unsigned_abs();
        let millionths = (u128::from(used) * 1_000_000).checked_div(limit.into())?;
        Some(QuotaFill { rank: (!policy.is_prepaid(), millionths), policy: &policy.name, used, limit })
    }

    fn describe(&self, &Candidate { id, name, terms }: &Candidate<'_>) -> CustomerMatch {
        let quota = |QuotaFill { policy, used, limit, .. }| QuotaUse { policy: policy.into(), used, limit };
        let denied = self.denied.get(&id.0);
        CustomerMatch {
            name: name.into(),
            registered: terms.is_some(),
            plan: terms.and_then(|terms| terms.plan.as_deref()).map(str::to_owned),
            suspended: terms.is_some_and(|terms| terms.is_suspended),
            fullest: self.fullest(id).map(quota),
            denied: denied.map_or(0, |total| total.denials),
            denied_requests: denied.map_or(0, |total| total.requests),
        }
    }
}
