//! Builds the list of buckets that a request is charged to, from the *rules* (compiled policies) that match
//! it.
//!
//! A *part* of a request is one Envoy descriptor, or its map of attributes. If attributes are ambiguous, each
//! possible interpretation is a *reading*.

use super::index::DomainIndex;
use super::readings;
use super::request::{
    CHARGES_MAX, ChargeLimit, Descriptor, Matched, MatchedCharge, MatchedPrice, Request, Subject, value_of,
};
use super::role::PolicyRole;
use super::rule::{ChosenRule, ChosenRules, Rule, priced};
use super::validate::RequestError;
use crate::amount::Scale;
use crate::limit::TokenBucket;
use crate::redaction::Redaction;
use std::ops::ControlFlow;

/// Collects the charges of one request while it is matched against a domain's rules.
pub(super) struct Charges<'a> {
    domain: &'a DomainIndex,
    redaction: &'a Redaction,
    request: &'a Request<'a>,
    matched: Matched,
    /// The matched rules that have `replaces`. They remove the named policies' charges from every descriptor.
    replacing: Vec<&'a Rule>,
}

/// Whether matching goes on. `Break` carries the single charge of an exempt request.
type MatchFlow = ControlFlow<MatchedCharge>;
/// The cost of one descriptor, and that descriptor's index in the request. Attributes count as descriptor 0.
type DescriptorCost = (i64, usize);

impl<'a> Charges<'a> {
    #[inline]
    pub(super) fn of(
        domain: &'a DomainIndex,
        redaction: &'a Redaction,
        request: &'a Request<'a>,
    ) -> Result<Matched, RequestError> {
        let matched = Matched { domain_known: true, ..Matched::default() };
        let mut this = Self { domain, redaction, request, matched, replacing: Vec::new() };
        let step = match request.subject {
            Subject::Descriptors(descriptors) => this.add_descriptors(descriptors),
            Subject::Attributes(attributes) => this.add_attributes(attributes, (request.cost, 0)),
            Subject::Readings(entries) => this.add_readings(entries, (request.cost, 0)),
        };
        match step {
            MatchFlow::Break(charge) => {
                Ok(Matched { charges: vec![charge], domain_known: true, ..Matched::default() })
            }
            _ if this.matched.charges.len() > CHARGES_MAX => Err(RequestError::TooManyCharges),
            _ => Ok(this.matched),
        }
    }

