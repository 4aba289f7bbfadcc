//! Plans how much of a customer's prepaid credit this region holds, which is its *stock*. Credit has no
//! per-region reserve, and no next window that would make up for tokens lost with the store's data.
//!
//! | a region that | does |
//! | --- | --- |
//! | has callers that wait, or a debt | asks for that, and for its stock |
//! | sees that the pool cannot serve another region | returns everything |
//! | holds more than [`CREDIT_HELD_PERCENT`] of the balance, and more than a few requests | returns the excess |
//! | would not last through an election | fills its stock |
//! | has spent or refunded something | says so soon, and fills its stock |
//! | is cut off | returns nothing |
//! | is idle | keeps its stock, so that a rare caller does not wait |

use super::planner_input::{Advice, IDLE_AFTER, PlannerInput};
use super::report::LevelReport;
use super::types::{LeaseCeiling, LeasePlan};
use quorate_pool::QuotaView;
use quorate_quota::amount::{Micros, Rate, Tokens};

/// The largest percentage of a balance that one region holds, beyond the tokens for waiting requests.
const CREDIT_HELD_PERCENT: i64 = 2;
/// Of a small balance, a region may hold the cost of this many of its largest requests, even beyond
/// [`CREDIT_HELD_PERCENT`].
const FEW_REQUESTS: i64 = 5;
/// With several regions, one holds at most this percentage of a balance, so the customer can spend the rest
/// while that region is unreachable.
const SHARED_PERCENT: i64 = 50;
/// A region asks for more credit once its tokens would last less than this long. It then asks for enough to
/// last twice as long.
const LOW_WATER_FOR: Micros = Micros::seconds(10);
/// A region also asks for more once it has tokens for fewer than this many of its largest requests.
const LOW_WATER_REQUESTS: i64 = 12;
/// A region refills to this percentage, at most, of the largest amount of credit that it may hold.
const STOCK_PERCENT: i64 = 90;
/// The level that triggers a refill is at most this percentage of the largest amount that a region may hold.
const LOW_PERCENT: i64 = 70;

/// Plans how much of one prepaid balance the region holds, from a snapshot of the bucket's state.
struct PrepaidPlanner<'a> {
    input: &'a PlannerInput<'a>,
    /// The bucket as the pool sees it.
    view: QuotaView,
    /// Requests are queued, or one has come within `IDLE_AFTER`.
    is_active: bool,
    /// The level below which the region asks for more.
    low_water: Tokens,
    /// The level that the region asks for once it is below `low_water`.
    stock: Tokens,
    /// The level above which the region returns tokens.
    most_held: Tokens,
}

/// The most tokens that a region may hold of this prepaid `balance`.
fn held_max(input: &PlannerInput<'_>, balance: Tokens) -> Tokens {
    let few = input.largest_charge.mul_div(FEW_REQUESTS, 1);
    let is_sole = input.state.pool.cluster().has_one_serving_region() && balance.is_positive();
    let few = if is_sole { few } else { few.min(balance.percent(SHARED_PERCENT)) };
    balance.percent(CREDIT_HELD_PERCENT).max(few)
}

/// Whether the credit that an idle region holds has become too large a part of the balance, because other
/// regions have spent the rest.
pub(crate) fn is_overstocked(view: &QuotaView) -> bool {
    view.is_prepaid && view.unspent_here > (view.left + view.unspent_here).percent(CREDIT_HELD_PERCENT)
}

/// Plans a credit's next lease request, and says when to consider the bucket again.
pub(super) fn advise(input: &PlannerInput<'_>, view: QuotaView) -> Advice {
    let planner = PrepaidPlanner::new(input, view);
    let rules = [
        PrepaidPlanner::ask_for_queued,
        PrepaidPlanner::return_surplus,
        PrepaidPlanner::restock,
        PrepaidPlanner::report,
    ];
    let again_at = planner.level_report().again_at();
    Advice {
        plan: rules.iter().find_map(|rule| rule(&planner)),
        // The first charge after a report starts the timer for the next.
        low_water: if again_at.is_some() { planner.low_water.max(input.largest_cost) } else { Tokens::MAX },
        tokens_may_come: planner.awaits_returns(),
        again_at,
        ..Advice::default()
    }
}

