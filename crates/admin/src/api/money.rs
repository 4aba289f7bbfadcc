//! Works out the *money at stake* in a change of policies: what it does to prepaid credit, and to the limits
//! that customers pay for. Each effect is one `MoneyState`, which an operator must accept.
//!
//! The calculation reads all customers and usage rows once. It does so only if the change gives a policy
//! other buckets or other amounts, or removes a `then`. A quota's `then` names the prepaid credit that pays
//! once the quota is used up.
//!
//! A *running* window is a quota's current one. A *top-up* adds bought tokens to a bucket's limit.

mod cohorts;
mod removal;
#[cfg(test)]
mod tests;

pub(super) use removal::of_removal;

use super::activity::only_bucket;
use super::differences::{cost_warning, is_billed, uses_same_buckets};
use crate::Admin;
use cohorts::{CohortSample, Cohorts, TopUps};
use quorate_pool::Usage;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, Customers, Plan, starting_credit};
use quorate_quota::limit::{Amount, Limit};
use quorate_quota::policy::{KeyMatch, Policy, ValueMatch};
use quorate_quota::redaction::Redaction;
use quorate_server::state::MoneyState;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A copy of what the pool knows of the customers, at the cluster time `now`.
pub(super) struct CustomerSnapshot {
    pub(super) customer_map: Customers,
    pub(super) usage: Usage,
    pub(super) redaction: Redaction,
    pub(super) now: Micros,
}

/// The sums over one customer's buckets of one policy, in their running windows.
#[derive(Clone, Copy, Default)]
struct CustomerBalance {
    left: u64,
    used: u64,
    /// The tokens in `left` that come from top-ups.
    bought: u64,
    /// The limit without top-ups.
    base: u64,
}

/// The tokens used of each of a policy's buckets in their running windows.
struct RunningBuckets {
    used: BTreeMap<BucketId, u64>,
    /// True if the policy counts usage and none of its buckets can be missing from `used`.
    are_exact: bool,
}

/// Each customer's balance under one policy.
struct Balances {
    of: BTreeMap<CustomerId, CustomerBalance>,
    /// False if the balances are only estimates, so that messages say "about".
    are_exact: bool,
}

/// The money at stake in a change from the policies `before` to `next`.
pub(super) fn at_stake(
    snapshot: &CustomerSnapshot,
    before: &[Arc<Policy>],
    next: &[Arc<Policy>],
) -> Vec<MoneyState> {
    let known: BTreeSet<&str> = before.iter().map(|old| &*old.name).collect();
    let by_name: BTreeMap<&str, &Policy> = next.iter().map(|new| (&*new.name, &**new)).collect();
    let added_any = Vec::from_iter(next.iter().filter(|new| !known.contains(&*new.name)).map(|new| &**new));
    let added = Vec::from_iter(added_any.iter().copied().filter(|new| is_paid_limit(new)));
    let cohorts = &Cohorts::new(snapshot, None, before.iter().chain(next));
    let with_rows = LazyCell::new(|| snapshot.usage.policies());
    let mut money_at_stake = Vec::new();
    for old in before.iter().filter(|old| is_billed(old)) {
        let kept = by_name.get(&*old.name).copied();
        money_at_stake.extend(kept.and_then(|new| changed_cost(old, new)));
        money_at_stake.extend(kept.and_then(|new| changed_unit(old, new)));
        money_at_stake.extend(kept.and_then(|new| changed_conditions((old, new), (before, next))));
        money_at_stake.extend(kept.and_then(|new| lowered_limit(cohorts, old, new)));
        let has_customers = old.plans.is_some() && snapshot.customer_map.size() > 0;
        let has_rows = || with_rows.contains(&*old.name);
        let unenforced = kept.and_then(|new| unenforced(old, new)).filter(|_| has_customers || has_rows());
        money_at_stake.extend(unenforced.or_else(|| unbilled(old, kept, &added_any).filter(|_| has_rows())));
        if !is_paid_limit(old) {
            continue;
        }
        let renamed = || added.iter().copied().find(|new| is_replaced_by(old, new));
        match kept.or_else(renamed) {
            Some(new) if new.name == old.name && uses_same_buckets(old, new) => {
                money_at_stake.extend(raised_starting_credit(cohorts, old, new));
                money_at_stake.extend(credit_without_quota(cohorts, old, (before, next)));
            }
            new if old.is_prepaid() => {
                money_at_stake.extend(replaced_credit(cohorts, old, new.filter(|new| is_paid_limit(new))))
            }
            Some(new) if is_paid_limit(new) => money_at_stake.extend(replaced_quota(cohorts, old, new)),
            _ => {
                let sample = cohorts.sample(&[old], TopUps::Count);
                money_at_stake.extend(lost_top_ups(&sample, &cohorts.balances(&sample, old), old, None));
            }
        }
    }
    money_at_stake.extend(added.iter().filter_map(|new| credit_beside_quota(snapshot, new, next)));
    // Put items with a known amount first, because a refusal names only the first few.
    money_at_stake.sort_by_key(|item| item.amount == 0);
    money_at_stake
}

