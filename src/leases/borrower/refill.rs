//! Lets requests wait briefly for the region's own refill, while the limit's other tokens are elsewhere.
//!
//! Regions that share a token bucket each hold a part of its burst. By chance one part runs empty while the
//! whole bucket is not. The leased rate then brings a token sooner than another region could return one.
//!
//! Demand above the limit must be denied and not delayed. It shows as a bucket that stays empty, and then
//! nothing waits for refill.

use super::state::{BorrowerState, CHECK_GAP_MIN};
use super::types::Situation;
use crate::quota::amount::{Micros, Tokens};

/// Requests wait only if refill serves all of them within this time.
const WAIT_MAX: Micros = Micros::seconds(1);
/// A bucket that has had no token to spare for this long is overloaded.
const EMPTY_MAX: Micros = Micros::seconds(3);
/// The most requests that wait for refill. Each of them calls the store whenever a token arrives.
const REQUESTS_MAX: i64 = 16;

/// How waiting requests are served from the region's own refill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refill {
    /// The bucket has enough for one request.
    pub is_ready: bool,
    /// When it has enough for the next.
    pub next: Micros,
}

/// Notes whether the bucket has a token to spare.
pub(super) fn observe(state: &mut BorrowerState, s: &Situation<'_>) {
    if s.level >= s.queued + state.largest_cost(s) {
        state.spare_at = s.now;
    }
}

/// The refill that requests should wait for, if any.
pub(super) fn awaited(state: &BorrowerState, s: &Situation<'_>) -> Option<Refill> {
    let (waiting, cost) = (s.queued - s.denied, state.largest_cost(s));
    if !waiting.is_positive()
        || waiting > Tokens(cost.0.saturating_mul(REQUESTS_MAX))
        || s.now - state.spare_at > EMPTY_MAX
        || s.pool.leased_elsewhere(s.bucket, s.region) < waiting
    {
        return None;
    }
    let lease = state.live_lease(s.now).filter(|lease| lease.rate.is_positive())?;
    let rate = state.reserve_rate(s) + lease.rate;
    rate.time_for((waiting - s.level).or_zero()).filter(|all| *all <= WAIT_MAX)?;
    let is_ready = s.level >= cost.min(waiting);
    let missing = if is_ready { cost + cost } else { cost.min(waiting) } - s.level;
    Some(Refill { is_ready, next: s.now + rate.time_for(missing.or_zero())?.max(CHECK_GAP_MIN) })
}
