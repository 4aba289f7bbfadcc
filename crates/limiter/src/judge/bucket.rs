//! Computes the [`Funds`] of a token bucket that has a pool: where its tokens are, and when more will come.
//!
//! The *store* is the region's Redis, or its in-memory substitute. A *view* is what the region knows of a
//! bucket beyond the store's answer, such as the pool's level. The *reserve* is the part of a limit that a
//! region may spend without a lease. The *reach* is the tokens that the region could get from the pool and
//! from other regions. *Withheld* tokens count as spent after a data loss or a policy change, although they
//! may not be.

use super::funds::Funds;
use super::growth::{Growth, IdleBucket, Turns};
use super::view::{BucketLosses, View};
use crate::line::{Line, StoreAnswer};
use quorate_pool::{Reach, ReachReading, Turn, UncoveredDebt};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::lease_times::{LEASE_IMBALANCE_TIME_MAX, LIVENESS_MIN, TURN_TAKING_REFILL_MAX};
use quorate_quota::policy::KEPT_PERCENT;

/// The funds of a line's token bucket, from the store's answer and the region's `view`.
pub(super) fn funds(line: &Line<'_>, stored: &StoreAnswer, view: &View) -> Funds {
    let policy = &*line.policy;
    let own = IdleBucket { level: stored.level - policy.share.overdraft, rate: stored.rate, cap: stored.cap };
    let funds = match view.debt.filter(|_| line.has_remote_debt()) {
        Some(debt) => in_remote_debt(line, view, own, debt),
        None if view.is_blocked => blocked(line, stored, view, own),
        None => connected(line, stored, view, own),
    };
    let largest_cost = policy.settled_cap().max(line.max_level()).max(stored.cap);
    // After a data loss, the lost lease may have held the whole limit. Only the reserve counts as lost in two
    // cases: the pool knows of no lost lease, or the bucket refills slowly, which makes its leases small.
    let knows_none = |reach: Reach| {
        reach.out_of_reach() == Tokens::ZERO && reach.counted() <= stored.cap - policy.shape.cap
    };
    let is_small = policy.is_slow() || !view.is_blocked && view.reach().is_some_and(knows_none);
    let lost = if is_small {
        view.losses.lost_of_reserve
    } else {
        view.losses.lost_of_whole_limit.max(view.losses.lost_of_reserve)
    };
    let withheld = lost.max(BucketLosses::with_missed_refill(line, view.losses.lost_in_every_bucket(line)));
    // A cost above today's capacity fits only once a change of the policy has settled. Until then the tokens
    // count as withheld.
    let unsettled =
        if line.cost_to_judge() > line.max_level().max(stored.cap) { largest_cost } else { Tokens::ZERO };
    Funds { largest_cost, withheld: withheld.max(unsettled), ..funds }
}

/// Funds in which only `reset` and `until_full` are set, computed from the bucket's `level` in all regions
/// together.
fn with_level(line: &Line<'_>, level: Tokens) -> Funds {
    let whole = line.policy.whole_shape();
    let refill = IdleBucket { level: level.min(whole.cap), rate: whole.rate(), cap: whole.cap };
    Funds { reset: refill.until_next_token(), until_full: refill.time_for(whole.cap), ..Funds::default() }
}

/// The funds while the region can get leases. `own` is the region's bucket in the store, without its
/// overdraft.
fn connected(line: &Line<'_>, stored: &StoreAnswer, view: &View, own: IdleBucket) -> Funds {
    let (here, leased) = (own.level, stored.cap - line.policy.shape.cap);
    let reach = view.recent_reach();
    let in_pool = |reach: Reach| reach.balance() + reach.moving(leased, view.last_request);
    // A refund that has overflowed the store's bucket is on its way to the pool, so it can be leased again.
    let outside = || reach.map_or_else(|| view.level_or_guess(line), in_pool);
    let leasable = view.outside_sole_store(line).unwrap_or_else(outside) + stored.overflow;
    let funds = Funds { here, leasable, ..with_level(line, here + leasable) };
    if line.passes() && view.reach_reading.is_none() {
        return funds;
    }
    let claimed = reach.map(|reach| reach.claiming(view.least_claim));
    let maybe_leasable =
        claimed.map_or(view.incoming, |reach| reach.beyond(leased, view.last_request) - leasable);
    let stranded = match view.pool_lacks_refill {
        true => line.size() - (stored.cap - stored.level) - (here + leasable + maybe_leasable),
        false => Tokens::ZERO,
    };
    // If the caller must wait long, the lease becomes idle and is returned. Then only the reserve's rate
    // refills the store.
    let may_shrink = leased.is_positive()
        && own.time_for(line.cost_to_judge() + line.kept_in_store()) > Some(LEASE_IMBALANCE_TIME_MAX);
    let reserve = IdleBucket { rate: line.policy.shape.rate(), cap: line.policy.shape.cap, ..own };
    // An overloaded region may have to leave tokens to the other regions. It must then not spend its
    // overdraft on the assumption that their reserves are unspent.
    let unseen_reserves =
        if maybe_leasable < Tokens::ZERO { Tokens::ZERO } else { view.unseen_reserves_elsewhere(line) };
    Funds {
        maybe_leasable,
        stranded: stranded.max(reach.map_or(Tokens::ZERO, |reach| reach.out_of_reach())),
        unseen_reserves,
        overdraft: unseen_reserves.min(line.overdraft()),
        lease: Some(view.lease(line)),
        own_growth: Growth::Rate(if may_shrink { reserve } else { own }, Micros::ZERO),
        growth: growth(line, view, own, here + leasable + maybe_leasable.or_zero()),
        ..funds
    }
}

