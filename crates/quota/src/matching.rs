//! Matches a request's descriptors or attributes against policies, and yields the buckets to charge.
//!
//! Policies are compiled whenever they change. A request then costs a few hash lookups regardless of their
//! number, and allocates only its result.
//!
//! - A **descriptor** is an ordered list of entries. It matches policies whose `match` has the same keys in
//!   the same order. The most specific `match` wins, position by position: an exact value, then the smallest
//!   network, then the longest prefix, then any value. All policies with that `match` apply, such as a rate
//!   and a quota on one key. A descriptor may end with further entries that tell its class and tenant.
//! - A more specific policy **displaces** only those of its own `Role`: a shadow none, a meter only meters,
//!   and a limit one that counts money only if it does so itself.
//! - **Attributes** are a flat map. They match every policy whose keys are all present with matching values.
//!   A policy that repeats a key matches only descriptors.
//! - A **gateway's** policies match descriptors by their own rules, and apply beside the others.
//! - If a matching policy **exempts** requests, no other policy applies to any part of the request.

mod gateway;
mod ids;
mod index;
mod request;
mod role;
mod validate;

pub use gateway::wildcard_matches;
pub use ids::{bucket_id, bucket_of, window_bucket};
pub use request::{
    ATTRIBUTES_MAX, CHARGES_MAX, COST_MAX, ChargeLimit, DESCRIPTORS_MAX, DOMAIN_BYTES_MAX, Descriptor,
    ENTRIES_MAX, Matched, MatchedCharge, Request, Subject,
};
pub use validate::{RequestError, RequestPart, UnknownCost};

use super::policy::Policy;
use super::redaction::Redaction;
use index::DomainIndex;
use std::collections::HashMap;
use std::sync::Arc;

/// Policies, compiled for matching.
#[derive(Clone, Debug, Default)]
pub struct Matcher {
    domains: HashMap<Arc<str>, DomainIndex>,
    redaction: Redaction,
}

impl Matcher {
    /// Compiles policies, each with its id.
    #[must_use]
    pub fn new<'p>(policies: impl IntoIterator<Item = (u32, &'p Policy)>) -> Self {
        let mut domains: HashMap<Arc<str>, DomainIndex> = HashMap::new();
        for (id, policy) in policies {
            domains.entry(Arc::clone(&policy.domain)).or_default().add(id, policy);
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
        let domain = self.domains.get(request.domain);
        let mut matched = Matched { domain_known: domain.is_some(), ..Matched::default() };
        if let Some(charge) = domain.and_then(|domain| domain.exemption(request, &self.redaction)) {
            matched.charges.push(charge);
            return Ok(matched);
        }
        match request.subject {
            Subject::Descriptors(descriptors) => {
                matched.charges.reserve_exact(descriptors.len());
                for (index, descriptor) in descriptors.iter().enumerate() {
                    let before = matched.charges.len();
                    if let Some(domain) = domain {
                        domain.charge(request, (index, descriptor), &self.redaction, &mut matched);
                    }
                    if matched.charges.len() == before {
                        matched.unmatched.push(index);
                    } else if matched.charges.len() > CHARGES_MAX {
                        return Err(RequestError::TooManyCharges);
                    }
                }
            }
            Subject::Readings(readings) => {
                if let Some(domain) = domain {
                    matched.charges = domain.charge_readings(request.cost, readings, &self.redaction)?;
                }
                matched.unmatched.extend(matched.charges.is_empty().then_some(0));
            }
            Subject::Attributes(attributes) => {
                if let Some(domain) = domain {
                    matched.charges = domain.charge_attributes(request.cost, attributes, &self.redaction)?;
                }
                if matched.charges.is_empty() {
                    matched.unmatched.push(0);
                }
            }
        }
        Ok(matched)
    }
}
