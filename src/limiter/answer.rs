//! The answer step: builds every verdict of the limiter, and records it in the metrics.
//!
//! The store has already decided whether a charge fits. This step adds the reason, the remaining tokens and
//! the retry hint. For a pooled limit these also count the tokens that the region could lease.

use super::active::ActivePolicies;
use super::charge::{BucketLimit, PendingCharge, Source, Usage};
use super::cluster_time::CurrentWindow;
use super::deferred::recovery;
use super::denial_log::Minute;
use super::meter::{Decisions, MeteredCharge};
use super::pool_view::guessed_level;
use super::refunds::not_refunded;
use super::screen::RefusedBuckets;
use super::shared::Core;
use super::take::TakeOutcome;
use super::{cause, gateway, slots, usage};
use crate::clock;
use crate::quota::amount::{DRIFT_PPM, Micros, Tokens};
use crate::quota::bucket::BucketId;
use crate::quota::counted::CountOutcome;
use crate::quota::customers::CustomerId;
use crate::quota::limit::{Quota, TokenBucket};
use crate::quota::matching::Request;
use crate::quota::policy::OnStoreFailure;
use crate::quota::verdict::{
    LimitVerdict, ObservedBucket, ObservedQuota, PoolEstimate, RETRY_HINT, Reason, ReportedLimit,
    SETTLE_TIME_MIN, Verdict,
};
use crate::store::{ChargeOutcome, Taken, TakenCharge};

