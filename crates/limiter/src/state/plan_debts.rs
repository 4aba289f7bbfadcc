//! The debts that reports and settlements have left on quotas with credit behind them, in bounded memory.

use super::counter::Counter;
use crate::lock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::matching::MatchedCharge;
use std::collections::BTreeMap;
use std::sync::Mutex;
use tokio::sync::Notify;

/// The most plans. Further debts stay with their quotas.
const DEBTS_MAX: usize = 100_000;

/// One source of a cost, as its request found it.
#[derive(Clone, Debug)]
pub struct DebtPayer {
    /// Has no cost, and the bucket's name without a window.
    pub matched: MatchedCharge,
    pub bucket: BucketId,
    pub size: Tokens,
    pub counter: Option<Box<Counter>>,
}

#[derive(Clone, Debug)]
pub struct PlanDebt {
    /// The quotas, and then their credit.
    pub payers: Vec<DebtPayer>,
    /// The sum of this daemon's charges that have left a debt, and the largest debt after any of them.
    pub charged: Tokens,
    pub peak: Tokens,
    /// When to look at it, on the daemon's clock.
    pub due: Micros,
}

impl PlanDebt {
    /// The most that credit takes over.
    pub fn tokens(&self) -> Tokens {
        self.charged.min(self.peak)
    }
}

#[derive(Debug, Default)]
pub struct PlanDebts {
    /// By each quota's bucket and size.
    debts: Mutex<BTreeMap<Vec<(BucketId, Tokens)>, PlanDebt>>,
    has_grown: Notify,
}

impl PlanDebts {
    /// Resolves once there is a debt.
    pub async fn any(&self) {
        while lock(&self.debts).is_empty() {
            self.has_grown.notified().await;
        }
    }

    /// Adds a `debt` to the plan's earlier one.
    pub fn add(&self, mut debt: PlanDebt) {
        let quotas = debt.payers.iter().rev().skip(1);
        let (plan, mut debts) = (quotas.map(|quota| (quota.bucket, quota.size)).collect(), lock(&self.debts));
        if let Some(earlier) = debts.remove(&plan) {
            (debt.charged, debt.peak) = (debt.charged + earlier.charged, debt.peak.max(earlier.peak));
        }
        if debts.len() < DEBTS_MAX {
            debts.insert(plan, debt);
            self.has_grown.notify_one();
        } else {
            quorate_logging::warn!(
                "too many quotas are in debt at once, so credit does not take over further debts"
            );
        }
    }

    /// Removes the debts that are due by `now`.
    pub fn take_due(&self, now: Micros) -> Vec<PlanDebt> {
        let mut due = Vec::new();
        lock(&self.debts).retain(|_, debt| {
            due.extend((debt.due <= now).then(|| debt.clone()));
            debt.due > now
        });
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn debt(charged: i64, peak: i64, due: i64) -> PlanDebt {
        PlanDebt { payers: Vec::new(), charged: Tokens(charged), peak: Tokens(peak), due: Micros(due) }
    }

    #[test]
    fn charges_add_up_in_whatever_order_their_answers_come() {
        for peaks in [[200, 500, 800], [800, 200, 500], [500, 800, 200]] {
            let debts = PlanDebts::default();
            peaks.into_iter().zip(1..).for_each(|(peak, due)| debts.add(debt(300, peak, due)));
            assert!(debts.take_due(Micros(2)).is_empty());
            assert_eq!(Vec::from_iter(debts.take_due(Micros(3)).iter().map(PlanDebt::tokens)), [Tokens(800)]);
            assert!(debts.take_due(Micros(3)).is_empty());
        }
    }
}
