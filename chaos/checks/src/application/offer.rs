//! Finds the requests with which an application reaches an operator's policies.

use crate::prices::is_priced;
use anyhow::ensure;
use quorate_quota::limit::Limit;
use quorate_quota::matching::{Matcher, Request, Subject};
use quorate_quota::policy::{Clause, KeyMatch, Pattern, Policy, ValueMatch};
use std::collections::BTreeSet;

/// More would overload one machine.
const ROUTES_MAX: usize = 16;
/// A gateway may have thousands of policies that only descriptors match.
const NOTES_MAX: usize = 20;

/// A file of policies, and how to call them.
#[derive(Clone, Debug)]
pub struct Offer {
    pub policies: Vec<Policy>,
    pub(super) routes: Vec<Route>,
    /// Requests with only the keys of one policy, so that few other limits hide it, and that policy.
    pub(super) direct: Vec<(Route, usize)>,
    /// Why policies get no requests.
    pub notes: Vec<String>,
}

/// One kind of request. It has the keys of one policy, and of all others of its domain that take any value.
#[derive(Clone, Debug)]
pub(super) struct Route {
    pub domain: String,
    keys: Vec<KeyMatch>,
    /// Those that it matches, without the credit behind a quota.
    pub policies: Vec<usize>,
    /// An attribute that makes it yield under one of them, and changes nothing else.
    pub yielding: Option<(String, String)>,
}

impl Offer {
    /// Calls the policies that are `chosen`, or else all.
    ///
    /// # Errors
    /// No request reaches them, or they need too many kinds of request.
    pub fn new(policies: &[Policy], chosen: &[String]) -> anyhow::Result<Self> {
        let mut offer =
            Self { policies: policies.to_vec(), routes: Vec::new(), direct: Vec::new(), notes: Vec::new() };
        let matcher =
            Matcher::new((0..).zip(policies).filter(|(_, policy)| !is_behind_quota(policies, policy)));
        let is_chosen = |policy: &Policy| {
            let is_named = |name: &String| **name == *policy.name || Some(&**name) == policy.then.as_deref();
            chosen.is_empty() || chosen.iter().any(is_named)
        };
        for (number, policy) in policies.iter().enumerate().filter(|(_, policy)| is_chosen(policy)) {
            let counts = policy.limit.amount().is_some() || policy.meter.is_some();
            if !counts || is_behind_quota(policies, policy) {
                continue;
            }
            offer.add_direct(number, &matcher);
            if offer.calls(number) {
                continue;
            }
            let route = Route::to(policy, policies, policies, &matcher);
            match route.policies.contains(&number) {
                true => offer.routes.push(route),
                false if offer.notes.len() >= NOTES_MAX => {}
                false => offer.notes.push(format!(
                    "`{}` gets no requests: only descriptors match it, or another policy exempts them.",
                    policy.name
                )),
            }
            ensure!(
                offer.routes.len() <= ROUTES_MAX,
                "the policies need over {ROUTES_MAX} kinds of request; choose some with --policy"
            );
        }
        ensure!(
            !offer.routes.is_empty(),
            "no request reaches a policy with a limit; add one, or choose another with --policy{}",
            String::from_iter(offer.notes.iter().map(|note| format!("\n{note}")))
        );
        Ok(offer)
    }

    /// The quotas and rows of usage that its requests would charge to others than its own customers.
    #[must_use]
    pub fn of_strangers(&self) -> BTreeSet<&str> {
        let routes = self.routes.iter().chain(self.direct.iter().map(|(route, _)| route));
        routes.flat_map(|route| route.of_strangers(&self.policies)).collect()
    }

    /// Leaves out the requests that charge those.
    ///
    /// # Errors
    /// None is left.
    pub fn spare_strangers(&mut self) -> anyhow::Result<()> {
        let names = Vec::from_iter(self.of_strangers()).join("`, `");
        let note = format!("Requests that would spend what others have under `{names}` need `--policy`.");
        self.routes.retain(|route| route.of_strangers(&self.policies).next().is_none());
        self.direct.retain(|(route, _)| route.of_strangers(&self.policies).next().is_none());
        ensure!(!self.routes.is_empty(), "no request is left. {note}");
        self.notes.extend((!names.is_empty()).then_some(note));
        Ok(())
    }

