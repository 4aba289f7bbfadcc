//! Says for each policy why it applies to a request, or why not.
//!
//! The [`Matcher`] decides which policies apply. This file only works out the reasons, one policy at a time.
//! A *part* of a request is one Envoy descriptor, or one interpretation of its attributes.

use super::index::matches_attributes;
use super::request::{Matched, Request, Subject, value_of};
use super::{Matcher, RequestError, readings, scope_owner};
use crate::limit::Limit;
use crate::policy::{Clause, Condition, KeyMatch, Pattern, Policy};
use std::sync::Arc;

/// Whether one policy applies to a request, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyReason {
    pub policy: Arc<str>,
    pub applies: bool,
    /// The reason, worded to continue a sentence that begins with the policy's name.
    pub text: String,
}

/// Who reads the explanation of why policies apply, which decides how much it may reveal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// Someone who may read the policies.
    Operator,
    /// A caller of the rate limiter. It is shown routes, but no value that a policy matches, because that may
    /// be another caller's key.
    Caller,
}

type Entries<'a> = Vec<(&'a str, &'a str)>;

impl Matcher {
    /// Says for each policy in the request's domain why it applies or not. `policies` must be those that the
    /// matcher was built from.
    ///
    /// # Errors
    /// As for [`Self::charges`].
    pub fn explain(
        &self,
        policies: &[(u32, &Policy)],
        request: &Request<'_>,
        audience: Audience,
    ) -> Result<Vec<PolicyReason>, RequestError> {
        let own = Vec::from_iter(policies.iter().copied().filter(|(_, of)| *of.domain == *request.domain));
        let matched = self.charges(request)?;
        let case = ExplainedRequest { request, parts: parts(request), audience };
        let fits = Vec::from_iter(own.iter().map(|(_, policy)| case.fit(policy, scope_owner(policy, &own))));
        let is_charged = |id: u32| matched.charges.iter().any(|charge| charge.policy() == Some(id));
        let exempting = own.iter().find(|(id, policy)| policy.limit == Limit::Exempt && is_charged(*id));
        let fitting = || own.iter().zip(&fits).filter(|(_, fit)| fit.is_ok()).map(|((_, policy), _)| *policy);
        let reason = |(&(id, policy), fit): (&(u32, &Policy), &Result<(), String>)| {
            let name = &scope_owner(policy, &own).name;
            let replacing = || fitting().find(|other| !other.shadow && other.scope().replaces.contains(name));
            let text = match (fit, exempting) {
                _ if is_charged(id) => {
                    return PolicyReason {
                        policy: Arc::clone(&policy.name),
                        applies: true,
                        text: applied(id, &matched),
                    };
                }
                (Err(why), _) => why.clone(),
                (Ok(()), Some((_, other))) => format!("`{}` exempts the request", other.name),
                _ if policy.limit == Limit::Exempt => {
                    "the request can also be read as one that it does not exempt".into()
                }
                _ => match replacing() {
                    Some(other) => format!("`{}` replaces it", other.name),
                    None => {
                        "a more exact policy has its descriptor, or the descriptor has its own limit".into()
                    }
                },
            };
            PolicyReason {
                policy: Arc::clone(&policy.name),
                applies: false,
                text: format!("does not apply: {text}"),
            }
        };
        Ok(own.iter().zip(&fits).map(reason).collect())
    }
}

fn applied(id: u32, matched: &Matched) -> String {
    let mut charges = matched.charges.iter().filter(|charge| charge.policy() == Some(id));
    let price = charges.find_map(|charge| matched.prices.iter().find_map(|price| price.of_charge(charge)));
    price.map_or_else(|| "applies".into(), |price| format!("applies, at the price {price}"))
}

/// One part of the request that is being explained: a descriptor, or one interpretation of its attributes.
struct ExplainedDescriptor<'a> {
    entries: Entries<'a>,
    /// The descriptor's index. `None` for attributes, whose order does not matter.
    descriptor: Option<usize>,
}

fn parts<'a>(request: &Request<'a>) -> Vec<ExplainedDescriptor<'a>> {
    let flat = |entries| {
        Vec::from_iter(
            readings::each(entries).map(|entries| ExplainedDescriptor { entries, descriptor: None }),
        )
    };
    match request.subject {
        Subject::Attributes(entries) | Subject::Readings(entries) => flat(entries),
        Subject::Descriptors(all) => (all.iter().enumerate())
            .flat_map(|(index, descriptor)| match descriptor.whole_request() {
                Some(entries) => flat(entries),
                None => vec![ExplainedDescriptor {
                    entries: descriptor.entries.to_vec(),
                    descriptor: Some(index),
                }],
            })
            .collect(),
    }
}