/// The money at stake if a policy stops enforcing its limit on some requests. The caller reports it only if
/// the policy has customers or usage rows.
fn unenforced(old: &Policy, new: &Policy) -> Option<MoneyState> {
    let effect = if new.domain != old.domain {
        "has another domain, so today's requests are no longer limited or billed"
    } else if narrows(old, new) {
        "matches fewer values, whose requests are no longer limited or billed"
    } else if new.shadow {
        "becomes a shadow, which lets customers spend more than they have"
    } else {
        return None;
    };
    Some(money_item_without_amount(old, MoneyState::GIVEN_AWAY, 0, format!("`{}` {effect}", old.name)))
}

/// The money at stake if a policy stops counting usage, or keeps it for less time. `kept` is the policy's
/// next version, if any. One of the `added` policies may replace it. The caller reports this only if the
/// policy has usage rows.
fn unbilled(old: &Policy, kept: Option<&Policy>, added: &[&Policy]) -> Option<MoneyState> {
    let keep = old.keeps_usage?;
    let counts_the_same = |new: &&Policy| new.keeps_usage.is_some() && is_replaced_by(old, new);
    let effect = match kept {
        // `replaced_credit` reports removed credit, and `replaced_quota` a renamed quota.
        None if old.is_prepaid() || added.iter().any(counts_the_same) => return None,
        None => "is removed, so its requests are no longer billed",
        Some(new) if new.keeps_usage.is_none() => {
            "no longer counts usage, so its requests are no longer billed"
        }
        Some(new) if new.keeps_usage < Some(keep) => "keeps usage for less time; export older rows first",
        Some(_) => return None,
    };
    Some(money_item_without_amount(old, MoneyState::GIVEN_AWAY, 0, format!("`{}` {effect}", old.name)))
}

/// Whether the `new` version matches fewer requests than the `old`: it needs a further key, or other values.
fn narrows(old: &Policy, new: &Policy) -> bool {
    let is_any = |value: &ValueMatch| {
        matches!(value, ValueMatch::Any | ValueMatch::Grouped(_)) || value.shared_as() == Some("")
    };
    let covers = |new: &KeyMatch, old: &KeyMatch| match (&new.value, &old.value) {
        _ if new.key != old.key => false,
        (ValueMatch::Prefix(_), ValueMatch::Exact(text) | ValueMatch::Prefix(text)) => {
            new.value.accepts(text)
        }
        (wide, narrow) => is_any(wide) || wide == narrow,
    };
    new.matches.iter().any(|new| !old.matches.iter().any(|old| covers(new, old)))
}

/// The money at stake if a new `credit` policy would charge requests that a quota charges too. That happens
/// if no quota names the credit in its `then`.
fn credit_beside_quota(
    snapshot: &CustomerSnapshot,
    credit: &Policy,
    next: &[Arc<Policy>],
) -> Option<MoneyState> {
    let is_from_gateway = next.iter().any(|quota| quota.then.as_ref() == Some(&credit.name));
    (credit.is_prepaid() && !is_from_gateway && snapshot.customer_map.size() > 0).then_some(())?;
    let charges_alike = |quota: &&Arc<Policy>| {
        (&quota.domain, &quota.matches, &quota.cost) == (&credit.domain, &credit.matches, &credit.cost)
    };
    let quota =
        next.iter().filter(charges_alike).find(|quota| is_paid_limit(quota) && !quota.is_prepaid())?;
    let (credit_name, quota) = (&credit.name, &quota.name);
    let text = format!(
        "`{credit_name}` is charged for every request, also for those within `{quota}`, and denies all who have \
         no credit; add `then: {credit_name}` to `{quota}`"
    );
    Some(money_item_without_amount(credit, MoneyState::DOUBLED, 0, text))
}

