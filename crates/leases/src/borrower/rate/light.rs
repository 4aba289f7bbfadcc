//! Sizes the lease of a *light* region: one whose demand is below its fair share of a token bucket, while
//! other regions ask for more than the bucket's rate.
//!
//! A lease of just its average demand would run empty by chance. A larger one would overflow, and waste rate
//! that the other regions need. So the region goes by its level. It reports more than its demand when its
//! bucket is half empty, and shrinks the lease to a little under its demand when the bucket is nearly full.

use super::{REPORT_EVERY, RatePlanner};
use crate::borrower::planner_input::IDLE_AFTER;
use crate::borrower::types::LeasePlan;
use quorate_quota::amount::{MICROS_PER_SECOND, Micros, Rate, Tokens};

/// The percentage of its real demand that a low-demand region reports when its bucket is nearly full.
const IF_FULL_PERCENT: i64 = 98;
/// The percentage of its real demand that a low-demand region reports when its bucket is half full.
const IF_HALF_PERCENT: i64 = 110;
/// The percentage of its real demand that a low-demand region reports when its bucket is empty.
const IF_EMPTY_PERCENT: i64 = 160;
/// A bucket that is filled to this percentage is about to overflow, and so to lose refill.
const FULL_PERCENT: i64 = 85;
/// Requests come in clusters, so the lease should have room for this many at once.
const CLUSTER_REQUESTS: i64 = 3;
/// Room for a cluster of requests may take a leased rate of at most this many times the demand.
const CLUSTER_FACTOR: i64 = 4;
/// Room for a cluster of requests may take at most this percentage of the pool.
const CLUSTER_PERCENT: i64 = 25;
/// With `yield` or `fair_by`, a lease keeps room for one large request for this long after the last one. The
/// first few requests are too few to estimate a rate.
const ONE_REQUEST_FOR: Micros = IDLE_AFTER;
/// Room for one large request is kept only if it takes at most this percentage of the pool.
const ONE_REQUEST_PERCENT: i64 = 50;
/// The least percentage of the lease that is worth giving back.
const TRIM_PERCENT: i64 = 3;
/// How often a low-demand region checks its level, since no event signals that the bucket has filled.
pub(super) const CHECK_EVERY: Micros = Micros::millis(200);

impl RatePlanner<'_> {
    /// The demand that a low-demand region reports to get the lease that it needs now, and its
    /// [`LeasePlan::weight`].
    pub(super) fn demand_for_low_demand_region(&self) -> (Rate, u32) {
        let (input, state, (rate, burst)) = (self.input, self.input.state, self.view.whole);
        let to_hold = |tokens: Tokens| state.share.rate + rate.mul_div(tokens.or_zero().0, burst.0);
        let for_cluster = to_hold(input.cost_of_requests(CLUSTER_REQUESTS) - state.share.burst);
        // The first requests are too few to show their rate.
        let most =
            if input.denial_times.is_some() { Rate::MAX } else { input.demand.mul_div(CLUSTER_FACTOR, 1) };
        let floor = for_cluster.min(most).max(to_hold(self.useful_burst_min()));
        // While other regions leave no spare tokens, a lease that cannot hold one request serves none.
        let for_one = to_hold(input.largest_cost.percent(IF_HALF_PERCENT) - state.share.burst);
        let is_expected = state.queued.is_positive() || state.now < input.last_demand + ONE_REQUEST_FOR;
        let is_worth_it = input.mix.is_some() && is_expected && for_one <= rate.percent(ONE_REQUEST_PERCENT);
        let floor =
            floor.min(rate.percent(CLUSTER_PERCENT)).max(if is_worth_it { for_one } else { Rate::ZERO });
        // A lease sized for one request is empty after each and full before the next, so ignore its level.
        // Trimming it would remove the tokens that the request must leave, while replicas still assume the
        // former size.
        if is_worth_it && for_one.percent(IF_HALF_PERCENT) >= input.steady_demand {
            // Rate and burst are leased in proportion, so room for a large request may take more than an
            // equal part of the rate. The tenant therefore counts as several tenants, none of whom asks for
            // more than it really does.
            let asked = input
                .steady_demand
                .max(Rate(input.largest_cost.mul_div(MICROS_PER_SECOND, ONE_REQUEST_FOR.0).0));
            let weight = Tokens(1).mul_div_up(for_one.0, asked.0);
            return (floor.max(input.steady_demand), u32::try_from(weight.0).unwrap_or(1).max(1));
        }
        let [least, most, if_empty] = [IF_FULL_PERCENT, IF_HALF_PERCENT, IF_EMPTY_PERCENT]
            .map(|part| input.steady_demand.percent(part).max(floor));
        let demand = if state.level < self.half_capacity() {
            most + (if_empty - most)
                .mul_div((self.half_capacity() - state.level.or_zero()).0, self.half_capacity().0)
        } else if self.is_nearly_overflowing() {
            least
        } else {
            (state.share.rate + self.rate).clamp(least, if_empty)
        };
        (demand, 1)
    }

    fn is_nearly_overflowing(&self) -> bool {
        self.input.state.level >= (self.input.state.share.burst + self.burst).percent(FULL_PERCENT)
    }

    /// Returns the part of a low-demand region's lease that would overflow, and repeats its demand before the
    /// pool forgets it.
    pub(super) fn trim_low_demand_lease(&self) -> Option<LeasePlan> {
        let (input, needed) = (self.input, self.view.due.max(self.burst_floor()));
        let is_surplus =
            self.is_nearly_overflowing() && self.burst - needed > self.burst.percent(TRIM_PERCENT);
        let is_due =
            input.is_used_since_request && input.state.now >= input.exchange.requested_at() + REPORT_EVERY;
        let plan = || if is_surplus { self.shrink_to(needed) } else { self.keep_all() };
        (self.is_low_demand_region && !input.state.is_cut_off && (is_surplus || is_due)).then(plan)
    }
}
