//! Receipts as callers hold them, and settling: replacing a request's estimate with what it really cost.
//!
//! A receipt lists the charges. The store knows only its id, and lets it settle once. A checksum ties the
//! charges to the id. It needs no signature: a forged one could do no more than a report.

use super::active::ActivePolicies;
use super::calls::{Costs, cost_of, digest, short_hash, to_bytes};
use super::charge::{PendingCharge, Usage};
use super::deferred::{self, Deferral};
use super::new_buckets::Caller;
use super::shared::Core;
use super::slots;
use super::take::TakeOutcome;
use super::usage::{self, Counter};
use super::{answer, lost_receipts, matching, screen, take};
use crate::quota::amount::Micros;
use crate::quota::bucket::BucketId;
use crate::quota::matching::{CHARGES_MAX, ChargeLimit, Matched, MatchedCharge};
use crate::quota::policy::RegionName;
use crate::quota::verdict::Verdict;
use crate::store::{FoundReceipt, ReceiptAction, ReceiptId, ReceiptOutcome, ReceiptStep, Store, Take};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The first byte of an encoded receipt.
const VERSION: u8 = 1;
/// The checksum travels as a first estimate under this id, which no policy has.
const CHECKSUM_POLICY: u32 = u32::MAX - 1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Receipt {
    pub(super) id: ReceiptId,
    pub(super) region: RegionName,
    /// See [`ReceiptStep::windows_at`].
    pub(super) windows_at: Micros,
    pub(super) estimates: Vec<Estimate>,
}

/// What a request was charged at one limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Estimate {
    pub(super) policy: u32,
    /// The bucket's id without a window.
    pub(super) name: BucketId,
    /// In whole tokens.
    pub(super) cost: i64,
    /// It came from the request's named costs, so its plain cost does not replace it.
    pub(super) is_named: bool,
    /// It did not fit a shadow policy, so only the usage has it.
    pub(super) is_only_counted: bool,
}

/// What a request really cost. An estimate stays unless this replaces it.
#[derive(Clone, Copy, Debug)]
pub struct ActualCosts<'a> {
    pub cost: Option<i64>,
    pub costs: Costs<'a>,
}

/// The result of settling a receipt.
#[derive(Clone, Debug, Default)]
pub struct Settlement {
    /// False if the store has forgotten the receipt. Its estimate then stays.
    pub is_settled: bool,
    /// As for a report. It leaves out the limits of which only the usage has changed.
    pub verdict: Verdict,
    /// The names in [`ActualCosts::costs`] that no policy of the receipt charges.
    pub unknown_costs: Vec<String>,
}

/// Why a receipt was not settled.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettleError {
    #[error("is no receipt; send it as the check's answer had it")]
    Malformed,
    #[error("the receipt is one of region `{region}`; send it there")]
    OtherRegion { region: RegionName },
    #[error("the receipt is settled already, with other costs; send the difference to /v1/report")]
    OtherCosts,
    #[error("the region cannot settle the receipt now, or does not know whether it did; send it again")]
    Unavailable,
}

impl Receipt {
    pub(super) fn encode(mut self) -> String {
        if !self.estimates.is_empty() {
            self.estimates.insert(0, self.checksum(&self.estimates));
        }
        URL_SAFE_NO_PAD.encode(to_bytes(&(VERSION, self)))
    }

    fn checksum(&self, estimates: &[Estimate]) -> Estimate {
        let content = to_bytes(&(self.id, &self.region, self.windows_at, estimates));
        let name = BucketId(short_hash(&content));
        Estimate { policy: CHECKSUM_POLICY, name, cost: 0, is_named: false, is_only_counted: false }
    }

    /// Removes the checksum, or returns `None` if it is wrong. A receipt of 0.3.0 has none.
    fn verified(mut self) -> Option<Self> {
        let Some((&first, rest)) = self.estimates.split_first() else { return Some(self) };
        let expected = self.checksum(rest);
        if first.policy != expected.policy && first.name != expected.name {
            return Some(self);
        }
        self.estimates.remove(0);
        (first == expected).then_some(self)
    }

    fn decode(text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let ((version, receipt), rest): ((u8, Self), _) = postcard::take_from_bytes(&bytes).ok()?;
        let receipt = receipt.verified()?;
        (version == VERSION && rest.is_empty() && receipt.estimates.len() <= CHARGES_MAX).then_some(receipt)
    }