/// Forecasts how the tokens within a denied caller's reach grow, which gives `Retry-After`. `level` is what
/// store and pool hold together. The region is assumed to lease all of the pool's refill.
fn growth(line: &Line<'_>, view: &View, own: IdleBucket, level: Tokens) -> Growth {
    let policy = &*line.policy;
    // The reserve's own refill is left out, since it stops once the region's bucket is full.
    let rate = policy.pool_rate().max(own.rate - policy.shape.rate());
    // Another region's idle lease may be full, and waste refill for `LEASE_IMBALANCE_TIME_MAX` before it is
    // returned. So the forecast starts that much lower. The exception is a bucket that refills so fast that
    // regions take turns with it, where a late retry would miss the turn. Its forecast is lowered by at most
    // the other regions' reserves.
    let (cost, lost) = (level_needed(line), rate.during(LEASE_IMBALANCE_TIME_MAX));
    let is_shared = view.reach().is_some_and(|reach| reach.details().is_leased_elsewhere);
    let lost = match rate.during(TURN_TAKING_REFILL_MAX) < cost {
        true => (is_shared || view.is_replica).then_some(lost),
        false => (is_shared && lost < cost)
            .then(|| lost.min(line.size() - policy.share.burst - policy.pool_capacity)),
    };
    let refill = IdleBucket { level: level - lost.unwrap_or_default().or_zero(), rate, cap: Tokens::MAX };
    // The pool refills spent tokens only after it learns of them, so add the time of two lease requests.
    let rate_of = |refill| Growth::Rate(refill, view.lease_time + view.lease_time);
    let uneven = Some(time_until_rebalanced(line, view, own, level)).filter(|time| time.is_positive());
    let after = rate_of(refill).and(kept_lease_refill(line, own).map(rate_of)).and(uneven.map(Growth::After));
    let turn = |ReachReading { reach, age, .. }| Some(reach.turn()?.after(age));
    let Some(turn) = view.reach_reading.and_then(turn) else { return after };
    let overdraft = policy.share.overdraft;
    Growth::Turns(Box::new(Turns {
        turn,
        leased: (own.cap > policy.shape.cap).then_some(IdleBucket { cap: own.cap - overdraft, ..own }),
        kept: own.level.min(policy.share.burst),
        handover: Turn::handover(view.lease_time),
        after: [Growth::Rate(own, Micros::ZERO), after],
    }))
}

/// The level that the bucket needs in all regions together for the line's retry to pass: the cost, plus the
/// tokens that it must leave to other classes and tenants.
fn level_needed(line: &Line<'_>) -> Tokens {
    line.cost_to_judge() + line.kept_back().map_or(Tokens::ZERO, |kept| kept.everywhere())
}

/// How long the cost must wait for the region's lease to be rebalanced, if that lease is emptier than the
/// rest of the bucket. Until then, the rest of the bucket refills only as far as it has room.
fn time_until_rebalanced(line: &Line<'_>, view: &View, own: IdleBucket, level: Tokens) -> Micros {
    let Some(reach) = view.reach() else { return Micros::ZERO };
    let level = level + reach.room(own.cap - line.policy.shape.cap, view.last_request);
    let time = IdleBucket { level, cap: Tokens::MAX, ..own }.time_for(level_needed(line));
    time.unwrap_or_default().min(LEASE_IMBALANCE_TIME_MAX)
}

/// Forecasts the tokens in reach under `on_partition: keep`. The region then never returns one part of its
/// lease, and tokens spent from that part refill only at that part's rate. The forecast assumes that the rest
/// of the bucket is full, and that the next lease request keeps all that it may. `None` if no such part has
/// been spent from.
fn kept_lease_refill(line: &Line<'_>, own: IdleBucket) -> Option<IdleBucket> {
    let policy = &*line.policy;
    let kept = (own.cap - policy.shape.cap).min(policy.pool_capacity.percent(KEPT_PERCENT));
    let empty = kept - (own.level - policy.share.burst).or_zero();
    let rate = policy.pool_rate().mul_div(kept.0, policy.pool_capacity.0);
    let level = policy.share.burst + policy.pool_capacity - empty;
    let is_kept = policy.plans_to_keep() && empty.is_positive();
    (is_kept && rate.is_positive()).then_some(IdleBucket { level, rate, cap: Tokens::MAX })
}

