//! Plans the allotments of prepaid credit, which has no reserve, and no next window that would make up for a
//! loss.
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
use super::report::BorrowerReport;
use super::types::{LeaseCeiling, LeasePlan};
use quorate_pool::QuotaView;
use quorate_quota::amount::{Micros, Rate, Tokens};

/// The largest percentage of a balance that one region holds, beyond the tokens for waiting requests.
const CREDIT_HELD_PERCENT: i64 = 2;
/// Of a small balance, a region may hold `FEW_REQUESTS` of its largest requests instead. With several regions
/// that is at most `SHARED_PERCENT`, so a region that is away leaves the customer the rest.
const FEW_REQUESTS: i64 = 5;
const SHARED_PERCENT: i64 = 50;
/// A region asks for more before it is down to this much demand, or this many of its largest requests. Its
/// stock is twice that.
const LASTS: Micros = Micros::seconds(10);
const LASTS_REQUESTS: i64 = 12;
/// The stock and its low-water mark are at most these percentages of the most that a region may hold.
const STOCK_PERCENT: i64 = 90;
const LOW_PERCENT: i64 = 70;

/// One evaluation of a bucket.
struct Planner<'a> {
    o: &'a PlannerInput<'a>,
    view: QuotaView,
    is_active: bool,
    /// The level below which the region asks for more.
    low: Tokens,
    /// The level that the region then asks for.
    stock: Tokens,
    /// The level above which the region returns tokens.
    most: Tokens,
}

/// The most that a region holds of this `balance`.
fn most_of(o: &PlannerInput<'_>, balance: Tokens) -> Tokens {
    let few = o.largest_charge.mul_div(FEW_REQUESTS, 1);
    let is_sole = o.s.pool.cluster().has_one_holder() && balance.is_positive();
    let few = if is_sole { few } else { few.min(balance.percent(SHARED_PERCENT)) };
    balance.percent(CREDIT_HELD_PERCENT).max(few)
}

/// Whether an idle region's stock has become too large a part of the balance, as other regions have spent it.
pub(crate) fn is_overstocked(view: &QuotaView) -> bool {
    view.is_prepaid && view.unspent_here > (view.left + view.unspent_here).percent(CREDIT_HELD_PERCENT)
}

pub(super) fn advise(o: &PlannerInput<'_>, view: QuotaView) -> Advice {
    let p = Planner::new(o, view);
    let rules = [Planner::serve, Planner::give, Planner::fill, Planner::report];
    let again_at = p.timer().again_at();
    Advice {
        plan: rules.iter().find_map(|rule| rule(&p)),
        // The first charge after a report starts the timer for the next.
        low_water: if again_at.is_some() { p.low.max(o.largest_cost) } else { Tokens::MAX },
        tokens_may_come: p.awaits_returns(),
        again_at,
        ..Advice::default()
    }
}

impl<'a> Planner<'a> {
    fn new(o: &'a PlannerInput<'a>, view: QuotaView) -> Self {
        let s = o.s;
        let is_active = s.queued.is_positive() || s.now < o.last_demand + IDLE_AFTER;
        let is_wanted_elsewhere =
            view.others_wait || view.overdrawn || view.is_drained && !s.pool.cluster().has_one_holder();
        let balance =
            if is_wanted_elsewhere { Tokens::ZERO } else { (view.left + s.level - s.waiting()).or_zero() };
        let most = most_of(o, balance);
        let need = o.demand.during(LASTS).max(o.largest_charge.mul_div(LASTS_REQUESTS, 1));
        let low = s.scale().down(need.min(most.percent(LOW_PERCENT)).min(balance));
        let stock = s.scale().down((need + need).min(most.percent(STOCK_PERCENT)).min(balance));
        Self { o, view, is_active, low, stock, most }
    }

    /// A plan that returns the tokens above `level`.
    fn keep(&self, level: Tokens) -> LeasePlan {
        let demand = if self.is_active { self.o.demand.max(Rate(1)) } else { Rate::ZERO };
        self.o.plan(LeaseCeiling::Quota(level), demand)
    }

    /// A plan that asks for this level.
    fn ask(&self, want: Tokens) -> LeasePlan {
        LeasePlan { want, asks_more: true, serves_waiting: true, ..self.keep(Tokens::MAX) }
    }

    /// The cost of the callers that wait, and of those just denied as far as the balance covers their
    /// retries.
    fn queued(&self) -> Tokens {
        let s = self.o.s;
        let balance = s.level + self.view.left + self.view.elsewhere + self.o.unused_overdraft();
        let covered =
            [s.queued, s.queued_max, s.queued - s.queued_max].into_iter().find(|cost| *cost <= balance);
        covered.unwrap_or_default().max(s.waiting())
    }

    fn awaits_returns(&self) -> bool {
        self.o.exchange.awaits_pushes(self.o.s) && self.view.elsewhere.min(self.view.unmet).is_positive()
    }

    fn serve(&self) -> Option<LeasePlan> {
        let (o, s, view) = (self.o, self.o.s, &self.view);
        let lacks = self.queued() - s.level;
        if !lacks.is_positive() || view.overdrawn {
            return None;
        }
        // Other regions return their stock when they see that a request waits here.
        let is_claimed = view.unmet >= lacks && o.exchange.awaits_pushes(s);
        let is_useful = view.left.is_positive() || view.elsewhere.is_positive() && !is_claimed;
        let is_urgent =
            view.left.is_positive() || s.waiting().is_positive() && !o.exchange.has_asked_in_vain();
        // The stock is a part of what the retries leave.
        let most = most_of(o, (view.left + s.level - self.queued()).or_zero()).min(self.most);
        let want = self.queued() + s.scale().down(self.stock.max(o.crowd()).min(most.percent(STOCK_PERCENT)));
        is_useful.then(|| LeasePlan { shortfall: lacks, is_urgent, ..self.ask(want) })
    }

    fn give(&self) -> Option<LeasePlan> {
        let (s, view) = (self.o.s, &self.view);
        // Tokens that have just arrived belong to the requests that wait, or will retry. Those that a
        // cut-off region returns would not arrive.
        if (s.waiting().is_positive() || self.o.keeps_for_retry(view) || s.is_cut_off) && !view.overdrawn {
            return None;
        }
        // Other regions count on this region's recorded tokens until it reports them spent.
        let has_too_much = s.level > self.most
            || view.unspent_here > most_of(self.o, view.left + view.unspent_here)
            || view.others_wait && view.unspent_here.is_positive();
        let kept = self.stock.max(s.scale().down(self.most.percent(50)));
        has_too_much.then(|| LeasePlan { is_urgent: view.others_wait, want: self.stock, ..self.keep(kept) })
    }

    fn fill(&self) -> Option<LeasePlan> {
        let is_low = self.is_active && self.o.s.level < self.low;
        (is_low && self.view.left.is_positive()).then(|| self.ask(self.stock))
    }

    fn timer(&self) -> BorrowerReport<'_> {
        BorrowerReport::new(self.o, self.o.doubts_level || self.o.s.level.or_zero() != self.view.unspent_here)
    }

    fn report(&self) -> Option<LeasePlan> {
        let plan = LeasePlan { want: self.stock, shortfall: self.o.s.debt(), ..self.keep(Tokens::MAX) };
        self.timer().is_due(self.awaits_returns()).then_some(plan)
    }
}
