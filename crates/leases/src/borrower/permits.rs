//! Plans the lease of permits, which is timed.
//!
//! An unused permit costs nothing to return. A region therefore leases what its requests wait for plus a few
//! spares, and returns spares as soon as another region waits. The store keeps the permits in use regardless
//! of the plan, so the plan decides only about spares.
//!
//! A region reports how many of its permits are in use. If it has no callers, other regions count its unused
//! permits as remaining. Otherwise they do not, but wait for them before they deny.

use super::planner_input::{Advice, IDLE_AFTER, PlannerInput, REPORT_WITHIN};
use super::types::{LeaseCeiling, LeasePlan, MaintenanceRequest};
use quorate_pool::PermitsView;
use quorate_quota::amount::{Micros, Rate, Tokens};

/// A region holds spare permits for this much demand.
const HORIZON: Micros = Micros::seconds(1);
/// Spares are capped at this part of the limit, or at one request if that is more.
const SPARE_PERCENT: i64 = 10;
/// How often the region checks a lease, since no event tells that permits are released or expire.
const CHECK_EVERY: Micros = Micros::millis(250);
/// The region asks its store this often while another region waits.
const POLL_EVERY: Micros = Micros::seconds(1);

/// One evaluation of a bucket.
struct Planner<'a> {
    o: &'a PlannerInput<'a>,
    view: PermitsView,
    held: Tokens,
    /// The permits that are not in use, reserve included.
    left: Tokens,
    /// The permits to have beyond those in use.
    spare: Tokens,
    low: Tokens,
}

pub(super) fn advise(o: &PlannerInput<'_>) -> Advice {
    let s = o.s;
    let Some(p) = Planner::new(o) else { return Advice::default() };
    let is_starved = s.queued > p.left;
    let plan = if is_starved { p.take() } else { p.give().or_else(|| p.stock_up()) };
    Advice {
        plan: plan.or_else(|| p.cover()).or_else(|| p.renew()).or_else(|| p.report()),
        low_water: p.low,
        tokens_may_come: is_starved
            && p.view.elsewhere.is_positive()
            && p.left + p.view.free + p.view.elsewhere >= s.queued_max,
        again_at: (p.held + p.view.unleased).is_positive().then_some(s.now + CHECK_EVERY),
        ..Advice::default()
    }
}

impl<'a> Planner<'a> {
    fn new(o: &'a PlannerInput<'a>) -> Option<Self> {
        let s = o.s;
        let view = s.pool.permits(s.policy, s.bucket, s.raft_time(), s.region)?;
        let most = s.pool.whole(s.policy, s.bucket)?.percent(SPARE_PERCENT).max(o.largest_cost);
        let spare = o.demand.during(HORIZON).ceil_to_whole().clamp(o.largest_cost, most);
        let low = o.ahead(o.demand) + o.largest_cost;
        Some(Self { o, view, held: o.exchange.held(s.now).1, left: s.level.or_zero(), spare, low })
    }

    fn is_active(&self) -> bool {
        self.o.s.queued.is_positive() || self.o.demand.is_positive()
    }

    fn has_callers(&self) -> bool {
        self.o.s.queued.is_positive() || self.o.s.now < self.o.last_demand + REPORT_WITHIN
    }

    /// A plan that keeps at most `held` leased permits, and wants `want` beyond those in use.
    fn keep(&self, held: Tokens, want: Tokens) -> LeasePlan {
        let (demand, want) =
            if self.has_callers() { (self.o.demand.max(Rate(1)), want) } else { Default::default() };
        let plan = self.o.plan(LeaseCeiling::Permits(Tokens::whole(held.or_zero().floor())), demand);
        let shortfall = (self.o.s.queued - self.left).or_zero().ceil_to_whole();
        LeasePlan { want: want.ceil_to_whole(), shortfall, ..plan }
    }

