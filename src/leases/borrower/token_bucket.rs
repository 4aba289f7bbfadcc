//! Plans lease requests for token buckets: works out the outlook, previews the pool, and looks for a reason.

use super::outlook::{Hold, Outlook};
use super::state::{BorrowerState, CHECK_GAP_MIN, CHECK_INTERVAL, Spike};
use super::types::{LeasePlan, Situation};
use super::{lending, overflow, reasons, refunds, spikes};
use crate::quota::amount::{Micros, Tokens};
use crate::quota::policy::Division;

/// A region holds burst for this much demand, or for the limit's fill time if that is longer.
const HORIZON: Micros = Micros::seconds(1);
/// The upper bound of that horizon.
const HORIZON_MAX: Micros = Micros::seconds(60);
/// Demand has stopped when this many expected requests in a row do not arrive.
const SILENT_REQUESTS: i64 = 30;

/// Plans the lease request of a token bucket. `spike` says whether a spike is beginning.
pub(super) fn plan(
    state: &mut BorrowerState,
    s: &Situation<'_>,
    division: &Division,
    spike: bool,
) -> Option<LeasePlan> {
    state.demand.tune(division.rate, division.burst);
    let fill = division.rate.time_for(division.burst).unwrap_or(HORIZON_MAX);
    state.check_interval = CHECK_INTERVAL.max(fill.mul_div(1, 50)).min(HORIZON_MAX);
    if state.demand.is_falling(s.now) && !state.starved {
        // Wait until the new rate is known: a wrong report would stand until the next lease request.
        state.check_interval = CHECK_GAP_MIN + CHECK_GAP_MIN;
        return None;
    }
    let spike_ended = spikes::ends(state, s);
    let mut outlook = Outlook::new(state, s, fill.clamp(HORIZON, HORIZON_MAX));
    if spike {
        state.gap = Micros::ZERO;
        outlook.provide_for_spike(spikes::burst_to_request(s, division));
    } else if let Some(denied) = spike_ended {
        outlook.keep_for_retries(denied);
    }
    if spike || state.spike.is_some() {
        outlook.cap_spike_demand(division.rate);
    }
    let margin = (outlook.ahead + outlook.largest_cost).max(s.share.burst.percent(50));
    state.low_water = s.share.overdraft + margin;
    if s.level < state.low_water && state.demand.last() == s.now {
        // Below the low-water mark every request triggers an evaluation. Only a timer can notice that
        // they stop.
        let silence = outlook.demand.time_for(outlook.largest_cost).unwrap_or(state.check_interval);
        state.check_interval = state.check_interval.min(Micros(silence.0.saturating_mul(SILENT_REQUESTS)));
    }
    let lend = lending::rate_to_lend(state, s, &outlook);
    let keep = Hold { burst: outlook.keep_burst, rate: outlook.keep_rate };
    let lends = lend.is_positive().then_some(keep);
    if !outlook.active && !outlook.leased() && lends.is_none() {
        return None;
    }
    let raft_time = s.raft_time_at_apply();
    let mut preview_request = outlook.preview_request(s.region);
    let mut preview = s.pool.preview(s.policy, s.bucket, raft_time, &preview_request)?;
    if outlook.only_waiting(&preview, s) {
        // Preview the shortfall as it will be sent. The pool grants all of it or nothing, so an earlier,
        // larger request must not count.
        preview_request.shortfall = outlook.shortfall_for(&preview, s);
        preview = s.pool.preview(s.policy, s.bucket, raft_time, &preview_request)?;
    }
    state.on_demand = preview.on_demand;
    state.spike_elsewhere = !preview.contended && spikes::is_elsewhere(state, s, division);
    let reason = reasons::to_request(state, s, &outlook, &preview, division.rate, division.burst);
    let after_spike = spike_ended.and_then(|denied| outlook.hold_after_spike(denied, preview.on_demand));
    let hold = match (reason, after_spike) {
        (Some(a), Some(b)) => Some(Hold { burst: a.burst.min(b.burst), rate: a.rate.min(b.rate) }),
        (a, b) => a.or(b).or(lends),
    };
    let balances = overflow::applies(state, s) && (state.spike.is_none() || spike_ended.is_some());
    let hold =
        hold.or_else(|| overflow::to_request(state, s, &outlook, &preview, division).filter(|_| balances));
    // A request that reports a shortfall cannot deliver refunds.
    let delivers = refunds::are_pending(state, s) && !outlook.shortfall_for(&preview, s).is_positive();
    let hold = hold.or(delivers.then_some(keep));
    state.held_back = hold.is_none() && state.starved && s.now < state.last_request + state.gap;
    if spike && hold.is_some() {
        state.spike = Some(Box::new(Spike::new(s, preview.demand_on_record)));
    } else if spike_ended.is_some() {
        state.spike = None;
    }
    let mut hold = hold?;
    if state.in_flight.is_none() {
        // Installing a smaller lease would destroy the tokens that do not fit, so return them now. A region
        // that gets no answers keeps what it has.
        hold = Hold { burst: hold.burst.min(preview.burst), rate: hold.rate.min(preview.rate) };
    }
    let room = if balances { overflow::room(&outlook, &preview, division) } else { Tokens::ZERO };
    Some(LeasePlan {
        lend,
        hold_burst: hold.burst,
        hold_rate: hold.rate,
        demand: preview.reported_demand,
        want: outlook.want + room,
        room,
        shortfall: outlook.shortfall_for(&preview, s),
        largest_cost: outlook.largest_cost,
        reports_debt: false,
    })
}
