//! The wait step: a denied request waits for a lease that is on its way, and retries.

use super::active::{ActivePolicies, ActivePolicy};
use super::charge::{BucketLimit, PendingCharge, Source, Usage};
use super::demand::{RequestState, WaitGuard};
use super::shared::Core;
use super::{local, outlook, store_call};
use crate::quota::amount::{Micros, Tokens};
use crate::store::{ChargeOutcome, Store, StoreError, Taken};
use crate::telemetry::metrics::WaitOutcome;
use crate::telemetry::trace;
use crate::trace_span;
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;
use tracing::Instrument as _;
use tracing::field::Empty;

/// This long after a window should end by the monotonic clock, it has ended in cluster time too.
const TURN_MARGIN: Micros = Micros::millis(10);
/// A cut-off member installs a kept part for its replica within this time.
const KEPT_WAIT_MAX: Micros = Micros::millis(100);

/// The store has not answered a retry in time, and may have charged it. So the earlier denial does not stand.
pub(super) struct Unanswered;

/// The answer to a retry. `None` if it was certainly not charged, because it did not reach the buckets.
type Retried = Result<Option<Taken>, Unanswered>;

/// Waits as long as the policies and the `deadline` allow, and replaces `taken` with the last retry's answer.
///
/// If a quota's window ended first, returns until when the request may wait in the next window.
pub(super) async fn for_lease<S: Store>(
    core: &Core,
    store: &S,
    charges: &mut [PendingCharge<'_>],
    taken: &mut Taken,
    deadline: Option<Instant>,
) -> Result<Option<Instant>, Unanswered> {
    await_returns(core, charges, taken);
    let time = max_wait(core, charges, taken).map(|wait| outlook::time_left(wait, deadline));
    let is_hasty = time.is_some_and(|time| is_too_short(core, charges, taken, time));
    let place = time.filter(|_| !is_hasty).and_then(|_| Place::take(core, lacking(charges, taken)));
    // Only now, or the lease request could leave without the cost that waits for it.
    for demand in lacking(charges, taken).filter_map(|pending| pending.demand.as_ref()) {
        core.demand().flag(demand);
    }
    if time.is_none() && charges.len() > 1 {
        excuse_unleased(core, charges, taken);
    }
    if is_hasty || place.as_ref().is_some_and(|place| place.is_early) {
        core.pool().remote().inspect(|pool| pool.hurry());
    }
    let Some((place, time)) = place.zip(time) else { return Ok(None) };
    let until = Instant::now() + time.to_duration();
    let (outcome, retried) = observed_wait(core, store, charges, taken, until).await;
    drop(place);
    let retried = retried?;
    // Only a request that was certainly not charged may start again.
    let is_uncharged = retried.as_ref().is_some_and(|retried| !retried.allowed)
        && charges.iter().all(|pending| pending.usage == Usage::Fitting);
    if let Some(retried) = retried {
        *taken = retried;
    }
    if !taken.allowed && local::may_apply(core) {
        Box::pin(local::after_wait(core, store, charges, taken)).await?;
    }
    if outcome == WaitOutcome::TimedOut {
        for pending in charges.iter_mut().filter(|c| c.is_enforced() && c.max_wait().is_positive()) {
            // On a replica a bucket is briefly idle after each answer of the member.
            pending.lacks_lease = pending
                .demand
                .as_ref()
                .is_some_and(|d| core.pool().is_replica() || d.request_state() != RequestState::Idle);
        }
    }
    let has_turned = || window_left(core, lacking(charges, taken)) == Some(Micros::ZERO);
    Ok((is_uncharged && Instant::now() < until && has_turned()).then_some(until))
}

/// The enforced charges that did not fit.
fn lacking<'c, 'p>(
    charges: &'c [PendingCharge<'p>],
    taken: &Taken,
) -> impl Iterator<Item = &'c PendingCharge<'p>> {
    let limited = charges.iter().filter(|c| c.is_limited()).zip(&taken.outcomes);
    limited.filter(|(c, result)| !result.fits() && c.is_enforced()).map(|(c, _)| c)
}

/// The time until the first of these charges' windows ends. The pool grants nothing for it afterwards.
fn window_left<'c>(core: &Core, charges: impl Iterator<Item = &'c PendingCharge<'c>>) -> Option<Micros> {
    let end = charges.filter_map(PendingCharge::window).map(|window| window.end).min()?;
    Some((end - core.time().now()?).or_zero())
}