    /// The same requests for these policies, which differ only in their modes and settings for faults.
    #[must_use]
    pub fn with_settings(&self, policies: &[Policy]) -> Self {
        Self { policies: policies.to_vec(), ..self.clone() }
    }

    /// Whether it shows more than each policy does alone: a request has several limits, credit, a cost to
    /// settle, or usage.
    #[must_use]
    pub fn sells(&self) -> bool {
        let sells =
            |policy: &Policy| policy.then.is_some() || policy.cost.is_some() || policy.keeps_usage.is_some();
        self.routes.iter().any(|route| {
            route.policies.len() > 1 || route.policies.iter().any(|policy| sells(&self.policies[*policy]))
        })
    }

    /// The called policies whose bucket is the same for every caller.
    pub fn shared(&self) -> impl Iterator<Item = &Policy> {
        let called = self.policies.iter().enumerate().filter(|(number, _)| self.calls(*number));
        called.map(|(_, policy)| policy).filter(|policy| is_shared(policy))
    }

    /// The index of the credit that pays once this quota is used up.
    pub(super) fn credit_of(&self, quota: &Policy) -> Option<usize> {
        self.policies.iter().position(|policy| Some(&policy.name) == quota.then.as_ref())
    }

    /// One route serves all policies that it matches, unless some are shared and others are not.
    fn add_direct(&mut self, number: usize, matcher: &Matcher) {
        let (all, policy) = (&self.policies, &self.policies[number]);
        let has_it = |(route, target): &(Route, usize)| {
            route.policies.contains(&number) && is_shared(&all[*target]) == is_shared(policy)
        };
        if is_priced(policy) && self.direct.len() < ROUTES_MAX && !self.direct.iter().any(has_it) {
            let route = Route::to(policy, &[], all, matcher);
            self.direct.extend(route.policies.contains(&number).then_some((route, number)));
        }
    }

    fn calls(&self, policy: usize) -> bool {
        self.routes.iter().any(|route| route.policies.contains(&policy))
    }
}

impl Route {
    /// It also has the keys of those policies `beside` it that take any value.
    fn to(policy: &Policy, beside: &[Policy], all: &[Policy], matcher: &Matcher) -> Self {
        let takes_any = |key: &KeyMatch| match &key.value {
            ValueMatch::Any | ValueMatch::Grouped(_) => true,
            ValueMatch::Shared(prefix) => prefix.is_empty(),
            _ => false,
        };
        let beside = beside.iter().filter(|other| {
            other.domain == policy.domain
                && other.limit != Limit::Exempt
                && other.matches.iter().all(takes_any)
        });
        // The request fulfils the policy's first `only`, and leaves out the keys that must be absent.
        let (mut seen, mut keys) = (BTreeSet::new(), Vec::new());
        for Clause { key, patterns } in policy.scope().only.iter().take(1).flat_map(|all| &all.0) {
            let value = match &patterns[0] {
                Pattern::Value(value) => value.clone(),
                Pattern::Route(route) => ValueMatch::Exact(route.example().into()),
                Pattern::Absent => {
                    seen.insert(key.clone());
                    continue;
                }
            };
            keys.push(KeyMatch { key: key.clone(), value });
        }
        keys.extend(policy.matches.iter().cloned());
        keys.extend(beside.flat_map(|other| &other.matches).cloned());
        // Each customer is a tenant of the limits that are shared fairly.
        let of_domain = all.iter().filter(|other| other.domain == policy.domain);
        let tenants = of_domain.filter_map(|other| other.floors()?.fair_by.clone());
        keys.extend(tenants.map(|key| KeyMatch { key, value: ValueMatch::Any }));
        keys.retain(|key| seen.insert(key.key.clone()));
        let mut route =
            Self { domain: policy.domain.to_string(), keys, policies: Vec::new(), yielding: None };
        route.policies = route.matched(None, all, matcher);
        let rules = route.policies.iter().filter_map(|at| all[*at].floors()).flat_map(|own| &own.yields);
        let new = rules.filter(|rule| !seen.contains(&rule.when.key));
        route.yielding = new
            .map(|rule| attribute(&rule.when, "any"))
            .find(|extra| route.matched(Some(extra), all, matcher) == route.policies);
        route
    }