/// Whether customers pay for the policy's limit: it is an enforced quota or credit with a `customer_key`.
fn is_paid_limit(policy: &Policy) -> bool {
    policy.plans.is_some() && policy.period().is_some() && !policy.shadow
}

/// Whether `new` may be `old` under another name: both are credit or neither is, and they have the same
/// domain, cost and `customer_key`.
fn is_replaced_by(old: &Policy, new: &Policy) -> bool {
    let sells = |policy: &Policy| (policy.is_prepaid(), policy.domain.clone(), policy.cost.clone());
    sells(old) == sells(new) && old.customer_key() == new.customer_key()
}

/// The money at stake if a prepaid credit policy loses its balances, because it gets the fresh buckets of
/// `new` or is removed.
fn replaced_credit(cohorts: &Cohorts<'_>, old: &Policy, new: Option<&Policy>) -> Vec<MoneyState> {
    let sample = &cohorts.sample(&[old, new.unwrap_or(old)], TopUps::Count);
    let (before, after) = (cohorts.balances(sample, old), new.map(|new| cohorts.balances(sample, new)));
    let after = |id| after.as_ref().and_then(|after| after.of.get(&id)).copied().unwrap_or_default();
    let voided = before.amounts(sample, |id, was| was.left.saturating_sub(after(id).left));
    // Cap at the base amount: what a customer has bought under `new` is not given away.
    let again = before.amounts(sample, |id, was| after(id).left.saturating_sub(was.left).min(after(id).base));
    let fix = "keep its name, `match` keys and `customer_key` to keep the balances";
    let voided = before.money_item_if_nonzero(old, MoneyState::VOIDED, voided, |sum, customers| {
        format!("loses its balances: this voids {sum} of credit of {customers}; {fix}")
    });
    let again = before.money_item_if_nonzero(old, MoneyState::GIVEN_AWAY, again, |sum, customers| {
        format!("hands out its starting credit again: this gives away {sum} to {customers}; {fix}")
    });
    voided.into_iter().chain(again).collect()
}

/// The money at stake if a quota's buckets are replaced by the fresh buckets of `new`.
fn replaced_quota(cohorts: &Cohorts<'_>, old: &Policy, new: &Policy) -> Vec<MoneyState> {
    let sample = &cohorts.sample(&[old, new], TopUps::Count);
    let (before, after) = (cohorts.balances(sample, old), cohorts.balances(sample, new));
    let left = |id: CustomerId| match after.of.get(&id) {
        Some(balance) => balance.left,
        None => quota_of(&cohorts.snapshot.customer_map.base_limit(new, id)),
    };
    let again = before.amounts(sample, |id, was| was.used.min(left(id)));
    let voided = lost_top_ups(sample, &before, old, Some(&after));
    let again = before.money_item_if_nonzero(old, MoneyState::GIVEN_AWAY, again, |sum, customers| {
        format!("forgets what was used: this gives away {sum} to {customers}, who can spend it again")
    });
    voided.into_iter().chain(again).collect()
}

/// The money at stake if customers lose top-ups: those that their balances have `before` the change and lack
/// `after` it.
fn lost_top_ups(
    sample: &CohortSample,
    before: &Balances,
    old: &Policy,
    after: Option<&Balances>,
) -> Option<MoneyState> {
    let kept = |id| after.and_then(|after| after.of.get(&id)).map_or(0, |balance| balance.bought);
    let voided = before.amounts(sample, |id, was| was.bought.saturating_sub(kept(id)));
    before.money_item_if_nonzero(old, MoneyState::VOIDED, voided, |sum, customers| {
        format!("loses its top-ups: this voids {sum} of {customers}; add them again afterwards")
    })
}