/// The funds while no lease can come. All of the tenant's tokens outside the store then count as `stranded`.
fn blocked(line: &Line<'_>, stored: &StoreAnswer, view: &View, own: IdleBucket) -> Funds {
    let lacks_here = stored.cap - stored.level - view.losses.lost_of_reserve;
    let stranded_before = view.reach().map_or(Tokens::ZERO, |reach| reach.out_of_reach());
    let used =
        (tokens_known_used(line, stored, view, view.cut_off_for) - stranded_before).max(lacks_here).or_zero();
    let whole =
        IdleBucket { level: line.size() - used, rate: line.policy.whole_shape().rate(), cap: Tokens::MAX };
    Funds {
        here: own.level,
        stranded: (whole.level - own.level).or_zero(),
        own_growth: Growth::Rate(IdleBucket { level: stored.level.min(whole.level), ..own }, Micros::ZERO),
        growth: Growth::Rate(whole, Micros::ZERO),
        reset: IdleBucket { cap: own.cap - line.policy.share.overdraft, ..own }.until_next_token(),
        ..with_level(line, whole.level)
    }
}

/// The funds of a bucket on which other regions are in debt. A denial lasts until the cost fits and the debt
/// is gone or covered: either those regions have refilled, or this region's bucket holds as much as they owe.
fn in_remote_debt(line: &Line<'_>, view: &View, own: IdleBucket, debt: UncoveredDebt) -> Funds {
    // The pool gets tokens again only after the refill has paid all debts, including those within the
    // debtors' overdraft, and has filled the debtors' reserves.
    let all_debts = view.recent_reach().map_or(debt.tokens, |reach| -reach.balance());
    let reserve = view.reach().map_or(line.policy.share.burst, |reach| reach.details().debtor_reserve);
    let needs_pool = line.cost_to_judge() > own.level.min(line.policy.share.burst);
    // On a replica, `debt` may be up to a second older than the reach, so cap it by the debts that the reach
    // shows.
    let owed = if needs_pool { all_debts + reserve } else { debt.tokens.min(all_debts.or_zero()) };
    // The debtors claim the refill of the pool and of all leases, and it takes a while to return to this
    // region. The refill of their own reserves never comes here.
    let pool_rate = line.policy.pool_rate();
    let rate = if needs_pool && pool_rate.is_positive() { pool_rate } else { pool_rate.max(debt.rate) };
    let refill = IdleBucket { level: own.level - owed, rate, cap: Tokens::MAX };
    let (growth, leasable) =
        (Growth::Rate(refill, view.lease_time.mul_div(4, 1)), -debt.tokens.max(all_debts));
    Funds { here: own.level, leasable, growth, ..with_level(line, own.level + leasable) }
}

/// How many tokens of the whole limit are used up, as far as this region knows. `own` is the region's bucket
/// in the store, and `lasted` is how long the region has been cut off from the pool.
pub fn tokens_known_used(line: &Line<'_>, own: &StoreAnswer, view: &View, lasted: Micros) -> Tokens {
    let (policy, whole) = (&*line.policy, line.policy.whole_shape());
    let after = |used: Tokens, time: Micros| (used - whole.rate().during(time)).or_zero();
    let ReachReading { reach, age, .. } = view.reach_reading.unwrap_or_default();
    let (mut outside, mut here, mut most) = (reach.used(), Tokens::ZERO, whole.cap);
    let has_lease = lasted < LIVENESS_MIN;
    if has_lease || policy.is_slow() {
        here = (own.cap - own.level - view.losses.lost_of_reserve).or_zero();
        most += (-own.level).or_zero();
    }
    if has_lease && own.cap > policy.shape.cap {
        // Include spent capacity that the store has handed back, but that the pool has not heard of yet.
        outside = reach.room(own.cap - policy.shape.cap, view.last_request);
    }
    // Once the lease has ended, the store no longer shows what was spent of it.
    if let Some((level, since)) =
        view.last_level.filter(|(_, since)| !has_lease && *since > lasted - LIVENESS_MIN)
    {
        let spent = policy.shape.cap + reach.counted() - level - view.last_request.returned;
        outside += after(spent - here, (since - lasted).or_zero());
    }
    (after(outside, age.max(lasted)) + here).min(after(most, lasted))
}

/// How many tokens the pool and the other regions have room for, if a refund overflows this region's bucket.
pub(super) fn room_elsewhere(line: &Line<'_>, stored: &StoreAnswer, view: &View) -> Tokens {
    let leased = stored.cap - line.policy.shape.cap;
    if let Some(outside) = view.outside_sole_store(line) {
        return (line.policy.pool_capacity - leased - outside).or_zero();
    }
    match (view.old_level.filter(|_| view.refunds_reach_pool), view.recent_reach()) {
        (None, _) => Tokens::ZERO,
        (_, Some(reach)) => reach.room(leased, view.last_request),
        (Some(level), None) => (line.policy.pool_capacity - leased - level).or_zero(),
    }
}
