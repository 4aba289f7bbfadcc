//! Plans how many of a quota's tokens this region holds in the current window: its *allotment*.
//!
//! An allotment stays until the window ends or another region needs it. Data loss destroys it, so it is
//! small: a few seconds of demand, and at most a tenth of a long window's quota. While the pool has tokens,
//! the region saves half of its reserve for a partition. In a short window, asking for more also enlarges the
//! *standing allotment*, which the region gets in later windows without asking.
//!
//! Other regions rely on the tokens that the pool's record shows here beyond the reserve. So in a long window
//! the region reports its level once that has fallen by more than the reserve, or has risen.

use super::planner_input::{Advice, IDLE_AFTER, PlannerInput};
use super::report::LevelReport;
use super::types::{LeaseCeiling, LeasePlan};
use super::{debts, prepaid};
use quorate_bugs::{Bug, planted};
use quorate_pool::{KnownCapacity, QuotaView};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::guarantee::ALLOTMENT_MAX_PERCENT;

/// A region holds enough tokens to serve its demand for this long.
const STOCK_FOR: Micros = Micros::seconds(5);
/// The percentage of its reserve that a region saves for a partition, as long as the pool has tokens.
const KEPT_PERCENT: i64 = 50;
/// A quota is *scarce* when the pool has less than this percentage of it, or tokens for fewer than
/// [`SCARCE_REQUESTS`] requests. The last tokens then stay in the pool, where every region can get them. A
/// region keeps only what it spends within a round trip, and returns even its reserve.
const SCARCE_PERCENT: i64 = 10;
/// A quota also counts as scarce when the pool has tokens for fewer than this many requests.
const SCARCE_REQUESTS: i64 = 8;

/// Plans how many of one quota's tokens the region holds, from a snapshot of the bucket's state. Amounts
/// include the reserve.
struct QuotaPlanner<'a> {
    input: &'a PlannerInput<'a>,
    /// The bucket as the pool sees it.
    view: QuotaView,
    /// Requests are queued, or one has come within [`IDLE_AFTER`].
    is_active: bool,
    /// The quota's window is short, and no other region uses it. This region then takes half of the pool at a
    /// time, and returns nothing.
    is_alone: bool,
    /// The pool is nearly used up: see [`SCARCE_PERCENT`].
    is_scarce: bool,
    /// The level below which the region asks for more.
    low_water: Tokens,
    /// The level that the region asks for once it is below `low_water`.
    stock: Tokens,
    /// The most that the region holds beyond the tokens for waiting requests.
    most_held: Tokens,
}

/// Plans a quota's next lease request, and says when to consider the bucket again.
pub(super) fn advise(input: &PlannerInput<'_>) -> Advice {
    let state = input.state;
    let Some(view) = state.pool.quota_in_reach(
        (state.policy, state.bucket, KnownCapacity::only(state.window)),
        state.raft_time(),
        state.region,
    ) else {
        return Advice::default();
    };
    if view.is_prepaid {
        return prepaid::advise(input, view);
    }
    let Some(planner) = QuotaPlanner::new(input, view) else { return Advice::default() };
    let plan = if planner.view.overdrawn {
        planner.return_all()
    } else {
        planner.ask_for_more().or_else(|| planner.return_surplus())
    };
    let lacking =
        (state.queued_max - state.level.or_zero() - input.unused_overdraft()).max(state.scale().one());
    let tokens_may_come = input.exchange.awaits_pushes(state) && planner.view.elsewhere >= lacking;
    let level_report = LevelReport::new(input, planner.is_level_unreported());
    let want = if planner.is_active { planner.stock } else { Tokens::ZERO };
    let report = LeasePlan { want, shortfall: state.debt(), ..planner.keep(Tokens::MAX) };
    let idle_at =
        Some(input.exchange.requested_at() + IDLE_AFTER).filter(|at| *at > state.now).or_else(|| {
            // Demand may stop unnoticed while the bucket is above its low-water mark.
            (state.level > state.share.burst && planner.is_active || state.is_cut_off)
                .then_some(state.now + IDLE_AFTER)
        });
    let yields_at =
        Some(input.last_demand + state.rtt).filter(|at| planner.view.others_wait && *at > state.now);
    let report_at = level_report.again_at();
    let promised = if report_at.is_some() { Tokens::ZERO } else { planner.level_assumed_by_others() };
    Advice {
        plan: plan.or(level_report.is_due(tokens_may_come).then_some(report)),
        low_water: planner.low_water.max(input.largest_cost).max(promised),
        tokens_may_come,
        again_at: report_at.or(idle_at).into_iter().chain(yields_at).min(),
        ..Advice::default()
    }
}

