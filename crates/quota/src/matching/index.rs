//! The index of one domain's policies: a trie for descriptors, and a lookup by key for attributes.

use super::gateway::GatewayTree;
use super::ids::{LastCustomer, policy_bucket_id};
use super::request::{CHARGES_MAX, ChargeLimit, Descriptor, Matched, MatchedCharge, Request, Subject};
use super::role::{Role, Roles};
use super::validate::RequestError;
use crate::amount::Scale;
use crate::limit::{Limit, Period, TokenBucket};
use crate::policy::{KeyMatch, Network, Policy, ValueMatch};
use crate::redaction::Redaction;
use ipnet::IpNet;
use smallvec::SmallVec;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;

/// The policies of one domain.
#[derive(Clone, Debug, Default)]
pub(super) struct DomainIndex {
    /// In policy order.
    rules: Vec<Rule>,
    /// The trie for descriptors, with one level per entry.
    root: TrieNode,
    /// Replaces the trie for a gateway's policies.
    gateway: Option<GatewayTree>,
    /// The index for attributes: each non-exempting policy under its most specific key.
    anchors: Anchors,
    /// Like `anchors`, for exempting policies.
    exempt_anchors: Anchors,
    /// True if any policy exempts requests.
    exempts: bool,
    /// The roles of the policies in the trie.
    roles: Roles,
    /// The names of the costs that its policies charge.
    costs: HashSet<Arc<str>>,
}

type Anchors = HashMap<Arc<str>, ValueIndex<Vec<usize>>>;

/// The parts of a policy that matching needs.
#[derive(Clone, Debug)]
struct Rule {
    id: u32,
    /// See [`Policy::bucket_name`].
    name: Arc<str>,
    scale: Scale,
    /// The period of a quota that takes overrides.
    overridable: Option<Period>,
    customer_key: Option<Box<str>>,
    matches: Vec<KeyMatch>,
    role: Role,
    exempts: bool,
    gives_way: bool,
}

/// The state after matching a prefix of a descriptor's entries.
#[derive(Clone, Debug, Default)]
struct TrieNode {
    /// The rules that end here.
    rules: Vec<usize>,
    /// The keys of their `yield` and `fair_by`. A descriptor may end with any of these.
    further_keys: Vec<Arc<str>>,
    /// The children, by the next entry's key.
    next: HashMap<Arc<str>, ValueIndex<TrieNode>>,
}

/// A map from value patterns to `T`.
#[derive(Clone, Debug, Default)]
struct ValueIndex<T> {
    exact: HashMap<Arc<str>, T>,
    /// By the length of their prefix, the longest first.
    networks: BTreeMap<Reverse<u8>, HashMap<IpNet, T>>,
    /// By length, the longest first.
    prefixes: BTreeMap<Reverse<usize>, HashMap<Arc<str>, T>>,
    any: Option<T>,
}

impl DomainIndex {
    pub(super) fn add(&mut self, id: u32, policy: &Policy) {
        let rule = self.rules.len();
        let (exempts, role) = (policy.limit == Limit::Exempt, Role::of(policy));
        self.exempts |= exempts;
        self.costs.extend(policy.cost.clone());
        if let Some(gateway) = &policy.gateway {
            self.gateway.get_or_insert_default().add(&gateway.path, rule);
        } else {
            self.roles = self.roles.with(role);
            let mut node = &mut self.root;
            for KeyMatch { key, value } in &policy.matches {
                node = node.next.entry(Arc::clone(key)).or_default().slot(value);
            }
            node.rules.push(rule);
            node.further_keys.extend(policy.sharing.iter().flat_map(|sharing| sharing.keys()).cloned());
        }
        let is_plain = policy.gateway.iter().flat_map(|rule| &rule.path).all(|level| level.is_plain());
        let anchor = policy.matches.iter().min_by_key(|m| specificity_rank(&m.value));
        if let Some(KeyMatch { key, value }) =
            anchor.filter(|_| is_plain && !has_duplicate_key(&policy.matches))
        {
            let anchors = if exempts { &mut self.exempt_anchors } else { &mut self.anchors };
            anchors.entry(Arc::clone(key)).or_default().slot(value).push(rule);
        }
        let (name, matches) = (policy.bucket_name(), policy.matches.clone());
        let (scale, overridable) = (policy.scale, policy.period().filter(|_| policy.takes_overrides()));
        let customer_key = policy.customer_key().map(Box::from);
        self.rules.push(Rule {
            id,
            name,
            scale,
            overridable,
            customer_key,
            matches,
            role,
            exempts,
            gives_way: role.is_enforced() && policy.gives_way(),
        });
    }

