//! The first attempt at an order, which decisions, settlements and the backlog share.

use super::charge::LineCharge;
use super::fallback::{alone, debts, overshoot, unsent_permits};
use super::line::Line;
use super::look;
use super::order::{Order, OrderStep};
use super::policy::active::ActivePolicies;
use super::state::Core;
use super::steps::take::Retake;
use super::steps::{demand, store_call, take, usage};
use quorate_quota::amount::Tokens;
use quorate_store::{ChargeOutcome, ReceiptStep, Store, StoreError, Take};
use tokio::time::Instant;

/// Makes the first attempt at an order: sets the terms that are known beforehand, charges the store, and
/// reports the demand to the lease loop. A request that the overdraft admits by the caller's `deadline` is
/// not reported as denied.
///
/// # Errors
/// The store has failed.
pub async fn first<S: Store>(
    core: &Core,
    store: &S,
    order: &mut Order<'_>,
    deadline: Option<Instant>,
) -> Result<(), StoreError> {
    if alone::may_apply(core) {
        // Boxed, because this path is rare and would enlarge every request's future.
        let terms = Box::pin(alone::terms(core, store, order, &[])).await?;
        order.lines.iter_mut().zip(terms).for_each(|(line, terms)| line.terms = terms);
    }
    if core.pool().is_replica() {
        look::await_levels(core, &order.lines).await;
        await_meters(core, store, &order.lines).await;
    }
    if core.unsent_permits().has_any() {
        let buckets = order.lines.iter().filter(|line| line.is_permits()).map(|line| line.bucket()).collect();
        Box::pin(unsent_permits::send_for(core, store, buckets)).await?;
    }
    debts::prepare(core, order);
    // A settlement has no excess, since it refunds only its own estimate.
    if usage::find_lost_usage(core, store, &mut order.lines) && !order.is_settlement() {
        Box::pin(find_excess_refunds(core, store, &mut order.lines)).await?;
    }
    take::first(core, store, order).await?;
    if overshoot::applies(order) {
        Box::pin(overdraw(core, store, order, deadline)).await?;
    }
    if !order.is_skipped() {
        demand::report(core, order);
    }
    Ok(())
}

/// On a replica, refreshes the usage of each meter whose refund may take back usage that lost data had
/// counted. Otherwise a replica never asks for a meter's usage.
async fn await_meters(core: &Core, store: &impl Store, lines: &[Line<'_>]) {
    for line in lines.iter().filter(|line| line.is_meter()) {
        if let Some(bucket) = usage::refunded_after_loss(core, store, line) {
            Box::pin(core.pool().refresh(line.policy.id, bucket, look::BUDGET_AGE_MAX)).await;
        }
    }
}

/// Sets `excess_refund` to the part of each refund that exceeds the usage behind it, after a data loss.
/// Otherwise the bucket would gain tokens that the reconciliation takes back seconds later, and the answer
/// would call them refunded.
///
/// Concurrent refunds may all count on the same usage. The reconciliation corrects that as a drift.
async fn find_excess_refunds(
    core: &Core,
    store: &impl Store,
    lines: &mut [Line<'_>],
) -> Result<(), StoreError> {
    for at in 0..lines.len() {
        let line = &lines[at];
        // Skip credit with an advance: it never gets back more than it has advanced.
        let may_exceed = line.is_pooled() && usage::bucket_matches_usage(line) && line.advance.is_none();
        if !may_exceed || usage::refunded_after_loss(core, store, line).is_none() {
            continue;
        }
        let reading = store_call::build(std::iter::once(line), None).as_reading();
        // Nothing has been charged, whether or not this call has run.
        let read = store.take(reading).await.map_err(|error| match error {
            StoreError::Unknown => StoreError::Unavailable,
            error => error,
        })?;
        let stored = read.outcomes.first().and_then(ChargeOutcome::as_bucket);
        let Some((stored, &used)) = stored.zip(read.used.first()) else { continue };
        // Use the larger of the bucket's spending and its usage. The first may be larger, as after an outage
        // under `local`.
        let spent = (stored.cap - line.shape().cap - stored.level).max(line.scale().tokens(used));
        let earlier = lines[..at].iter().filter(|other| other.bucket() == line.bucket());
        let room = spent + line.scale().tokens(line.lost_usage) + earlier.map(Line::cost_for_bucket).sum();
        lines[at].excess_refund = (-line.cost() - room.or_zero()).or_zero();
    }
    Ok(())
}

/// Asks the store again with the overdraft, if that lets a denied order fit.
async fn overdraw<S: Store>(
    core: &Core,
    store: &S,
    order: &mut Order<'_>,
    deadline: Option<Instant>,
) -> Result<(), StoreError> {
    let mut views = look::views_of(core, order);
    look::refresh_stale_views(core, order, &mut views, deadline).await;
    let Some(terms) = overshoot::terms(order, &views) else { return Ok(()) };
    take::again_unreported(core, store, order, Retake::On(terms)).await.map(drop)
}

/// Like [`first`], for an order without limits. The store only acts on its receipt, and counts any usage.
///
/// # Errors
/// The store has failed.
pub async fn without_limits<S: Store>(
    core: &Core,
    store: &S,
    active: &ActivePolicies,
    order: &mut Order<'_>,
) -> Result<(), StoreError> {
    await_meters(core, store, &order.lines).await;
    usage::find_lost_usage(core, store, &mut order.lines);
    let take = store_call::build(order.lines.iter(), order.step.as_deref());
    order.note(store.take(Take { edition: active.overrides.edition, ..take }).await?);
    Ok(())
}

/// The first attempt at an order with or without limits, for which no caller has a deadline.
///
/// # Errors
/// The store has failed.
pub async fn first_of_any_order<S: Store>(
    core: &Core,
    store: &S,
    order: &mut Order<'_>,
) -> Result<(), StoreError> {
    match order.has_limits() {
        true => first(core, store, order, None).await,
        false => without_limits(core, store, &core.active(), order).await,
    }
}

/// Charges costs whose verdict nobody waits for. The receipt `step` makes the store take them only once.
///
/// # Errors
/// The store has failed.
pub async fn report<'a, S: Store>(
    core: &Core,
    store: &S,
    mut charges: Vec<LineCharge<'a>>,
    step: ReceiptStep,
) -> Result<Order<'a>, StoreError> {
    for charge in &mut charges {
        cap_at_available(core, store, charge).await?;
    }
    let mut order = Order { step: Some(OrderStep::of(step)), ..Order::of(charges) };
    first_of_any_order(core, store, &mut order).await?;
    if alone::has_debts(&order) {
        let views = look::views_of(core, &order);
        alone::allow_debts(core, &mut order, &views);
    }
    Ok(order)
}

/// Lowers the cost on a refilling limit to the tokens that are available, so that it causes no debt. A store
/// that has lost its data presumes the rest spent already, and a debt would deny the tenant for it a second
/// time.
async fn cap_at_available(
    core: &Core,
    store: &impl Store,
    charge: &mut LineCharge<'_>,
) -> Result<(), StoreError> {
    if charge.window().is_some() || !charge.is_limited() || !charge.cost().is_positive() {
        return Ok(());
    }
    let lines = [Line::new(charge.clone())];
    let read = store.take(store_call::build(lines.iter(), None).as_reading()).await?;
    look::await_levels(core, &lines).await;
    let stored: Tokens = read.outcomes.iter().map(|outcome| outcome.level()).sum();
    charge.matched.cost = charge.cost().min((stored + look::obtainable(core, &lines[0])).or_zero());
    Ok(())
}