    /// The policies that count its requests, if they have this `extra` attribute too.
    fn matched(&self, extra: Option<&(String, String)>, all: &[Policy], matcher: &Matcher) -> Vec<usize> {
        let owned = self.attributes("customer");
        let attributes =
            Vec::from_iter(owned.iter().chain(extra).map(|(key, value)| (key.as_str(), value.as_str())));
        let request = Request { domain: &self.domain, subject: Subject::Attributes(&attributes), cost: 1 };
        // The ledger takes a request's cost for what each limit is charged, so no request may meet a price.
        let matched = matcher.charges(&request).ok().filter(|matched| matched.prices.is_empty());
        let charges = matched.unwrap_or_default().charges;
        let matched =
            BTreeSet::from_iter(charges.iter().filter_map(|charge| Some(charge.policy()? as usize)));
        let counts = |policy: &usize| all[*policy].limit.amount().is_some() || all[*policy].meter.is_some();
        matched.into_iter().filter(counts).collect()
    }

    /// The policies under which it leaves a lasting charge in a bucket or a row that is not its caller's own.
    fn of_strangers<'p>(&self, all: &'p [Policy]) -> impl Iterator<Item = &'p str> {
        let names_caller = |key: &KeyMatch| {
            let sent = self.keys.iter().find(|sent| sent.key == key.key).map(|sent| &sent.value);
            key.value.shared_as().is_none()
                && matches!(
                    sent,
                    Some(
                        ValueMatch::Any
                            | ValueMatch::Grouped(_)
                            | ValueMatch::Prefix(_)
                            | ValueMatch::Shared(_)
                    )
                )
        };
        let is_own = move |policy: &Policy| {
            let mut keys = policy.matches.iter();
            keys.any(|key| policy.customer_key().is_none_or(|own| *own == *key.key) && names_caller(key))
        };
        let lasts = |policy: &Policy| matches!(policy.limit, Limit::Quota(_)) || policy.keeps_usage.is_some();
        let met = self.policies.iter().map(|policy| &all[*policy]);
        met.filter(move |policy| lasts(policy) && !is_own(policy)).map(|policy| &*policy.name)
    }

    /// Those of a customer's requests.
    pub fn attributes(&self, customer: &str) -> Vec<(String, String)> {
        self.keys.iter().map(|key| attribute(key, customer)).collect()
    }
}

/// One that matches this `key`, and names the customer if it can.
fn attribute(key: &KeyMatch, customer: &str) -> (String, String) {
    let value = match &key.value {
        ValueMatch::Exact(value) => value.to_string(),
        ValueMatch::Any | ValueMatch::Grouped(_) => customer.to_owned(),
        ValueMatch::Prefix(prefix) | ValueMatch::Shared(prefix) => format!("{prefix}{customer}"),
        ValueMatch::Network(network) | ValueMatch::SharedNetwork(network) => network.net().addr().to_string(),
    };
    (key.key.to_string(), value)
}

/// Whether it is credit that only pays for a quota, and matches no request by itself.
#[must_use]
pub fn is_behind_quota(all: &[Policy], policy: &Policy) -> bool {
    all.iter().any(|quota| quota.then.as_ref() == Some(&policy.name))
}