    /// Adds the charges of all descriptors. If several policies exempt the request, the first descriptor
    /// wins, then the first policy.
    fn add_descriptors(&mut self, descriptors: &'a [Descriptor<'a>]) -> MatchFlow {
        let (request, keys) = (self.request, self.domain.condition_keys());
        let of_others = Vec::from_iter(keys.filter_map(|key| Some((key, request.values_of(key, 0).next()?))));
        self.matched.charges.reserve_exact(descriptors.len());
        for (index, descriptor) in descriptors.iter().enumerate() {
            let part = (descriptor.cost.unwrap_or(request.cost), index);
            match descriptor.whole_request() {
                Some(entries) => self.add_readings(entries, part)?,
                None => self.add_descriptor(descriptor, &of_others, part)?,
            }
        }
        if !self.replacing.is_empty() {
            let is_replaced = |id: u32| self.replacing.iter().any(|rule| rule.replaces(id));
            let stays = |charge: &MatchedCharge| {
                matches!(charge.limit, ChargeLimit::Override { .. })
                    || !charge.policy().is_some_and(is_replaced)
            };
            self.matched.charges.retain(stays);
            self.matched.replaced.retain(stays);
        }
        MatchFlow::Continue(())
    }

    /// Adds the charges of one descriptor. A condition reads a key that the descriptor lacks from
    /// `of_others`.
    #[inline]
    fn add_descriptor(
        &mut self,
        descriptor: &Descriptor<'a>,
        of_others: &[(&str, &str)],
        part: DescriptorCost,
    ) -> MatchFlow {
        let (Descriptor { entries, limit, .. }, redaction) = (*descriptor, self.redaction);
        let value = |key: &str| value_of(entries, key).or_else(|| value_of(of_others, key));
        let choice = self.domain.for_descriptor(entries, value);
        let charge = |(rule, price): ChosenRule<'a>| {
            rule.charge(&mut None, entries.iter().copied(), (priced(part.0, price), part.1), redaction)
        };
        if let Some(rule) = choice.exempting {
            return MatchFlow::Break(charge((rule, None)));
        }
        let (before, of_gateway) = (self.matched.charges.len(), self.domain.of_gateway(entries));
        if before > CHARGES_MAX {
            // The request is refused, unless a later descriptor exempts it.
            return MatchFlow::Continue(());
        }
        let rules = choice.rules.iter().copied().chain(of_gateway.map(|rule| (rule, None)));
        if let Some(limit) = limit {
            let regional = |replaced: Option<ChosenRule<'a>>| {
                let (policy, price) =
                    (replaced.map(|(rule, _)| rule.id), replaced.and_then(|(_, price)| price));
                let bucket = redaction.override_bucket_id(self.request.domain, entries, limit.per);
                let former = redaction.former_override_bucket_id(self.request.domain, entries, &limit);
                let limit = ChargeLimit::Override { limit, policy, former };
                MatchedCharge {
                    limit,
                    bucket,
                    cost: Scale::Micro.tokens(priced(part.0, price)),
                    descriptor: part.1,
                }
            };
            charge_override(limit, (&choice.rules, of_gateway), (charge, regional), &mut self.matched);
            let prices =
                rules.filter_map(|(rule, price)| Some(MatchedPrice::new((Some(rule.id), part.1), price?)));
            self.matched.prices.extend(prices);
        } else {
            rules.for_each(|chosen| self.push(charge(chosen), chosen.1));
        }
        self.end_part(choice, before, part);
        MatchFlow::Continue(())
    }

    #[inline]
    fn add_attributes(
        &mut self,
        attributes: &[(&'a str, &'a str)],
        (cost, index): DescriptorCost,
    ) -> MatchFlow {
        let (choice, before) = (self.domain.for_attributes(attributes), self.matched.charges.len());
        if let Some(rule) = choice.exempting {
            return MatchFlow::Break(rule.charge(
                &mut None,
                rule.entries(attributes),
                (cost, index),
                self.redaction,
            ));
        }
        let (mut customer, room) = (None, CHARGES_MAX.saturating_add(1).saturating_sub(before));
        self.matched.charges.reserve_exact(choice.rules.len().min(room));
        for &(rule, price) in choice.rules.iter().take(room) {
            let part = (priced(cost, price), index);
            self.push(rule.charge(&mut customer, rule.entries(attributes), part, self.redaction), price);
        }
        self.end_part(choice, before, (cost, index));
        MatchFlow::Continue(())
    }

    /// Adds the charges of attributes that may be ambiguous. Each bucket that any interpretation matches is
    /// charged once, at its highest price.
    fn add_readings(&mut self, entries: &[(&'a str, &'a str)], (cost, index): DescriptorCost) -> MatchFlow {
        if readings::count(entries) == 1 {
            return self.add_attributes(entries, (cost, index));
        }
        let (mut common, mut found) = (None::<ChosenRules<'a>>, Vec::<(MatchedCharge, Option<u32>)>::new());
        let mut exemption = None;
        for reading in readings::each(entries) {
            let choice = self.domain.for_attributes(&reading);
            let charge = |(rule, price): ChosenRule<'a>| {
                rule.charge(&mut None, rule.entries(&reading), (priced(cost, price), index), self.redaction)
            };
            exemption = exemption.or_else(|| Some(charge((choice.exempting?, None))));
            for &(rule, price) in choice.rules.iter().take(CHARGES_MAX.saturating_add(1)) {
                let new = charge((rule, price));
                match found.iter_mut().find(|(old, _)| (old.limit, old.bucket) == (new.limit, new.bucket)) {
                    Some(old) if priced(1, old.1) < priced(1, price) => *old = (new, price),
                    Some(_) => {}
                    None => found.push((new, price)),
                }
            }
            match &mut common {
                Some(common) => common.keep_common_exemptions(&choice),
                None => common = Some(choice),
            }
        }
        let (common, before) = (common.unwrap_or_default(), self.matched.charges.len());
        if let Some(charge) = common.exempting.and(exemption) {
            return MatchFlow::Break(charge);
        }
        found.into_iter().for_each(|(charge, price)| self.push(charge, price));
        self.end_part(common, before, (cost, index));
        MatchFlow::Continue(())
    }

    #[inline]
    fn push(&mut self, charge: MatchedCharge, price: Option<u32>) {
        if let Some(price) = price {
            self.matched.prices.push(MatchedPrice::new((charge.policy(), charge.descriptor), price));
        }
        self.matched.charges.push(charge);
    }

    /// Finishes one descriptor or set of attributes, and notes it as unmatched if it added no charge.
    /// `before` is the number of charges of the earlier parts.
    #[inline]
    fn end_part(&mut self, choice: ChosenRules<'a>, before: usize, (_, index): DescriptorCost) {
        if self.matched.charges.len() == before {
            self.matched.unmatched.push(index);
            self.matched.is_excepted |= choice.is_excepted;
        }
        if !choice.replacing.is_empty() {
            self.replacing.extend(choice.replacing);
        }
    }
}

