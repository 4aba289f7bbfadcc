//! Plans the allotments of a quota.
//!
//! An allotment stays until the window ends or another region needs it. Data loss destroys it, so it is
//! small: a few seconds of demand, and at most a tenth of a long window's quota. While the pool has tokens,
//! the region saves half of its reserve for a partition. In a short window, asking for more also enlarges the
//! region's standing allotment.
//!
//! Other regions count on what the region's record shows beyond its reserve. So in a long window it reports
//! its level once that has fallen by more than the reserve, or has risen.

use super::planner_input::{Advice, IDLE_AFTER, PlannerInput};
use super::report::BorrowerReport;
use super::types::{LeaseCeiling, LeasePlan};
use super::{debts, prepaid};
use quorate_bugs::{Bug, planted};
use quorate_pool::{KnownCapacity, QuotaView};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::guarantee::ALLOTMENT_MAX_PERCENT;

/// A region holds tokens for this much demand.
const STOCK: Micros = Micros::seconds(5);
/// The part of the reserve that the region saves while the pool has tokens.
const KEPT_PERCENT: i64 = 50;
/// A quota is *scarce* when the pool has less than this part of it, or tokens for fewer than
/// [`SCARCE_REQUESTS`]. The last tokens stay in the pool, where every region can get them: a region keeps
/// only what it spends within a round trip, and returns even its reserve.
const SCARCE_PERCENT: i64 = 10;
const SCARCE_REQUESTS: i64 = 8;

/// One evaluation of a bucket. Amounts include the reserve.
struct Planner<'a> {
    o: &'a PlannerInput<'a>,
    view: QuotaView,
    is_active: bool,
    /// No other region uses this short window. The region takes half of the pool at a time, and keeps it.
    is_alone: bool,
    is_scarce: bool,
    /// The level below which the region asks for more.
    low: Tokens,
    /// The level that the region then asks for.
    stock: Tokens,
    /// The most that the region holds beyond the tokens for waiting requests.
    most: Tokens,
}

pub(super) fn advise(o: &PlannerInput<'_>) -> Advice {
    let s = o.s;
    let Some(view) =
        s.pool.quota_in_reach((s.policy, s.bucket, KnownCapacity::only(s.window)), s.raft_time(), s.region)
    else {
        return Advice::default();
    };
    if view.is_prepaid {
        return prepaid::advise(o, view);
    }
    let Some(p) = Planner::new(o, view) else { return Advice::default() };
    let plan = if p.view.overdrawn { p.clear() } else { p.take().or_else(|| p.give()) };
    let lacking = (s.queued_max - s.level.or_zero() - o.unused_overdraft()).max(s.scale().one());
    let tokens_may_come = o.exchange.awaits_pushes(s) && p.view.elsewhere >= lacking;
    let timer = BorrowerReport::new(o, p.is_level_untold());
    let want = if p.is_active { p.stock } else { Tokens::ZERO };
    let report = LeasePlan { want, shortfall: s.debt(), ..p.keep(Tokens::MAX) };
    let idle_at = Some(o.exchange.requested_at() + IDLE_AFTER).filter(|at| *at > s.now).or_else(|| {
        // Demand may stop unnoticed while the bucket is above its low-water mark.
        (s.level > s.share.burst && p.is_active || s.is_cut_off).then_some(s.now + IDLE_AFTER)
    });
    let yields_at = Some(o.last_demand + s.rtt).filter(|at| p.view.others_wait && *at > s.now);
    let report_at = timer.again_at();
    let promised = if report_at.is_some() { Tokens::ZERO } else { p.promised() };
    Advice {
        plan: plan.or(timer.is_due(tokens_may_come).then_some(report)),
        low_water: p.low.max(o.largest_cost).max(promised),
        tokens_may_come,
        again_at: report_at.or(idle_at).into_iter().chain(yields_at).min(),
        ..Advice::default()
    }
}

impl<'a> Planner<'a> {
    fn new(o: &'a PlannerInput<'a>, view: QuotaView) -> Option<Self> {
        let s = o.s;
        let quota = s.pool.whole(s.policy, s.bucket)?;
        let is_active = s.queued.is_positive() || s.now < o.last_demand + IDLE_AFTER;
        let demand = if is_active { o.demand } else { Rate::ZERO };
        let is_alone = !view.is_budget && !view.is_shared;
        let scarce_below = quota.percent(SCARCE_PERCENT).max(o.requests(SCARCE_REQUESTS));
        let is_scarce = !is_alone && view.left < scarce_below;
        let kept = s.share.burst - s.share.burst.percent(100 - KEPT_PERCENT);
        let idle = s.share.burst + o.idle_stock(quota);
        let idle = if is_alone { idle.max(s.scale().up(view.left.percent(50))) } else { idle };
        let most = if view.is_budget { quota.percent(ALLOTMENT_MAX_PERCENT).max(idle) } else { quota };
        // Keep whole tokens, because a leftover fraction could never be spent.
        let soon = s.scale().down(o.ahead(demand)).min(most);
        let is_spending = s.level >= o.largest_cost && s.now < o.last_demand + s.rtt;
        // A stock that makes the quota scarce would go back at once.
        let most_stock =
            if is_alone { most } else { (s.level + view.left - scarce_below).max(soon).min(most) };
        let (low, stock) = match is_scarce {
            true if view.others_wait && !is_spending => Default::default(),
            true => (soon, soon),
            false => (
                (soon + o.largest_cost).max(kept).min(most_stock),
                (demand.during(STOCK) + kept).max(idle).min(most_stock),
            ),
        };
        Some(Self { o, view, is_active, is_alone, is_scarce, low, stock, most })
    }

