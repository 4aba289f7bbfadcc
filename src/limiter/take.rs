//! The take step: takes all charges from the store or none, and reports the demand to the lease loop.

use super::active::ActivePolicy;
use super::charge::{BucketLimit, PendingCharge, Source, Usage};
use super::deferred::{self, recovery};
use super::demand::BucketDemand;
use super::denials::Lookup;
use super::refunds::{goes_to_pool, paid_debt};
use super::shared::Core;
use super::{local, store_call};
use crate::clock;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::{BucketId, DebtRule, EXACT_MAX};
use crate::quota::calendar::Window;
use crate::quota::counted::CountOutcome;
use crate::quota::policy::{OnStoreFailure, empty_burst_max};
use crate::store::{ChargeOutcome, Store, StoreError, Taken, TakenCharge};
use crate::telemetry::metrics::InvariantCheck;
use crate::telemetry::trace;
use std::sync::Arc;
use std::time::Duration;

/// The longest that a zero-cost request waits for a granted lease to reach the store.
const INSTALL_WAIT_MAX: Duration = Duration::from_millis(100);

/// The result of this step.
pub(super) enum TakeOutcome {
    /// No charge has a limit, so the store was not called.
    Unlimited,
    /// The answer of the store or the denial cache.
    Store(Taken),
    /// The store failed. Holds the fallback's answer to the charges with `on_store_failure: local`, if any.
    StoreDown(StoreError, Option<Taken>),
}

