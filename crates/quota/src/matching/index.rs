//! The index of one domain's policies: a trie for Envoy descriptors, and a lookup by key for attributes.
//!
//! A *rule* is a compiled policy. The *facts* of a request are the ids of the condition clauses that hold for
//! it.

use super::conditions::{ClauseId, Clauses, ConditionTable};
use super::gateway::GatewayTree;
use super::role::Roles;
use super::rule::{ChosenRules, Rule};
use super::values::ValueIndex;
use crate::policy::{KeyMatch, Policy, Scope, ValueMatch};
use ahash::AHashMap;
use smallvec::SmallVec;
use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::Arc;

/// The policies of one domain.
#[derive(Clone, Debug, Default)]
pub(super) struct DomainIndex {
    /// The compiled policies, in policy order.
    rules: Vec<Rule>,
    /// The trie for descriptors, with one level per entry.
    root: TrieNode,
    /// The index for policies from a gateway's configuration, which are not in the trie.
    gateway: Option<GatewayTree>,
    /// The index for attributes: each policy under its most specific key.
    anchors: AHashMap<Arc<str>, ValueIndex<Candidates>>,
    clauses: Clauses,
    /// The roles (limit, billing, meter or shadow) that occur among the policies in the trie.
    roles: Roles,
    /// The names of the costs that the domain's policies charge.
    costs: HashSet<Arc<str>>,
}

/// The indices of the rules at one place of the index.
#[derive(Clone, Debug, Default)]
struct Candidates {
    /// The rules that have no `only` condition.
    without_only: Vec<usize>,
    /// The other rules, indexed by their `only` conditions.
    by_only: ConditionTable<usize>,
}

/// The state after matching a prefix of a descriptor's entries.
#[derive(Clone, Debug, Default)]
struct TrieNode {
    /// The rules that end here.
    rules: Candidates,
    /// The keys of these rules' conditions, `yield` and `fair_by`. A descriptor may end with any of these.
    further_keys: Vec<Arc<str>>,
    /// The children, by the next entry's key.
    next: AHashMap<Arc<str>, ValueIndex<TrieNode>>,
}

type IndexMatches = SmallVec<[usize; 8]>;

impl DomainIndex {
    /// Adds a policy that selects requests by `scope`, and `replaces` the policies with these ids.
    pub(super) fn add(&mut self, (id, policy): (u32, &Policy), scope: &Scope, replaces: Vec<u32>) {
        let index = self.rules.len();
        let rule = Rule::new((id, policy), (scope, replaces), &mut self.clauses);
        self.costs.extend(policy.cost.clone());
        if let Some(gateway) = &policy.gateway {
            self.gateway.get_or_insert_default().add(&gateway.path, index);
        } else {
            self.roles = self.roles.with(rule.role);
            let mut node = &mut self.root;
            for KeyMatch { key, value } in &policy.matches {
                node = node.next.entry(Arc::clone(key)).or_default().slot(value);
            }
            node.rules.add(index, scope, &mut self.clauses);
            for key in policy.sharing.iter().flat_map(|sharing| sharing.keys()).chain(scope.keys()) {
                if !node.further_keys.contains(key) {
                    node.further_keys.push(Arc::clone(key));
                }
            }
        }
        let anchor = policy.matches.iter().min_by_key(|m| specificity_rank(&m.value));
        if let Some(KeyMatch { key, value }) = anchor.filter(|_| matches_attributes(policy)) {
            self.anchors.entry(Arc::clone(key)).or_default().slot(value).add(index, scope, &mut self.clauses);
        }
        self.rules.push(rule);
    }

    pub(super) fn has_gateway(&self) -> bool {
        self.gateway.is_some()
    }

    pub(super) fn has_cost(&self, name: &str) -> bool {
        self.costs.contains(name)
    }

    /// The keys that conditions read.
    pub(super) fn condition_keys(&self) -> impl Iterator<Item = &str> {
        self.clauses.keys()
    }

    /// The gateway's rule for a descriptor.
    pub(super) fn of_gateway(&self, entries: &[(&str, &str)]) -> Option<&Rule> {
        self.rules.get(self.gateway.as_ref()?.find(entries)?)
    }

