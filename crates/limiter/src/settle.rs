//! Settles a request: replaces its estimated cost with the actual one, by charging or refunding the
//! difference.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. A *receipt*
//! is the store's record of a request id, by which it recognizes a retry or a settlement. An *open estimate*
//! is a charge that counts against its limits, but is not billed until it is settled. A *plan* is the quotas
//! whose `then` names one prepaid credit, which pays once they are used up.

use super::charge::{ChargeKind, ChargeRule, LineCharge};
use super::fallback::lost_receipts::{self, SettlementOrigin};
use super::fallback::{alone, debts, deferred, store_down};
use super::open_estimates;
use super::order::{EstimateStep, Order, OrderStep};
use super::policy::active::ActivePolicies;
use super::receipt::{
    ActualCosts, Estimate, EstimateRole, Receipt, SettleError, Settlement, digest, paid_by_plan_and_credit,
    shares_cost,
};
use super::state::Core;
use super::state::backlog::Deferral;
use super::state::new_buckets::Caller;
use super::steps::past;
use super::steps::{answer, matching, screen, sources, usage};
use super::{attempt, credit, look, redivide, settle_lost};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::matching::{ChargeLimit, MatchedCharge};
use quorate_quota::usage::{PaidQuotaWindow, Payer};
use quorate_quota::verdict::Verdict;
use quorate_store::{
    FoundReceipt, ReceiptAction, ReceiptOutcome, ReceiptRetention, ReceiptStep, Store, StoreError,
};
use std::sync::Arc;

/// A margin that is added to a refund's age, since a region's daemons agree on cluster time only to within
/// this. Erring old is safe: the refund then frees slots of a sliding limit that were about to free anyway.
const AGE_MARGIN: Micros = Micros::millis(100);

/// An open estimate is settled in the store only if its receipt has at least this long to live. That proves
/// that the estimate has not lapsed.
const RECEIPT_MARGIN: Micros = Micros::seconds(5);

/// Settles the encoded `receipt` at its `actual` costs.
pub async fn settle<S: Store>(
    core: &Core,
    store: &S,
    caller: Caller,
    receipt: &str,
    actual: ActualCosts<'_>,
) -> Result<Settlement, SettleError> {
    let receipt = Receipt::read(core, receipt)?;
    if receipt.estimates.is_empty() {
        return Ok(Settlement {
            is_settled: true,
            verdict: Verdict::new(Vec::new(), 1, true),
            ..Settlement::default()
        });
    }
    let active = core.active();
    receipt.check(&active, actual)?;
    let age = open_estimates::age(core, &receipt)?;
    if age.is_some_and(|age| age + RECEIPT_MARGIN >= core.receipt_limits().lifetime) {
        return open_estimates::settle(core, store, &receipt, actual).await;
    }
    let charges = differences(core, &active, &receipt, actual).filter(|_| active.is_open());
    let step = ReceiptStep {
        id: receipt.id,
        home: receipt.home,
        action: ReceiptAction::Settle,
        digest: digest(core, None, actual.cost, Some(actual.costs)),
        windows_at: receipt.windows_at,
        kept: ReceiptRetention::AsUsual,
        limits: core.receipt_limits(),
    };
    let estimate = receipt.is_open.then_some(EstimateStep::Close(None));
    let mut order = Order {
        step: Some(Box::new(OrderStep { receipt: step, estimate })),
        ..Order::of(charges.ok_or(SettleError::Unavailable)?)
    };
    take(core, store, caller, &active, &mut order).await?;
    if receipt.is_open && order.receipt == Some(ReceiptOutcome::Absent) {
        return open_estimates::settle(core, store, &receipt, actual).await;
    }
    if receipt.is_open && order.is_store_down() {
        let reported = Box::new(open_estimates::final_count(&active, &receipt, actual));
        order.step =
            Some(Box::new(OrderStep { receipt: step, estimate: Some(EstimateStep::Close(Some(reported))) }));
    }
    sources::note_debts(core, &order);
    let found = defer_and_record(core, store, &mut order, step).await?;
    let is_settled = matches!(found, Some(ReceiptOutcome::Applied | ReceiptOutcome::Found(_)));
    if order.receipt == Some(ReceiptOutcome::Applied) && redivide::has_dropped_refund(&order) {
        Box::pin(redivide::pass_refunds_on(core, store, &mut order)).await;
    }
    if order.receipt == Some(ReceiptOutcome::Applied) && order.is_answered() {
        redivide::pass_refunds_to_credit(core, store, &mut order).await;
    }
    if let Some(age) = age.filter(|_| found == Some(ReceiptOutcome::Applied)) {
        core.estimates().add(receipt.estimates.iter().map(|of| (of.name, -of.cost)), age);
    }
    let mut views = Vec::new();
    if order.lines.iter().any(|line| look::needs_full_view(core, line)) {
        views = look::views_of(core, &order);
        look::refresh_stale_views(core, &order, &mut views, None).await;
        if alone::has_debts(&order) {
            alone::allow_debts(core, &mut order, &views);
        }
        debts::await_repayment(core, &order, &views, None).await;
    }
    let limits = answer::limits(core, &order, &views).into_iter().zip(&order.lines);
    let mut limits: Vec<_> = limits.filter(|(_, line)| line.is_limited()).map(|(limit, _)| limit).collect();
    if found != Some(ReceiptOutcome::Applied) && order.is_skipped() {
        limits.iter_mut().flat_map(|limit| &mut limit.payment).for_each(|payment| payment.paid = 0);
    }
    let unknown_costs = receipt.unknown_costs(&active, actual.costs);
    core.metrics().unknown_costs(unknown_costs.len());
    Ok(Settlement { is_settled, verdict: Verdict::new(limits, 1, true), unknown_costs })
}