    fn take(&self) -> Option<LeasePlan> {
        let (s, view) = (self.o.s, &self.view);
        let is_known = view.unmet >= s.queued - self.left;
        // Other regions return their spares when they see that a request waits here.
        let may_ask_others = view.elsewhere.is_positive() && !(is_known && self.o.exchange.awaits_pushes(s));
        // The pool still counts what a lost request has returned, or what a lost answer has brought.
        let is_free =
            view.free.is_positive() || view.offered > self.held && !self.o.exchange.awaits_answer(s.now);
        let is_urgent = s.waiting() > self.left && (is_free || !is_known);
        (is_free || may_ask_others).then(|| LeasePlan {
            asks_more: true,
            serves_waiting: true,
            is_urgent,
            ..self.keep(self.held, s.queued)
        })
    }

    fn give(&self) -> Option<LeasePlan> {
        let (s, unused) = (self.o.s, self.left.min(self.held));
        let age = s.now - self.o.exchange.requested_at();
        if self.held.is_positive()
            && self.view.missing.is_positive()
            && (unused.is_positive() || age >= POLL_EVERY)
        {
            let plan = self.keep(self.held - self.view.missing, Tokens::ZERO);
            return Some(LeasePlan { is_urgent: self.left > s.queued, ..plan });
        }
        (unused > self.spare + self.spare && age >= IDLE_AFTER)
            .then(|| self.keep(self.held - unused + self.spare, self.spare))
    }

    fn stock_up(&self) -> Option<LeasePlan> {
        let is_used = self.o.s.now < self.o.last_demand + HORIZON;
        (is_used && self.left < self.low.min(self.spare) && self.view.free.is_positive()).then(|| {
            let plan = self.keep(self.held, self.spare.min(self.left + self.view.free));
            LeasePlan { asks_more: true, serves_waiting: true, ..plan }
        })
    }

    /// Keeps claiming the permits that a shadow has in use without a lease. Other regions would otherwise
    /// take them for free.
    fn cover(&self) -> Option<LeasePlan> {
        let s = self.o.s;
        let is_due = s.now >= self.o.exchange.requested_at() + REPORT_WITHIN && !s.is_cut_off;
        let plan = self.keep(self.held, Tokens::ZERO);
        (is_due && self.view.unleased.is_positive())
            .then_some(LeasePlan { demand: plan.demand.max(Rate(1)), ..plan })
    }

    /// Reports the spare permits once callers have stopped, and withdraws them when callers return. Otherwise
    /// reports only large changes.
    fn report(&self) -> Option<LeasePlan> {
        let (o, s) = (self.o, self.o.s);
        let spare = if self.has_callers() { Tokens::ZERO } else { self.left.min(self.held) };
        let is_due = s.now >= o.exchange.requested_at() + REPORT_WITHIN && !s.is_cut_off;
        let unused = self.left.min(self.held);
        let is_off = (unused - self.view.unused).max(self.view.unused - unused) > self.spare + self.spare;
        (is_due && self.held.is_positive() && (spare != self.view.spare || is_off))
            .then(|| self.keep(self.held, Tokens::ZERO))
    }

    fn renew(&self) -> Option<LeasePlan> {
        let now = self.o.s.now;
        // Under `on_partition: local`, the pool ends a lease with the liveness, and the store does not.
        let is_ended = self.held.is_positive()
            && !self.view.offered.is_positive()
            && !self.o.s.is_cut_off
            && now >= self.o.exchange.requested_at() + POLL_EVERY
            && self.o.s.pool.ends_permits_with_liveness(self.o.s.policy);
        if is_ended
            || self.o.chore == Some(MaintenanceRequest::Renew)
                && (self.held.is_positive() || self.view.offered.is_positive())
        {
            return Some(self.keep(self.held, Tokens::ZERO));
        }
        self.o.exchange.renew_at(now).filter(|at| *at <= now)?;
        let spare = if self.is_active() { self.spare } else { Tokens::ZERO };
        Some(self.keep(spare, spare))
    }
}
