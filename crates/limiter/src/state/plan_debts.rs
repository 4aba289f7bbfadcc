//! Records, in bounded memory, the debts that unconditional charges have left on quotas with `then`. Their
//! prepaid credit may have to pay those debts.
//!
//! A *plan* is the quotas whose `then` names one prepaid credit, which pays once they are used up. The
//! *store* is the region's Redis, or its in-memory substitute.
//!
//! The region's Raft node saves these types on its disk, so they are a stored format.

use crate::lock;
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Scale, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use quorate_quota::matching::MatchedCharge;
use quorate_quota::usage::PaidQuotaWindow;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use tokio::sync::Notify;

/// The most plans with a recorded debt. Further debts stay with their quotas.
const DEBTS_MAX: usize = 100_000;
/// A lease that can pay a debt has normally come after this time.
const LEASED_WITHIN: Micros = Micros::seconds(1);

/// One quota or credit of a plan, as it was when the request was charged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DebtPayer {
    /// The matched charge, with a cost of zero and the bucket's id without a window.
    pub matched: MatchedCharge,
    /// The bucket, window and size that the quota or credit had.
    pub found: PaidQuotaWindow,
    /// The tokens that operators' resets and corrections had added to the window.
    pub corrected: Tokens,
    pub scale: Scale,
    /// The encoded label of the payer's usage count.
    pub label: Vec<u8>,
}

/// A plan (the quotas that name one credit) that has been charged unconditionally.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChargedPlan {
    /// The quotas, and then their credit.
    pub payers: Vec<DebtPayer>,
    /// The cluster time until which a settlement may still refund the charge. Zero for an open estimate, or
    /// if the request has no receipt to settle.
    pub refundable_until: Micros,
}

impl ChargedPlan {
    /// An id for the plan, derived from its quotas' buckets in their windows and from their sizes.
    pub fn id(&self) -> BucketId {
        let (mut id, mut hasher) = (BucketId::default(), blake3::Hasher::new());
        for PaidQuotaWindow { payer, size, .. } in self.quotas().iter().map(|quota| &quota.found) {
            hasher.update(&payer.bucket.0).update(&size.to_le_bytes());
        }
        hasher.finalize_xof().fill(&mut id.0);
        id
    }

    pub fn quotas(&self) -> &[DebtPayer] {
        self.payers.split_last().map_or(&[], |(_, quotas)| quotas)
    }

    pub fn customer(&self) -> Option<CustomerId> {
        self.payers.last().map(|credit| CustomerId::in_bucket(credit.matched.bucket))
    }

    /// The cluster time at which the first of the quotas' windows ends.
    pub fn end(&self) -> Micros {
        self.quotas().iter().map(|quota| quota.found.window.end).min().unwrap_or(Micros::MAX)
    }

    pub fn bytes(&self) -> usize {
        self.payers.iter().map(|payer| size_of::<DebtPayer>() + payer.label.len()).sum()
    }

    /// Merges in a further charge of the plan with the same [id](Self::id).
    pub fn join(&mut self, other: &Self) {
        self.refundable_until = self.refundable_until.max(other.refundable_until);
        for (own, other) in self.payers.iter_mut().zip(&other.payers) {
            own.corrected = own.corrected.max(other.corrected);
        }
    }
}

/// The debt that unconditional charges may have left on one plan.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PlanDebt {
    pub plan: ChargedPlan,
    /// The sum of this daemon's charges that may have left a debt. `peak` is the largest debt after any of
    /// them.
    pub charged: Tokens,
    pub peak: Tokens,
    /// Whether some of the charges were admitted while the store was down.
    pub is_deferred: bool,
    /// When the store got the last of the charges, on the daemon's clock. `due` is when to examine the debt.
    #[serde(skip)]
    pub charged_at: Micros,
    #[serde(skip)]
    due: Micros,
}

impl PlanDebt {
    /// The debt left by a charge whose answer from the store showed the quota `peak` tokens below zero.
    pub fn seen(plan: ChargedPlan, charged: Tokens, peak: Tokens) -> Self {
        Self { plan, charged, peak, is_deferred: false, charged_at: clock::now(), due: Micros::ZERO }
    }

    /// The possible debt of a charge that was admitted during an outage and sent to the store later. Its peak
    /// is unknown.
    pub fn deferred(plan: ChargedPlan, charged: Tokens) -> Self {
        Self { is_deferred: true, ..Self::seen(plan, charged, Tokens::MAX) }
    }

