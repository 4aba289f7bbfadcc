//! Lets existing customers keep their prepaid starting credit when their policy or plan lowers it.
//!
//! Lowering a starting credit must not visit every customer. So the former amount, an *offer*, is recorded
//! once for the plan, with the current revision of the customers table. It applies to every customer whose
//! record is no newer than that revision. When a customer's record changes, the amount is recorded for that
//! customer individually.

use super::{Customer, CustomerId, SharedMap, pieces};
use crate::limit::Amount;
use crate::policy::Policy;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The most former starting credits that are remembered for one plan. Beyond that the oldest two are merged,
/// keeping the larger amount.
const FORMER_CREDITS_MAX: usize = 64;

/// A plan's name, or `None` for the customers without one.
pub type Plan = Option<Arc<str>>;

/// The credits that individual customers keep, by policy name.
pub(super) type OwnCredits = BTreeMap<Arc<str>, Vec<(CustomerId, u64)>>;

/// Who keeps a starting credit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CreditOwner {
    /// All customers that currently have this plan.
    Subscribers(Plan),
    Customer(CustomerId),
}

/// The starting credits that customers keep after an offer was lowered, by the name of the prepaid policy.
/// Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptStartingCredits(Arc<BTreeMap<Arc<str>, PolicyCredits>>);

/// The starting credits that are kept under one prepaid policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct PolicyCredits {
    /// Each plan's former starting credits: oldest first, and each smaller than the one before.
    offers: SharedMap<Plan, Vec<FormerStartingCredit>>,
    /// The starting credits that individual customers keep.
    customers: SharedMap<CustomerId, u64>,
}

/// A starting credit that a plan offered before it was lowered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FormerStartingCredit {
    /// The credit applies to customers whose record has this revision or an earlier one.
    until: u64,
    credit: u64,
}

impl KeptStartingCredits {
    /// The starting credit that a customer keeps under a policy, or 0.
    pub(super) fn of(&self, policy: &str, id: CustomerId, customer: &Customer) -> u64 {
        self.0.get(policy).map_or(0, |kept| kept.own(id).max(kept.credit_kept_through_plan(customer)))
    }

    /// Records that `keeper` keeps at least `credit`. `revision` is the current revision of the customers.
    pub(super) fn keep(&mut self, policy: &Arc<str>, keeper: &CreditOwner, credit: u64, revision: u64) {
        let kept = Arc::make_mut(&mut self.0).entry(Arc::clone(policy)).or_default();
        match keeper {
            CreditOwner::Customer(id) => kept.raise(*id, credit),
            CreditOwner::Subscribers(plan) => {
                let offers = kept.offers.get_or_insert_cow(plan.clone(), Vec::new);
                offers.retain(|offer| offer.credit > credit);
                offers.push(FormerStartingCredit { until: revision, credit });
                if offers.len() > FORMER_CREDITS_MAX
                    && let [oldest, next, ..] = &mut offers[..]
                {
                    next.credit = oldest.credit;
                    offers.remove(0);
                }
            }
        }
    }

    /// Records for one customer the starting credit that it had through its plan's former offers. Call this
    /// when the customer's `former` record is replaced or dropped, because those offers apply only to older
    /// records.
    pub(super) fn carry_over(&mut self, id: CustomerId, former: &Customer) {
        if self.0.values().any(|kept| kept.credit_kept_through_plan(former) > kept.own(id)) {
            Arc::make_mut(&mut self.0)
                .values_mut()
                .for_each(|kept| kept.raise(id, kept.credit_kept_through_plan(former)));
        }
    }

    pub(super) fn erase(&mut self, id: CustomerId) {
        Arc::make_mut(&mut self.0).values_mut().for_each(|kept| _ = kept.customers.remove_cow(&id));
    }

    /// The credits that individual customers in `ids` keep.
    pub(super) fn customer_credits_in(&self, ids: &RangeInclusive<CustomerId>) -> OwnCredits {
        let each = self
            .0
            .iter()
            .map(|(policy, kept)| (Arc::clone(policy), pieces::entries(&kept.customers, ids.clone())));
        each.filter(|(_, own)| !own.is_empty()).collect()
    }

    /// Replaces the individually kept credits of the customers in `ids`. Call [`Self::set_offers`] first,
    /// which adds the policies.
    pub(super) fn replace_customer_credits(&mut self, ids: &RangeInclusive<CustomerId>, mut own: OwnCredits) {
        for (policy, kept) in Arc::make_mut(&mut self.0) {
            pieces::replace(&mut kept.customers, ids.clone(), own.remove(policy).unwrap_or_default());
        }
    }

    /// A copy with only the plans' former offers, without the credits of individual customers.
    pub(super) fn without_customer_credits(&self) -> Self {
        let mut offers = Self::default();
        offers.set_offers(self);
        offers
    }

    /// Takes the policies and former offers of `other`, and keeps the credits of individual customers.
    pub(super) fn set_offers(&mut self, other: &Self) {
        let merged = other.0.iter().map(|(policy, kept)| {
            let customers = self.0.get(policy).map(|own| own.customers.clone()).unwrap_or_default();
            (Arc::clone(policy), PolicyCredits { offers: kept.offers.clone(), customers })
        });
        self.0 = Arc::new(merged.collect());
    }
}

impl PolicyCredits {
    fn own(&self, id: CustomerId) -> u64 {
        self.customers.get(&id).copied().unwrap_or(0)
    }

    /// The former starting credit that the customer keeps through its plan, or 0.
    fn credit_kept_through_plan(&self, customer: &Customer) -> u64 {
        let offers = customer.terms.as_ref().and_then(|terms| self.offers.get(&terms.plan));
        offers
            .into_iter()
            .flatten()
            .find(|offer| customer.revision <= offer.until)
            .map_or(0, |offer| offer.credit)
    }

    fn raise(&mut self, id: CustomerId, credit: u64) {
        if credit > self.own(id) {
            self.customers.insert_cow(id, credit);
        }
    }
}

/// The credit that a policy gives a new customer with this plan. It is 0 unless the policy is prepaid.
#[must_use]
pub fn starting_credit(policy: &Policy, plan: &Plan) -> u64 {
    let of_plan = policy.plans.as_ref().zip(plan.as_ref()).and_then(|(plans, plan)| plans.amounts.get(plan));
    match of_plan.copied().or(policy.limit.amount()) {
        Some(Amount::Quota(credit)) if policy.is_prepaid() => credit,
        _ => 0,
    }
}
