//! Works out what a region holds, needs and lacks of one bucket.

use super::state::{BorrowerState, HEADROOM_PERCENT, LOW_PERCENT};
use super::types::Situation;
use crate::pool::{Preview, PreviewRequest, RegionId};
use crate::quota::amount::{MICROS_PER_SECOND, Micros, Rate, Tokens};
use crate::quota::lease_times::LEASE_MAX;

/// A burst of this many requests is large enough for each region to hold two.
const LARGE_BURST_REQUESTS: i64 = 10;
/// Under contention a region aims for a half-full bucket, and corrects the difference over this time.
const STEER_WITHIN: Micros = Micros::seconds(10);
/// A spike's demand is capped at this part of the limit's rate, so that other regions do not lend reserve for
/// it.
const SPIKE_RATE_PERCENT: i64 = 90;

/// The figures on which a borrower bases its plan.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outlook {
    pub(super) demand: Rate,
    /// The extra rate that refills a bucket which ran low on too small a lease.
    pub(super) refill: Rate,
    /// The extra rate that slowly brings the level to half of `want`. Negative above that level.
    pub(super) steer: Rate,
    /// The rate needed beyond the reserve, with headroom.
    pub(super) need: Rate,
    /// The burst that the region wants to lease.
    pub(super) want: Tokens,
    /// The tokens missing to serve the queue, or the demand until the pool answers.
    pub(super) shortfall: Tokens,
    pub(super) largest_cost: Tokens,
    /// The level without the overdraft. Negative while the overdraft is in use.
    pub(super) available: Tokens,
    /// The level above the reserve's cap. Negative if the reserve is not full.
    pub(super) surplus: Tokens,
    /// The tokens that demand spends before a lease request is answered.
    pub(super) ahead: Tokens,
    /// The burst and rate of the current lease.
    pub(super) burst: Tokens,
    pub(super) rate: Rate,
    /// The burst and rate to keep, unless there is a reason to give up more.
    pub(super) keep_burst: Tokens,
    pub(super) keep_rate: Rate,
    /// The bucket is starved, or its demand exceeds the reserve.
    pub(super) active: bool,
    pub(super) starved: bool,
    pub(super) renew_due: bool,
    /// The plan provides for a spike.
    pub(super) spike: bool,
}

/// The part of its lease that a region keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Hold {
    pub(super) burst: Tokens,
    pub(super) rate: Rate,
}

impl Outlook {
    /// `horizon` is the span of demand that the region wants to hold as burst.
    pub(super) fn new(state: &BorrowerState, s: &Situation<'_>, horizon: Micros) -> Self {
        let starved = s.queued.is_positive();
        let largest_cost = state.largest_cost(s);
        let lease = state.live_lease(s.now);
        let (burst, rate) = lease.map_or_else(Default::default, |l| (l.burst, l.rate));
        // Plan as if there were no overdraft.
        let available = s.level - s.share.overdraft;
        let reserve = s.share.burst;
        let surplus = available - reserve;
        let mut demand = state.demand.rate(s.now, largest_cost);
        if rate.is_positive() && surplus >= burst {
            // A full bucket proves that the leased rate is unused, so trust the fast average.
            demand = demand.min(state.demand.fast(s.now));
        }
        if !starved && s.now > state.demand.last() + LEASE_MAX {
            // The estimate of a slow limit takes many minutes to fade, and its tokens would stay here.
            demand = Rate::ZERO;
        }
        demand = demand.max(s.debt_rate(horizon));
        if starved {
            demand = demand.max(Rate(1));
        }
        let need = (demand.percent(HEADROOM_PERCENT) - state.reserve_rate(s)).or_zero();
        let active = need.is_positive() || starved;
        let mut want = (demand.during(horizon) - reserve).or_zero();
        if active {
            // A bucket that holds one request is served one request at a time. Hold two if the burst allows.
            let division = s.pool.division(s.policy);
            let is_large = division.is_some_and(|division| {
                division.burst >= Tokens(largest_cost.0.saturating_mul(LARGE_BURST_REQUESTS))
            });
            let least = if is_large { largest_cost + largest_cost } else { largest_cost };
            want = want.max(least).max(s.queued - available);
        }
        let ahead = demand.during(s.rtt.mul_div(LOW_PERCENT, 100));
        let stock = s.queued.max(ahead + largest_cost);
        // Leave some slack, so that noise in the estimate does not change the lease.
        let keep_burst = if rate == Rate::ZERO {
            burst.min(surplus.or_zero()) // Without a rate, empty burst never refills.
        } else if burst > want.percent(150) {
            burst.min(want.max(surplus))
        } else {
            burst
        };
        let keep_rate = if rate > above_by_a_third(need) { need } else { rate };
        let shortfall = (stock - available).or_zero();
        let renew_due = lease.is_some_and(|lease| s.now >= state.renew_at(&lease));
        // Random swings within the upper half of the bucket must not change the lease.
        let low = if rate.is_positive() { (want.mul_div(1, 2) - available).or_zero() } else { Tokens::ZERO };
        let refill = Rate(low.mul_div(MICROS_PER_SECOND, horizon.0).0);
        let steer = if rate.is_positive() { want.mul_div(1, 2) - available } else { Tokens::ZERO };
        // Overstate new demand, because the region cannot correct it until its next lease request.
        let uncertainty = state.demand.uncertainty(s.now, largest_cost);
        let steer = uncertainty + Rate(steer.mul_div(MICROS_PER_SECOND, STEER_WITHIN.max(horizon).0).0);
        Self {
            demand,
            refill,
            steer,
            need,
            want,
            shortfall,
            largest_cost,
            available,
            surplus,
            ahead,
            burst,
            rate,
            keep_burst,
            keep_rate,
            active,
            starved,
            renew_due,
            spike: false,
        }
    }