    /// The most tokens of this debt that credit may take over.
    pub fn tokens(&self) -> Tokens {
        self.charged.min(self.peak)
    }

    /// This debt, reduced to `tokens`.
    pub fn reduced_to(&self, tokens: Tokens) -> Self {
        Self { charged: tokens, peak: tokens, ..self.clone() }
    }
}

/// The plans' debts that wait to be examined.
#[derive(Debug, Default)]
pub struct PlanDebts {
    state: Mutex<PlanDebtsState>,
    has_grown: Notify,
}

#[derive(Debug, Default)]
struct PlanDebtsState {
    /// The debts that wait to be examined, by their plan's id.
    waiting: BTreeMap<BucketId, PlanDebt>,
    /// The ids in `waiting`, ordered by the [ends](ChargedPlan::end) of their plans.
    ends: BTreeSet<(Micros, BucketId)>,
    /// The earliest end of a window among the debts that are being moved to credit.
    first_end_in_pass: Option<Micros>,
}

impl PlanDebts {
    /// Resolves once there is a debt.
    pub async fn any(&self) {
        while lock(&self.state).waiting.is_empty() {
            self.has_grown.notified().await;
        }
    }

    /// The first end of a window that has a debt.
    pub fn first_end(&self) -> Option<Micros> {
        let state = lock(&self.state);
        state.ends.first().map(|(end, _)| *end).into_iter().chain(state.first_end_in_pass).min()
    }

    /// Records a `debt`, merged with any earlier debt of the same plan. It is examined after `LEASED_WITHIN`,
    /// so that a lease can pay it first.
    pub fn add(&self, mut debt: PlanDebt) {
        let id = debt.plan.id();
        let PlanDebtsState { waiting: debts, ends, .. } = &mut *lock(&self.state);
        debt.due = clock::now() + LEASED_WITHIN;
        if let Some(earlier) = debts.remove(&id) {
            ends.remove(&(earlier.plan.end(), id));
            debt.plan.join(&earlier.plan);
            (debt.charged, debt.peak) = (debt.charged + earlier.charged, debt.peak.max(earlier.peak));
            debt.is_deferred |= earlier.is_deferred;
            debt.charged_at = debt.charged_at.max(earlier.charged_at);
        }
        if debts.len() < DEBTS_MAX {
            ends.insert((debt.plan.end(), id));
            debts.insert(id, debt);
            self.has_grown.notify_one();
        } else {
            quorate_logging::warn!(
                "too many quotas are in debt at once, so credit does not take over further debts"
            );
        }
    }

    /// Sets the `charged_at` time of all waiting debts to `now`.
    pub fn set_charged_at(&self, now: Micros) {
        lock(&self.state).waiting.values_mut().for_each(|debt| debt.charged_at = now);
    }

    /// Removes the debts that are due by `now`. They count for [`Self::first_end`] until [`Self::end_pass`].
    pub fn take_due(&self, now: Micros) -> Vec<PlanDebt> {
        let PlanDebtsState { waiting, ends, first_end_in_pass } = &mut *lock(&self.state);
        let mut due = Vec::new();
        waiting.retain(|id, debt| {
            if debt.due <= now {
                ends.remove(&(debt.plan.end(), *id));
                due.push(debt.clone());
            }
            debt.due > now
        });
        *first_end_in_pass = due.iter().map(|debt| debt.plan.end()).min();
        due
    }

    /// Ends the pass that `take_due` began. Call this once the remainders of its debts have been added again.
    pub fn end_pass(&self) {
        lock(&self.state).first_end_in_pass = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn charges_add_up_in_whatever_order_their_answers_come() {
        for peaks in [[200, 500, 800], [800, 200, 500], [500, 800, 200]] {
            let debts = PlanDebts::default();
            for peak in peaks {
                debts.add(PlanDebt::seen(ChargedPlan::default(), Tokens(300), Tokens(peak)));
            }
            assert!(debts.take_due(clock::now()).is_empty());
            let due = debts.take_due(clock::now() + LEASED_WITHIN);
            assert_eq!(Vec::from_iter(due.iter().map(PlanDebt::tokens)), [Tokens(800)]);
            assert!(debts.first_end().is_some());
            debts.end_pass();
            assert!(debts.first_end().is_none());
        }
    }
}