    /// The differences to charge. `None` while cluster time is unknown, or before the receipt's windows.
    fn differences<'a>(
        &self,
        core: &Core,
        active: &'a ActivePolicies,
        actual: ActualCosts<'_>,
    ) -> Option<Vec<PendingCharge<'a>>> {
        let difference = |estimate: &Estimate| {
            let policy = &active.policy(estimate.policy)?.policy;
            let named = policy.cost.as_ref().and_then(|name| cost_of(actual.costs, name));
            let cost = named.or(actual.cost.filter(|_| !estimate.is_named)).unwrap_or(estimate.cost);
            let (limit, cost) = (
                ChargeLimit::Policy(estimate.policy),
                policy.scale.tokens(cost.saturating_sub(estimate.cost)),
            );
            policy.permits().is_none().then_some(MatchedCharge {
                limit,
                bucket: estimate.name,
                cost,
                descriptor: 0,
            })
        };
        let matched =
            Matched { charges: self.estimates.iter().filter_map(difference).collect(), ..Matched::default() };
        let mut charges = matching::resolve(active, &matched, core.time())?;
        // A suspension makes checks free of charge, but not their settlement.
        for (pending, difference) in charges.iter_mut().zip(&matched.charges) {
            pending.charge.cost = difference.cost;
        }
        charges.retain(PendingCharge::is_limited);
        if charges.iter().filter_map(PendingCharge::window).any(|window| window.end <= self.windows_at) {
            return None;
        }
        for pending in
            charges.iter_mut().filter(|c| c.window().is_some_and(|window| window.start > self.windows_at))
        {
            // The window has ended, so only its usage changes.
            let window = active.window_at(&pending.policy, pending.name, self.windows_at)?;
            let (bucket, now) =
                (pending.policy.policy.window_bucket(pending.name, window.start)?, core.time().now()?);
            (pending.limit, pending.counter) =
                (None, pending.counter.take().map(|_| Counter::new(bucket, window, now)));
        }
        for pending in &mut charges {
            let is_its =
                |estimate: &Estimate| (estimate.policy, estimate.name) == (pending.policy.id, pending.name);
            if self.estimates.iter().any(|estimate| estimate.is_only_counted && is_its(estimate)) {
                (pending.limit, pending.count) = (None, None);
            }
            (pending.usage, pending.standing) = (Usage::Reported, core.pool().standing(pending));
            if let Some(now) = core.time().now().filter(|_| self.windows_at.is_positive()) {
                slots::date_refund(pending, now - self.windows_at);
            }
        }
        Some(charges)
    }

    fn unknown_costs(&self, active: &ActivePolicies, costs: Costs<'_>) -> Vec<String> {
        let known = || {
            self.estimates
                .iter()
                .filter_map(|estimate| active.policy(estimate.policy)?.policy.cost.as_deref())
        };
        let unknown = costs.iter().filter(|(name, _)| known().all(|known| known != *name));
        unknown.map(|(name, _)| (*name).to_owned()).collect()
    }
}