    /// The rules of the trie that match `entries`, the most specific first, without those that a more
    /// specific rule overrides. Conditions look their keys up with `value_of`.
    #[inline]
    pub(super) fn for_descriptor<'v>(
        &self,
        entries: &[(&str, &str)],
        value_of: impl Fn(&str) -> Option<&'v str>,
    ) -> ChosenRules<'_> {
        self.choose(value_of, |facts, choice| {
            let mut open = self.roles;
            let _ = self.root.visit(entries, &mut |candidates| {
                let (wanted, mut found) = (open, IndexMatches::new());
                candidates.find(facts, &mut found);
                for rule in self.in_order(&mut found).filter(|rule| wanted.has(rule.role)) {
                    if rule.is_excepted(facts) {
                        choice.is_excepted = true;
                    } else {
                        choice.add(rule, facts);
                        open = open.without(rule.role.displaces());
                    }
                }
                if open == Roles::NONE { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
        })
    }

    /// The rules that match `attributes`, in policy order.
    #[inline]
    pub(super) fn for_attributes(&self, attributes: &[(&str, &str)]) -> ChosenRules<'_> {
        self.choose(
            |key| super::request::value_of(attributes, key),
            |facts, choice| {
                let mut found = IndexMatches::new();
                for (key, value) in attributes {
                    let Some(values) = self.anchors.get(*key) else { continue };
                    values.matching(value).for_each(|candidates| candidates.find(facts, &mut found));
                }
                for rule in self.in_order(&mut found).filter(|rule| rule.fits(attributes)) {
                    match rule.is_excepted(facts) {
                        true => choice.is_excepted = true,
                        false => choice.add(rule, facts),
                    }
                }
            },
        )
    }

    /// Runs `fill` to choose rules for the request as it is spelt. If normalizing a path changes a
    /// condition's result, runs it again and merges both choices. So respelling a path can neither evade a
    /// limit nor gain an exception.
    #[inline]
    fn choose<'s, 'v>(
        &'s self,
        value_of: impl Fn(&str) -> Option<&'v str>,
        fill: impl Fn(&[ClauseId], &mut ChosenRules<'s>),
    ) -> ChosenRules<'s> {
        let under = |facts: &[ClauseId]| {
            let mut choice = ChosenRules::default();
            fill(facts, &mut choice);
            choice.drop_replaced();
            choice
        };
        if self.clauses.is_empty() {
            return under(&[]);
        }
        match self.clauses.facts(value_of) {
            (exact, None) => under(&exact),
            (exact, Some(loose)) => under(&exact).or(&under(&loose)),
        }
    }

    #[inline]
    fn in_order<'s>(&'s self, found: &mut IndexMatches) -> impl Iterator<Item = &'s Rule> {
        if found.len() > 1 {
            found.sort_unstable();
            found.dedup();
        }
        found.iter().filter_map(|&rule| self.rules.get(rule))
    }
}

impl Candidates {
    fn add(&mut self, rule: usize, scope: &Scope, clauses: &mut Clauses) {
        self.without_only.extend(scope.only.is_empty().then_some(rule));
        self.by_only.insert(clauses, &scope.only, rule);
    }

    /// Adds the rules whose `only` holds.
    #[inline]
    fn find(&self, facts: &[ClauseId], found: &mut IndexMatches) {
        self.without_only.iter().for_each(|rule| found.push(*rule));
        self.by_only.holding(facts).for_each(|rule| found.push(rule));
    }
}

impl TrieNode {
    /// Calls `each` with the rules of every node that matches exactly `entries`, the most specific first,
    /// position by position. The search visits each node at most once, and the policies bound its depth.
    fn visit(
        &self,
        entries: &[(&str, &str)],
        each: &mut impl FnMut(&Candidates) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        if let Some(((key, value), rest)) = entries.split_first()
            && let Some(children) = self.next.get(*key)
        {
            children.matching(value).try_for_each(|node| node.visit(rest, each))?;
        }
        if self.allows_trailing_entries(entries) { each(&self.rules) } else { ControlFlow::Continue(()) }
    }

    fn allows_trailing_entries(&self, entries: &[(&str, &str)]) -> bool {
        entries.iter().all(|(key, _)| self.further_keys.iter().any(|further| **further == **key))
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
        ValueMatch::Any | ValueMatch::Grouped(_) => 2,
    }
}

/// Whether the policy can match attributes as well as descriptors. False if it repeats a key, or has a
/// gateway's wildcard inside a value.
pub(super) fn matches_attributes(policy: &Policy) -> bool {
    let is_repeated = |(at, m): (usize, &KeyMatch)| policy.matches.iter().take(at).any(|of| of.key == m.key);
    policy.gateway.iter().flat_map(|rule| &rule.path).all(|level| level.is_plain())
        && !policy.matches.iter().enumerate().any(is_repeated)
}
