//! Defines a *rule*, which is one policy compiled for matching, and the set of rules chosen for a request. A
//! request's *facts* are the ids of the condition clauses that hold for it.

use super::conditions::{ClauseId, Clauses, ConditionTable};
use super::ids::{LastCustomer, grouped_bucket_id, policy_bucket_id};
use super::request::{COST_MAX, ChargeLimit, MatchedCharge, value_of};
use super::role::PolicyRole;
use crate::amount::Scale;
use crate::limit::{Limit, Period, TokenBucket};
use crate::policy::{KeyMatch, Policy, Scope};
use crate::redaction::Redaction;
use smallvec::SmallVec;
use std::sync::Arc;

/// The parts of a policy that matching needs.
#[derive(Clone, Debug)]
pub(super) struct Rule {
    pub(super) id: u32,
    /// The name that bucket ids are derived from. See [`Policy::bucket_name`].
    name: Arc<str>,
    scale: Scale,
    /// The quota's period, if a descriptor's limit override may set its size (`limit_override: global`).
    overridable: Option<Period>,
    pub(super) customer_key: Option<Box<str>>,
    matches: Vec<KeyMatch>,
    /// Whether a key of `matches` groups IP addresses into networks.
    has_groups: bool,
    pub(super) role: PolicyRole,
    exempts: bool,
    /// Whether a descriptor's limit override replaces this rule's limit.
    pub(super) gives_way: bool,
    except: ConditionTable<()>,
    /// The policy's prices by condition, each as (position in the policy's list, price).
    prices: ConditionTable<(usize, u32)>,
    /// The ids of the policies that this rule replaces.
    replaces: Vec<u32>,
}

impl Rule {
    pub(super) fn new(
        (id, policy): (u32, &Policy),
        (scope, replaces): (&Scope, Vec<u32>),
        clauses: &mut Clauses,
    ) -> Self {
        let (role, mut except, mut prices) =
            (PolicyRole::of(policy), ConditionTable::default(), ConditionTable::default());
        except.insert(clauses, &scope.except, ());
        for (place, price) in scope.prices.iter().enumerate() {
            prices.insert(clauses, &price.when, (place, price.cost));
        }
        Self {
            id,
            name: policy.bucket_name(),
            scale: policy.scale,
            overridable: policy.period().filter(|_| policy.takes_overrides()),
            customer_key: policy.customer_key().map(Box::from),
            matches: policy.matches.clone(),
            has_groups: policy.matches.iter().any(|m| m.value.group().is_some()),
            role,
            exempts: policy.limit == Limit::Exempt,
            gives_way: role.is_enforced() && policy.gives_way(),
            except,
            prices,
            replaces,
        }
    }

    /// Whether this limit override can set the size of the rule's quota. Both must have the same period.
    pub(super) fn takes(&self, limit: TokenBucket) -> bool {
        self.overridable.is_some_and(|period| period.seconds() == limit.per.seconds())
    }

    pub(super) fn fits(&self, attributes: &[(&str, &str)]) -> bool {
        self.matches.iter().all(|m| value_of(attributes, &m.key).is_some_and(|value| m.value.accepts(value)))
    }

    #[inline]
    pub(super) fn is_excepted(&self, facts: &[ClauseId]) -> bool {
        self.except.holding(facts).next().is_some()
    }

    pub(super) fn replaces(&self, id: u32) -> bool {
        self.replaces.contains(&id)
    }

    /// The rule's keys with their values from `attributes`.
    pub(super) fn entries<'a>(
        &'a self,
        attributes: &[(&str, &'a str)],
    ) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.matches.iter().filter_map(|m| Some((&*m.key, value_of(attributes, &m.key)?)))
    }

    /// Builds this rule's charge for `entries`. Reuses the id of the `customer` that the request's previous
    /// charge named.
    pub(super) fn charge<'a>(
        &'a self,
        customer: &mut LastCustomer<'a>,
        entries: impl Iterator<Item = (&'a str, &'a str)>,
        (cost, descriptor): (i64, usize),
        redaction: &Redaction,
    ) -> MatchedCharge {
        let names = (&*self.name, self.customer_key.as_deref());
        let bucket = match self.has_groups {
            true => grouped_bucket_id(redaction, names, &self.matches, entries),
            false => policy_bucket_id(redaction, names, &self.matches, entries, customer),
        };
        MatchedCharge {
            limit: ChargeLimit::Policy(self.id),
            bucket,
            cost: self.scale.tokens(cost),
            descriptor,
        }
    }
}

/// Multiplies `cost` by `price`. The product is clamped to `COST_MAX`, which exceeds every limit.
#[must_use]
pub fn priced(cost: i64, price: Option<u32>) -> i64 {
    price.map_or(cost, |price| cost.saturating_mul(price.into()).clamp(COST_MAX.saturating_neg(), COST_MAX))
}

/// A rule that applies to a request, with the first of its prices whose condition holds.
pub(super) type ChosenRule<'r> = (&'r Rule, Option<u32>);

/// The rules that apply to a descriptor, or to attributes.
#[derive(Default)]
pub(super) struct ChosenRules<'r> {
    /// The rules to charge, without exempting rules and those that another rule of this choice replaces.
    pub(super) rules: SmallVec<[ChosenRule<'r>; 4]>,
    /// The first rule that exempts the request.
    pub(super) exempting: Option<&'r Rule>,
    /// The chosen rules that have `replaces`. They also remove the named policies from the request's other
    /// descriptors.
    pub(super) replacing: Vec<&'r Rule>,
    /// Whether some rule would apply but for its `except`.
    pub(super) is_excepted: bool,
}

impl<'r> ChosenRules<'r> {
    #[inline]
    pub(super) fn add(&mut self, rule: &'r Rule, facts: &[ClauseId]) {
        if rule.exempts {
            self.exempting.get_or_insert(rule);
            return;
        }
        self.rules.push((rule, rule.prices.holding(facts).min().map(|(_, price)| price)));
        if !rule.replaces.is_empty() {
            self.replacing.push(rule);
        }
    }

    /// Removes the rules that others replace. Call this once all rules are added. A rule that is replaced
    /// still replaces others.
    #[inline]
    pub(super) fn drop_replaced(&mut self) {
        for replacing in &self.replacing {
            self.rules.retain(|(rule, _)| !replacing.replaces(rule.id));
        }
    }

    /// Keeps the exemption and the replacements only if `other`, the choice for another interpretation of the
    /// request, has them too.
    pub(super) fn keep_common_exemptions(&mut self, other: &Self) {
        self.exempting = other.exempting.and(self.exempting);
        self.replacing.retain(|rule| other.replacing.iter().any(|theirs| theirs.id == rule.id));
        self.is_excepted |= other.is_excepted;
    }

    /// Merges the choices for two interpretations of a request. The rules of both apply, each at its higher
    /// price.
    #[cold]
    pub(super) fn or(mut self, other: &Self) -> Self {
        self.keep_common_exemptions(other);
        for &(rule, price) in &other.rules {
            match self.rules.iter_mut().find(|(mine, _)| mine.id == rule.id) {
                Some((_, mine)) if priced(1, *mine) < priced(1, price) => *mine = price,
                Some(_) => {}
                None => self.rules.push((rule, price)),
            }
        }
        self
    }
}
