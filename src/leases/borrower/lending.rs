//! Decides when a region lends idle reserve to the pool.

use super::outlook::Outlook;
use super::state::{BorrowerState, HEADROOM_PERCENT, IDLE};
use super::types::Situation;
use crate::pool::LENT_MAX_PERCENT;
use crate::quota::amount::{DRIFT_PPM, Micros, Rate};

/// A loan is renewed when less than this remains, so that the leases it backs can have their usual length.
const RENEW_BELOW: Micros = Micros::seconds(15);
/// A loan below this part of the reserve's rate is not worth a proposal.
const LEAST_PERCENT: i64 = 25;
/// A loan below this part of the limit's rate is not worth a proposal.
const NEGLIGIBLE_PPM: i64 = 1_000;
/// The tolerated noise in the demand, as a part of the reserve's rate.
const NOISE_PERCENT: i64 = 2;
/// A region whose local pool has applied nothing for this long may be partitioned.
const STALE_AFTER: Micros = Micros::seconds(1);
/// The reserve must be idle this long. A loan cannot be recalled, and the region would miss it in a
/// partition.
const IDLE_MIN: Micros = Micros::seconds(3);

/// The reserve rate to lend. Zero means no new loan and no renewal.
pub(super) fn rate_to_lend(state: &mut BorrowerState, s: &Situation<'_>, outlook: &Outlook) -> Rate {
    let idle = s.share.rate - outlook.demand.percent(HEADROOM_PERCENT);
    let least = s.share.rate.percent(LEAST_PERCENT);
    if idle < least {
        state.reserve_used_at = s.now;
    }
    let raft_time = s.raft_time();
    let loan = s.pool.loan(s.bucket, s.region, raft_time);
    if !s.may_lend
        || s.now - state.reserve_used_at < IDLE_MIN
        || may_be_partitioned(state, s)
        || loan.is_some_and(|loan| loan.until - raft_time >= RENEW_BELOW)
        || !s.pool.wants_loan(s.policy, s.bucket, s.region, raft_time)
    {
        return Rate::ZERO;
    }
    // The rate is not idle while it refills a low bucket.
    let full = outlook.available >= s.share.burst.percent(50);
    // The store's rate is discounted for drift.
    let most = s.share.rate.discount(DRIFT_PPM).percent(LENT_MAX_PERCENT);
    let idle = idle.min(most);
    let limit_rate = s.pool.division(s.policy).map_or(Rate::ZERO, |division| division.rate);
    let worth = idle >= least && idle >= limit_rate.mul_div(NEGLIGIBLE_PPM, 1_000_000);
    // A renewal extends the whole loan, so a loan that exceeds the idle rate is left to expire.
    let recorded = recorded_loan(s);
    let lent = state.lent(s.now).max(recorded);
    let no_less = idle >= lent - s.share.rate.percent(NOISE_PERCENT);
    if worth && no_less && full && idle.is_positive() && s.share.rate.is_positive() {
        idle.max(recorded).min(most)
    } else {
        Rate::ZERO
    }
}

/// The region's loan as the pool counts it, even if it is void. After an election the pool counts a loan and
/// its leases for longer than they last, and a smaller loan in its place would look like overcommitment.
fn recorded_loan(s: &Situation<'_>) -> Rate {
    let balance = s.pool.balance(s.policy, s.bucket, s.raft_time());
    balance.and_then(|balance| balance.on_loan.get(usize::from(s.region.0)).copied()).unwrap_or_default()
}

/// A partitioned region needs its reserve, and the pool would not learn of the loan. Lending thus
/// requires a fresh pool and no unanswered request, unless that is very old.
fn may_be_partitioned(state: &BorrowerState, s: &Situation<'_>) -> bool {
    s.stamp_age > STALE_AFTER
        || state.in_flight.is_some_and(|request| !request.void && s.now < request.sent.mono + IDLE)
}