/// The money at stake if the policy's `unit` changes: the buckets stay, but each token is worth a different
/// sum.
fn changed_unit(old: &Policy, new: &Policy) -> Option<MoneyState> {
    let (was, is) = old.unit().zip(new.unit()).filter(|(was, is)| was != is)?;
    let [before, after] = [old, new].map(|policy| policy.amount_text(was.per));
    let text = format!(
        "`{}` has another unit: every {before} of its limits, balances and usage becomes {after}",
        old.name
    );
    Some(money_item_without_amount(
        old,
        if is.per > was.per { MoneyState::VOIDED } else { MoneyState::GIVEN_AWAY },
        0,
        text,
    ))
}

/// The money at stake if the policy's `cost` changes. It has no amount, since the future costs of requests
/// are unknown.
fn changed_cost(old: &Policy, new: &Policy) -> Option<MoneyState> {
    Some(money_item_without_amount(old, MoneyState::GIVEN_AWAY, 0, cost_warning(old, new)?))
}

/// The money at stake if a condition or a price changes. It has no amount, since the number of affected
/// requests is unknown.
fn changed_conditions(
    (old, new): (&Policy, &Policy),
    (before, next): (&[Arc<Policy>], &[Arc<Policy>]),
) -> Option<MoneyState> {
    let replaces_it = |other: &&Arc<Policy>| !other.shadow && other.scope().replaces.contains(&old.name);
    let did_before = |other: &Policy| {
        let mut alike = before.iter().filter(replaces_it).filter(|was| was.matches == other.matches);
        alike.any(|was| was.scope().selects_like(other.scope()))
    };
    let effect = if !old.scope().selects_like(new.scope()) {
        "has another `only` or `except`, so other requests are billed".into()
    } else if old.scope().prices != new.scope().prices {
        "has other `prices`, so the same requests are billed differently".into()
    } else if let Some(other) = next.iter().filter(replaces_it).find(|other| !did_before(other)) {
        format!("is replaced by `{}` for requests that it bills today", other.name)
    } else if next.iter().filter(replaces_it).count() < before.iter().filter(replaces_it).count() {
        "bills requests for which another policy replaces it today".into()
    } else {
        return None;
    };
    Some(money_item_without_amount(old, MoneyState::GIVEN_AWAY, 0, format!("`{}` {effect}", old.name)))
}

/// The money at stake if a limit is lowered, which takes effect at once. Only registered customers count,
/// since only they can have paid.
fn lowered_limit(cohorts: &Cohorts<'_>, old: &Policy, new: &Policy) -> Option<MoneyState> {
    let (customer_map, offered, kept) =
        (&cohorts.snapshot.customer_map, &old.plans.as_ref()?.amounts, &new.plans.as_ref()?.amounts);
    let is_resized = (&old.limit, offered) != (&new.limit, kept) && uses_same_buckets(old, new);
    (is_resized && !new.shadow && !new.is_prepaid()).then_some(())?;
    let is_lower = |id: CustomerId| {
        let [was, is] = [old, new].map(|policy| customer_map.base_limit(policy, id).amount());
        is.zip(was).is_some_and(|(is, was)| is.is_below(was))
    };
    let lowered = cohorts.sample(&[old, new], TopUps::CancelOut).filter(is_lower);
    let first = *lowered.customers.keys().next()?;
    let mut plans =
        lowered.customers.keys().filter_map(|id| customer_map.get(*id)?.terms.as_ref()?.plan.as_ref());
    let cause = match plans.find(|plan| offered.contains_key(*plan) && !kept.contains_key(*plan)) {
        Some(plan) => format!("no longer has the plan `{plan}`"),
        None => "has a lower limit".into(),
    };
    voided_quota(cohorts, (old, new), &lowered, &cause).or_else(|| {
        let [was, is] = [old, new].map(|policy| policy.text_of(&customer_map.base_limit(policy, first)));
        let (count, name) = (lowered.total(), &customer_map.get(first)?.name);
        let text = format!(
            "`{}` {cause}: this lowers the limit of {}; {name:?} gets `{is}` in place of `{was}`",
            old.name,
            customers_text(count)
        );
        Some(money_item_without_amount(old, MoneyState::LOWERED, count, text))
    })
}