    pub(super) fn leased(&self) -> bool {
        self.burst.is_positive() || self.rate.is_positive()
    }

    pub(super) fn preview_request(&self, region: RegionId) -> PreviewRequest {
        PreviewRequest {
            region,
            demand: self.demand,
            refill: self.refill,
            steer: self.steer,
            want: self.want,
            level: self.surplus,
            shortfall: self.shortfall,
            largest_cost: self.largest_cost,
            held_burst: self.keep_burst,
            held_rate: self.rate,
        }
    }

    /// Whether to request tokens only for waiting requests. Tokens on demand expire with their lease if the
    /// reserve cannot hold one request.
    pub(super) fn only_waiting(&self, preview: &Preview, s: &Situation<'_>) -> bool {
        preview.on_demand && s.share.burst < self.largest_cost && !self.spike
    }

    pub(super) fn shortfall_for(&self, preview: &Preview, s: &Situation<'_>) -> Tokens {
        if self.only_waiting(preview, s) { (s.queued - self.available).or_zero() } else { self.shortfall }
    }

    /// Requests at least `burst`.
    pub(super) fn provide_for_spike(&mut self, burst: Tokens) {
        self.spike = true;
        self.want = self.want.max(burst);
        self.shortfall = self.shortfall.max(burst);
    }

    /// Caps the demand, because a spike inflates the estimate.
    pub(super) fn cap_spike_demand(&mut self, limit_rate: Rate) {
        self.demand = self.demand.min(limit_rate.percent(SPIKE_RATE_PERCENT));
        (self.refill, self.steer) = Default::default();
    }

    /// Wants at least the tokens that were just denied.
    pub(super) fn keep_for_retries(&mut self, denied: Tokens) {
        if denied.is_positive() {
            (self.active, self.demand, self.want) = (true, self.demand.max(Rate(1)), self.want.max(denied));
        }
    }

    /// What to keep after a spike, or `None` if there is no surplus. Tokens on demand are kept only for
    /// retries, since they would soon go back.
    pub(super) fn hold_after_spike(&self, denied: Tokens, on_demand: bool) -> Option<Hold> {
        let hold = if self.active && (denied.is_positive() || !on_demand) {
            Hold { burst: self.want, rate: self.keep_rate }
        } else {
            Hold::default()
        };
        (self.burst - hold.burst > self.largest_cost.percent(10)).then_some(hold)
    }
}

pub(super) fn above_by_a_third(rate: Rate) -> Rate {
    rate + rate.mul_div(1, 3)
}