struct ExplainedRequest<'a> {
    request: &'a Request<'a>,
    parts: Vec<ExplainedDescriptor<'a>>,
    audience: Audience,
}

impl ExplainedRequest<'_> {
    /// Checks that some part of the request fits the `policy`'s `match` and the conditions of `scope_owner`.
    /// If none does, the error says why the closest part fails.
    fn fit(&self, policy: &Policy, scope_owner: &Policy) -> Result<(), String> {
        let mut closest = None;
        for part in &self.parts {
            let (stage, why) = match self.missed_match(policy, part) {
                Some(miss) => miss,
                None => match self.missed_condition(scope_owner, part) {
                    Some(why) if scope_owner.name == policy.name => (3, why),
                    Some(why) => (3, format!("it pays for `{}`, whose {why}", scope_owner.name)),
                    None => return Ok(()),
                },
            };
            closest = closest.filter(|(reached, _)| *reached >= stage).or(Some((stage, why)));
        }
        Err(closest.map(|(_, why)| why).unwrap_or_default())
    }

    /// Why this part of the request fails the policy's `match`, or `None` if it fits. The number is higher
    /// the closer the part comes to fitting.
    fn missed_match(&self, policy: &Policy, part: &ExplainedDescriptor<'_>) -> Option<(u8, String)> {
        let differs = |wanted: &KeyMatch| match self.audience {
            Audience::Operator => (2, format!("`match` wants {wanted}")),
            Audience::Caller => (2, format!("`match` wants another `{}`", wanted.key)),
        };
        if part.descriptor.is_some() {
            let keys = Vec::from_iter(policy.matches.iter().map(|m| &*m.key));
            let (own, further) = part.entries.split_at_checked(keys.len()).unwrap_or_default();
            let sharing = policy.sharing.iter().flat_map(|sharing| sharing.keys());
            let known = Vec::from_iter(sharing.chain(policy.scope().keys()).map(|key| &**key));
            if !own.iter().map(|(key, _)| key).eq(&keys)
                || further.iter().any(|(key, _)| !known.contains(key))
            {
                return Some((0, format!("no descriptor has just the keys `{}`", keys.join("`, `"))));
            }
            let mut pairs = policy.matches.iter().zip(own);
            return pairs.find(|(m, (_, value))| !m.value.accepts(value)).map(|(m, _)| differs(m));
        }
        if !matches_attributes(policy) {
            return Some((0, "it matches only descriptors".into()));
        }
        policy.matches.iter().find_map(|m| match value_of(&part.entries, &m.key) {
            None => Some((1, format!("the request has no `{}`", m.key))),
            Some(value) => (!m.value.accepts(value)).then(|| differs(m)),
        })
    }

    fn missed_condition(&self, policy: &Policy, part: &ExplainedDescriptor<'_>) -> Option<String> {
        let value = |key: &str| match part.descriptor {
            Some(index) => self.request.values_of(key, index).next(),
            None => value_of(&part.entries, key),
        };
        let holds = |clause: &&Clause| clause.accepts(value(&clause.key));
        let scope = policy.scope();
        // Of several conditions, the one with the most clauses that hold is probably the one that was meant.
        let closest =
            scope.only.iter().min_by_key(|all| all.0.iter().filter(|clause| !holds(clause)).count());
        if let Some(clause) = closest.and_then(|all| all.0.iter().find(|clause| !holds(clause))) {
            let lacks =
                if value(&clause.key).is_none_or(str::is_empty) { ", and the request has none" } else { "" };
            return Some(format!("`only` wants that {}{lacks}", self.text_of(clause)));
        }
        let Condition(all) = scope.except.iter().find(|all| all.0.iter().all(|clause| holds(&clause)))?;
        let clauses = Vec::from_iter(all.iter().map(|clause| self.text_of(clause)));
        Some(format!("`except` holds, since {}", clauses.join(" and ")))
    }

    fn text_of(&self, clause: &Clause) -> String {
        let has_values = clause.patterns.iter().any(|pattern| matches!(pattern, Pattern::Value(_)));
        match self.audience {
            Audience::Caller if has_values => format!("{} has a value that it lists", clause.key),
            _ => clause.to_string(),
        }
    }
}
