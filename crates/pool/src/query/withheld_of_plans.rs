//! Finds, for each plan, the tokens that its customers cannot use of a quota. Such tokens are *withheld*:
//! they count as spent after a data loss or a change, because nobody knows whether they were.

use super::withheld::{RunningLimit, Withholding};
use crate::Pool;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::limit::Amount;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The tokens that a quota withholds from each customer of one plan, in the policy's unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanWithholding {
    pub plan: Arc<str>,
    /// The most that a bucket of the plan's size lacks, lost allotments included.
    pub tokens: Tokens,
    /// The plan's quota, with its overshoot.
    pub whole: Tokens,
}

impl Pool {
    /// For each policy in `all`, by id: the plans whose customers lack tokens at cluster time `now`. Leaves
    /// out prepaid credit, since its balances differ by customer and not by plan. May scan every bucket's
    /// ledger.
    #[must_use]
    pub fn withheld_of_plans(&self, all: &[Withholding], now: Micros) -> BTreeMap<u32, Vec<PlanWithholding>> {
        let customer_policies = all.iter().filter_map(|part| {
            let policy = self.limits.policies.policy(part.id).filter(|policy| !policy.is_prepaid())?;
            Some((part.id, policy, policy.plans.as_ref()?))
        });
        let customer_policies: Vec<_> = customer_policies.collect();
        let lost = self.largest_lost_allotments(customer_policies.iter().map(|(id, ..)| *id), now);
        let of_policies = customer_policies.into_iter().map(|(id, policy, plans)| {
            let of_plans = plans.amounts.iter().filter_map(|(plan, amount)| {
                let Amount::Quota(quota) = *amount else { return None };
                let running = RunningLimit::of(self, id, &policy.limit.resized(*amount, policy.mode)?, now)?;
                let of_all = running.withholding().map_or(Tokens::ZERO, |part| part.tokens);
                let allotted = lost.get(&id).and_then(|sizes| sizes.get(&quota)).copied().unwrap_or_default();
                let (tokens, whole) = (of_all + allotted, running.whole());
                let found = PlanWithholding { plan: Arc::clone(plan), tokens: tokens.min(whole), whole };
                found.tokens.is_positive().then_some(found)
            });
            (id, of_plans.collect())
        });
        of_policies.collect()
    }

    /// The most allotted tokens that any running window has lost with a store's data, by policy id and by the
    /// size of the bucket's quota.
    fn largest_lost_allotments(
        &self,
        policies: impl Iterator<Item = u32>,
        now: Micros,
    ) -> BTreeMap<u32, BTreeMap<u64, Tokens>> {
        let with_loss = policies.filter(|id| self.ledgers.lost.has_any(*id, now));
        let mut all: BTreeMap<u32, BTreeMap<u64, Tokens>> =
            with_loss.map(|id| (id, BTreeMap::new())).collect();
        if all.is_empty() {
            return all;
        }
        for (bucket, ledger) in self.ledgers.buckets.iter() {
            let lost: Tokens = ledger.records.iter().filter_map(|record| Some(record.lost()?.burst)).sum();
            if lost.is_positive()
                && self.ledgers.window(*bucket).is_some_and(|window| now < window.end)
                && let Some(sizes) = all.get_mut(&ledger.policy)
                && let Some(policy) = self.limits.policies.policy(ledger.policy)
                && let Some(Amount::Quota(quota)) = self.limits.limit(policy, *bucket).amount()
            {
                let most = sizes.entry(quota).or_default();
                *most = lost.max(*most);
            }
        }
        all
    }
}