/// One verdict per accepted charge.
pub(super) fn per_limit(
    core: &Core,
    charges: &[PendingCharge<'_>],
    outcome: &TakeOutcome,
) -> Vec<LimitVerdict> {
    let mut limits = match outcome {
        TakeOutcome::Unlimited => charges.iter().map(unlimited).collect(),
        TakeOutcome::Store(taken) => from_store(core, charges, taken),
        TakeOutcome::StoreDown(_, local) => without_store(charges, local.as_ref()),
    };
    if let TakeOutcome::Store(taken) = outcome
        && !taken.used.is_empty()
    {
        usage::tell(core, charges, taken, &mut limits);
    }
    if let TakeOutcome::Store(taken) = outcome
        && limits.iter().any(|limit| !limit.allowed)
    {
        cause::name(core, charges, taken, &mut limits);
    }
    for (pending, limit) in charges.iter().zip(&mut limits) {
        limit.is_override = pending.is_override;
        if pending.is_suspended {
            *limit = limit.clone().suspended();
        }
    }
    limits
}

/// Combines the `limits` of the accepted charges and any refusals into the request's verdict.
pub(super) fn verdict(
    active: &ActivePolicies,
    request: &Request<'_>,
    charges: &[PendingCharge<'_>],
    refusal: Option<&RefusedBuckets<'_>>,
    mut limits: Vec<LimitVerdict>,
) -> Verdict {
    if let Some(refusal) = refusal {
        let mut accepted = limits.into_iter();
        let limit = |c: &PendingCharge<'_>| {
            if refusal.refuses(c) {
                Some(LimitVerdict::too_many_buckets(c.reported_limit(), c.charge.descriptor, c.charge.cost))
            } else {
                accepted.next()
            }
        };
        limits = charges.iter().filter_map(limit).collect();
    }
    if gateway::applies(charges) {
        gateway::verdict(charges, limits, request.descriptors(), active.unmatched_allowed)
    } else {
        Verdict::new(limits, request.descriptors(), active.unmatched_allowed)
    }
}

fn from_store(core: &Core, charges: &[PendingCharge<'_>], taken: &Taken) -> Vec<LimitVerdict> {
    let mut outcomes = taken.outcomes.iter();
    charges
        .iter()
        .enumerate()
        .map(|(index, pending)| match &pending.limit {
            None if pending.count.is_some() => {
                let result = outcomes.next().and_then(ChargeOutcome::as_count).unwrap_or_default();
                if pending.is_pooled_permits() {
                    pooled_permits(core, pending, result)
                } else {
                    counted(pending, &result)
                }
            }
            None => unlimited(pending),
            Some(limit) => {
                let result = outcomes.next().and_then(ChargeOutcome::as_bucket).unwrap_or_default();
                // Two descriptors may share a bucket, so this cost must fit on top of the earlier ones.
                let others = charges.iter().take(index).filter(|other| other.bucket() == pending.bucket());
                let before = others.map(|other| other.cost_to_judge().or_zero()).sum::<Tokens>();
                let cost = pending.cost_to_judge() + before;
                let verdict = match limit {
                    BucketLimit::Slots if result.fits => {
                        let outside = balance(pending, &result).unwrap_or_else(|| pool_level(core, pending));
                        return slots::Answer::of(core, pending, &result, taken.now).admission(outside);
                    }
                    BucketLimit::Slots => {
                        return slots::Answer::of(core, pending, &result, taken.now).denial(cost);
                    }
                    _ if !result.fits && pending.has_remote_debt() => {
                        return remote_debt(core, pending, cost, &result);
                    }
                    BucketLimit::Bucket(limit) => {
                        pad_for_debt(core, pending, &result, token_bucket(core, pending, limit, cost, result))
                    }
                    BucketLimit::Quota(quota, current) => {
                        fixed_window(core, pending, quota, *current, cost, result)
                    }
                };
                LimitVerdict { not_refunded: not_refunded(core, pending, &result), ..verdict }
            }
        })
        .collect()
}

/// Applies each policy's `on_store_failure`. `local` is the fallback's answer.
fn without_store(charges: &[PendingCharge<'_>], local: Option<&Taken>) -> Vec<LimitVerdict> {
    let mut outcomes = local.into_iter().flat_map(|taken| &taken.outcomes);
    let limit = |pending: &PendingCharge<'_>| {
        let (descriptor, cost) = (pending.charge.descriptor, pending.cost_to_judge());
        let unavailable =
            |allow| LimitVerdict::unavailable(pending.reported_limit(), descriptor, cost, allow);
        match pending.policy.policy.on_store_failure {
            _ if !pending.is_limited() => unlimited(pending),
            failure if failure.allows() && pending.meets_zero_limit() => zero_limit(pending),
            OnStoreFailure::Allow | OnStoreFailure::AllowAndCount => unavailable(true),
            OnStoreFailure::Deny => unavailable(false),
            OnStoreFailure::Local => match outcomes.next() {
                _ if pending.meets_zero_limit() => zero_limit(pending),
                None => unavailable(false),
                Some(ChargeOutcome::Count(result)) => counted(pending, result),
                Some(ChargeOutcome::Bucket(result)) if pending.slides() => {
                    slots::without_pool(pending, result)
                }
                Some(&ChargeOutcome::Bucket(TakenCharge { fits, level, rate, cap, .. })) => {
                    let fits = fits || pending.usage == Usage::Reported && level >= pending.least_to_pass();
                    let (reported, reading) =
                        (pending.reported_limit(), ObservedBucket { fits, level, rate, cap });
                    LimitVerdict::token_bucket(reported, descriptor, cost, reading, None, Reason::OverLimit)
                }
            },
        }
    };
    charges.iter().map(limit).collect()
}

/// The denial by a limit of 0, which needs no store.
fn zero_limit(pending: &PendingCharge<'_>) -> LimitVerdict {
    let (reported, descriptor) = (pending.reported_limit(), pending.charge.descriptor);
    LimitVerdict::counted(reported, descriptor, &CountOutcome::default(), Reason::OverLimit)
}

fn token_bucket(
    core: &Core,
    pending: &PendingCharge<'_>,
    limit: &TokenBucket,
    cost: Tokens,
    result: TakenCharge,
) -> LimitVerdict {
    let policy = &*pending.policy;
    let mut reading = ObservedBucket {
        fits: result.fits,
        level: result.stored_level(),
        rate: result.rate,
        cap: result.cap,
    };
    let (mut estimate, mut left) = (None, None);
    if pending.is_pooled() {
        let (pool, partitioned) = (pool_level(core, pending), core.pool().is_cut_off(pending));
        let global_rate = limit.rate().discount(DRIFT_PPM);
        if result.fits {
            // Report what would pass in this region: its own tokens plus those it could lease.
            reading.level = result.level - policy.share.overdraft;
            if !partitioned {
                (reading.rate, reading.cap) = (global_rate, limit.burst());
                reading.level = (reading.level + balance(pending, &result).unwrap_or(pool)).min(reading.cap);
            }
        } else if !partitioned {
            let latency = core.pool().lease_latency();
            // The pool grants either enough to repay the overdraft too, or nothing.
            if cost > result.level + pool - policy.share.overdraft {
                left = Some(
                    (result.level - pending.withheld_credit() + pool)
                        .min(cost - Tokens(1))
                        .min(limit.burst()),
                );
            } else if pending.is_enforced() && (pending.lacks_lease || pending.max_wait() == Micros::ZERO) {
                // The local pool shows enough tokens, but no lease arrived in time.
                let (reported, descriptor) = (pending.reported_limit(), pending.charge.descriptor);
                return LimitVerdict::lease_pending(
                    reported,
                    descriptor,
                    result.level,
                    latency,
                    Reason::NoLease,
                );
            }
            // Using credit may close it before the retry, so the hint does not count on any.
            reading.level -= policy.share.overdraft;
            estimate =
                Some(PoolEstimate { level: pool, grant_delay: latency + latency, ..policy.pool_prospect });
        }
    } else if !pending.is_override && cost > result.cap {
        let settled = policy.settled_share.shape();
        let (rate, cap) = (settled.rate(), settled.cap);
        estimate = Some(PoolEstimate { level: Tokens::ZERO, rate, cap, grant_delay: SETTLE_TIME_MIN });
    }
    let verdict = LimitVerdict::token_bucket(
        pending.reported_limit(),
        pending.charge.descriptor,
        cost,
        reading,
        estimate,
        Reason::OverLimit,
    );
    // A smaller request could still use the remaining tokens.
    let left = left.and_then(|left: Tokens| u64::try_from(left.floor()).ok());
    LimitVerdict { remaining: left.unwrap_or(verdict.remaining), ..verdict }
}

/// Pads the retry hint of a denial for debt. The refill must be leased first, and another region may hold
/// some of it.
fn pad_for_debt(
    core: &Core,
    pending: &PendingCharge<'_>,
    result: &TakenCharge,
    verdict: LimitVerdict,
) -> LimitVerdict {
    if verdict.allowed || result.level >= Tokens::ZERO || !pending.is_pooled() {
        return verdict;
    }
    let latency = core.pool().lease_latency();
    let pad = |time: Micros| time + time.percent(10) + latency;
    LimitVerdict { reset: pad(verdict.reset), retry_after: verdict.retry_after.map(pad), ..verdict }
}

/// The denial when the pool is empty and the debts of other regions exceed this region's level.
fn remote_debt(core: &Core, pending: &PendingCharge<'_>, cost: Tokens, result: &TakenCharge) -> LimitVerdict {
    let uncovered = core.pool().debts().get(&pending.bucket(), clock::now()).unwrap_or_default();
    let (reported, descriptor) = (pending.reported_limit(), pending.charge.descriptor);
    if let Some(BucketLimit::Quota(_, current)) = pending.limit {
        let (window, now) = (current.window, current.now);
        let reading = ObservedQuota { window, now, ..ObservedQuota::default() };
        return LimitVerdict::fixed_window(reported, descriptor, cost, &reading, Reason::OverLimit);
    }
    // The denial ends once the cost fits, and either the debtors have refilled or this bucket covers
    // their debt.
    let level = result.level - uncovered.tokens - uncovered.closed_credit;
    // Unleased rate refills the pool, and regions that share a slow bucket lease hardly any.
    let (leased, pooled) = (uncovered.rate.max(result.rate), pending.policy.pool_prospect.rate);
    let is_slow = pooled.during(Micros::seconds(1)) < cost.max(pending.scale().one());
    let rate = if is_slow || !leased.is_positive() { leased.max(pooled) } else { leased };
    let reading = ObservedBucket { fits: false, level, rate, cap: pending.max_debt() };
    LimitVerdict::token_bucket(reported, descriptor, cost, reading, None, Reason::OverLimit)
}

/// What is left outside the store, if the charge reads a balance.
fn balance(pending: &PendingCharge<'_>, result: &TakenCharge) -> Option<Tokens> {
    Some(pending.reach.as_ref()?.balance(result.cap - pending.shape().cap))
}

/// The verdict on a quota charge. It counts tokens that the pool could still allot to the region.
fn fixed_window(
    core: &Core,
    pending: &PendingCharge<'_>,
    quota: &Quota,
    CurrentWindow { window, now, .. }: CurrentWindow,
    cost: Tokens,
    result: TakenCharge,
) -> LimitVerdict {
    let (policy, result) = (&*pending.policy, TakenCharge { level: result.stored_level(), ..result });
    let mut reading =
        ObservedQuota { fits: result.fits, remaining: result.level, window, now, ..ObservedQuota::default() };
    let (mut denial, mut remaining_here) = (Reason::OverLimit, None);
    if policy.pooled {
        let pool = quota_pool_level(core, pending, &result);
        // A smaller request may still get credit. None is smaller than one without a cost.
        let own = match result.fits || cost == Tokens::ZERO {
            true => result.level - policy.share_in(window).overdraft,
            false => result.level - pending.withheld_credit(),
        };
        if let Source::Debt { up_to } = pending.source {
            reading.remaining = result.level + up_to;
        } else if core.pool().is_cut_off(pending) {
            reading.remaining = own;
        } else {
            let outside = match window.is_budget() {
                true => balance(pending, &result).unwrap_or(pool),
                false => pool.or_zero(),
            };
            reading.remaining = (own + outside).min(quota.tokens_in(pending.scale()));
            if !result.fits && cost <= reading.remaining {
                // The pool has enough, but the allotment did not arrive in time.
                remaining_here = u64::try_from(pending.scale().count(own.or_zero())).ok();
                denial = if pending.lacks_lease { Reason::NoLease } else { denial };
            }
            reading.grant_delay = Some(core.pool().lease_latency());
        }
        if policy.policy.is_prepaid() && (!result.fits || core.pool().is_cut_off(pending)) {
            // Callers show it as the balance, which no fault takes away.
            let balance = super::outlook::quota_left(core, pending, &result).or_zero();
            remaining_here = u64::try_from(pending.scale().count(balance)).ok();
        }
    }
    let verdict = LimitVerdict::fixed_window(
        pending.reported_limit(),
        pending.charge.descriptor,
        cost,
        &reading,
        denial,
    );
    let fits_next_window =
        policy.pooled || pending.policy.shared.pooled || cost <= policy.settled_share.cap();
    let retry_after = verdict.retry_after.filter(|_| fits_next_window);
    LimitVerdict { remaining: remaining_here.unwrap_or(verdict.remaining), retry_after, ..verdict }
}

/// The verdict on pooled permits, which counts those that the region could lease. A denied caller may
/// retry when a lease can have arrived or local permits expire, whichever is sooner.
fn pooled_permits(core: &Core, pending: &PendingCharge<'_>, mut result: CountOutcome) -> LimitVerdict {
    let policy = &*pending.policy;
    let limit = policy.policy.permits().map_or(Tokens::ZERO, |permits| permits.tokens());
    let pool = pool_level(core, pending).or_zero();
    let (cost, left) = (pending.cost_to_judge(), Tokens::whole(result.remaining));
    let mut denial = Reason::OverLimit;
    if core.pool().is_cut_off(pending) {
        if cost <= limit {
            denial = Reason::NoLease;
        }
    } else {
        let latency = core.pool().lease_latency();
        if !result.fits && cost <= left + pool {
            result.wait = Some(result.wait.map_or(latency, |wait| wait.min(latency)));
            if pending.lacks_lease {
                denial = Reason::NoLease;
            }
        } else {
            result.remaining = (left + pool).min(limit).floor();
        }
    }
    if !result.fits && cost <= limit {
        // Other holders may release permits, but nobody can release those that a store has lost.
        let lost = || core.pool().reach(policy.id, pending.bucket(), None)?.lost_beyond(limit - cost);
        result.wait = result.wait.or_else(|| Some(lost().unwrap_or_default().max(RETRY_HINT)));
    }
    LimitVerdict::counted(pending.reported_limit(), pending.charge.descriptor, &result, denial)
}

fn counted(pending: &PendingCharge<'_>, result: &CountOutcome) -> LimitVerdict {
    let (cost, policy) = (pending.charge.cost.max(pending.least_to_pass()), &*pending.policy);
    let fits_once_settled = cost > policy.share.burst && cost <= policy.settled_share.burst;
    let result =
        CountOutcome { wait: result.wait.or(fits_once_settled.then_some(SETTLE_TIME_MIN)), ..*result };
    LimitVerdict::counted(pending.reported_limit(), pending.charge.descriptor, &result, Reason::OverLimit)
}

fn unlimited(pending: &PendingCharge<'_>) -> LimitVerdict {
    LimitVerdict::unlimited(ReportedLimit::from(&*pending.policy.policy), pending.charge.descriptor)
}

/// The tokens that the region could lease, unless they must be guessed. A zero-cost check asks for exactly
/// this, so it takes no copy.
fn read_pool_level(core: &Core, pending: &PendingCharge<'_>) -> Option<Tokens> {
    let demand = pending.demand.as_deref();
    match (&pending.reach, pending.charge.cost) {
        (Some(reach), _) => Some(reach.level()),
        (None, Tokens::ZERO) => core.pool().read_level(pending.policy.id, pending.bucket(), demand),
        (None, _) => core.pool().read_recent_level(pending, demand),
    }
}

/// [`read_pool_level`], or a guess.
fn pool_level(core: &Core, pending: &PendingCharge<'_>) -> Tokens {
    read_pool_level(core, pending)
        .unwrap_or_else(|| guessed_level(&pending.policy, pending.demand.as_deref()))
}

/// Like [`pool_level`], for a quota. A guess leaves out what this region was allotted, and what others have
/// used.
fn quota_pool_level(core: &Core, pending: &PendingCharge<'_>, result: &TakenCharge) -> Tokens {
    let (policy, allotted) = (&*pending.policy, result.cap - pending.shape().cap);
    let Some(level) = read_pool_level(core, pending) else {
        let used = pending.scale().tokens(core.pool().used_elsewhere(pending.bucket()).unwrap_or(0));
        let unused = pending.reported_limit().size() - used - policy.share.burst - allotted;
        return (guessed_level(policy, pending.demand.as_deref()) - pending.standing).min(unused.or_zero());
    };
    if pending.short_window().is_some() && core.pool().is_replica() {
        // The pool counts a standing allotment as its own until the region sends a lease request.
        return level.min(policy.pool_capacity - allotted);
    }
    level - pending.standing
}

/// Records the verdict in the metrics and the meter. No decision depends on them. `waited` names the buckets
/// whose leases the request waited for.
pub(super) fn record(
    (core, active): (&Core, &ActivePolicies),
    request: &Request<'_>,
    charges: &[PendingCharge<'_>],
    verdict: &Verdict,
    waited: &[BucketId],
) {
    for (pending, limit) in charges.iter().zip(&verdict.limits) {
        let reported = pending.usage == Usage::Reported;
        let has_waited = waited.contains(&pending.name);
        if reported {
            pending.policy.metrics.reported(pending.shown_cost());
        } else {
            pending.policy.metrics.count(limit, pending.shown_cost(), verdict.allowed, has_waited);
        }
        if !limit.allowed && !verdict.allowed && !reported && pending.policy.policy.plans.is_some() {
            let cause = (CustomerId::in_bucket(pending.name), pending.policy.id, limit.reason);
            core.denial_log().count(cause, &active.customers.book, Minute::now());
        }
        if pending.is_override {
            continue;
        }
        let (fits, admitted) = (limit.allowed && limit.reason != Reason::Shadow, verdict.allowed);
        if let Some(demand) = &pending.demand {
            let charged = pending.usage != Usage::Fitting;
            demand.count_verdict(pending.shown_cost(), charged || fits, charged || admitted);
        }
        let is_decision = !reported && (admitted || !limit.allowed);
        let metered = MeteredCharge {
            policy: pending.policy.id,
            bucket: pending.charge.bucket,
            cost: pending.shown_cost(),
            fits: reported || fits,
            admitted: reported || admitted,
            checked: limit.reason != Reason::StoreUnavailable
                && pending.usage == Usage::Fitting
                && pending.source == Source::Pool
                && !recovery::may_excuse(core, pending)
                && !limit.shadow,
            remaining: limit.remaining,
            decisions: if is_decision { Decisions::one(has_waited) } else { Decisions::default() },
        };
        core.meter().count(&metered, pending.entries(request, core.redaction()));
    }
}