impl<'a> QuotaPlanner<'a> {
    fn new(input: &'a PlannerInput<'a>, view: QuotaView) -> Option<Self> {
        let state = input.state;
        let quota = state.pool.whole(state.policy, state.bucket)?;
        let is_active = state.queued.is_positive() || state.now < input.last_demand + IDLE_AFTER;
        let demand = if is_active { input.demand } else { Rate::ZERO };
        let is_alone = !view.is_budget && !view.is_shared;
        let scarce_below = quota.percent(SCARCE_PERCENT).max(input.cost_of_requests(SCARCE_REQUESTS));
        let is_scarce = !is_alone && view.left < scarce_below;
        let kept = state.share.burst - state.share.burst.percent(100 - KEPT_PERCENT);
        let idle = state.share.burst + input.idle_stock(quota);
        let idle = if is_alone { idle.max(state.scale().up(view.left.percent(50))) } else { idle };
        let most_held = if view.is_budget { quota.percent(ALLOTMENT_MAX_PERCENT).max(idle) } else { quota };
        // Keep whole tokens, because a leftover fraction could never be spent.
        let round_trip_stock = state.scale().down(input.round_trip_cost(demand)).min(most_held);
        let is_spending = state.level >= input.largest_cost && state.now < input.last_demand + state.rtt;
        // Take no stock that would make the quota scarce, since the region would have to return it at once.
        let most_stock = if is_alone {
            most_held
        } else {
            (state.level + view.left - scarce_below).max(round_trip_stock).min(most_held)
        };
        let (low_water, stock) = match is_scarce {
            true if view.others_wait && !is_spending => Default::default(),
            true => (round_trip_stock, round_trip_stock),
            false => (
                (round_trip_stock + input.largest_cost).max(kept).min(most_stock),
                (demand.during(STOCK_FOR) + kept).max(idle).min(most_stock),
            ),
        };
        Some(Self { input, view, is_active, is_alone, is_scarce, low_water, stock, most_held })
    }

    /// A plan that returns the tokens above `level`.
    fn keep(&self, level: Tokens) -> LeasePlan {
        let demand = if self.is_active { self.input.demand.max(Rate(1)) } else { Rate::ZERO };
        self.input.plan(LeaseCeiling::Quota(level), demand)
    }

    /// Returns everything, because regions hold more than the quota has left.
    fn return_all(&self) -> Option<LeasePlan> {
        // No lease record shows tokens that callers refunded here.
        (self.view.unspent_here.is_positive() || self.input.state.level.is_positive())
            .then(|| self.keep(Tokens::ZERO))
    }

    /// The lowest level that other regions assume this region to have, from the pool's record. In a short
    /// window they rely on it only when the quota is nearly spent: they then wait for these tokens, or
    /// overdraw their own buckets against them.
    fn level_assumed_by_others(&self) -> Tokens {
        let (state, view) = (self.input.state, &self.view);
        let backs_overdrafts = view.left < state.overdraft && !state.pool.cluster().has_one_serving_region();
        let is_read = view.is_budget || self.is_scarce || backs_overdrafts;
        if is_read { view.unspent_here - state.share.burst } else { Tokens::ZERO }
    }

