//! Makes one attempt at an order: a store call that charges all of its lines or none.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. A line's
//! *terms* say which tokens it may use, and whether it may pass without fitting. The *store* is the region's
//! Redis, or its in-memory substitute. The *lease loop* is the background task that leases tokens from the
//! pool.

use super::{demand, sharing, store_call};
use crate::charge::{ChargeKind, ChargeRule, LineCharge};
use crate::line::{Fallback, Line, TakeTerms, TokenSource};
use crate::order::{Order, OrderOutcome};
use crate::policy::active::{ActivePolicies, ActivePolicy};
use crate::state::Core;
use crate::state::denials::Lookup;
use crate::state::last_use;
use crate::state::recovery::ReservedCost;
use quorate_clock as clock;
use quorate_quota::amount::Tokens;
use quorate_quota::counted::CountAction;
use quorate_store::{Store, StoreError, Taken};

/// Which lines to send to the store again, and on which terms, after it has answered an order once.
pub enum Retake<'c> {
    /// All lines, on their current terms.
    Same,
    /// All lines, on these terms: one for each line.
    On(Vec<TakeTerms>),
    /// All lines on these terms, but the earlier answer stands unless this one admits the request.
    IfAdmitted(Vec<TakeTerms>, Vec<ReservedCost<'c>>),
    /// Only the lines with these indices, on these terms. They belong to shadow policies and cannot deny, so
    /// the request's outcome stands.
    OnlyLines(Vec<(usize, TakeTerms)>),
}

/// Makes the first attempt at an order, and records the store's answer in it.
///
/// # Errors
/// The store has failed.
pub async fn first<S: Store>(core: &Core, store: &S, order: &mut Order<'_>) -> Result<(), StoreError> {
    let watched = || order.lines.iter().filter(|line| last_use::is_watched(&line.policy.policy));
    if watched().next().is_some() {
        order.in_flight =
            Some(Box::new(core.local_buckets().last_use.begin_request(watched().map(|line| line.bucket()))));
    }
    core.local_buckets().repay(store, || store_call::build(order.lines.iter(), None)).await?;
    if order.has_fair_shares {
        sharing::before_take(core, order, None);
    }
    let taken = from_cache_or_store(core, store, order).await?;
    order.note(taken);
    if order.has_fair_shares {
        sharing::after_take(core, order);
    }
    Ok(())
}

/// Calls the store, unless the request is a single charge that the denial cache can answer.
async fn from_cache_or_store<S: Store>(
    core: &Core,
    store: &S,
    order: &mut Order<'_>,
) -> Result<Taken, StoreError> {
    let denials = core.denials();
    let generation = match &order.lines[..] {
        [only] if order.step.is_none() && is_cacheable(only) => {
            match denials.lookup(&store_call::bucket_charge(only), clock::now()) {
                Lookup::Denied(taken) => {
                    order.is_from_cache = true;
                    return Ok(taken);
                }
                Lookup::Miss(generation) => Some((only, generation)),
            }
        }
        _ => None,
    };
    let taken = store_call::send(store, &order.lines, order.step.as_deref()).await;
    for line in order.lines.iter().filter(|line| line.has_bucket()) {
        if line.cost() < Tokens::ZERO {
            denials.invalidate(&store_call::bucket_charge(line).bucket);
        } else if line.cost().is_positive() && generation.is_none() && has_cached_kind(line) {
            denials.forget(&line.bucket());
        }
    }
    let taken = taken?;
    core.local_buckets().store_is_back();
    if let Some((only, generation)) = generation {
        denials.insert(generation, &store_call::bucket_charge(only), &taken, clock::now());
    }
    Ok(taken)
}

/// Whether the denial cache handles this kind of limit: a token bucket, or a sliding limit with a pool.
fn has_cached_kind(line: &Line<'_>) -> bool {
    matches!(line.kind, ChargeKind::TokenBucket | ChargeKind::Slots)
}

fn is_cacheable(line: &Line<'_>) -> bool {
    has_cached_kind(line)
        && !line.is_override()
        && line.is_enforced()
        && line.rule == ChargeRule::Fitting
        && line.cost().is_positive()
        && line.must_leave() == line.overdraft()
}

/// Makes a further attempt, and reports the new levels to the lease loop.
///
/// # Errors
/// See [`again_unreported`].
pub async fn again<S: Store>(
    core: &Core,
    store: &S,
    order: &mut Order<'_>,
    retake: Retake<'_>,
) -> Result<(), StoreError> {
    let was_fitting: Vec<_> = order.lines.iter().map(|line| !line.denies()).collect();
    if again_unreported(core, store, order, retake).await? {
        order.lines.iter_mut().for_each(|line| demand::track_if_low(core, line));
        for (line, was_fitting) in order.lines.iter().zip(was_fitting) {
            note_level(core, line, order, order.outcome == OrderOutcome::Admitted && was_fitting);
        }
    }
    Ok(())
}

