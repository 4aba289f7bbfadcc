//! Works out the money at stake in removing registered customers: the credit and quota that they lose, the
//! usage that may go unbilled, and the suspensions that end.

use super::cohorts::{Cohorts, TopUps};
use super::{Balances, CustomerSnapshot, customers_text, is_paid_limit, money_item_without_amount};
use quorate_pool::UsageRow;
use quorate_quota::customers::{CustomerId, limit_of};
use quorate_quota::policy::Policy;
use quorate_server::state::MoneyState;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The money at stake if the registered `customers` are removed, under the `policies` that have a
/// `customer_key`.
pub(in crate::api) fn of_removal(
    snapshot: &CustomerSnapshot,
    policies: &[Arc<Policy>],
    customers: &[CustomerId],
) -> Vec<MoneyState> {
    let mut customer_map = snapshot.customer_map.clone();
    for mut customer in customers.iter().filter_map(|id| snapshot.customer_map.get(*id)).cloned() {
        customer.terms = None;
        customer_map.put(customer);
    }
    let (usage, redaction) = (snapshot.usage.clone(), snapshot.redaction.clone());
    let after = CustomerSnapshot { customer_map, usage, redaction, now: snapshot.now };
    let removal =
        Removal { snapshot, after, customers, cohorts: Cohorts::new(snapshot, Some(customers), policies) };
    let enforced = || policies.iter().filter(|policy| !policy.shadow && policy.meter.is_none());
    let mut money_at_stake =
        Vec::from_iter(enforced().filter_map(|of| removal.voided(of).or_else(|| removal.lowered(of))));
    money_at_stake.extend(policies.iter().filter_map(|policy| removal.usage(policy)));
    money_at_stake.extend(enforced().next().and_then(|policy| removal.resumed(policy)));
    money_at_stake.sort_by_key(|item| item.amount == 0);
    money_at_stake
}

/// The customers to remove, with the cluster's customers before (`snapshot`) and `after` their removal.
struct Removal<'a> {
    snapshot: &'a CustomerSnapshot,
    after: CustomerSnapshot,
    customers: &'a [CustomerId],
    cohorts: Cohorts<'a>,
}

impl Removal<'_> {
    /// The credit that the removed customers can no longer spend, or the tokens that they lose of a quota's
    /// running windows.
    fn voided(&self, policy: &Policy) -> Option<MoneyState> {
        let Self { snapshot, after, cohorts, .. } = self;
        let sample = is_paid_limit(policy).then(|| cohorts.sample(&[policy], TopUps::CancelOut))?;
        let buckets = cohorts.buckets(&sample, policy);
        let [before, after] = [*snapshot, after].map(|snapshot| snapshot.balances_in(&buckets, policy));
        let voided = sample.amounts(|id| before.left(id).saturating_sub(after.left(id)));
        before.money_item_if_nonzero(policy, MoneyState::VOIDED, voided, |sum, customers| {
            match policy.is_prepaid() {
                true => format!("sets aside {sum} of credit of {customers}, until they are registered again"),
                false => format!("voids {sum} in the running windows of {customers}"),
            }
        })
    }

    /// The money at stake if the removed customers fall back to the lower limit of unregistered tenants.
    fn lowered(&self, policy: &Policy) -> Option<MoneyState> {
        let free = limit_of(None, policy).amount().filter(|_| !policy.is_prepaid())?;
        let has_more = |id| {
            self.snapshot.customer_map.base_limit(policy, id).amount().is_some_and(|own| free.is_below(own))
        };
        let count = self.cohorts.sample(&[policy], TopUps::CancelOut).filter(has_more).total();
        let text = format!("`{}` lowers the limit of {}", policy.name, customers_text(count));
        (count > 0).then(|| money_item_without_amount(policy, MoneyState::LOWERED, count, text))
    }

    /// The removed customers' usage that may go unbilled. The usage rows stay, but an export of registered
    /// customers would miss them. Of prepaid credit, only a debt counts as unpaid.
    fn usage(&self, policy: &Policy) -> Option<MoneyState> {
        let unpaid = |row: UsageRow<'_>| {
            row.used.max(0).unsigned_abs().saturating_sub(if policy.is_prepaid() { row.limit } else { 0 })
        };
        let mut sums = BTreeMap::<CustomerId, u64>::new();
        for row in self.cohorts.rows(policy).iter().filter_map(|bucket| self.snapshot.usage.row(*bucket)) {
            let sum = sums.entry(CustomerId::in_bucket(row.bucket)).or_default();
            *sum = sum.saturating_add(unpaid(row));
        }
        let (counted, amounts) =
            (Balances { of: BTreeMap::new(), are_exact: true }, sums.into_values().map(|sum| (sum, 1)));
        counted.money_item_if_nonzero(policy, MoneyState::GIVEN_AWAY, amounts, |sum, customers| {
            let what = if policy.is_prepaid() { "debt" } else { "usage" };
            format!("has {sum} of {what} of {customers}, who would be free users")
        })
    }

    /// The money at stake if suspended customers are removed, which ends their suspension under every policy.
    /// It is reported under this `policy`.
    fn resumed(&self, policy: &Policy) -> Option<MoneyState> {
        let terms =
            self.customers.iter().filter_map(|id| self.snapshot.customer_map.get(*id)?.terms.as_ref());
        let count = terms.filter(|terms| terms.is_suspended).count() as u64;
        let text = format!("this ends the suspension of {}", customers_text(count));
        (count > 0).then(|| money_item_without_amount(policy, MoneyState::GIVEN_AWAY, count, text))
    }
}