/// Takes the charges. With a `store_error` from the screen step, it goes straight to the fallback.
pub(super) async fn tokens<S: Store>(
    core: &Core,
    store: &S,
    charges: &mut [PendingCharge<'_>],
    store_error: Option<StoreError>,
) -> TakeOutcome {
    if !charges.iter().any(PendingCharge::is_limited) {
        return TakeOutcome::Unlimited;
    }
    let taken = match store_error {
        Some(error) => Err(error),
        None => from_store(core, store, charges).await,
    };
    match taken {
        Ok(taken) => TakeOutcome::Store(taken),
        Err(error) => Box::pin(without_store(core, charges, error)).await,
    }
}

/// Takes the charges, without a fallback.
pub(super) async fn from_store<S: Store>(
    core: &Core,
    store: &S,
    charges: &mut [PendingCharge<'_>],
) -> Result<Taken, StoreError> {
    if local::may_apply(core) {
        Box::pin(local::choose_sources(core, store, charges)).await?;
    }
    core.pool().await_levels(charges).await;
    set_debt_rules(core, charges);
    core.fallback().repay(store, || store_call::build(charges.iter())).await?;
    let taken = from_cache_or_store(core, store, charges).await?;
    follow_up(core, store, charges, taken).await
}

/// Reports the demand, and takes again where the store's first answer is not the last word.
async fn follow_up<S: Store>(
    core: &Core,
    store: &S,
    charges: &mut [PendingCharge<'_>],
    mut taken: Taken,
) -> Result<Taken, StoreError> {
    if taken.is_skipped() {
        local::size_debts(core, charges, &mut taken);
        answer_as_reported(charges, &mut taken);
        return Ok(taken);
    }
    if passed_in_debt(charges, &taken)
        && let Some(again) = Box::pin(check_again(core, store, charges)).await
    {
        taken = Taken { receipt: taken.receipt.filter(|_| again.allowed), ..again };
    }
    write_off(core, charges, &mut taken);
    report_demand(core, charges, &taken);
    if charges.iter().any(|pending| pending.source != Source::Pool) {
        Box::pin(local::allow_debts(core, store, charges, &mut taken))
            .await
            .map_err(|_| StoreError::Unknown)?;
    }
    if !taken.allowed && charges.iter().any(deferred::applies) && recovery::is_under_way(core, store) {
        return Ok(Box::pin(recovery::before_wait(core, store, charges, &taken)).await?.unwrap_or(taken));
    }
    Ok(taken)
}

/// Decides by `on_store_failure`.
pub(super) async fn without_store(
    core: &Core,
    charges: &mut [PendingCharge<'_>],
    error: StoreError,
) -> TakeOutcome {
    for pending in charges.iter_mut().filter(|c| c.source != Source::Pool) {
        // Only the store knows what the region has admitted alone.
        (pending.source, pending.debt.must_leave) = (Source::Pool, Tokens::ZERO);
    }
    TakeOutcome::StoreDown(error, from_fallback(core, charges, error).await)
}

/// Says for each report that the store left out whether a check would pass, as its first answer did.
fn answer_as_reported(charges: &[PendingCharge<'_>], taken: &mut Taken) {
    let limited = charges.iter().filter(|c| c.is_limited()).zip(&mut taken.outcomes);
    for (pending, outcome) in limited.filter(|(pending, _)| pending.usage == Usage::Reported) {
        let fits = outcome.level() >= pending.debt.must_leave + pending.least_to_pass();
        match outcome {
            ChargeOutcome::Bucket(result) => result.fits = fits,
            ChargeOutcome::Count(result) => result.fits = fits,
        }
    }
}

/// Whether a zero-cost request passed only because the pool seemed to cover a debt.
fn passed_in_debt(charges: &[PendingCharge<'_>], taken: &Taken) -> bool {
    let is_in_debt = |outcome| matches!(outcome, &ChargeOutcome::Bucket(b) if b.level < Tokens::ZERO);
    charges.iter().all(|pending| pending.charge.cost == Tokens::ZERO)
        && taken.allowed
        && taken.outcomes.iter().any(is_in_debt)
}

/// Repeats a zero-cost request if a lease may have overtaken it. The lease's tokens would have counted twice:
/// as obtainable, and in the store.
async fn check_again<S: Store>(core: &Core, store: &S, charges: &mut [PendingCharge<'_>]) -> Option<Taken> {
    let deadline = tokio::time::Instant::now() + INSTALL_WAIT_MAX;
    for pending in charges.iter() {
        let Some(demand) = core.demand().get(pending.policy.id, &pending.bucket()) else { continue };
        let installed = demand.changed.notified();
        if demand.incoming().is_positive() {
            tokio::time::timeout_at(deadline, installed).await.ok()?;
        }
    }
    let before: Vec<DebtRule> = charges.iter().map(|pending| pending.debt).collect();
    set_debt_rules(core, charges);
    if charges.iter().map(|pending| pending.debt).eq(before) {
        return None;
    }
    // The first attempt has left the receipt.
    charges.iter_mut().for_each(|pending| pending.receipt = None);
    store_call::send(store, charges).await.ok()
}

/// Sets each charge's [`DebtRule`]: the debts of other regions, the most debt allowed, and the pool
/// tokens that a zero-cost check may count on.
fn set_debt_rules(core: &Core, charges: &mut [PendingCharge<'_>]) {
    let is_plain = |c: &PendingCharge<'_>| c.usage == Usage::Fitting && c.charge.cost != Tokens::ZERO;
    if core.pool().debts().is_empty() && charges.iter().all(is_plain) {
        return;
    }
    let now = clock::now();
    for pending in charges.iter_mut().filter(|c| c.limit.is_some()) {
        let uncovered =
            if pending.policy.pooled { core.pool().debts().get(&pending.bucket(), now) } else { None };
        let mut must_leave = uncovered.map_or(Tokens::ZERO, |debt| match pending.source {
            Source::LocalBucket => debt.tokens,
            Source::Pool | Source::Debt { .. } => debt.tokens + debt.closed_credit,
        });
        let mut debt_max = None;
        if !is_plain(pending) {
            let spare = if pending.is_pooled() { obtainable(core, pending) } else { Tokens::ZERO };
            let takes_nothing = pending.charge.cost == Tokens::ZERO || pending.usage == Usage::Reported;
            // What the pool still shows of a limit that is now 0 cannot be leased.
            if uncovered.is_none() && takes_nothing && !pending.meets_zero_limit() {
                must_leave = -spare;
            }
            // A quota's debt ends with its window, so none of it need be forgiven. Of another, the pool
            // covers `spare`.
            let most = if pending.window().is_some() || pending.slides() {
                Tokens(EXACT_MAX)
            } else {
                pending.max_debt() + spare
            };
            debt_max = pending.charges_always().then_some(most);
        }
        pending.debt = DebtRule { must_leave, debt_max, ..pending.debt };
    }
}

/// Tokens that the region could lease, plus those granted but not yet installed.
pub(super) fn obtainable(core: &Core, pending: &PendingCharge<'_>) -> Tokens {
    let demand = core.demand().get(pending.policy.id, &pending.bucket());
    let incoming = demand.as_ref().map_or(Tokens::ZERO, |demand| demand.incoming());
    if demand.as_ref().is_some_and(|demand| demand.is_partitioned()) {
        return incoming;
    }
    (core.pool().recent_level(pending, demand.as_deref()) - pending.standing).or_zero() + incoming
}

/// Calls the store, unless the request is a single token-bucket charge that the denial cache can answer.
async fn from_cache_or_store<S: Store>(
    core: &Core,
    store: &S,
    charges: &[PendingCharge<'_>],
) -> Result<Taken, StoreError> {
    let denials = core.denials();
    let ticket = match charges {
        [only] if is_cacheable(only) => {
            match denials.lookup(&store_call::bucket_charge(only), clock::now()) {
                Lookup::Denied(taken) => {
                    core.metrics().denials_from_memory.inc();
                    return Ok(taken);
                }
                Lookup::Miss(ticket) => Some((only, ticket)),
            }
        }
        _ => None,
    };
    let taken = store_call::send(store, charges).await;
    for pending in charges.iter().filter(|c| c.limit.is_some() && c.charge.cost < Tokens::ZERO) {
        denials.invalidate(&store_call::bucket_charge(pending).bucket);
    }
    let taken = taken?;
    core.fallback().store_is_back();
    if !taken.allowed
        && let Some((only, ticket)) = ticket
    {
        denials.insert(ticket, &store_call::bucket_charge(only), &taken, clock::now());
    }
    Ok(taken)
}

fn is_cacheable(pending: &PendingCharge<'_>) -> bool {
    let bucket = matches!(pending.limit, Some(BucketLimit::Bucket(_) | BucketLimit::Slots));
    bucket
        && !pending.is_override
        && pending.receipt.is_none()
        && pending.is_enforced()
        && pending.charge.cost.is_positive()
        && pending.debt == DebtRule::default()
}

/// Writes off unconditional charges beyond the debt limit, and marks them so that a retry does not charge
/// them again.
fn write_off(core: &Core, charges: &mut [PendingCharge<'_>], taken: &mut Taken) {
    if charges.iter().all(|c| c.usage == Usage::Fitting) {
        return;
    }
    for (pending, outcome) in charges.iter_mut().filter(|c| c.is_limited()).zip(&mut taken.outcomes) {
        let excess = match outcome {
            ChargeOutcome::Bucket(result) => cap_bucket_debt(pending, result),
            ChargeOutcome::Count(result) => cap_count_debt(pending, result),
        };
        if excess.is_positive() {
            core.metrics().written_off(&pending.policy.policy.name, pending.scale().shown(excess));
        }
        if pending.usage == Usage::Always {
            pending.usage = Usage::Charged;
        }
    }
}

/// Caps the reported debt at the debt limit. Returns the tokens written off.
fn cap_bucket_debt(pending: &PendingCharge<'_>, result: &mut TakenCharge) -> Tokens {
    let Some(debt_max) = pending.debt.debt_max else { return Tokens::ZERO };
    let cost = pending.cost_to_take();
    let excess = (-debt_max - result.level).or_zero().min(cost.or_zero());
    result.level += excess;
    if pending.usage == Usage::Reported {
        result.fits = result.level >= pending.debt.must_leave + pending.least_to_pass();
    }
    excess
}

/// Like [`cap_bucket_debt`], for a counted limit.
fn cap_count_debt(pending: &PendingCharge<'_>, result: &mut CountOutcome) -> Tokens {
    let Some(debt_max) = pending.max_count_debt() else { return Tokens::ZERO };
    let excess =
        (-debt_max - Tokens::whole(result.remaining)).or_zero().min(pending.cost_to_take().or_zero());
    result.remaining = result.remaining.saturating_add(excess.floor());
    if pending.usage == Usage::Reported {
        result.fits = result.remaining >= pending.least_to_pass().floor();
    }
    excess
}

/// Reports demand to the lease loop, and flags buckets that run low.
fn report_demand(core: &Core, charges: &mut [PendingCharge<'_>], taken: &Taken) {
    let mut refunded = Vec::new();
    for (pending, outcome) in charges.iter_mut().filter(|c| c.is_limited()).zip(&taken.outcomes) {
        let result = match outcome {
            ChargeOutcome::Bucket(result) => result,
            ChargeOutcome::Count(result) if pending.is_pooled_permits() => {
                let (bucket, cost) = (pending.bucket(), pending.charge.cost);
                pending.demand = report_permit_demand(core, &pending.policy, bucket, cost, result, taken.now);
                continue;
            }
            ChargeOutcome::Count(_) => continue,
        };
        if result.fits
            && result.level < Tokens::ZERO
            && pending.usage == Usage::Fitting
            && pending.charge.cost.is_positive()
        {
            core.metrics().breached(InvariantCheck::Level);
        }
        if !pending.is_pooled() {
            continue;
        }
        let level = result.stored_level();
        let is_dropped = !goes_to_pool(core, pending) || refunded.contains(&pending.bucket());
        let overflow = if is_dropped { Tokens::ZERO } else { result.level - level };
        // A refund may have ended a debt that the pool still tells other regions of.
        let is_refund = pending.charge.cost < Tokens::ZERO || overflow.is_positive();
        // Halving would round a reserve of one whole token down to none.
        let is_half_spent = result.level + result.level < result.cap + pending.policy.share.overdraft;
        // The forecast of a leased sliding limit must follow each request.
        let is_forecast = pending.slides() && result.cap > pending.shape().cap;
        let low =
            !result.fits || is_forecast || is_half_spent || is_refund || is_missed_elsewhere(pending, result);
        let (id, bucket) = (pending.policy.id, pending.bucket());
        match core.demand().get(id, &bucket) {
            None if low || is_draining_lease(pending, result) => pending.track_demand(core),
            known => pending.set_demand(known),
        }
        let Some(demand) = &pending.demand else {
            // If the charge does not fit, the table is full, and the denial is for want of a lease.
            pending.lacks_lease = !result.fits;
            continue;
        };
        demand.note_credit(pending.policy.share.overdraft);
        if pending.charge.cost < Tokens::ZERO {
            // Other regions may need the refund, or deny for a debt that it pays. Charges on one bucket
            // all see the same level, so the overflow counts only once.
            demand.add_refund(overflow + paid_debt(pending, result));
            refunded.push(pending.bucket());
            // The lease loop has a thread of its own, and may read the level at once.
            demand.set_level(level, taken.now);
            core.demand().flag(demand);
        }
        if pending.usage != Usage::Fitting {
            demand.count_charged(pending.charge.cost, level, taken.now);
            if level < Tokens::ZERO || demand.is_low(level) {
                core.demand().flag(demand);
            }
            continue;
        }
        if !result.fits && (!pending.fits_ever() || pending.has_remote_debt()) {
            // No lease could serve this request. Counting it as demand would take tokens from requests
            // that fit.
            let is_new = demand.level().1 == Micros::ZERO;
            demand.set_level(level, taken.now);
            if is_new {
                // The lease loop removes only entries that it has seen.
                core.demand().flag(demand);
            }
            continue;
        }
        // The wait step flags a denied charge, once it is known whether the request waits.
        let may_wait = !result.fits && pending.is_enforced();
        if count_request(demand, pending.charge.cost, result.fits, level, taken.now) && !may_wait {
            core.demand().flag(demand);
        }
    }
}

/// Whether the region may have spent tokens that others count on, and that time does not soon bring back.
fn is_missed_elsewhere(pending: &PendingCharge<'_>, result: &TakenCharge) -> bool {
    result.cap - result.level > pending.policy.share.burst
        && pending.window().map_or_else(|| local::is_slow(&pending.policy), Window::is_budget)
}

/// Whether a token bucket's lease lacks so much that the pool's refill should make up for it.
fn is_draining_lease(pending: &PendingCharge<'_>, result: &TakenCharge) -> bool {
    pending.window().is_none()
        && result.cap > pending.shape().cap
        && result.cap - result.level > empty_burst_max(pending.policy.pool_capacity, pending.charge.cost)
}

/// Reports demand for pooled permits, from an acquisition or a failed renewal.
pub(super) fn report_permit_demand(
    core: &Core,
    policy: &ActivePolicy,
    bucket: BucketId,
    cost: Tokens,
    result: &CountOutcome,
    now: Micros,
) -> Option<Arc<BucketDemand>> {
    let left = Tokens::whole(result.remaining);
    let low = !result.fits || left <= policy.shape.cap.percent(50) || core.pool().is_replica();
    let demand = match core.demand().get(policy.id, &bucket) {
        None if low => core.track_demand(policy, bucket, None),
        known => known,
    }?;
    demand.mark_permits();
    if count_request(&demand, cost.or_zero(), result.fits, left, now) {
        core.demand().flag(&demand);
    }
    Some(demand)
}

/// Counts one request. Returns whether the lease loop should know: it did not fit, or left the level low.
fn count_request(demand: &BucketDemand, cost: Tokens, fits: bool, level: Tokens, at: Micros) -> bool {
    demand.count(cost, fits, level, at);
    let needs_lease = !fits || demand.is_low(level);
    if needs_lease && let Some(cause) = trace::current_cause() {
        demand.set_cause(cause);
    }
    needs_lease
}

/// Records a store failure, and takes the `on_store_failure: local` charges unless another policy denies.
async fn from_fallback(core: &Core, charges: &mut [PendingCharge<'_>], error: StoreError) -> Option<Taken> {
    // Its caller will send such a report again, and the fallback would not know.
    let is_repeatable = charges.iter().any(|c| c.usage == Usage::Reported && c.receipt.is_some());
    // The store may hold the standing allotment already.
    charges.iter_mut().for_each(|pending| (pending.standing, pending.receipt) = (Tokens::ZERO, None));
    core.metrics().store_error(error.name());
    core.denials().invalidate_all();
    let limited = || charges.iter().filter(|c| c.is_limited());
    for pending in limited() {
        core.meter().fell_back(pending.policy.id, &pending.charge.bucket);
        pending.policy.metrics.fell_back(pending.policy.policy.on_store_failure);
    }
    let denies = |c: &PendingCharge<'_>| {
        c.policy.policy.on_store_failure == OnStoreFailure::Deny || c.meets_zero_limit()
    };
    if is_repeatable || limited().any(|c| denies(c) && c.is_enforced()) {
        return None;
    }
    let is_local = |c: &&PendingCharge<'_>| c.policy.policy.on_store_failure == OnStoreFailure::Local;
    core.fallback().take(store_call::build(limited().filter(is_local))).await
}
