//! Predicts what waiting for a lease would bring a charge, and whether it would come in time.

use super::charge::{PendingCharge, Source};
use super::shared::Core;
use super::take;
use crate::pool::{LastRequest, Reach, Turn};
use crate::quota::amount::{Micros, Tokens};
use crate::quota::policy::{OnPartition, Share};
use crate::store::{ChargeOutcome, TakenCharge};
use tokio::time::Instant;

/// A retry that is due this shortly before a turn ends would arrive after it.
const RETRY_MARGIN: Micros = Micros::millis(20);

/// The tokens that the region could get beyond those in its store: the pool's, those that other regions would
/// return, and those on their way.
pub(super) fn tokens_in_reach(core: &Core, pending: &PendingCharge<'_>, outcome: &ChargeOutcome) -> Tokens {
    if let Source::Debt { up_to } = pending.source {
        return up_to;
    }
    if !pending.is_pooled() || pending.demand.is_none() || core.pool().is_cut_off(pending) {
        return Tokens::ZERO;
    }
    let ChargeOutcome::Bucket(result) = outcome else {
        return core.pool().level(&pending.policy, pending.bucket(), None).or_zero();
    };
    let tokens = match reach(core, pending) {
        Some(reach) => reach.beyond(result.cap - pending.shape().cap, last_request(pending)),
        None => take::obtainable(core, pending) - pending.debt.must_leave.or_zero(),
    };
    // A token bucket's pool grants either enough to repay the overdraft too, or nothing.
    let overdraft = if pending.window().is_none() && !pending.slides() {
        pending.policy.share.overdraft
    } else {
        pending.withheld_credit()
    };
    (tokens - overdraft).or_zero()
}

/// Whether the charge exceeds all tokens in the store and in reach, so that no lease can make it fit.
pub(super) fn is_out_of_reach(core: &Core, pending: &PendingCharge<'_>, outcome: &ChargeOutcome) -> bool {
    let ChargeOutcome::Bucket(result) = outcome else { return false };
    let (lacking, leased) =
        (pending.cost_to_take() + pending.withheld_credit() - result.level, result.cap - pending.shape().cap);
    reach(core, pending).is_some_and(|reach| !reach.may_cover(lacking, leased, last_request(pending)))
}

/// What is left of a pooled quota in all regions, as far as this one knows. The overshoot does not count.
pub(super) fn quota_left(core: &Core, pending: &PendingCharge<'_>, result: &TakenCharge) -> Tokens {
    known_quota_left(core, pending, result).unwrap_or_else(|| guessed_quota_left(core, pending, result))
}

/// [`quota_left`], unless the region has read nothing of the pool's ledger.
pub(super) fn known_quota_left(
    core: &Core,
    pending: &PendingCharge<'_>,
    result: &TakenCharge,
) -> Option<Tokens> {
    let share = quota_share(pending);
    Some(result.stored_level() - share.overdraft + quota_outside(core, pending, result.cap - share.cap())?)
}

fn guessed_quota_left(core: &Core, pending: &PendingCharge<'_>, result: &TakenCharge) -> Tokens {
    let share = quota_share(pending);
    let allotted = result.cap - share.cap();
    let outside = if !core.pool().is_replica() {
        core.demand().get(pending.policy.id, &pending.bucket()).map_or(Tokens::ZERO, |d| d.pool_level())
    } else if allotted < Tokens::ZERO {
        // A region returns its reserve only when the quota runs out.
        Tokens::ZERO
    } else {
        pending.reported_limit().size() - share.burst - allotted
    };
    result.stored_level() - share.overdraft + outside
}

fn quota_share(pending: &PendingCharge<'_>) -> Share {
    pending.window().map_or(pending.policy.share, |window| pending.policy.share_in(window))
}

/// The tokens of a quota outside a store that is `allotted` these, unless they must be guessed.
fn quota_outside(core: &Core, pending: &PendingCharge<'_>, allotted: Tokens) -> Option<Tokens> {
    let Some((reach, _)) = core.pool().known(pending.policy.id, pending.bucket()) else {
        return Some(core.demand().get(pending.policy.id, &pending.bucket())?.allottable()? - allotted);
    };
    let most = reach.beyond(allotted, LastRequest::default());
    // Usage may tell what other regions have spent before their lease records do.
    Some(if pending.counter.is_some() { most.min(reach.balance(allotted)) } else { most })
}