    /// A plan that returns the tokens above `level`.
    fn keep(&self, level: Tokens) -> LeasePlan {
        let demand = if self.is_active { self.o.demand.max(Rate(1)) } else { Rate::ZERO };
        self.o.plan(LeaseCeiling::Quota(level), demand)
    }

    /// Returns everything, because regions hold more than the quota has left.
    fn clear(&self) -> Option<LeasePlan> {
        // No lease record shows tokens that callers refunded here.
        (self.view.unspent_here.is_positive() || self.o.s.level.is_positive())
            .then(|| self.keep(Tokens::ZERO))
    }

    /// The least level that other regions assume this region to have. In a short window only its last tokens
    /// matter: other regions wait for those, or spend their overdraft in their place.
    fn promised(&self) -> Tokens {
        let (s, view) = (self.o.s, &self.view);
        let backs_overdrafts = view.left < s.overdraft && !s.pool.cluster().has_one_holder();
        let is_read = view.is_budget || self.is_scarce || backs_overdrafts;
        if is_read { view.unspent_here - s.share.burst } else { Tokens::ZERO }
    }

    /// Whether the region's record is too far from its level.
    fn is_level_untold(&self) -> bool {
        let (s, exchange) = (self.o.s, self.o.exchange);
        let is_told = (self.promised()..=self.view.unspent_here).contains(&s.level.or_zero())
            && !exchange.is_resized(s)
            && !(self.view.is_budget && (self.o.doubts_level || debts::is_understated(s)));
        // Only a lease request creates a record, and a cut-off region's would not arrive.
        let is_read = s.pool.record(s.bucket, s.region).is_some() && !s.is_cut_off;
        is_read && !is_told && !planted(Bug::SpendingUntold)
    }

    fn take(&self) -> Option<LeasePlan> {
        let (o, s, view) = (self.o, self.o.s, &self.view);
        // Smaller requests may have spent some of what has come for a retry.
        let retry = o.retry_cost().filter(|cost| o.is_used_since_request && *cost <= s.level + view.left);
        let queued = s.queued.max(retry.unwrap_or_default());
        // A part of a token only signals a debt. Claiming it would draw a whole token that others need.
        let lacks = (s.scale().down(queued) - s.level).or_zero();
        let plan = LeasePlan { asks_more: true, serves_waiting: true, ..self.keep(Tokens::MAX) };
        // A region without callers may not know its level, and must not compete for the last tokens.
        if lacks.is_positive() && (self.is_active || s.debt().is_positive()) {
            let is_claimed = view.unmet >= lacks && o.exchange.awaits_pushes(s);
            // Other regions return their spare tokens when they see that a request waits here.
            let is_useful = view.left.is_positive() || view.elsewhere.is_positive() && !is_claimed;
            let crowd = if self.is_scarce { Tokens::ZERO } else { o.crowd().min(self.most) };
            let want = queued + self.stock.max(crowd);
            let is_urgent =
                view.left.is_positive() || s.waiting().is_positive() && !o.exchange.has_asked_in_vain();
            return is_useful.then_some(LeasePlan { want, shortfall: lacks, is_urgent, ..plan });
        }
        let is_first_visit = s.saves_ledgers && s.pool.ledgers().policy_of(s.bucket).is_none();
        let is_low = self.is_active && s.level < self.low && !is_first_visit;
        (is_low && view.left.is_positive()).then_some(LeasePlan { want: self.stock, ..plan })
    }

    fn give(&self) -> Option<LeasePlan> {
        let (o, s, view) = (self.o, self.o.s, &self.view);
        if self.is_alone || s.waiting().is_positive() || s.queued > s.level && !view.others_wait {
            // Tokens that have just arrived belong to the requests that wait.
            return None;
        }
        if o.keeps_for_retry(view) {
            return None;
        }
        if s.is_cut_off {
            // The return would not arrive, and the region lives on what it has.
            return None;
        }
        if self.is_scarce {
            // Other regions wait for this region's recorded tokens until it reports them spent.
            let is_urgent = view.others_wait && self.stock == Tokens::ZERO;
            let has_more = s.level.max(view.unspent_here) > self.stock;
            let is_wanted = view.is_budget || view.others_wait || view.is_drained;
            return (has_more && is_wanted).then(|| LeasePlan { is_urgent, ..self.keep(self.stock) });
        }
        let keep =
            s.scale().up(if self.is_active { (self.stock + self.stock).min(self.most) } else { self.stock });
        let is_unused = s.now >= o.exchange.requested_at() + IDLE_AFTER;
        (is_unused && s.level > keep + o.largest_cost).then(|| self.keep(keep))
    }
}
