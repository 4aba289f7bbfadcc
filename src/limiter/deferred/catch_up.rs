//! Reports the backlog to the store.

use super::backlog::Report;
use super::cost::DeferredCost;
use super::update;
use crate::clock;
use crate::limiter::active::ActivePolicies;
use crate::limiter::charge::PendingCharge;
use crate::limiter::shared::Core;
use crate::limiter::{lost_receipts, store_call, take};
use crate::quota::amount::{Micros, Tokens};
use crate::store::{ReceiptAction, ReceiptId, ReceiptOutcome, ReceiptStep, Store, StoreError, Take};
use futures::future::join_all;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// The most reports in flight.
const ROUND_MAX: usize = 64;
/// The pause after a round in which nothing was done.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// How long a settlement waits for its estimate, which may be in another daemon's backlog.
const ESTIMATE_WITHIN: Micros = Micros::seconds(3);

/// Runs until it is dropped.
pub(in crate::limiter) async fn run(core: &Core, store: &impl Store) -> Infallible {
    loop {
        core.deferred().has_grown.notified().await;
        while update(core, |backlog| backlog.len()) > 0 {
            if round(core, store).await {
                tokio::task::yield_now().await;
            } else {
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
    }
}

/// Sends some reports, and returns whether any is done.
pub(super) async fn round(core: &Core, store: &impl Store) -> bool {
    let reports = update(core, |backlog| backlog.lend(ROUND_MAX, core.receipt_limits()));
    core.deferred().recovery.note_backlog(store);
    let sent = reports.into_iter().map(|mut report| async move {
        let is_done = deliver(core, store, &mut report).await == Ok(true);
        update(core, |backlog| if is_done { backlog.done(&report) } else { backlog.again(report) });
        is_done
    });
    join_all(sent).await.contains(&true)
}

/// Returns whether the report is done.
async fn deliver(core: &Core, store: &impl Store, report: &mut Report) -> Result<bool, StoreError> {
    if send(core, store, &report.costs, report.step).await? != Some(ReceiptOutcome::Absent) {
        return Ok(true);
    }
    let now = clock::now();
    if now < *report.absent_since.get_or_insert(now) + ESTIMATE_WITHIN {
        return Ok(false);
    }
    // The receipt was lost with the store's data. One under a related id lets the difference count once.
    let id = ReceiptId(report.step.id.0.map(|byte| !byte));
    let step = ReceiptStep { id, action: ReceiptAction::Issue, ..report.step };
    let mut costs = report.costs.clone();
    if refund_lost_usage(core, store, report).await? {
        costs.iter_mut().for_each(DeferredCost::keep_refund_out_of_usage);
    }
    send(core, store, &costs, step).await.map(|_| true)
}

/// Returns whether a settlement's refunds have left the usage that lost data had counted.
async fn refund_lost_usage(core: &Core, store: &impl Store, report: &Report) -> Result<bool, StoreError> {
    let active = core.active();
    let charges = as_charges(core, &active, &report.costs)?;
    let settled = lost_receipts::settle(core, store, &charges, report.step).await;
    Ok(settled.map_err(|_| StoreError::Unavailable)?.is_some())
}

fn as_charges<'a>(
    core: &Core,
    active: &'a ActivePolicies,
    costs: &[DeferredCost],
) -> Result<Vec<PendingCharge<'a>>, StoreError> {
    let (now, mut charges) = (clock::now(), Vec::with_capacity(costs.len()));
    for cost in costs {
        charges.extend(cost.as_report(core, active, now).ok_or(StoreError::Unavailable)?);
    }
    Ok(charges)
}

async fn send(
    core: &Core,
    store: &impl Store,
    costs: &[DeferredCost],
    step: ReceiptStep,
) -> Result<Option<ReceiptOutcome>, StoreError> {
    let active = core.active();
    if !active.is_known() || active.awaits_store {
        return Err(StoreError::Unavailable);
    }
    let mut charges = as_charges(core, &active, costs)?;
    for pending in &mut charges {
        spare_debt(core, store, pending).await?;
        pending.receipt = Some(Arc::new(step));
    }
    let taken = if charges.is_empty() {
        let (receipt, edition) = (Some(Box::new(step)), active.overrides.edition);
        store.take(Take { receipt, edition, ..Take::default() }).await
    } else {
        take::from_store(core, store, &mut charges).await
    };
    Ok(taken?.receipt)
}

/// Lowers the cost on a limit that refills to what it has. A store that has lost its data presumes the rest
/// spent already, and a debt would deny the tenant for it a second time.
async fn spare_debt(
    core: &Core,
    store: &impl Store,
    pending: &mut PendingCharge<'_>,
) -> Result<(), StoreError> {
    if pending.window().is_some() || !pending.is_limited() || !pending.charge.cost.is_positive() {
        return Ok(());
    }
    let read = store.take(store_call::build(std::iter::once(&*pending)).as_reading()).await?;
    core.pool().await_levels(std::slice::from_ref(pending)).await;
    let stored: Tokens = read.outcomes.iter().map(|outcome| outcome.level()).sum();
    let in_pool = if pending.is_pooled() { take::obtainable(core, pending) } else { Tokens::ZERO };
    pending.charge.cost = pending.charge.cost.min((stored + in_pool).or_zero());
    Ok(())
}
