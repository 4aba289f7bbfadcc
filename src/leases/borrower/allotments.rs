//! Plans lease requests for allotted quotas.
//!
//! An allotment lasts until the window ends, and returned tokens can be allotted again. A region therefore
//! holds a few seconds of demand and returns the rest. While the pool has tokens, the region saves half of
//! its reserve for a partition.

use super::state::{BorrowerState, GAP_MAX, GAP_MIN, HeldLease, InFlight, LOW_PERCENT, LastRecord, SentAt};
use super::types::{LeasePlan, LeaseUpdate, PreparedBucket, RequestContext, Situation};
use crate::pool::{LeaseRecord, LeaseRequest};
use crate::quota::amount::{Micros, Rate, Tokens};
use crate::quota::bucket::ALLOTMENT_DEADLINE;

/// A region holds tokens for this much demand.
const STOCK: Micros = Micros::seconds(5);
/// Unspent tokens return to the pool after this time.
const UNUSED: Micros = Micros::seconds(5);
/// The part of the reserve that the region saves while the pool has tokens.
const KEPT_PERCENT: i64 = 50;
/// A region keeps tokens for this many requests, unless the quota is scarce.
const SPARE_REQUESTS: i64 = 2;
/// A quota is scarce when the pool has less than this part of it.
///
/// The last tokens stay in the pool, where every region can get them. A region keeps only what it spends
/// within a round trip, and returns even its reserve.
const SCARCE_PERCENT: i64 = 10;
/// A quota is also scarce when the pool has tokens for fewer requests than this.
const SCARCE_REQUESTS: i64 = 8;

/// In the plan, [`LeasePlan::hold_burst`] and [`LeasePlan::want`] include the reserve.
pub(super) fn plan(state: &mut BorrowerState, s: &Situation<'_>) -> Option<LeasePlan> {
    let view = s.pool.quota(s.policy, s.bucket, s.raft_time(), s.region)?;
    let largest_cost = state.largest_cost(s);
    let demand = state.demand.rate(s.now, largest_cost);
    let available = s.level - s.share.overdraft;
    let kept = s.share.burst.percent(KEPT_PERCENT);
    let ahead = demand.during(s.rtt.mul_div(LOW_PERCENT, 100));
    let low = (ahead + largest_cost).max(kept);
    let active = s.queued.is_positive() || demand.is_positive();
    state.low_water = s.share.overdraft + low;
    state.on_demand = true;
    set_surplus(state, available - s.share.burst);
    if !s.pool.knows_store_data(s.region) {
        // The lease loop is still reporting the store's data id. Requests wait for that.
        state.held_back = state.starved;
        return None;
    }
    let scarce =
        s.pool.division(s.policy)?.burst.percent(SCARCE_PERCENT).max(requests(largest_cost, SCARCE_REQUESTS));
    // Keep whole tokens, because a leftover fraction could never be spent.
    let soon = if active { Tokens::whole(ahead.floor()) } else { Tokens::ZERO };
    let (low, stock) = match view.left < scarce {
        true => (soon, soon),
        false => (low, demand.during(STOCK).max(largest_cost) + kept),
    };
    let plan = |keep: Tokens, want: Tokens, shortfall: Tokens| LeasePlan {
        hold_burst: keep + s.share.overdraft,
        demand: if active { demand.max(Rate(1)) } else { Rate::ZERO },
        want,
        shortfall,
        largest_cost,
        ..LeasePlan::default()
    };
    if view.overdrawn {
        // No lease record shows tokens that callers refunded here.
        let refunded = available.is_positive() && s.now >= state.last_request + GAP_MIN;
        let returns = view.claimed.is_positive() || refunded;
        return returns.then(|| plan(Tokens::ZERO, Tokens::ZERO, Tokens::ZERO));
    }
    let may_request = state.may_request_more(s.now);
    let lacks = (s.queued - available).or_zero();
    // A region without callers may not know its level, and must not compete for the last tokens.
    if lacks.is_positive() && (active || s.debt().is_positive()) {
        let is_known = !view.left.is_positive() && view.unmet >= lacks;
        let may_request = may_request && !(is_known && state.awaits_pushes(s));
        // Other regions return their spare tokens when they see that a request waits here.
        let is_useful = view.left.is_positive() || view.elsewhere.is_positive();
        state.held_back = is_useful && !may_request;
        return (is_useful && may_request).then(|| plan(Tokens::MAX, stock + s.queued, lacks));
    }
    if active && available < low.min(stock) && view.left.is_positive() {
        return may_request.then(|| plan(Tokens::MAX, stock, Tokens::ZERO));
    }
    if s.queued > s.denied {
        // The tokens have just arrived for waiting requests, which have yet to take them.
        return None;
    }
    let is_urgent = view.others_wait && soon == Tokens::ZERO && state.in_flight.is_none();
    let may_return = is_urgent || s.now >= state.last_request + GAP_MIN;
    let least = match view.left < scarce {
        // Other regions wait for this region's recorded tokens until it reports them spent.
        true if may_return && available.max(view.claimed) > soon => soon,
        false if s.now >= state.answered_at.max(state.last_request) + UNUSED => {
            let keep = s.share.burst.max(requests(largest_cost, SPARE_REQUESTS));
            if active { keep.max(stock + stock) } else { keep }
        }
        _ => return None,
    };
    let keep = least.ceil_to_whole();
    let returns = available > keep || view.left < scarce;
    returns.then(|| plan(keep, Tokens::ZERO, Tokens::ZERO))
}