pub(super) async fn settle<S: Store>(
    core: &Core,
    store: &S,
    caller: Caller,
    receipt: &str,
    actual: ActualCosts<'_>,
) -> Result<Settlement, SettleError> {
    let receipt = Receipt::decode(receipt).ok_or(SettleError::Malformed)?;
    if receipt.region != *core.region() {
        return Err(SettleError::OtherRegion { region: receipt.region });
    }
    if receipt.estimates.is_empty() {
        return Ok(Settlement {
            is_settled: true,
            verdict: Verdict::new(Vec::new(), 1, true),
            ..Settlement::default()
        });
    }
    let active = core.active();
    let charges = receipt.differences(core, &active, actual).filter(|_| active.is_known());
    let mut charges = charges.ok_or(SettleError::Unavailable)?;
    let screening = screen::buckets(core, store, caller, &active, &charges).await;
    if screening.refusal.is_some() {
        return Err(SettleError::Unavailable);
    }
    let step = ReceiptStep {
        id: receipt.id,
        action: ReceiptAction::Settle,
        digest: digest(core, None, actual.cost, Some(actual.costs)),
        windows_at: receipt.windows_at,
        is_brief: false,
        limits: core.receipt_limits(),
    };
    let outcome = match screening.store_error {
        Some(error) => TakeOutcome::StoreDown(error, None),
        None => take_once(core, store, &active, &mut charges, step).await,
    };
    let found = match (deferred::settle(core, store, &charges, &outcome, step), &outcome) {
        (Deferral::Remembered(found), _) => Some(found),
        (_, TakeOutcome::Store(taken))
            if taken.receipt == Some(ReceiptOutcome::Absent) && lost_receipts::are_likely(core, store) =>
        {
            Box::pin(lost_receipts::settle(core, store, &charges, step)).await?
        }
        (_, TakeOutcome::Store(taken)) => taken.receipt,
        _ => return Err(SettleError::Unavailable),
    };
    let is_settled = match found {
        Some(ReceiptOutcome::Applied) => {
            for pending in &charges {
                pending.policy.metrics.reported(pending.shown_cost());
                if pending.is_limited() && pending.charge.cost.0 < 0 {
                    core.meter().refund(pending.policy.id, &pending.charge.bucket, -pending.shown_cost());
                }
            }
            true
        }
        Some(ReceiptOutcome::Found(FoundReceipt { is_same: true, .. })) => true,
        Some(ReceiptOutcome::Found(_)) => return Err(SettleError::OtherCosts),
        _ => false,
    };
    core.pool().read_balances(&mut charges, None).await;
    if let TakeOutcome::Store(taken) = &outcome {
        slots::read_prospects(core, &mut charges, taken).await;
    }
    let mut limits = answer::per_limit(core, &charges, &outcome);
    limits =
        limits.into_iter().zip(&charges).filter(|(_, c)| c.is_limited()).map(|(limit, _)| limit).collect();
    let unknown_costs = receipt.unknown_costs(&active, actual.costs);
    core.metrics().unknown_costs(unknown_costs.len());
    Ok(Settlement { is_settled, verdict: Verdict::new(limits, 1, true), unknown_costs })
}

/// The receipt is settled even if no limit is left to charge.
async fn take_once<S: Store>(
    core: &Core,
    store: &S,
    active: &ActivePolicies,
    charges: &mut [PendingCharge<'_>],
    step: ReceiptStep,
) -> TakeOutcome {
    if !charges.iter().any(PendingCharge::is_limited) {
        let usage = charges.iter().filter_map(usage::charge).collect();
        let alone = Take {
            receipt: Some(Box::new(step)),
            edition: active.overrides.edition,
            usage,
            ..Take::default()
        };
        return store
            .take(alone)
            .await
            .map_or_else(|error| TakeOutcome::StoreDown(error, None), TakeOutcome::Store);
    }
    let step = Arc::new(step);
    charges.iter_mut().for_each(|pending| pending.receipt = Some(Arc::clone(&step)));
    take::tokens(core, store, charges, None).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receipt(n: u8) -> Receipt {
        let estimate = Estimate {
            policy: 3,
            name: BucketId([n; 16]),
            cost: 4_000,
            is_named: true,
            is_only_counted: false,
        };
        Receipt {
            id: ReceiptId([n; 16]),
            region: "eu".into(),
            windows_at: Micros(1 << 50),
            estimates: vec![estimate; 2],
        }
    }

    #[test]
    fn a_damaged_or_joined_receipt_is_refused() {
        let [own, other] = [1, 2].map(|n| URL_SAFE_NO_PAD.decode(receipt(n).encode()).unwrap());
        let decode = |bytes: &[u8]| Receipt::decode(&URL_SAFE_NO_PAD.encode(bytes));
        assert_eq!(decode(&own), Some(receipt(1)));
        for at in 0..own.len() {
            let joined = [&own[..at], &other[at..]].concat();
            assert!(joined == own || joined == other || decode(&joined).is_none(), "joined at {at}");
            for bit in 0..8 {
                let mut flipped = own.clone();
                flipped[at] ^= 1 << bit;
                assert_eq!(decode(&flipped), None, "bit {bit} of byte {at}");
            }
        }
        let without_checksum = postcard::to_stdvec(&(VERSION, receipt(1))).unwrap();
        assert_eq!(decode(&without_checksum), Some(receipt(1)));
    }
}
