//! Plans lease requests for permits.
//!
//! An unused permit costs nothing to return. A region therefore leases what its requests wait for plus a few
//! spares, and returns spares as soon as another region waits. The store keeps the permits in use regardless
//! of the plan, so the plan decides only about spares.

use super::state::{BorrowerState, LOW_PERCENT};
use super::types::{LeasePlan, Situation};
use crate::quota::amount::{Micros, Rate, Tokens};

/// A region holds spare permits for this much demand.
const HORIZON: Micros = Micros::seconds(1);
/// Spares are capped at this part of the limit, or at one request if that is more.
const SPARE_PERCENT: i64 = 10;
/// Permits expire silently, so the region polls its store this often while another region waits.
const POLL_EVERY: Micros = Micros::seconds(1);
/// Unused permits return to the pool after this time.
const UNUSED: Micros = Micros::seconds(5);

/// In the plan, [`LeasePlan::want`] counts the permits wanted on top of those in use.
pub(super) fn plan(state: &mut BorrowerState, s: &Situation<'_>, limit: Tokens) -> Option<LeasePlan> {
    // Callers keep their permits when demand falls, so detecting a fall gains nothing.
    state.demand.ignore_falls();
    let largest_cost = state.largest_cost(s);
    let rate = state.demand.rate(s.now, largest_cost);
    let lease = state.live_lease(s.now);
    let held = lease.map_or(Tokens::ZERO, |lease| lease.burst);
    let starved = s.queued.is_positive();
    let active = starved || rate.is_positive();
    let low = rate.during(s.rtt.mul_div(LOW_PERCENT, 100)) + largest_cost;
    (state.low_water, state.on_demand) = (low, true);
    if !active && !held.is_positive() {
        return None;
    }
    let view = s.pool.permits(s.policy, s.bucket, s.raft_time_at_apply(), s.region)?;
    let left = s.level.or_zero();
    let spare_max = limit.percent(SPARE_PERCENT).max(largest_cost);
    let spare = rate.during(HORIZON).ceil_to_whole().max(largest_cost).min(spare_max);
    let may_request = state.may_request_more(s.now);
    let plan = |hold_burst: Tokens, want: Tokens| LeasePlan {
        hold_burst: Tokens::whole(hold_burst.or_zero().floor()),
        hold_rate: Rate::ZERO,
        demand: if active { rate.max(Rate(1)) } else { Rate::ZERO },
        want: want.ceil_to_whole(),
        shortfall: (s.queued - left).or_zero().ceil_to_whole(),
        largest_cost,
        ..LeasePlan::default()
    };
    state.yielded = false;
    if starved && left < s.queued {
        let is_known = !view.free.is_positive() && view.unmet >= s.queued - left;
        let may_request = may_request && !(is_known && state.awaits_pushes(s));
        // Other regions return their spares when they see that a request waits here.
        let is_useful = view.free.is_positive() || view.elsewhere.is_positive();
        state.held_back = is_useful && !may_request;
        return (is_useful && may_request).then(|| plan(held, s.queued));
    }
    let renew_due = lease.is_some_and(|lease| s.now >= state.renew_at(&lease));
    let unused = left.min(held);
    let should_poll = unused.is_positive() || s.now >= state.last_request + POLL_EVERY;
    if held.is_positive() && view.missing.is_positive() && should_poll {
        state.yielded = true;
        return Some(plan(held - view.missing, Tokens::ZERO));
    }
    // The estimate takes a minute to fade. Without new callers, the region does not take spares back.
    let is_used = state.demand.last() + HORIZON > s.now;
    if is_used && left < low.min(spare) && view.free.is_positive() && may_request {
        return Some(plan(held, spare.min(left + view.free)));
    }
    if held.is_positive() && renew_due {
        let keep = if active { spare } else { Tokens::ZERO };
        return Some(plan(keep, keep));
    }
    let idle = unused > spare + spare && s.now >= state.last_request + UNUSED;
    idle.then(|| plan(held - unused + spare, spare))
}

/// Whether a lease request would move permits to waiting callers, here or in another region.
pub(super) fn is_urgent(state: &BorrowerState, s: &Situation<'_>) -> bool {
    let Some(view) = s.pool.permits(s.policy, s.bucket, s.raft_time_at_apply(), s.region) else {
        return false;
    };
    let lacks = s.lacks();
    if lacks.is_positive() {
        return view.free.is_positive() || view.elsewhere.is_positive() && view.unmet < lacks;
    }
    let has_spares = s.level > s.queued && state.live_lease(s.now).is_some_and(|l| l.burst.is_positive());
    has_spares && view.missing.is_positive() && !(state.yielded && state.is_in_flight())
}
