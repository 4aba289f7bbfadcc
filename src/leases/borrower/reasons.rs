//! The reasons to send a lease request for a token bucket, and what the region gives up for each.

use super::outlook::{Hold, Outlook, above_by_a_third};
use super::state::{BorrowerState, CHECK_GAP_MIN};
use super::types::Situation;
use crate::pool::{Preview, refills_slowly};
use crate::quota::amount::{MICROS_PER_TOKEN, Micros, Rate, Tokens};
use crate::quota::lease_times::LEASE_MIN;

/// One token is worth returning, and so is what the limit refills in this time.
const WORTH_RETURNING: Micros = Micros::seconds(10);
/// A region without requests for this long returns even its last token to one that lacks tokens.
const IDLE_AFTER: Micros = Micros::seconds(2);

/// Returns the part of the lease to keep if there is a reason for a lease request.
pub(super) fn to_request(
    state: &BorrowerState,
    s: &Situation<'_>,
    outlook: &Outlook,
    preview: &Preview,
    limit_rate: Rate,
    limit_burst: Tokens,
) -> Option<Hold> {
    let negligible = limit_rate.percent(1);
    let mut hold = Hold { burst: outlook.keep_burst, rate: outlook.keep_rate };
    let mut send =
        outlook.active && is_low(state, s, outlook, preview) && is_useful(state, s, outlook, preview);
    send |= outlook.renew_due && outlook.active && outlook.rate.is_positive();
    let lacking = (outlook.rate - preview.steady_rate).during(preview.lease);
    let is_short_lease = preview.lease.is_positive() && preview.lease < LEASE_MIN;
    if outlook.renew_due && is_short_lease && lacking < outlook.rate.during(s.rtt + s.rtt) {
        // A loan that backs part of the rate ends soon. Keeping that part would leave the region without
        // a lease for a round trip or two.
        hold.rate = hold.rate.min(preview.steady_rate);
    }
    if preview.on_demand && outlook.rate.is_positive() && preview.contended {
        send = true;
        hold = Hold { burst: outlook.burst.min(outlook.surplus.or_zero()), rate: Rate::ZERO };
    }
    if preview.on_demand
        && preview.others_wait
        && !outlook.starved
        && outlook.leased()
        && outlook.surplus.is_positive()
    {
        // A request that waits in another region outranks one that may arrive here.
        send = true;
        hold = Hold::default();
    }
    let dropped = outlook.rate > above_by_a_third(outlook.need) + negligible
        && preview.contended
        && preview.reported_demand < preview.demand_on_record - preview.demand_on_record.mul_div(1, 3);
    if dropped {
        send = true;
        let least = if outlook.active { outlook.largest_cost } else { Tokens::ZERO };
        hold = Hold { burst: hold.burst.min(outlook.want.max(least)), rate: hold.rate.min(outlook.need) };
    }
    if outlook.rate > limit_rate {
        // The limit was lowered. The excess goes back even if no other region wants it.
        send = true;
        hold = Hold {
            burst: hold.burst.min(preview.burst.max(outlook.largest_cost)),
            rate: hold.rate.min(preview.rate),
        };
    }
    let soon = outlook.ahead + outlook.largest_cost;
    if preview.others_lack_tokens && !outlook.starved && outlook.surplus >= soon + outlook.largest_cost {
        // Return the tokens that the region cannot spend before its next lease request.
        send = true;
        hold.burst = hold.burst.min(soon);
    }
    let is_idle = !outlook.starved && s.now > state.demand.last() + IDLE_AFTER;
    if preview.others_lack_tokens && is_idle && outlook.surplus >= outlook.largest_cost {
        send = true;
        hold = Hold::default();
    }
    let noise = if preview.others_starve { Rate::ZERO } else { preview.rate.percent(10) } + negligible;
    let tolerance = if preview.others_rate_shortfall.is_positive() {
        noise.min(preview.others_rate_shortfall.percent(50))
    } else {
        noise
    };
    let too_much_rate = outlook.rate > preview.rate + tolerance;
    let slack = if preview.others_starve { Tokens::ZERO } else { preview.burst.percent(25) };
    let too_much_burst = outlook.burst > preview.burst + slack + outlook.largest_cost.percent(25);
    if outlook.leased() && preview.others_short && (too_much_rate || too_much_burst) {
        send = true;
        let least = if preview.rate.is_positive() { outlook.largest_cost } else { Tokens::ZERO };
        hold = Hold { burst: hold.burst.min(preview.burst.max(least)), rate: hold.rate.min(preview.rate) };
    }
    // The pool cannot reassign what the region gave up until the region confirms it.
    let least = if preview.others_starve { outlook.largest_cost } else { limit_burst.percent(5) };
    let unreleased = preview.unreleased_rate > negligible.min(tolerance) || preview.unreleased_burst > least;
    send |= unreleased && outlook.leased() && preview.others_short;
    // Tokens without a rate expire with their lease. At half the lease, renew it if requests wait, and
    // return the tokens otherwise.
    let worth_returning =
        Tokens(MICROS_PER_TOKEN).min(limit_rate.during(WORTH_RETURNING)).max(limit_burst.percent(1));
    let stock = outlook.rate == Rate::ZERO && outlook.surplus >= worth_returning;
    let unused = if outlook.active {
        stock
    } else {
        let is_slow = s.pool.division(s.policy).is_some_and(refills_slowly);
        preview.others_short
            || outlook.surplus > if is_slow { worth_returning } else { limit_burst.percent(10) }
    };
    if outlook.renew_due && unused {
        send = true;
        hold = if outlook.starved { hold } else { Hold::default() };
    }
    if preview.contended && !preview.on_demand && preview.rate.is_positive() {
        // Shrink to the fair share right away, which saves the round trip to confirm it.
        hold.rate = hold.rate.min(preview.rate);
    }
    send.then_some(hold)
}