/// The tokens that the customers in `lowered` can no longer spend in their current windows, because their
/// quota is lowered.
fn voided_quota(
    cohorts: &Cohorts<'_>,
    (old, new): (&Policy, &Policy),
    lowered: &CohortSample,
    cause: &str,
) -> Option<MoneyState> {
    let buckets = is_paid_limit(old).then(|| cohorts.buckets(lowered, old))?;
    let [before, after] = [old, new].map(|policy| cohorts.snapshot.balances_in(&buckets, policy));
    let voided = lowered.amounts(|id| before.left(id).saturating_sub(after.left(id)));
    let instead = if new.then.is_some() { ", whose credit pays instead and is not returned" } else { "" };
    before.money_item_if_nonzero(old, MoneyState::VOIDED, voided, |sum, customers| {
        format!("{cause}: this voids {sum} in the running windows of {customers}{instead}")
    })
}

/// An item of the money at stake whose amount is unknown.
fn money_item_without_amount(policy: &Policy, effect: &str, customers: u64, text: String) -> MoneyState {
    let (policy, effect) = (policy.name.to_string(), effect.to_owned());
    MoneyState { policy, effect, amount: 0, customers, exact: false, text }
}

fn customers_text(count: u64) -> String {
    format!("{count} customer{}", if count == 1 { "" } else { "s" })
}

/// The money at stake if the starting credit is raised: existing customers get the difference too.
fn raised_starting_credit(cohorts: &Cohorts<'_>, old: &Policy, new: &Policy) -> Option<MoneyState> {
    let plans =
        [old, new].into_iter().flat_map(|policy| &policy.plans).flat_map(|plans| plans.amounts.keys());
    let mut plans = plans.map(|plan| Some(Arc::clone(plan))).chain([Plan::None]);
    plans.find(|plan| starting_credit(old, plan) < starting_credit(new, plan))?;
    // A customer gets the difference once for each of its buckets.
    let (before, customer_map) =
        (Balances { of: BTreeMap::new(), are_exact: old.matches.len() == 1 }, &cohorts.snapshot.customer_map);
    let sample = cohorts.sample(&[old, new], TopUps::CancelOut);
    let raises = |id| {
        quota_of(&customer_map.base_limit(new, id))
            .saturating_sub(quota_of(&customer_map.base_limit(old, id)))
    };
    before.money_item_if_nonzero(old, MoneyState::GIVEN_AWAY, sample.amounts(raises), |sum, customers| {
        format!(
            "has a higher starting credit: this gives away {sum} to {customers} who are registered already"
        )
    })
}

/// The money at stake if no quota names this credit in `then` any more, so that the credit is charged for
/// every request.
fn credit_without_quota(
    cohorts: &Cohorts<'_>,
    credit: &Policy,
    (before, next): (&[Arc<Policy>], &[Arc<Policy>]),
) -> Option<MoneyState> {
    let names_it = |quota: &&Arc<Policy>| quota.then.as_ref() == Some(&credit.name);
    let quota = before.iter().find(names_it).filter(|_| !next.iter().any(|quota| names_it(&quota)))?;
    let sample = cohorts.sample(&[credit], TopUps::Count);
    let (balances, quota) = (cohorts.balances(&sample, credit), &quota.name);
    let left = balances.amounts(&sample, |_, balance| balance.left);
    Some(balances.sum(credit, MoneyState::DOUBLED, left, |sum, customers| {
        format!(
            "no longer follows `{quota}`, so it is charged for every request, also for those within the plan: \
             that spends {sum} of credit of {customers}, and denies all who have none; keep `then`"
        )
    }))
}

impl CustomerSnapshot {
    pub(super) fn of(admin: &Admin) -> Self {
        let (core, pool) = (admin.core(), admin.raft().pool());
        let (now, pool) = (core.time().now().unwrap_or_else(quorate_clock::wall), pool.read());
        let (customer_map, usage) = (pool.customers().clone(), pool.usage().clone());
        Self { customer_map, usage, redaction: core.redaction().clone(), now }
    }

    /// The balances that these `buckets` have under the limits of a `policy`.
    fn balances_in(&self, buckets: &RunningBuckets, policy: &Policy) -> Balances {
        let mut of = BTreeMap::<_, CustomerBalance>::new();
        for (&bucket, &used) in &buckets.used {
            let id = CustomerId::in_bucket(bucket);
            let left =
                self.customer_map.limit(policy, bucket).as_ref().map_or(0, quota_of).saturating_sub(used);
            let sum = of.entry(id).or_default();
            *sum = CustomerBalance {
                left: sum.left.saturating_add(left),
                used: sum.used.saturating_add(used),
                bought: sum.bought.saturating_add(self.customer_map.adjustment(bucket).added.min(left)),
                base: sum.base.saturating_add(quota_of(&self.customer_map.base_limit(policy, id))),
            };
        }
        Balances { of, are_exact: buckets.are_exact }
    }
}