    /// Whether the level in the pool's record is so far from the real one that the region must report it.
    fn is_level_unreported(&self) -> bool {
        let (state, exchange) = (self.input.state, self.input.exchange);
        let is_reported = (self.level_assumed_by_others()..=self.view.unspent_here)
            .contains(&state.level.or_zero())
            && !exchange.is_resized(state)
            && !(self.view.is_budget && (self.input.doubts_level || debts::is_understated(state)));
        // Only a lease request creates a record, and a cut-off region's would not arrive.
        let is_read = state.pool.record(state.bucket, state.region).is_some() && !state.is_cut_off;
        is_read && !is_reported && !planted(Bug::SpendingUntold)
    }

    /// Asks for tokens if requests lack them, or the bucket is below its low-water mark.
    fn ask_for_more(&self) -> Option<LeasePlan> {
        let (input, state, view) = (self.input, self.input.state, &self.view);
        // Smaller requests may have spent some of what has come for a retry.
        let retry =
            input.retry_cost().filter(|cost| input.is_used_since_request && *cost <= state.level + view.left);
        let queued = state.queued.max(retry.unwrap_or_default());
        // A queued fraction of a token only signals a debt. Asking for it would take a whole token that other
        // regions need.
        let lacks = (state.scale().down(queued) - state.level).or_zero();
        let plan = LeasePlan { asks_more: true, serves_waiting: true, ..self.keep(Tokens::MAX) };
        // A region without callers may not know its level, and must not compete for the last tokens.
        if lacks.is_positive() && (self.is_active || state.debt().is_positive()) {
            let is_claimed = view.unmet >= lacks && input.exchange.awaits_pushes(state);
            // Other regions return their spare tokens when they see that a request waits here.
            let is_useful = view.left.is_positive() || view.elsewhere.is_positive() && !is_claimed;
            let crowd = if self.is_scarce {
                Tokens::ZERO
            } else {
                input.anticipated_queue_cost().min(self.most_held)
            };
            let want = queued + self.stock.max(crowd);
            let is_urgent =
                view.left.is_positive() || state.waiting().is_positive() && !input.exchange.is_backing_off();
            return is_useful.then_some(LeasePlan { want, shortfall: lacks, is_urgent, ..plan });
        }
        let is_first_visit =
            state.is_short_of_ledgers && state.pool.ledgers().policy_of(state.bucket).is_none();
        let is_low = self.is_active && state.level < self.low_water && !is_first_visit;
        (is_low && view.left.is_positive()).then_some(LeasePlan { want: self.stock, ..plan })
    }

    /// Returns tokens that the region does not need, or that others need more.
    fn return_surplus(&self) -> Option<LeasePlan> {
        let (input, state, view) = (self.input, self.input.state, &self.view);
        if self.is_alone || state.waiting().is_positive() || state.queued > state.level && !view.others_wait {
            // Tokens that have just arrived belong to the requests that wait.
            return None;
        }
        if input.keeps_for_retry(view) {
            return None;
        }
        if state.is_cut_off {
            // A return would not reach the pool, and the region needs its tokens during the partition.
            return None;
        }
        if self.is_scarce {
            // Other regions wait for this region's recorded tokens until it reports them spent.
            let is_urgent = view.others_wait && self.stock == Tokens::ZERO;
            let has_more = state.level.max(view.unspent_here) > self.stock;
            let is_wanted = view.is_budget || view.others_wait || view.is_drained;
            return (has_more && is_wanted).then(|| LeasePlan { is_urgent, ..self.keep(self.stock) });
        }
        let keep = state.scale().up(if self.is_active {
            (self.stock + self.stock).min(self.most_held)
        } else {
            self.stock
        });
        let is_unused = state.now >= input.exchange.requested_at() + IDLE_AFTER;
        (is_unused && state.level > keep + input.largest_cost).then(|| self.keep(keep))
    }
}