    /// The single charge of an exempt request. If several policies exempt it, the first descriptor wins, then
    /// the first policy.
    pub(super) fn exemption(&self, request: &Request<'_>, redaction: &Redaction) -> Option<MatchedCharge> {
        if !self.exempts {
            return None;
        }
        match request.subject {
            Subject::Descriptors(descriptors) => {
                descriptors.iter().enumerate().find_map(|(index, descriptor)| {
                    let rule = self.applying(descriptor.entries).into_iter().find(|rule| rule.exempts)?;
                    let cost = descriptor.cost.unwrap_or(request.cost);
                    Some(rule.charge(descriptor.entries.iter().copied(), cost, index, redaction))
                })
            }
            Subject::Attributes(attributes) => {
                let rule = self.rules.get(self.matching_rules(&self.exempt_anchors, attributes).min()?)?;
                Some(rule.charge(rule.entries(attributes), request.cost, 0, redaction))
            }
            Subject::Readings(readings) => readings
                .iter()
                .map(|reading| Request { subject: Subject::Attributes(reading), ..*request })
                .map(|reading| self.exemption(&reading, redaction))
                .reduce(|first, next| next.and(first))?,
        }
    }

    /// The rules of the trie that match `entries` and are not displaced, the most specific first.
    #[inline]
    fn applying(&self, entries: &[(&str, &str)]) -> SmallVec<[&Rule; 4]> {
        let (mut found, mut open) = (SmallVec::new(), self.roles);
        let _ = self.root.visit(entries, &mut |rules| {
            let wanted = open;
            for rule in rules.iter().filter_map(|&rule| self.rules.get(rule)) {
                if wanted.has(rule.role) {
                    found.push(rule);
                    open = open.without(rule.role.displaces());
                }
            }
            if open == Roles::NONE { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        found
    }

    /// Adds the charges for one descriptor.
    #[inline]
    pub(super) fn charge(
        &self,
        request: &Request<'_>,
        (index, descriptor): (usize, &Descriptor<'_>),
        redaction: &Redaction,
        matched: &mut Matched,
    ) {
        let Descriptor { entries, cost, limit } = *descriptor;
        let cost = cost.unwrap_or(request.cost);
        let charge = |rule: &Rule| rule.charge(entries.iter().copied(), cost, index, redaction);
        let rules = self.applying(entries);
        let of_gateway = self.gateway.as_ref().and_then(|tree| self.rules.get(tree.find(entries)?));
        let Some(limit) = limit else {
            return matched.charges.extend(rules.into_iter().chain(of_gateway).map(charge));
        };
        let regional = |policy| {
            let bucket = redaction.override_bucket_id(request.domain, entries, limit.per);
            let former = redaction.former_override_bucket_id(request.domain, entries, &limit);
            let limit = ChargeLimit::Override { limit, policy, former };
            MatchedCharge { limit, bucket, cost: Scale::Micro.tokens(cost), descriptor: index }
        };
        charge_override(limit, (&rules, of_gateway), (charge, regional), matched);
    }

    pub(super) fn has_gateway(&self) -> bool {
        self.gateway.is_some()
    }

    pub(super) fn has_cost(&self, name: &str) -> bool {
        self.costs.contains(name)
    }

    /// One charge per matching policy, in policy order.
    pub(super) fn charge_attributes(
        &self,
        cost: i64,
        attributes: &[(&str, &str)],
        redaction: &Redaction,
    ) -> Result<Vec<MatchedCharge>, RequestError> {
        let mut fits = MatchedRules::default();
        for rule in self.matching_rules(&self.anchors, attributes) {
            fits.push(rule)?;
        }
        let (mut charges, mut customer) = (Vec::with_capacity(fits.len), None);
        for rule in fits.sorted().iter().filter_map(|&rule| self.rules.get(rule)) {
            charges.push(rule.charge_after(&mut customer, rule.entries(attributes), cost, 0, redaction));
        }
        Ok(charges)
    }

    /// One charge per bucket that any reading matches.
    #[cold]
    pub(super) fn charge_readings(
        &self,
        cost: i64,
        readings: &[Vec<(&str, &str)>],
        redaction: &Redaction,
    ) -> Result<Vec<MatchedCharge>, RequestError> {
        let mut charges = Vec::new();
        for reading in readings {
            let mut more = self.charge_attributes(cost, reading, redaction)?;
            more.retain(|charge| !charges.contains(charge));
            charges.append(&mut more);
            if charges.len() > CHARGES_MAX {
                return Err(RequestError::TooManyCharges);
            }
        }
        Ok(charges)
    }

    /// The rules under `anchors` that match `attributes`, in any order.
    fn matching_rules<'s>(
        &'s self,
        anchors: &'s Anchors,
        attributes: &'s [(&'s str, &'s str)],
    ) -> impl Iterator<Item = usize> {
        let candidates =
            attributes.iter().filter_map(|(key, value)| Some(anchors.get(*key)?.matching(value)));
        let fits = |rule: &usize| self.rules.get(*rule).is_some_and(|rule| rule.fits(attributes));
        candidates.flatten().flatten().copied().filter(fits)
    }
}

/// Adds the charges for a descriptor with its own `limit`, which replaces the `rules` that give way, and a
/// gateway's. If only others limit the descriptor, it is ignored.
#[cold]
fn charge_override(
    limit: TokenBucket,
    (rules, of_gateway): (&[&Rule], Option<&Rule>),
    (charge, regional): (impl Fn(&Rule) -> MatchedCharge, impl Fn(Option<u32>) -> MatchedCharge),
    matched: &mut Matched,
) {
    let resized = |rule: &Rule| MatchedCharge {
        limit: ChargeLimit::Resized { policy: rule.id, quota: limit.amount },
        ..charge(rule)
    };
    let (replaced, staying): (Vec<&Rule>, Vec<&Rule>) =
        rules.iter().copied().partition(|rule| rule.gives_way);
    let unreplaced = staying.iter().find(|rule| rule.role.is_enforced()).map(|rule| rule.id);
    let taker = replaced.iter().copied().chain(of_gateway).find(|rule| rule.takes(limit));
    if let Some(rule) = taker {
        matched.charges.push(resized(rule));
    } else if unreplaced.is_none() || !replaced.is_empty() || of_gateway.is_some() {
        matched.charges.push(regional(replaced.first().map(|rule| rule.id)));
    }
    let own = |rule: &Rule| if rule.takes(limit) { resized(rule) } else { charge(rule) };
    matched.charges.extend(staying.into_iter().map(own));
    let still_counts = |rule: &&Rule| {
        (rule.role == Role::Billing || rule.customer_key.is_some())
            && taker.is_none_or(|taker| taker.id != rule.id)
    };
    matched.replaced.extend(replaced.into_iter().filter(still_counts).map(&charge));
    matched.unreplaced = matched.unreplaced.or(unreplaced);
}

impl Rule {
    fn takes(&self, limit: TokenBucket) -> bool {
        self.overridable.is_some_and(|period| period.seconds() == limit.per.seconds())
    }

    fn fits(&self, attributes: &[(&str, &str)]) -> bool {
        self.matches.iter().all(|m| value_of(attributes, &m.key).is_some_and(|value| m.value.accepts(value)))
    }

    /// The rule's keys with their values from `attributes`.
    fn entries<'a>(&'a self, attributes: &[(&str, &'a str)]) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.matches.iter().filter_map(|m| Some((&*m.key, value_of(attributes, &m.key)?)))
    }

    fn charge<'a>(
        &'a self,
        entries: impl Iterator<Item = (&'a str, &'a str)>,
        cost: i64,
        descriptor: usize,
        redaction: &Redaction,
    ) -> MatchedCharge {
        self.charge_after(&mut None, entries, cost, descriptor, redaction)
    }

    /// Like [`Self::charge`], but reuses the id of the `customer` that the request's previous charge named.
    fn charge_after<'a>(
        &'a self,
        customer: &mut LastCustomer<'a>,
        entries: impl Iterator<Item = (&'a str, &'a str)>,
        cost: i64,
        descriptor: usize,
        redaction: &Redaction,
    ) -> MatchedCharge {
        let names = (&*self.name, self.customer_key.as_deref());
        let bucket = policy_bucket_id(redaction, names, &self.matches, entries, customer);
        MatchedCharge {
            limit: ChargeLimit::Policy(self.id),
            bucket,
            cost: self.scale.tokens(cost),
            descriptor,
        }
    }
}

impl TrieNode {
    /// Calls `each` with the rules of every node that matches exactly `entries`, the most specific first,
    /// position by position. The search visits each node at most once, and the policies bound its depth.
    fn visit(
        &self,
        entries: &[(&str, &str)],
        each: &mut impl FnMut(&[usize]) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        if let Some(((key, value), rest)) = entries.split_first()
            && let Some(children) = self.next.get(*key)
        {
            children.matching(value).try_for_each(|node| node.visit(rest, each))?;
        }
        if self.may_end_with(entries) { each(&self.rules) } else { ControlFlow::Continue(()) }
    }

    fn may_end_with(&self, entries: &[(&str, &str)]) -> bool {
        entries.iter().all(|(key, _)| self.further_keys.iter().any(|further| **further == **key))
    }
}

impl<T: Default> ValueIndex<T> {
    fn slot(&mut self, value: &ValueMatch) -> &mut T {
        match value {
            ValueMatch::Exact(text) => self.exact.entry(Arc::clone(text)).or_default(),
            ValueMatch::Network(network) | ValueMatch::SharedNetwork(network) => {
                let same_length = self.networks.entry(Reverse(network.net().prefix_len())).or_default();
                same_length.entry(network.net()).or_default()
            }
            ValueMatch::Any => self.any.get_or_insert_default(),
            ValueMatch::Shared(text) if text.is_empty() => self.any.get_or_insert_default(),
            ValueMatch::Prefix(text) | ValueMatch::Shared(text) => {
                let same_length = self.prefixes.entry(Reverse(text.len())).or_default();
                same_length.entry(Arc::clone(text)).or_default()
            }
        }
    }
}

impl<T> ValueIndex<T> {
    /// The entries that match `value`, most specific first.
    fn matching<'s, 'v>(&'s self, value: &'v str) -> impl Iterator<Item = &'s T> + use<'s, 'v, T> {
        let prefixes =
            self.prefixes.iter().filter_map(move |(Reverse(length), map)| map.get(value.get(..*length)?));
        let address = if self.networks.is_empty() { None } else { Network::of_value(value) };
        let networks = self.networks.iter().filter_map(move |(&Reverse(length), map)| {
            let address = address.filter(|address| address.prefix_len() >= length)?;
            map.get(&IpNet::new(address.addr(), length).ok()?.trunc())
        });
        self.exact.get(value).into_iter().chain(networks).chain(prefixes).chain(&self.any)
    }
}

/// A stack buffer of at most [`CHARGES_MAX`] rule indices, which avoids an allocation.
struct MatchedRules {
    rules: [usize; CHARGES_MAX],
    len: usize,
}

impl Default for MatchedRules {
    fn default() -> Self {
        Self { rules: [0; CHARGES_MAX], len: 0 }
    }
}

impl MatchedRules {
    fn push(&mut self, rule: usize) -> Result<(), RequestError> {
        *self.rules.get_mut(self.len).ok_or(RequestError::TooManyCharges)? = rule;
        self.len = self.len.saturating_add(1);
        Ok(())
    }

    fn sorted(&mut self) -> &[usize] {
        let rules = self.rules.get_mut(..self.len).unwrap_or_default();
        rules.sort_unstable();
        rules
    }
}

/// A lower rank matches fewer requests.
const fn specificity_rank(value: &ValueMatch) -> u8 {
    match value {
        ValueMatch::Exact(_) => 0,
        ValueMatch::Prefix(_)
        | ValueMatch::Shared(_)
        | ValueMatch::Network(_)
        | ValueMatch::SharedNetwork(_) => 1,
        ValueMatch::Any => 2,
    }
}

fn has_duplicate_key(matches: &[KeyMatch]) -> bool {
    matches.iter().enumerate().any(|(at, m)| matches.iter().take(at).any(|earlier| earlier.key == m.key))
}

fn value_of<'a>(attributes: &[(&str, &'a str)], key: &str) -> Option<&'a str> {
    attributes.iter().find(|(k, _)| *k == key).map(|(_, value)| *value)
}
