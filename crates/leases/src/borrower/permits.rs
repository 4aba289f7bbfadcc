//! Plans the lease of a `concurrent` limit. Its *permits* (concurrency slots) are leased for a fixed time,
//! and the lease must be renewed. *Spares* are permits that a region holds beyond those in use.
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

/// A region holds enough spare permits to serve its demand for this long.
const SPARE_PERMITS_LAST: Micros = Micros::seconds(1);
/// A region holds at most this percentage of the limit as spare permits, or one request's worth if that is
/// more.
const SPARE_PERCENT: i64 = 10;
/// How often the region checks a lease of permits, since no event signals that permits were released or have
/// expired.
const CHECK_EVERY: Micros = Micros::millis(250);
/// While another region waits for permits, this one checks its store for unused ones this often.
const POLL_EVERY: Micros = Micros::seconds(1);

/// Plans the lease of one concurrency limit's bucket, from a snapshot of its state.
struct PermitPlanner<'a> {
    input: &'a PlannerInput<'a>,
    /// The bucket as the pool sees it.
    view: PermitsView,
    /// The leased permits.
    held: Tokens,
    /// The permits that are not in use, reserve included.
    not_in_use: Tokens,
    /// How many unused permits the region aims to hold.
    spare: Tokens,
    /// With fewer unused permits than this, callers may have to wait.
    low_water: Tokens,
}

/// Plans the next lease request for permits, and says when to consider the bucket again.
pub(super) fn advise(input: &PlannerInput<'_>) -> Advice {
    let state = input.state;
    let Some(planner) = PermitPlanner::new(input) else { return Advice::default() };
    let is_starved = state.queued > planner.not_in_use;
    let plan = if is_starved {
        planner.ask_for_more()
    } else {
        planner.return_spares().or_else(|| planner.stock_up())
    };
    Advice {
        plan: plan
            .or_else(|| planner.claim_unleased())
            .or_else(|| planner.renew())
            .or_else(|| planner.report()),
        low_water: planner.low_water,
        tokens_may_come: is_starved
            && planner.view.elsewhere.is_positive()
            && planner.not_in_use + planner.view.free + planner.view.elsewhere >= state.queued_max,
        again_at: (planner.held + planner.view.unleased).is_positive().then_some(state.now + CHECK_EVERY),
        ..Advice::default()
    }
}

impl<'a> PermitPlanner<'a> {
    fn new(input: &'a PlannerInput<'a>) -> Option<Self> {
        let state = input.state;
        let view = state.pool.permits(state.policy, state.bucket, state.raft_time(), state.region)?;
        let most =
            state.pool.whole(state.policy, state.bucket)?.percent(SPARE_PERCENT).max(input.largest_cost);
        let spare = input.demand.during(SPARE_PERMITS_LAST).ceil_to_whole().clamp(input.largest_cost, most);
        let low_water = input.round_trip_cost(input.demand) + input.largest_cost;
        Some(Self {
            input,
            view,
            held: input.exchange.held(state.now).1,
            not_in_use: state.level.or_zero(),
            spare,
            low_water,
        })
    }

    fn is_active(&self) -> bool {
        self.input.state.queued.is_positive() || self.input.demand.is_positive()
    }

    fn has_callers(&self) -> bool {
        self.input.state.queued.is_positive() || self.input.state.now < self.input.last_demand + REPORT_WITHIN
    }

    /// A plan that keeps at most `held` leased permits, and asks to have `want` unused ones.
    fn keep(&self, held: Tokens, want: Tokens) -> LeasePlan {
        let (demand, want) =
            if self.has_callers() { (self.input.demand.max(Rate(1)), want) } else { Default::default() };
        let plan = self.input.plan(LeaseCeiling::Permits(Tokens::whole(held.or_zero().floor())), demand);
        let shortfall = (self.input.state.queued - self.not_in_use).or_zero().ceil_to_whole();
        LeasePlan { want: want.ceil_to_whole(), shortfall, ..plan }
    }