fn reach(core: &Core, pending: &PendingCharge<'_>) -> Option<Reach> {
    core.pool().reach(pending.policy.id, pending.bucket(), pending.demand.as_deref())
}

pub(super) fn last_request(pending: &PendingCharge<'_>) -> LastRequest {
    pending.demand.as_ref().map(|demand| demand.last_request()).unwrap_or_default()
}

/// How long a request may wait, if its policies allow `wait` and its caller has this `deadline`.
pub(super) fn time_left(wait: Micros, deadline: Option<Instant>) -> Micros {
    let left = |deadline: Instant| Micros::from_duration(deadline.saturating_duration_since(Instant::now()));
    deadline.map_or(wait, |deadline| wait.min(left(deadline)))
}

/// Whether a replica's member may have a standing allotment at hand.
fn lacks_standing(core: &Core, pending: &PendingCharge<'_>, outcome: &ChargeOutcome) -> bool {
    core.pool().is_replica()
        && pending.short_window().is_some()
        && outcome.as_bucket().is_some_and(|result| result.cap == pending.shape().cap)
}

/// Whether it may have one even in a partition.
pub(super) fn lacks_kept_part(core: &Core, pending: &PendingCharge<'_>, outcome: &ChargeOutcome) -> bool {
    let policy = &*pending.policy;
    // `keep` is the default where only one region serves, and then no other has a reserve.
    let may_be_alone = policy.share.burst + policy.pool_capacity == pending.reported_limit().size();
    lacks_standing(core, pending, outcome)
        && policy.policy.on_partition.map_or(may_be_alone, |chosen| chosen == OnPartition::Keep)
}

/// Whether the charge can fit within `time`: by a lease, by refill, or in the next window.
pub(super) fn may_fit_within(
    core: &Core,
    pending: &PendingCharge<'_>,
    outcome: &ChargeOutcome,
    time: Micros,
) -> bool {
    if pending.source != Source::Pool {
        return true;
    }
    let awaited = pending.demand.as_ref().map_or(Micros::ZERO, |demand| demand.awaited_for());
    let by_lease = if lacks_standing(core, pending, outcome) {
        Micros::ZERO
    } else {
        core.pool().quickest_lease() - awaited
    };
    let by_itself = match (pending.window(), outcome) {
        (Some(window), _) => core.time().now().map(|now| window.end - now),
        (None, ChargeOutcome::Bucket(_)) if pending.slides() => None,
        (None, ChargeOutcome::Bucket(result)) => result.rate.time_for(pending.cost_to_take() - result.level),
        (None, ChargeOutcome::Count(result)) => result.wait,
    };
    time.is_positive() && by_itself.map_or(by_lease, |by_itself| by_itself.min(by_lease)) <= time
}

/// The time until a `cost` fits: in this `turn`, or else in the region's next. `None` if the turns end first.
pub(super) fn until_turn_serves(
    core: &Core,
    pending: &PendingCharge<'_>,
    (cost, result): (Tokens, &TakenCharge),
    turn: Turn,
) -> Option<Micros> {
    // Using credit may close it before the retry, so the hint does not count on any.
    let needed = cost + pending.policy.share.overdraft;
    let by_new_lease = Turn::handover(core.pool().lease_latency())
        + turn.rate.time_for(needed - result.level.min(pending.shape().cap))?;
    let by_refill = result.rate.time_for(needed - result.level).filter(|_| needed <= result.cap);
    let has_lease = by_refill.is_some() && result.cap > pending.shape().cap;
    let in_this = if has_lease { by_refill? } else { turn.begins + by_new_lease };
    if in_this + RETRY_MARGIN <= turn.ends {
        return Some(in_this);
    }
    (turn.next_begins > turn.ends.or_zero()).then(|| turn.next_begins + by_new_lease)
}
