//! The first attempt to charge an order to the store. Decisions, settlements and the replay of costs after an
//! outage all use it.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. The *store*
//! is the region's Redis, or its in-memory substitute. A line's *terms* say which tokens it may use, and
//! whether it may pass without fitting. *Usage* is the count of tokens for billing, which the store keeps
//! beside the bucket and reports to the Raft log. The *lease loop* is the background task that leases tokens
//! from the pool.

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
/// reports the demand to the lease loop. A denied order may be tried again with the overdraft of
/// `approximate` mode. If that admits it by the caller's `deadline`, it is not reported as denied.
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
    // A settlement refunds at most its own estimate, so its refund cannot exceed the usage.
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

/// On a replica, fetches from the member the usage of each meter (a policy that only counts) that is being
/// refunded after a data loss. The refund may take back usage from before the loss. In no other case does a
/// replica ask for a meter's usage.
async fn await_meters(core: &Core, store: &impl Store, lines: &[Line<'_>]) {
    for line in lines.iter().filter(|line| line.is_meter()) {
        if let Some(bucket) = usage::refunded_after_loss(core, store, line) {
            Box::pin(core.pool().refresh(line.policy.id, bucket, look::LONG_QUOTA_LEVEL_AGE_MAX)).await;
        }
    }
}

/// After a data loss, sets each line's `excess_refund` to the amount by which its refund exceeds the bucket's
/// usage. Otherwise the answer would call those tokens refunded, and the background reconciliation of buckets
/// with usage would take them back seconds later.
///
/// Concurrent refunds may all count on the same usage. The reconciliation corrects that as a drift.
async fn find_excess_refunds(
    core: &Core,
    store: &impl Store,
    lines: &mut [Line<'_>],
) -> Result<(), StoreError> {
    for at in 0..lines.len() {
        let line = &lines[at];
        // Skip credit that has paid in a quota's place: it never gets back more than it has paid.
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
        // Take the larger of what the bucket has spent and its usage count. The bucket may have spent more,
        // such as after an outage under `on_store_failure: local`.
        let spent = (stored.cap - line.shape().cap - stored.level).max(line.scale().tokens(used));
        let earlier = lines[..at].iter().filter(|other| other.bucket() == line.bucket());
        let room = spent + line.scale().tokens(line.lost_usage) + earlier.map(Line::cost_for_bucket).sum();
        lines[at].excess_refund = (-line.cost() - room.or_zero()).or_zero();
    }
    Ok(())
}

/// Tries a denied order again, if the overdraft of `approximate` mode would let it fit.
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

/// Like [`first`], for an order in which no line has a limit. The store only records or settles the request's
/// receipt, and counts any usage.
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

/// Makes the first attempt at an order, whether or not it has limits. This is for internal charges, which
/// have no deadline.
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

/// Charges costs for which no caller awaits a verdict. The store records the receipt id in `step`, so that a
/// repeat is not charged again.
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

/// Lowers a charge on a limit that refills to the tokens that are available, so that it causes no debt. After
/// a data loss the store already presumes the missing tokens spent. A debt would count them against the
/// tenant twice.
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