    fn ask_for_more(&self) -> Option<LeasePlan> {
        let (state, view) = (self.input.state, &self.view);
        let is_known = view.unmet >= state.queued - self.not_in_use;
        // Other regions return their spares when they see that a request waits here.
        let may_ask_others =
            view.elsewhere.is_positive() && !(is_known && self.input.exchange.awaits_pushes(state));
        // The pool still counts what a lost request has returned, or what a lost answer has brought.
        let is_free = view.free.is_positive()
            || view.offered > self.held && !self.input.exchange.awaits_answer(state.now);
        let is_urgent = state.waiting() > self.not_in_use && (is_free || !is_known);
        (is_free || may_ask_others).then(|| LeasePlan {
            asks_more: true,
            serves_waiting: true,
            is_urgent,
            ..self.keep(self.held, state.queued)
        })
    }

    /// Returns unused permits if another region lacks some, or if this one has long had too many.
    fn return_spares(&self) -> Option<LeasePlan> {
        let (state, unused) = (self.input.state, self.not_in_use.min(self.held));
        let age = state.now - self.input.exchange.requested_at();
        if self.held.is_positive()
            && self.view.missing.is_positive()
            && (unused.is_positive() || age >= POLL_EVERY)
        {
            let plan = self.keep(self.held - self.view.missing, Tokens::ZERO);
            return Some(LeasePlan { is_urgent: self.not_in_use > state.queued, ..plan });
        }
        (unused > self.spare + self.spare && age >= IDLE_AFTER)
            .then(|| self.keep(self.held - unused + self.spare, self.spare))
    }

    /// Asks for spare permits if the bucket is in use and has few left.
    fn stock_up(&self) -> Option<LeasePlan> {
        let is_used = self.input.state.now < self.input.last_demand + SPARE_PERMITS_LAST;
        (is_used && self.not_in_use < self.low_water.min(self.spare) && self.view.free.is_positive()).then(
            || {
                let plan = self.keep(self.held, self.spare.min(self.not_in_use + self.view.free));
                LeasePlan { asks_more: true, serves_waiting: true, ..plan }
            },
        )
    }

    /// Keeps asking for the permits that a shadow policy (one that denies nothing) has in use without a
    /// lease. Other regions would otherwise count them as free.
    fn claim_unleased(&self) -> Option<LeasePlan> {
        let state = self.input.state;
        let is_due = state.now >= self.input.exchange.requested_at() + REPORT_WITHIN && !state.is_cut_off;
        let plan = self.keep(self.held, Tokens::ZERO);
        (is_due && self.view.unleased.is_positive())
            .then_some(LeasePlan { demand: plan.demand.max(Rate(1)), ..plan })
    }

    /// Offers the unused permits to other regions once local callers have stopped, and withdraws the offer
    /// when they return. Otherwise reports only large changes in the number of unused permits.
    fn report(&self) -> Option<LeasePlan> {
        let (input, state) = (self.input, self.input.state);
        let spare = if self.has_callers() { Tokens::ZERO } else { self.not_in_use.min(self.held) };
        let is_due = state.now >= input.exchange.requested_at() + REPORT_WITHIN && !state.is_cut_off;
        let unused = self.not_in_use.min(self.held);
        let is_off = (unused - self.view.unused).max(self.view.unused - unused) > self.spare + self.spare;
        (is_due && self.held.is_positive() && (spare != self.view.spare || is_off))
            .then(|| self.keep(self.held, Tokens::ZERO))
    }

    /// Renews the lease when it is half over, when the pool has ended it, or for maintenance.
    fn renew(&self) -> Option<LeasePlan> {
        let state = self.input.state;
        let now = state.now;
        // Under `on_partition: local`, the pool ends a lease when the region's liveness lapses. The store
        // does not.
        let is_ended = self.held.is_positive()
            && !self.view.offered.is_positive()
            && !state.is_cut_off
            && now >= self.input.exchange.requested_at() + POLL_EVERY
            && state.pool.ends_permits_with_liveness(state.policy);
        if is_ended
            || self.input.maintenance == Some(MaintenanceRequest::Renew)
                && (self.held.is_positive() || self.view.offered.is_positive())
        {
            return Some(self.keep(self.held, Tokens::ZERO));
        }
        self.input.exchange.renew_at(now).filter(|at| *at <= now)?;
        let spare = if self.is_active() { self.spare } else { Tokens::ZERO };
        Some(self.keep(spare, spare))
    }
}