/// Adds the charges for a descriptor that carries Envoy's limit override. The override replaces the limits of
/// the `rules` that allow it (`gives_way`), and that of the gateway's rule. It is ignored if the descriptor
/// is limited only by rules that do not allow it.
#[cold]
fn charge_override<'r>(
    limit: TokenBucket,
    (rules, of_gateway): (&[ChosenRule<'r>], Option<&'r Rule>),
    (charge, regional): (
        impl Fn(ChosenRule<'r>) -> MatchedCharge,
        impl Fn(Option<ChosenRule<'r>>) -> MatchedCharge,
    ),
    matched: &mut Matched,
) {
    let resized = |chosen: ChosenRule<'r>| MatchedCharge {
        limit: ChargeLimit::Resized { policy: chosen.0.id, quota: limit.amount },
        ..charge(chosen)
    };
    let (replaced, staying): (Vec<ChosenRule<'r>>, Vec<ChosenRule<'r>>) =
        rules.iter().copied().partition(|(rule, _)| rule.gives_way);
    let policy_ignoring_override =
        staying.iter().find(|(rule, _)| rule.role.is_enforced()).map(|(rule, _)| rule.id);
    let mut takers = replaced.iter().copied().chain(of_gateway.map(|rule| (rule, None)));
    let taker = takers.find(|(rule, _)| rule.takes(limit));
    if let Some(chosen) = taker {
        matched.charges.push(resized(chosen));
    } else if policy_ignoring_override.is_none() || !replaced.is_empty() || of_gateway.is_some() {
        matched.charges.push(regional(replaced.first().copied()));
    }
    let own = |chosen: ChosenRule<'r>| if chosen.0.takes(limit) { resized(chosen) } else { charge(chosen) };
    matched.charges.extend(staying.into_iter().map(own));
    let still_counts = |(rule, _): &ChosenRule<'r>| {
        (rule.role == PolicyRole::Billing || rule.customer_key.is_some())
            && taker.is_none_or(|(taker, _)| taker.id != rule.id)
    };
    matched.replaced.extend(replaced.into_iter().filter(still_counts).map(&charge));
    matched.policy_ignoring_override = matched.policy_ignoring_override.or(policy_ignoring_override);
}
