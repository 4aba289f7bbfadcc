//! Matches a request's descriptors or attributes against policies, and yields the buckets to charge.
//!
//! Policies are compiled whenever they change. A request then costs a few hash lookups regardless of their
//! number, and allocates only its result. A *shadow* policy is a dry run that never denies, a *meter* only
//! counts usage, and a *reading* is one interpretation of an ambiguous request. A policy that is *displaced*
//! does not apply.
//!
//! - A **descriptor** is an ordered list of entries. It matches policies whose `match` has the same keys in
//!   the same order. The most specific `match` wins, position by position: an exact value, then the smallest
//!   network, then the longest prefix, then any value. All policies with that `match` apply, such as a rate
//!   and a quota on one key. A descriptor may end with further entries that conditions, `yield` and
//!   `fair_by` read.
//! - A more specific policy **displaces** only those of its own `Role`: a shadow none, a meter only meters,
//!   and a limit one that counts money only if it does so itself.
//! - **Attributes** are a flat map. They match every policy whose keys are all present with matching values.
//!   A policy that repeats a key matches only descriptors. A descriptor that begins with [`WHOLE_REQUEST`]
//!   holds attributes too.
//! - A policy whose **conditions** do not hold is left out, and displaces nothing. Beside a descriptor, they
//!   read the keys that it lacks from the other descriptors.
//! - A policy that is left **replaces** those that it names, in all descriptors. A shadow replaces nothing.
//! - An **ambiguous** request is charged for each reading, and is exempt or replaced only if all agree.
//! - A **gateway's** policies match descriptors by their own rules, and apply beside the others.
//! - If a matching policy **exempts** requests, no other policy applies to any part of the request.

mod charges;
mod conditions;
mod explain;
mod gateway;
mod ids;
mod index;
mod readings;
mod request;
mod role;
mod rule;
mod validate;
mod values;

pub use explain::{Audience, PolicyReason};
pub use gateway::wildcard_matches;
pub use ids::{bucket_id, bucket_of, window_bucket};
pub use readings::READINGS_MAX;
pub use request::{
    ATTRIBUTES_MAX, CHARGES_MAX, COST_MAX, ChargeLimit, DESCRIPTORS_MAX, DOMAIN_BYTES_MAX, Descriptor,
    ENTRIES_MAX, Matched, MatchedCharge, MatchedPrice, Request, Subject, WHOLE_REQUEST,
};
pub use rule::priced;
pub use validate::{RequestError, RequestPart, UnknownCost};

use super::policy::Policy;
use super::redaction::Redaction;
use ahash::AHashMap;
use charges::Charges;
use index::DomainIndex;
use std::sync::Arc;

/// Policies, compiled for matching.
#[derive(Clone, Debug, Default)]
pub struct Matcher {
    domains: AHashMap<Arc<str>, DomainIndex>,
    redaction: Redaction,
}

impl Matcher {
    /// Compiles policies, each with its id.
    #[must_use]
    pub fn new<'p>(policies: impl IntoIterator<Item = (u32, &'p Policy)>) -> Self {
        let all = Vec::from_iter(policies);
        let by_name: AHashMap<&str, (u32, &Policy)> = all.iter().map(|&of| (&*of.1.name, of)).collect();
        let named = |name: &Arc<str>| by_name.get(&**name).copied();
        let mut domains = AHashMap::<Arc<str>, DomainIndex>::new();
        for &(id, policy) in &all {
            let replaced = policy.scope().replaces.iter().filter(|_| !policy.shadow).filter_map(named);
            // Replacing a quota also replaces the credit that it names in `then`.
            let with_credit =
                |(id, of): (u32, &Policy)| [Some(id), of.then.as_ref().and_then(named).map(|of| of.0)];
            let replaces = replaced.flat_map(with_credit).flatten().collect();
            let domain = domains.entry(Arc::clone(&policy.domain)).or_default();
            domain.add((id, policy), scope_owner(policy, &all).scope(), replaces);
        }
        Self { domains, redaction: Redaction::default() }
    }

    /// Makes bucket ids use the keyed hashes of redacted values.
    #[must_use]
    pub fn with_redaction(self, redaction: Redaction) -> Self {
        Self { redaction, ..self }
    }

    /// True if any policy belongs to `domain`.
    #[must_use]
    pub fn has_domain(&self, domain: &str) -> bool {
        self.domains.contains_key(domain)
    }

    /// True if a gateway's policy belongs to `domain`.
    #[must_use]
    pub fn follows_gateway(&self, domain: &str) -> bool {
        self.domains.get(domain).is_some_and(DomainIndex::has_gateway)
    }

    /// Whether any policy of `domain` charges the cost with this `name`.
    #[must_use]
    pub fn has_cost(&self, domain: &str, name: &str) -> bool {
        self.domains.get(domain).is_some_and(|domain| domain.has_cost(name))
    }

    /// Finds the buckets that `request` is charged to.
    ///
    /// # Errors
    /// The request is malformed or too large: see [`RequestError`].
    pub fn charges(&self, request: &Request<'_>) -> Result<Matched, RequestError> {
        validate::check(request)?;
        match self.domains.get(request.domain) {
            Some(domain) => Charges::of(domain, &self.redaction, request),
            None => Ok(Matched { unmatched: (0..request.descriptors()).collect(), ..Matched::default() }),
        }
    }
}

/// The policy whose conditions and prices apply to `policy`. That is `policy` itself, except that prepaid
/// credit uses those of the quotas that it pays for, which all agree.
fn scope_owner<'p>(policy: &'p Policy, all: &[(u32, &'p Policy)]) -> &'p Policy {
    let quotas = if policy.is_prepaid() { all } else { &[] };
    quotas
        .iter()
        .find(|(_, quota)| quota.then.as_ref() == Some(&policy.name))
        .map_or(policy, |(_, quota)| quota)
}