impl Cohorts<'_> {
    fn balances(&self, sample: &CohortSample, policy: &Policy) -> Balances {
        self.snapshot.balances_in(&self.buckets(sample, policy), policy)
    }

    /// The tokens used in the current window, for the policy's buckets of the customers in the `sample`, and
    /// for all its buckets that have a usage row.
    fn buckets(&self, sample: &CohortSample, policy: &Policy) -> RunningBuckets {
        let CustomerSnapshot { customer_map, usage, redaction, now } = self.snapshot;
        let running = |id: CustomerId| customer_map.window_at(policy, id.mark(BucketId::default()), *now);
        let bucket_of = |id: CustomerId| {
            let name = only_bucket(redaction, policy, (&customer_map.get(id)?.name, id))?;
            policy.window_bucket(name, running(id)?.start)
        };
        let unused = sample.customers.keys().filter_map(|id| Some((bucket_of(*id)?, 0)));
        let mut used = BTreeMap::from_iter(unused);
        for row in self.rows(policy).iter().filter_map(|bucket| usage.row(*bucket)) {
            // Skip usage rows from a time when the policy had other keys or windows.
            let keys = row.values.entries().map(|(key, _)| key);
            if keys.eq(policy.matches.iter().map(|rule| &*rule.key))
                && running(CustomerId::in_bucket(row.bucket)) == Some(row.period.window)
            {
                used.insert(row.bucket, row.used.max(0).unsigned_abs());
            }
        }
        let are_exact = policy.keeps_usage.is_some() && self.examples().all(|id| bucket_of(id).is_some());
        RunningBuckets { used, are_exact }
    }
}

fn quota_of(limit: &Limit) -> u64 {
    if let Some(Amount::Quota(quota)) = limit.amount() { quota } else { 0 }
}

impl Balances {
    fn left(&self, id: CustomerId) -> u64 {
        self.of.get(&id).map_or(0, |balance| balance.left)
    }

    /// Applies `amount` to each balance. Pairs each result with the number of customers that the balance's
    /// owner represents in the `sample`.
    fn amounts(
        &self,
        sample: &CohortSample,
        amount: impl Fn(CustomerId, &CustomerBalance) -> u64,
    ) -> impl Iterator<Item = (u64, u64)> {
        self.of.iter().map(move |(id, balance)| (amount(*id, balance), sample.count(*id)))
    }

    /// Like [`Self::sum`], but `None` if the sum is 0.
    fn money_item_if_nonzero(
        &self,
        policy: &Policy,
        effect: &str,
        amounts: impl Iterator<Item = (u64, u64)>,
        describe: impl FnOnce(&str, &str) -> String,
    ) -> Option<MoneyState> {
        Some(self.sum(policy, effect, amounts, describe)).filter(|state| state.amount > 0)
    }

    /// Builds one item of the money at stake from the `amounts`, each paired with the number of customers
    /// that have it. `describe` gets the total and the number of customers, both as text.
    fn sum(
        &self,
        policy: &Policy,
        effect: &str,
        amounts: impl Iterator<Item = (u64, u64)>,
        describe: impl FnOnce(&str, &str) -> String,
    ) -> MoneyState {
        let add = |(sum, all): (u64, u64), (amount, count): (u64, u64)| {
            (sum.saturating_add(amount.saturating_mul(count)), all + count)
        };
        let (amount, customers) = amounts.filter(|(amount, _)| *amount > 0).fold((0, 0), add);
        let sum = format!("{}{}", if self.are_exact { "" } else { "about " }, policy.amount_text(amount));
        let text = format!("`{}` {}", policy.name, describe(&sum, &customers_text(customers)));
        MoneyState {
            policy: policy.name.to_string(),
            effect: effect.to_owned(),
            amount,
            customers,
            exact: self.are_exact,
            text,
        }
    }
}
