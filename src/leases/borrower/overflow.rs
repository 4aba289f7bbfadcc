//! Keeps refill from being lost while one region uses a token bucket.
//!
//! Lease and pool are two buckets, each with a part of the rate. If one is full and the other is not, the
//! limit refills more slowly than it should. The region then divides the empty burst anew, in proportion to
//! the rates, so that both become full at the same time.

use super::outlook::{Hold, Outlook};
use super::state::BorrowerState;
use super::types::Situation;
use crate::pool::Preview;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::policy::Division;

/// Losing this part of the rate or burst is not worth a lease request.
const NEGLIGIBLE_PERCENT: i64 = 2;
/// A bucket that its own rate fills within this time needs no tokens from the pool.
const FILLS_SOON: Micros = Micros::seconds(1);

/// Whether the region is the only one with a lease, and has nothing more pressing to request.
pub(super) fn applies(state: &BorrowerState, s: &Situation<'_>) -> bool {
    !state.starved
        && state.in_flight.is_none()
        && !s.debt().is_positive()
        && !s.pool.leased_elsewhere(s.bucket, s.region).is_positive()
}

/// Returns the part of the lease to keep if refill would be lost before the next evaluation.
pub(super) fn to_request(
    state: &BorrowerState,
    s: &Situation<'_>,
    outlook: &Outlook,
    preview: &Preview,
    division: &Division,
) -> Option<Hold> {
    if !outlook.leased() || s.now < state.last_request + state.check_interval {
        return None;
    }
    let few = division.burst.percent(NEGLIGIBLE_PERCENT).max(outlook.largest_cost);
    let slow = division.rate.percent(NEGLIGIBLE_PERCENT);
    let (empty, soon) = (empty_burst(outlook), state.check_interval + s.rtt);
    let is_unreleased = preview.unreleased_burst > few || preview.unreleased_rate > slow;
    let pool_overflows = preview.free_rate > slow
        && preview.unfilled_burst < preview.free_rate.during(soon)
        && empty > outlook.rate.during(soon.max(FILLS_SOON)) + few;
    let due = (preview.unfilled_burst + empty).mul_div(outlook.rate.0, division.rate.0.max(1));
    let lease_overflows =
        outlook.rate > slow && empty < outlook.rate.during(soon) && due > empty + few.percent(50);
    // The pool counts granted tokens on top of the held burst, so hold little that is empty.
    let filled = (outlook.surplus + outlook.rate.during(s.rtt)).max(outlook.ahead + outlook.largest_cost);
    (is_unreleased || pool_overflows || lease_overflows)
        .then_some(Hold { burst: outlook.keep_burst.min(filled), rate: outlook.keep_rate })
}

/// The empty burst to request on top of the previewed lease, for the leased rate to fill.
pub(super) fn room(outlook: &Outlook, preview: &Preview, division: &Division) -> Tokens {
    let all = preview.unfilled_burst + preview.unreleased_burst + empty_burst(outlook);
    let due = all.mul_div(preview.rate.0, division.rate.0.max(1)).min(all);
    (due - (preview.burst - outlook.surplus - preview.tokens).or_zero()).or_zero()
}

fn empty_burst(outlook: &Outlook) -> Tokens {
    (outlook.burst - outlook.surplus).or_zero()
}