/// Sends a settlement's order to the store. The receipt is settled even if no limit is left to charge.
async fn take<S: Store>(
    core: &Core,
    store: &S,
    caller: Caller,
    active: &ActivePolicies,
    order: &mut Order<'_>,
) -> Result<(), SettleError> {
    if !order.has_limits() {
        if let Err(error) = attempt::without_limits(core, store, active, order).await {
            store_down::forget_answer(order, error);
        }
    } else if let Err(error) = divide_additions(core, store, order).await {
        Box::pin(store_down::decide(core, order, error)).await;
    } else if let Err(error) = screen::buckets(core, store, caller, active, order).await {
        store_down::forget_answer(order, error);
    } else if order.lines.iter().any(|line| matches!(line.kind, ChargeKind::Refused(_))) {
        return Err(SettleError::Unavailable);
    } else if let Err(error) = attempt::first(core, store, order, None).await {
        Box::pin(store_down::decide(core, order, error)).await;
    }
    Ok(())
}

/// Divides the amount by which the actual cost exceeds the estimate: the plan pays as much as it can, and
/// credit the rest.
async fn divide_additions(core: &Core, store: &impl Store, order: &mut Order<'_>) -> Result<(), StoreError> {
    for payers in order.with_credit() {
        if order.lines[payers.credit].whole_cost().is_positive() {
            Box::pin(credit::divide_by_reading(core, store, order, payers)).await?;
            // If the estimate was admitted during a store outage and credit paid none of it, the credit has
            // no usage count yet. Give it a label, so that this charge can start one.
            let credit = &mut order.lines[payers.credit];
            let mut labelled = LineCharge::clone(credit);
            usage::label_if_unlabelled(&mut labelled);
            *credit = credit.with(labelled);
        }
    }
    Ok(())
}

/// Queues the settlement for later if the store cannot take it, and records it in the metrics. Returns the
/// outcome for its receipt, in the store or in that queue.
async fn defer_and_record(
    core: &Core,
    store: &impl Store,
    order: &mut Order<'_>,
    step: ReceiptStep,
) -> Result<Option<ReceiptOutcome>, SettleError> {
    let found = match deferred::settle(core, store, order, step) {
        Deferral::Remembered(found) => Some(found),
        _ if order.is_store_down() => return Err(SettleError::Unavailable),
        _ if order.receipt == Some(ReceiptOutcome::Absent)
            && lost_receipts::is_receipt_loss_likely(core, store) =>
        {
            Box::pin(without_receipt(core, store, order, step)).await?
        }
        _ => order.receipt,
    };
    match found {
        Some(ReceiptOutcome::Applied) => {
            // A deferred settlement is recorded by the backlog, once the store has it.
            if order.receipt == found && order.lines.iter().any(|line| line.counted_window().is_some()) {
                core.settled().note(&step);
            }
            for line in &order.lines {
                line.policy.metrics.reported(line.shown_cost());
                if line.is_limited() && line.cost() < Tokens::ZERO {
                    core.meter().refund(line.policy.id, &line.matched.bucket, -line.shown_cost());
                }
            }
            Ok(found)
        }
        Some(ReceiptOutcome::Found(FoundReceipt { is_same: false, .. })) => Err(SettleError::OtherCosts),
        _ => Ok(found),
    }
}

/// Settles a request whose receipt the store has lost, and reads the resulting levels. `None` if there is
/// nothing to correct.
async fn without_receipt(
    core: &Core,
    store: &impl Store,
    order: &mut Order<'_>,
    step: ReceiptStep,
) -> Result<Option<ReceiptOutcome>, SettleError> {
    let settled = settle_lost::settle(core, store, (&order.lines, step), SettlementOrigin::Caller).await;
    let outcome = lost_receipts::no_room_as_applied(settled.map_err(|_| SettleError::Unavailable)?);
    if outcome == Some(ReceiptOutcome::Applied) {
        // The store still lacks the receipt, so this call only reads. Without it, the answer would show the
        // levels from before the settlement.
        if order.has_limits() {
            let _ = attempt::first(core, store, order, None).await;
        }
        order.receipt = outcome;
    }
    Ok(outcome)
}