/// Whether the bucket may run empty before a lease request is answered.
fn is_low(state: &BorrowerState, s: &Situation<'_>, outlook: &Outlook, preview: &Preview) -> bool {
    if !preview.on_demand {
        return outlook.available < outlook.ahead + outlook.largest_cost;
    }
    // Stock up only if the reserve will not have refilled by the next request.
    let until_next = Tokens(state.reserve_rate(s).mul_div(outlook.largest_cost.0, outlook.demand.0.max(1)).0);
    outlook.available < outlook.largest_cost
        && (outlook.starved || outlook.available + until_next < outlook.largest_cost)
}

/// Whether pushes for the last lease request are still due. Other regions respond about one round trip
/// after its answer, and a new request would void those pushes. Only doubled demand justifies that.
fn awaits_others(state: &BorrowerState, now: Micros, outlook: &Outlook, preview: &Preview) -> bool {
    let pushes_due =
        state.answered_at + (state.answered_at - state.last_record.sent.mono) + CHECK_GAP_MIN + CHECK_GAP_MIN;
    now < pushes_due && outlook.demand < preview.demand_on_record + preview.demand_on_record
}

/// Whether a lease request would gain something, or tell the pool something that it needs to know.
fn is_useful(state: &BorrowerState, s: &Situation<'_>, outlook: &Outlook, preview: &Preview) -> bool {
    let have = state.reserve_rate(s) + outlook.rate;
    let gain = if preview.on_demand {
        // Stock up only if the reserve can hold the tokens; otherwise serve only waiting requests. An
        // earlier, larger request must not block a smaller one.
        let least = if outlook.starved { s.queued_max } else { outlook.largest_cost };
        preview.tokens.is_positive()
            && outlook.available + preview.tokens >= least
            && (outlook.starved || s.share.burst >= outlook.largest_cost)
    } else {
        let more_rate = preview.rate - outlook.rate;
        let rate = more_rate.is_positive() && more_rate >= outlook.demand.percent(10);
        let tokens = preview.tokens.is_positive() && preview.tokens >= outlook.ahead.percent(10);
        let serves_waiting = s.lacks().is_positive() && preview.tokens >= s.lacks();
        serves_waiting
            || rate && outlook.demand > have - have.percent(5)
            || tokens && preview.tokens >= outlook.largest_cost.min(outlook.want)
    };
    let off =
        Rate(preview.reported_demand.0.abs_diff(preview.demand_on_record.0).try_into().unwrap_or(i64::MAX));
    let may_request = state.may_request_more(s.now);
    // Other regions return spare tokens when they see that requests wait here.
    let must_report_wait = outlook.starved
        && s.pool.division(s.policy).is_some_and(refills_slowly)
        && may_request
        && !s.pool.lacks_tokens(s.bucket, s.region)
        && s.pool.leased_elsewhere(s.bucket, s.region) >= s.queued_max;
    let must_report_demand = (outlook.starved || !preview.on_demand)
        && outlook.demand > have
        && (!preview.known
            || off > preview.demand_on_record.percent(25) && !awaits_others(state, s.now, outlook, preview));
    // A region without a leased rate must report what it has spent, or the pool cannot refill.
    let spent = outlook.burst - outlook.surplus.or_zero();
    let must_report_spending = preview.on_demand
        && outlook.rate == Rate::ZERO
        && spent >= outlook.largest_cost.max(outlook.burst.percent(50))
        && (preview.contended || preview.full);
    must_report_demand
        || must_report_wait
        || may_request && (gain || must_report_spending || outlook.starved && !preview.known)
}