/// Builds the lease request. `allotted` is the total allotment according to the store.
pub(super) fn request(
    state: &mut BorrowerState,
    plan: &LeasePlan,
    store: &PreparedBucket,
    allotted: Tokens,
    context: &RequestContext,
) -> LeaseRequest {
    state.seq = state.next_seq();
    let sent = SentAt { mono: context.now, store: context.store_now };
    let returns_all = !plan.want.is_positive() && !plan.shortfall.is_positive();
    let wants_no_more = returns_all;
    state.in_flight =
        Some(InFlight { seq: state.seq, sent, void: false, returns_all, want: plan.want, wants_no_more });
    state.last_request = context.now;
    state.next_request = context.now;
    LeaseRequest {
        held_burst: allotted,
        level: store.level - context.share.overdraft,
        want: if plan.reports_debt && store.level < Tokens::ZERO { store.level } else { plan.want },
        ..context.base_request(state.seq, plan)
    }
}

/// Reads an allotment's record, and returns an update if it brings tokens.
pub(super) fn on_record(state: &mut BorrowerState, record: &LeaseRecord, now: Micros) -> Option<LeaseUpdate> {
    let before = match &state.in_flight {
        Some(in_flight) if in_flight.seq == record.seq => Tokens::ZERO,
        None if record.seq == state.last_record.seq && record.push > state.last_record.push => {
            state.last_record.granted
        }
        _ => return None,
    };
    let (in_flight, more) = (state.in_flight.take(), record.granted - before);
    let sent = in_flight.map_or(state.last_record.sent, |in_flight| in_flight.sent);
    state.last_record = LastRecord { seq: record.seq, push: record.push, granted: record.granted, sent };
    let in_vain = !more.is_positive() && in_flight.is_some_and(|in_flight| !in_flight.returns_all);
    let waited = in_flight.map(|in_flight| now - in_flight.sent.mono);
    // Tokens that other regions return arrive about one round trip later, as a push under this `seq`.
    let least = waited.map_or(GAP_MIN, |waited| GAP_MIN.max(waited + waited)).min(GAP_MAX);
    state.gap = if in_vain { (state.gap + state.gap).clamp(least, GAP_MAX) } else { Micros::ZERO };
    state.backoff = Micros::ZERO;
    state.answered_at = now;
    set_surplus(state, state.lease.map_or(Tokens::ZERO, |lease| lease.burst) + more.or_zero());
    let &LeaseRecord { seq, push, granted, burst, .. } = record;
    more.is_positive().then_some(LeaseUpdate {
        seq,
        push,
        granted,
        burst,
        rate: Rate::ZERO,
        deadline: ALLOTMENT_DEADLINE,
        waited,
    })
}

/// Records the unspent tokens beyond the reserve as the region's lease.
fn set_surplus(state: &mut BorrowerState, surplus: Tokens) {
    let lease = HeldLease {
        burst: surplus,
        rate: Rate::ZERO,
        deadline: ALLOTMENT_DEADLINE,
        until: ALLOTMENT_DEADLINE,
    };
    state.lease = surplus.is_positive().then_some(lease);
    state.check_interval = UNUSED;
}

/// The cost of `count` requests.
fn requests(largest_cost: Tokens, count: i64) -> Tokens {
    Tokens(largest_cost.0.saturating_mul(count))
}