impl<'a> PrepaidPlanner<'a> {
    fn new(input: &'a PlannerInput<'a>, view: QuotaView) -> Self {
        let state = input.state;
        let is_active = state.queued.is_positive() || state.now < input.last_demand + IDLE_AFTER;
        let is_wanted_elsewhere = view.others_wait
            || view.overdrawn
            || view.is_drained && !state.pool.cluster().has_one_serving_region();
        let balance = if is_wanted_elsewhere {
            Tokens::ZERO
        } else {
            (view.left + state.level - state.waiting()).or_zero()
        };
        let most_held = held_max(input, balance);
        let need =
            input.demand.during(LOW_WATER_FOR).max(input.largest_charge.mul_div(LOW_WATER_REQUESTS, 1));
        let low_water = state.scale().down(need.min(most_held.percent(LOW_PERCENT)).min(balance));
        let stock = state.scale().down((need + need).min(most_held.percent(STOCK_PERCENT)).min(balance));
        Self { input, view, is_active, low_water, stock, most_held }
    }

    /// A plan that returns the tokens above `level`.
    fn keep(&self, level: Tokens) -> LeasePlan {
        let demand = if self.is_active { self.input.demand.max(Rate(1)) } else { Rate::ZERO };
        self.input.plan(LeaseCeiling::Quota(level), demand)
    }

    /// A plan that asks for enough tokens to reach the level `want`.
    fn ask(&self, want: Tokens) -> LeasePlan {
        LeasePlan { want, asks_more: true, serves_waiting: true, ..self.keep(Tokens::MAX) }
    }

    /// The cost of the waiting requests, plus that of requests just denied, as far as the balance could cover
    /// their retries.
    fn queued(&self) -> Tokens {
        let state = self.input.state;
        let balance = state.level + self.view.left + self.view.elsewhere + self.input.unused_overdraft();
        let covered = [state.queued, state.queued_max, state.queued - state.queued_max]
            .into_iter()
            .find(|cost| *cost <= balance);
        covered.unwrap_or_default().max(state.waiting())
    }

    /// Whether other regions may still return tokens that this one has asked for.
    fn awaits_returns(&self) -> bool {
        self.input.exchange.awaits_pushes(self.input.state)
            && self.view.elsewhere.min(self.view.unmet).is_positive()
    }

    /// Asks for the tokens that queued requests or a debt lack, and for the usual stock on top.
    fn ask_for_queued(&self) -> Option<LeasePlan> {
        let (input, state, view) = (self.input, self.input.state, &self.view);
        let lacks = self.queued() - state.level;
        if !lacks.is_positive() || view.overdrawn {
            return None;
        }
        // Other regions return their stock when they see that a request waits here.
        let is_claimed = view.unmet >= lacks && input.exchange.awaits_pushes(state);
        let is_useful = view.left.is_positive() || view.elsewhere.is_positive() && !is_claimed;
        let is_urgent =
            view.left.is_positive() || state.waiting().is_positive() && !input.exchange.is_backing_off();
        // Size the stock by the balance that remains after the queued requests.
        let most_held =
            held_max(input, (view.left + state.level - self.queued()).or_zero()).min(self.most_held);
        let want = self.queued()
            + state
                .scale()
                .down(self.stock.max(input.anticipated_queue_cost()).min(most_held.percent(STOCK_PERCENT)));
        is_useful.then(|| LeasePlan { shortfall: lacks, is_urgent, ..self.ask(want) })
    }

    /// Returns credit if the region holds more than it may, or another region waits for it.
    fn return_surplus(&self) -> Option<LeasePlan> {
        let (state, view) = (self.input.state, &self.view);
        // Tokens that have just arrived belong to the requests that wait, or will retry. Those that a
        // cut-off region returns would not arrive.
        if (state.waiting().is_positive() || self.input.keeps_for_retry(view) || state.is_cut_off)
            && !view.overdrawn
        {
            return None;
        }
        // Other regions count on this region's recorded tokens until it reports them spent.
        let has_too_much = state.level > self.most_held
            || view.unspent_here > held_max(self.input, view.left + view.unspent_here)
            || view.others_wait && view.unspent_here.is_positive();
        let kept = self.stock.max(state.scale().down(self.most_held.percent(50)));
        has_too_much.then(|| LeasePlan { is_urgent: view.others_wait, want: self.stock, ..self.keep(kept) })
    }

    /// Asks for more credit if the bucket is in use and below its low-water mark.
    fn restock(&self) -> Option<LeasePlan> {
        let is_low = self.is_active && self.input.state.level < self.low_water;
        (is_low && self.view.left.is_positive()).then(|| self.ask(self.stock))
    }

    fn level_report(&self) -> LevelReport<'_> {
        LevelReport::new(
            self.input,
            self.input.doubts_level || self.input.state.level.or_zero() != self.view.unspent_here,
        )
    }

    /// Sends a lease request only to report the level, if that is due.
    fn report(&self) -> Option<LeasePlan> {
        let plan =
            LeasePlan { want: self.stock, shortfall: self.input.state.debt(), ..self.keep(Tokens::MAX) };
        self.level_report().is_due(self.awaits_returns()).then_some(plan)
    }
}