/// One charge for each estimate of the `receipt`: the `actual` cost less the estimate. `None` while cluster
/// time is unknown, or earlier than the receipt's windows.
fn differences<'a>(
    core: &Core,
    active: &'a ActivePolicies,
    receipt: &Receipt,
    actual: ActualCosts<'_>,
) -> Option<Vec<LineCharge<'a>>> {
    let mut charges = Vec::<LineCharge<'a>>::with_capacity(receipt.estimates.len());
    for shared in receipt.estimates.chunk_by(shares_cost) {
        let (first, mut quotas) = (charges.len(), Vec::new());
        for estimate in shared {
            let Some(matched) = difference(active, (estimate, shared), actual) else { continue };
            let mut charge =
                LineCharge { rule: ChargeRule::Reported, ..matching::resolve(core, active, matched)? };
            if !charge.is_limited() && !charge.is_meter() {
                continue;
            }
            let ended = move_to_estimate(core, active, &mut charge, (receipt, estimate))?;
            if let EstimateRole::Quota { size } = estimate.role {
                let found = ended.or_else(|| sources::paid_for(&charge));
                quotas.push((found, size));
            }
            if estimate.role == EstimateRole::Credit
                && !join_credit(core, (&mut charges[first..], &quotas), &mut charge)
            {
                continue;
            }
            charges.push(charge);
        }
    }
    Some(charges)
}

/// Moves a `charge` to the window in which its `estimate` was charged. The inner `Option` describes the quota
/// in that window, if the window has ended. The outer one is `None` in the same cases as for [`differences`].
fn move_to_estimate(
    core: &Core,
    active: &ActivePolicies,
    charge: &mut LineCharge<'_>,
    (receipt, estimate): (&Receipt, &Estimate),
) -> Option<Option<PaidQuotaWindow>> {
    let (at, mut ended) = (estimate.window_start.unwrap_or(receipt.windows_at), None);
    match charge.counted_window() {
        Some(window) if window.end <= at => return None,
        Some(window) if window.start > at => {
            let (window, bucket) = past::window_at(active, charge, at)?;
            if let EstimateRole::Quota { size } = estimate.role {
                let policy = Arc::clone(&charge.policy.policy.name);
                ended = Some(PaidQuotaWindow { payer: Payer { policy, bucket }, window, size });
            }
            past::move_to(charge, (window, bucket), core.time().now()?);
        }
        _ => {}
    }
    if estimate.is_only_counted {
        charge.kind = ChargeKind::Unlimited;
    }
    if let Some(now) = core.time().now().filter(|_| receipt.windows_at.is_positive()) {
        set_refund_age(charge, now - receipt.windows_at);
    }
    Some(ended)
}

/// Links the charge of a `credit` to the charges of its `quotas`. `found` has each quota's window, and the
/// quota's size according to the receipt. Returns whether the credit has a part in the settlement.
fn join_credit<'a>(
    core: &Core,
    (quotas, found): (&mut [LineCharge<'a>], &[(Option<PaidQuotaWindow>, i64)]),
    credit: &mut LineCharge<'a>,
) -> bool {
    if credit.cost() != Tokens::ZERO {
        let as_estimated =
            found.iter().map(|(quota, size)| Some(PaidQuotaWindow { size: *size, ..quota.clone()? }));
        credit.advance =
            sources::advance(quotas.iter().zip(as_estimated), credit, core.receipt_limits().lifetime);
    }
    if credit.window().is_none() || quotas.iter().all(|quota| quota.window().is_none()) {
        return credit.cost() != Tokens::ZERO;
    }
    sources::join(quotas, credit, None);
    for (quota, (found, _)) in quotas.iter_mut().zip(found).filter(|(quota, _)| quota.window().is_none()) {
        quota.portion.iter_mut().for_each(|portion| portion.ended = found.clone().map(Box::new));
    }
    true
}

/// The difference to charge for an `estimate`. `shared` lists the estimates of the quotas and credit that
/// paid one cost together. `None` if the estimate's policy is gone, or has become a concurrency limit.
fn difference(
    active: &ActivePolicies,
    (estimate, shared): (&Estimate, &[Estimate]),
    actual: ActualCosts<'_>,
) -> Option<MatchedCharge> {
    let policy = &active.policy(estimate.policy).filter(|policy| policy.policy.permits().is_none())?.policy;
    let ([in_plan, in_credit], cost) = (paid_by_plan_and_credit(shared), actual.of(policy, estimate));
    let added = cost.map_or(0, |cost| cost.saturating_sub(in_plan).saturating_sub(in_credit));
    // Credit was the last to pay, so it is the first to get tokens back.
    let of_credit = if in_credit > 0 { added.max(-in_credit) } else { 0 };
    let cost = policy.scale.tokens(if estimate.role == EstimateRole::Credit {
        of_credit
    } else {
        added - of_credit
    });
    Some(MatchedCharge {
        limit: ChargeLimit::Policy(estimate.policy),
        bucket: estimate.name,
        cost,
        descriptor: 0,
    })
}

/// Makes a refund to a sliding limit free the slots of its own request, which came `age` ago.
fn set_refund_age(charge: &mut LineCharge<'_>, age: Micros) {
    let Some(slide) = charge.shape().slide().filter(|_| charge.slides() && charge.cost() < Tokens::ZERO)
    else {
        return;
    };
    charge.refund_age = age + AGE_MARGIN;
    if charge.refund_age >= slide.span {
        charge.matched.cost = Tokens::ZERO;
    }
}