/// Whether all of an application's customers have the same bucket under this policy.
pub(super) fn is_shared(policy: &Policy) -> bool {
    !policy
        .matches
        .iter()
        .any(|key| matches!(key.value, ValueMatch::Any | ValueMatch::Grouped(_) | ValueMatch::Prefix(_)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn routes(yaml: &str, chosen: &[&str]) -> anyhow::Result<Vec<String>> {
        let policies = quorate_config::policies::parse(Path::new("p"), yaml, None)?;
        let offer = Offer::new(&policies, &Vec::from_iter(chosen.iter().map(|&name| name.to_owned())))?;
        let names =
            |route: &Route| Vec::from_iter(route.policies.iter().map(|at| &*policies[*at].name)).join(" ");
        Ok(offer.routes.iter().map(names).collect())
    }

    #[test]
    fn a_request_fulfils_the_conditions_of_its_policy() {
        let yaml = "x-l: &l { domain: d, limit: { rate: 9/s }, mode: strict }
policies:
  - { <<: *l, name: anonymous, match: [{ key: ip, group: { v4: 24 } }], only: { api_key: { absent: true } } }
  - { <<: *l, name: keys, match: [{ key: api_key }], prices: [{ for: { path: /search }, cost: 5 }] }
  - { <<: *l, name: exports, match: [{ key: api_key }], only: { method: PUT, path: { route: '/{id}/x' } } }";
        assert_eq!(routes(yaml, &["anonymous"]).unwrap(), ["anonymous"]);
        assert_eq!(routes(yaml, &["exports"]).unwrap(), ["keys exports"]);
    }

    #[test]
    fn one_request_meets_all_policies_of_the_example_service() {
        let example = include_str!("../../../../clients/python/example/policies.yaml");
        let all = routes(example, &[]).unwrap();
        assert!(all[0].ends_with(" streams requests by-model") && all[1..] == ["usage-page"], "{all:?}");
        assert_eq!(routes(example, &["credit"]).unwrap(), all[..1]);
    }

    #[test]
    fn a_request_names_its_customer_to_a_limit_that_is_shared_fairly() {
        let yaml = "policies: [{ name: p, domain: d, match: [{ key: to, value: db }], limit: { rate: 9/s }, \
                    mode: strict, fair_by: org }]";
        let offer = Offer::new(&quorate_config::policies::parse(Path::new("p"), yaml, None).unwrap(), &[]);
        assert_eq!(offer.unwrap().routes[0].attributes("acme")[1], ("org".into(), "acme".into()));
    }

    #[test]
    fn a_real_customer_and_a_shared_quota_can_be_spared() {
        let quota = "limit: { quota: 9, per: month }, mode: strict";
        let yaml = format!(
            "policies:
  - {{ name: month, domain: a, match: [{{ key: c }}], customer_key: c, {quota} }}
  - {{ name: deal, domain: a, match: [{{ key: c, value: acme }}, {{ key: ip }}], {quota} }}
  - {{ name: backend, domain: b, match: [{{ key: to, value: db }}], limit: {{ rate: 9/s }}, mode: strict }}
  - {{ name: global, domain: c, match: [{{ key: to, value: db }}], {quota} }}"
        );
        let policies = quorate_config::policies::parse(Path::new("p"), &yaml, None).unwrap();
        let mut offer = Offer::new(&policies, &[]).unwrap();
        assert_eq!(offer.of_strangers(), ["global", "month"].into());
        offer.spare_strangers().unwrap();
        assert_eq!(Vec::from_iter(offer.routes.iter().map(|route| &route.policies[..])), [[0], [2]]);
        assert!(Offer::new(&policies[3..], &[]).unwrap().spare_strangers().is_err());
    }

    #[test]
    fn a_policy_for_one_value_gets_requests_of_its_own_and_none_is_exempt() {
        let examples = include_str!("../../../../config/policies.yaml");
        let all = routes(examples, &[]).unwrap();
        assert_eq!(all[..3], ["tenant-requests", "tenant-requests search", "tenant-requests payments"]);
        assert!(routes(examples, &["office"]).unwrap_err().to_string().contains("no request reaches"));
    }
}