/// Makes a further attempt without reporting to the lease loop. It uses the current policies, because the
/// region may have acknowledged a lower limit meanwhile. The lines get the new terms only if the store
/// answers. Returns whether all lines have a new answer.
///
/// # Errors
/// The store may have charged the request, so the earlier denial does not stand.
pub async fn again_unreported<S: Store>(
    core: &Core,
    store: &S,
    order: &mut Order<'_>,
    retake: Retake<'_>,
) -> Result<bool, StoreError> {
    let (terms, if_admitted, _set_aside) = match retake {
        Retake::OnlyLines(lines) => {
            take_only_lines(core, store, order, lines).await;
            return Ok(false);
        }
        Retake::Same => (order.lines.iter().map(|line| line.terms).collect(), false, Vec::new()),
        Retake::On(terms) => (terms, false, Vec::new()),
        Retake::IfAdmitted(terms, set_aside) => (terms, true, set_aside),
    };
    order.is_from_cache = false;
    if order.has_fair_shares {
        sharing::before_take(core, order, Some(&terms));
    }
    let active = core.active();
    let lines: Option<Vec<_>> =
        order.lines.iter().zip(&terms).map(|(line, terms)| rebind(line, *terms, &active)).collect();
    let taken = match lines {
        Some(lines) => store_call::send(store, &lines, order.step.as_deref()).await.map(Some),
        None => Ok(None),
    };
    let mut overdraws = false;
    for (line, _) in
        order.lines.iter().zip(&terms).filter(|(_, t)| matches!(t.source, TokenSource::Overdraft(_)))
    {
        // The cached denial has a level that is now too high.
        core.denials().invalidate(&line.bucket());
        overdraws = true;
    }
    let mut is_answered = false;
    match taken {
        Ok(Some(taken)) if if_admitted && !taken.allowed => {}
        Ok(Some(taken)) => {
            order.lines.iter_mut().zip(terms).for_each(|(line, terms)| line.terms = terms);
            order.note(taken);
            is_answered = true;
        }
        Err(StoreError::Unknown) => return Err(StoreError::Unknown),
        // The request was within its limit, so `on_store_failure` decides.
        Err(error) if overdraws => return Err(error),
        // With the store down no lease can arrive, and under `allow_and_count` that must not deny the
        // request.
        Err(_) if order.is_served_without_store() => return Err(StoreError::Unknown),
        Ok(None) | Err(_) if order.outcome == OrderOutcome::Denied => {
            order.outcome = OrderOutcome::DeniedWithoutRetry
        }
        Ok(None) | Err(_) => {}
    }
    if order.has_fair_shares {
        sharing::after_take(core, order);
    }
    Ok(is_answered)
}

/// Takes only the `chosen` lines from the store, on new terms. Their usage is left out, since the first
/// attempt has counted it. A request that is denied acquires no permits.
async fn take_only_lines<S: Store>(
    core: &Core,
    store: &S,
    order: &mut Order<'_>,
    chosen: Vec<(usize, TakeTerms)>,
) {
    let (active, is_admitted) = (core.active(), order.outcome == OrderOutcome::Admitted);
    let alone = |&(index, terms): &(usize, TakeTerms)| {
        let line = rebind(&order.lines[index], terms, &active)?;
        let action = if is_admitted { line.action } else { CountAction::Count };
        Some(line.with(LineCharge { action, counter: None, ..LineCharge::clone(&line) }))
    };
    let Some(lines) = chosen.iter().map(alone).collect::<Option<Vec<_>>>() else { return };
    let Ok(taken) = store_call::send(store, &lines, None).await else { return };
    order.now = taken.now;
    for ((index, terms), outcome) in chosen.into_iter().zip(&taken.outcomes) {
        order.lines[index].terms = terms;
        order.lines[index].note(Some(outcome));
        note_level(core, &order.lines[index], order, true);
        sharing::after_separate_take(&order.lines[index]);
    }
}

/// Tells the lease loop a line's new level, and flags the bucket if a debt needs a lease. `is_late` is set if
/// the line was charged only now although it did not wait for a lease itself. The loop has then counted its
/// demand already.
fn note_level(core: &Core, line: &Line<'_>, order: &Order<'_>, is_late: bool) {
    let Some((demand, stored)) = line.demand.as_ref().zip(line.stored()) else { return };
    let owing = [Fallback::Alone, Fallback::Recovery, Fallback::Shadow, Fallback::Billing];
    let is_overdrawn =
        matches!(line.terms.source, TokenSource::Overdraft(_)) && order.outcome == OrderOutcome::Admitted;
    if is_late || is_overdrawn || owing.into_iter().any(|why| line.terms.has(why)) {
        if line.cost().is_positive() {
            demand.mark_used();
        }
        demand.count_charged(Tokens::ZERO, stored.level, order.now);
        core.demand().flag(demand);
    } else {
        demand.set_level(stored.level, order.now);
    }
}

/// A copy of the line with other `terms`, under the `active` policies. `None` if its policy is gone, or now
/// has other buckets.
fn rebind<'n>(line: &Line<'n>, terms: TakeTerms, active: &'n ActivePolicies) -> Option<Line<'n>> {
    let (start, quota) = (line.window().map(|window| window.start), line.matched.quota());
    let policy = match line.is_override() {
        true => line.policy.clone(),
        false => active.policy_for_bucket(active.policy(line.policy.id)?, line.bucket(), start, quota),
    };
    let form = |of: &ActivePolicy| {
        (of.count, of.period, of.policy.scale, of.policy.plans.is_some(), of.bound().is_some())
    };
    (form(&policy) == form(&line.policy)).then(|| {
        let mut line = line.with(LineCharge { policy, ..LineCharge::clone(line) });
        line.terms = terms;
        line
    })
}