/// Lets a zero-cost check wait as a real request would, if other regions hold the tokens for its debt.
fn await_returns(core: &Core, charges: &mut [PendingCharge<'_>], taken: &Taken) {
    for (pending, outcome) in charges.iter_mut().filter(|c| c.is_limited()).zip(&taken.outcomes) {
        let is_check = pending.charge.cost == Tokens::ZERO && pending.limit.is_some();
        if is_check
            && pending.source == Source::Pool
            && !outcome.fits()
            && pending.is_enforced()
            && !pending.has_remote_debt()
        {
            pending.awaits_returns = outlook::tokens_in_reach(core, pending, outcome) >= -outcome.level();
            // The pool's tokens would count twice once they arrive.
            pending.debt.must_leave = Tokens::ZERO;
        }
    }
}

/// How long the policies let the request wait. `None` unless leases can supply everything that it lacks.
fn max_wait(core: &Core, charges: &[PendingCharge<'_>], taken: &Taken) -> Option<Micros> {
    if lacking(charges, taken).any(|c| c.count.is_some() && !c.is_pooled_permits()) {
        return None;
    }
    let wait =
        lacking(charges, taken).map(PendingCharge::max_wait).min().filter(|wait| wait.is_positive())?;
    let limited = charges.iter().filter(|c| c.is_limited()).zip(&taken.outcomes);
    let mut unfit = limited.filter(|(c, got)| !got.fits() && c.is_enforced());
    let is_over = unfit.clone().any(|(c, got)| outlook::is_out_of_reach(core, c, got));
    if is_over || core.pool().remote().is_some_and(|pool| !pool.may_lease(wait)) {
        return None;
    }
    if core.pool().is_beyond(wait) {
        return unfit.all(|(c, got)| outlook::lacks_kept_part(core, c, got)).then(|| wait.min(KEPT_WAIT_MAX));
    }
    Some(wait)
}

/// If one limit denies a request for certain, the others do not wait for their leases. Those that a lease
/// would have served count as fitting, so that the answer names the right limit.
fn excuse_unleased(core: &Core, charges: &[PendingCharge<'_>], taken: &mut Taken) {
    let is_leasable = |pending: &PendingCharge<'_>, outcome: &ChargeOutcome| {
        pending.max_wait().is_positive()
            && pending.cost_to_take() <= outcome.level() + outlook::tokens_in_reach(core, pending, outcome)
    };
    let limited = || charges.iter().filter(|c| c.is_limited());
    let mut outcomes = limited().zip(&taken.outcomes);
    if !outcomes.any(|(c, got)| !got.fits() && c.is_enforced() && !is_leasable(c, got)) {
        return;
    }
    for (pending, outcome) in limited().zip(&mut taken.outcomes) {
        let fits = outcome.fits() || pending.is_enforced() && is_leasable(pending, outcome);
        if let ChargeOutcome::Bucket(result) = outcome {
            result.fits = fits;
        }
    }
}

/// Whether some charge cannot fit within `time`. The request is then denied at once for want of a lease,
/// which is fetched for its retry.
fn is_too_short(core: &Core, charges: &mut [PendingCharge<'_>], taken: &Taken, time: Micros) -> bool {
    let mut limited = charges.iter().filter(|c| c.is_limited()).zip(&taken.outcomes);
    if limited.all(|(c, got)| got.fits() || !c.is_enforced() || outlook::may_fit_within(core, c, got, time)) {
        return false;
    }
    for (pending, outcome) in charges.iter_mut().filter(|c| c.is_limited()).zip(&taken.outcomes) {
        pending.lacks_lease |= !outcome.fits() && pending.is_enforced();
    }
    true
}

/// Counts a request as waiting until it is dropped.
struct Place<'a> {
    _slot: SemaphorePermit<'a>,
    _guards: Vec<WaitGuard>,
    /// At most one other request waits for one of the buckets.
    is_early: bool,
}

impl<'a> Place<'a> {
    /// Returns `None` if too many requests wait already.
    fn take<'c>(core: &'a Core, lacking: impl Iterator<Item = &'c PendingCharge<'c>>) -> Option<Self> {
        let (slot, mut guards, mut is_early) = (core.demand().reserve_wait()?, Vec::new(), false);
        for pending in lacking {
            let (demand, cost) = (pending.demand.as_ref()?, pending.cost_to_await());
            let before = demand.waiting();
            guards.push(demand.wait(cost, pending.max_level())?);
            is_early |= before <= cost;
            if before.is_positive() && before <= cost && core.pool().remote().is_none() {
                // The lease request in flight was sized for one request. A second one may be the start of a
                // spike.
                core.demand().flag_again(demand);
            }
        }
        Some(Self { _slot: slot, _guards: guards, is_early })
    }
}

/// Runs [`until_granted`] in a span, and records the wait in the metrics.
async fn observed_wait<S: Store>(
    core: &Core,
    store: &S,
    charges: &mut [PendingCharge<'_>],
    taken: &Taken,
    until: Instant,
) -> (WaitOutcome, Retried) {
    let (began, span) = (Instant::now(), trace::child(|| trace_span!("wait for lease", outcome = Empty)));
    let turn = window_left(core, lacking(charges, taken))
        .map_or(until, |left| began + (left + TURN_MARGIN).to_duration());
    let granted = Box::pin(until_granted(core, store, charges, taken, until.min(turn)));
    let (outcome, retried) = granted.instrument(span.clone()).await;
    span.record("outcome", outcome.name());
    for (pending, at_first) in charges.iter_mut().filter(|c| c.is_limited()).zip(&taken.outcomes) {
        if !at_first.fits() && pending.is_enforced() {
            pending.has_waited = true;
            pending.policy.metrics.waited(outcome, began.elapsed());
        }
    }
    (outcome, retried)
}

/// Retries on every change until the request fits, no lease is coming, or `until`. Returns the last retry's
/// answer too.
async fn until_granted<S: Store>(
    core: &Core,
    store: &S,
    charges: &mut [PendingCharge<'_>],
    first: &Taken,
    until: Instant,
) -> (WaitOutcome, Retried) {
    let (mut installs_seen, mut has_insisted) = (installs(charges), false);
    let (mut retried, mut claims) = (None, None);
    loop {
        let latest = retried.as_ref().unwrap_or(first);
        // A flood that one limit denies must not draw the tokens of the others into this region.
        if charges.len() > 1 && claims.is_none() && lacking(charges, latest).all(may_be_served) {
            claims = Some(claim_others(core, charges, first, latest));
        }
        // By now one bucket may have its lease, and another may have run out.
        let lacking: Vec<_> = lacking(charges, latest).collect();
        if lacking.is_empty()
            || lacking.iter().any(|c| c.demand.is_none() || !c.policy.policy.wait.is_positive())
        {
            break;
        }
        let demands = || lacking.iter().filter_map(|c| c.demand.as_ref());
        // Subscribe before checking the state, so that no notification is lost in between.
        let changed = demands().map(|d| {
            let mut changed = Box::pin(d.changed.notified());
            changed.as_mut().enable();
            changed
        });
        let changed = futures::future::select_all(changed.collect::<Vec<_>>());
        if demands().all(|d| d.request_state() == RequestState::Idle) {
            if installs(charges) != installs_seen {
                // A lease arrived and other requests used it up. The pool may have more.
                (installs_seen, has_insisted) = (installs(charges), false);
            } else if !has_insisted && lacking.iter().all(|pending| pool_can_supply(pending)) {
                // Answers overtake each other, so the lease loop may have counted tokens that were spent.
                has_insisted = true;
            } else {
                break;
            }
            demands().for_each(|d| core.demand().flag(d));
        }
        if tokio::time::timeout_at(until, changed).await.is_err() {
            let last = retry(core, store, charges).await;
            if !matches!(last, Ok(Some(Taken { allowed: true, .. }))) {
                lacking.iter().for_each(|pending| report_timeout(pending));
            }
            return (WaitOutcome::TimedOut, last);
        }
        match retry(core, store, charges).await {
            Ok(Some(tried)) if tried.allowed => return (WaitOutcome::Granted, Ok(Some(tried))),
            Ok(Some(tried)) => retried = Some(tried),
            failed => return (WaitOutcome::Denied, failed),
        }
    }
    (WaitOutcome::Denied, if retried.is_some() { Ok(retried) } else { retry(core, store, charges).await })
}

fn installs(charges: &[PendingCharge<'_>]) -> u64 {
    charges.iter().filter_map(|pending| Some(pending.demand.as_ref()?.installs())).sum()
}

fn pool_can_supply(pending: &PendingCharge<'_>) -> bool {
    pending.demand.as_ref().is_some_and(|demand| demand.pool_can_supply(pending.cost_to_await(), Tokens(1)))
}

/// Whether the bucket has denied nothing lately, or its pool covers all requests that wait for it.
fn may_be_served(pending: &PendingCharge<'_>) -> bool {
    pending.demand.as_ref().is_none_or(|demand| {
        let obtainable = demand.level().0.or_zero() + demand.pool_level() + demand.incoming();
        demand.totals().1 == Tokens::ZERO || demand.waiting() <= obtainable
    })
}

/// Makes a request wait for the pooled buckets that it fitted at `first`, too.
///
/// It has taken nothing from them. Without a claim the region would return their tokens meanwhile, or lease
/// too few for the crowd that retries with it.
fn claim_others(
    core: &Core,
    charges: &mut [PendingCharge<'_>],
    first: &Taken,
    latest: &Taken,
) -> Vec<WaitGuard> {
    let mut claims = Vec::new();
    let outcomes = first.outcomes.iter().zip(&latest.outcomes);
    for (pending, (at_first, outcome)) in charges.iter_mut().filter(|c| c.is_limited()).zip(outcomes) {
        let cost = pending.cost_to_take();
        if !(at_first.fits() && pending.is_enforced() && pending.is_pooled() && cost.is_positive()) {
            continue;
        }
        let is_new = pending.demand.is_none() && pending.limit.is_some();
        if is_new {
            pending.track_demand(core);
            pending.demand.iter().for_each(|demand| demand.count(cost, true, outcome.level(), latest.now));
        }
        let Some(demand) = &pending.demand else { continue };
        claims.push(demand.queue(cost));
        let missing = demand.waiting() - outcome.level();
        if is_new || missing.is_positive() {
            core.demand().flag(demand);
        }
        if missing > cost && missing <= cost + cost {
            core.demand().flag_again(demand);
        }
    }
    claims
}

/// Retries under the current policies, because the region may have acknowledged a lower limit during the
/// wait.
pub(super) async fn retry<S: Store>(core: &Core, store: &S, charges: &[PendingCharge<'_>]) -> Retried {
    let active = core.active();
    let Some(charges) = rebind(charges, &active) else { return Ok(None) };
    let taken = match store_call::send(store, &charges).await {
        Ok(taken) => taken,
        Err(StoreError::Unknown) => return Err(Unanswered),
        // The lease cannot arrive either, which is no reason to deny under `allow_and_count`.
        Err(_) if super::deferred::completes(&charges) => return Err(Unanswered),
        Err(StoreError::Unavailable | StoreError::Fenced) => return Ok(None),
    };
    for (pending, result) in charges.iter().filter(|c| c.is_limited()).zip(&taken.outcomes) {
        if let Some(demand) = &pending.demand {
            demand.set_level(result.level(), taken.now);
        }
    }
    Ok(Some(taken))
}

/// The same charges under the `active` policies. Returns `None` if a policy is gone or has other buckets.
fn rebind<'n>(charges: &[PendingCharge<'n>], active: &'n ActivePolicies) -> Option<Vec<PendingCharge<'n>>> {
    let one = |pending: &PendingCharge<'n>| {
        let policy = match pending.is_override {
            true => pending.policy.clone(),
            false => active.sized(
                active.policy(pending.policy.id)?,
                pending.bucket(),
                pending.window().map(|window| window.start),
                pending.charge.quota(),
            ),
        };
        let form = |of: &ActivePolicy| (of.count, of.period, of.policy.scale, of.policy.plans.is_some());
        let same = form(&policy) == form(&pending.policy);
        let limited = policy.bound().is_some() == pending.policy.bound().is_some();
        (same && limited).then(|| PendingCharge { policy, ..pending.clone() })
    };
    charges.iter().map(one).collect()
}

/// Reports a timed-out charge, so that the region keeps a late lease for the caller's retry.
fn report_timeout(pending: &PendingCharge<'_>) {
    if let (Some(BucketLimit::Bucket(_)), Some(demand)) = (&pending.limit, &pending.demand) {
        demand.count_timeout(pending.charge.cost);
    }
}

#[cfg(test)]
mod tests;
