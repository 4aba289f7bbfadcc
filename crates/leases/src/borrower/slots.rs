//! Plans the lease of a sliding limit. Slots free without the daemon's knowledge, so a plan names the free
//! slots to keep and to have, and the store works out the lease.
//!
//! | a region that | does |
//! | --- | --- |
//! | holds more than a lowered limit has | shrinks its lease to fit, occupied or not |
//! | was starved, and has just got slots | keeps them for its caller's retry |
//! | sees a claim of another | returns free slots, and occupied ones if the other is starved |
//! | has given up occupied slots | claims none, unless the pool or others are known to have free ones |
//! | has less than half of its stock | fills it, from half of what is free |
//! | lacks slots for a request | claims them, if the forecasts show enough |
//! | is starved | claims slots once in a window, even if none is free, and with each report if it has far less |
//! | has more or fewer free slots than its record shows | says so |
//! | has had only a few requests, and none for a short window | returns its lease |
//! | is idle | keeps its stock |

use super::planner_input::{
    Advice, IDLE_AFTER, PlannerInput, REPORT_WITHIN, SERVED_WITHIN, kept_after_lowering,
};
use super::types::{LeaseCeiling, LeasePlan, MaintenanceRequest};
use quorate_pool::SlotView;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::ShrinkTarget;
use quorate_quota::policy::SHORT_WINDOW_MAX;

/// The stock of a long window is at most this part of the pool, unless requests are larger.
const STOCK_PERCENT: i64 = 10;
/// A record that no other region uses may be off by this part of a short window's pool.
const UNREPORTED_PERCENT: i64 = 10;
/// A region is starved after denying for this long. It is overloaded if it also gets `OVERLOAD_REQUESTS` in
/// that time.
const STARVED_AFTER: Micros = Micros::seconds(1);
const OVERLOAD_REQUESTS: i64 = 4;
/// A denied caller is back within this part of the window, which allows for drift and rounding, plus the
/// slack: the pool may save slots for others, and `ExpectedRetry-After` counts whole seconds.
const RETRY_WINDOW_PERCENT: i64 = 105;
const RETRY_SLACK: Micros = Micros::seconds(3);
/// How long after its last request an idle lease is checked at the latest, before the bucket is forgotten.
const IDLE_CHECK_WITHIN: Micros = Micros::seconds(55);

/// One evaluation of a bucket.
struct SlotPlanner<'a> {
    input: &'a PlannerInput<'a>,
    view: SlotView,
    /// The free slots to have.
    stock: Tokens,
}

pub(super) fn advise(input: &PlannerInput<'_>) -> Advice {
    let Some(planner) = SlotPlanner::new(input) else { return Advice::default() };
    let rules = [
        SlotPlanner::fit_lowered_limit,
        SlotPlanner::answer_claims,
        SlotPlanner::ask_for_more,
        SlotPlanner::claim_occupied,
        SlotPlanner::return_if_transient,
        SlotPlanner::report,
        SlotPlanner::shrink_when_idle,
    ];
    let plan = if planner.awaits_retry() {
        planner.fit_lowered_limit()
    } else {
        rules.iter().find_map(|rule| rule(&planner))
    };
    // A return that never arrives would take from a region what it lives on in a partition. What exceeds a
    // lowered limit is returned anyway, unless the region is cut off.
    let may_be_lost = input.state.is_cut_off
        || input.exchange.is_overdue(input.state.now) && planner.fit_lowered_limit().is_none();
    let timers = [
        planner.awaits_retry().then_some(input.state.now + SERVED_WITHIN),
        planner.report_at(),
        // A record frees slots later than the store, and may hide their new use until then. Those of a
        // shorter window are free again by that time.
        (planner.reuses_slots() && planner.view.window > REPORT_WITHIN)
            .then_some(input.state.now + REPORT_WITHIN),
        Some(planner.idle_at()),
        planner.transient_return_at(),
        planner.is_overloaded().then_some(input.stops_at),
    ];
    Advice {
        plan: plan.map(|plan| {
            if may_be_lost { LeasePlan { ceiling: plan.ceiling.everything(), ..plan } } else { plan }
        }),
        low_water: planner.restock_level().max(planner.report_below()),
        least_claim: if planner.is_overloaded() { Tokens::MAX } else { Tokens::ZERO },
        is_flooded: planner.is_overloaded() && input.demand.during(planner.view.window) > planner.view.whole,
        ends_denials: planner.recent_denials().is_none(),
        tokens_may_come: planner.awaits_returns() && !planner.is_overloaded(),
        drops_refunds: input.has_refund
            && !planner.is_record_relied_on()
            && input.exchange.unanswered().is_none(),
        awaits_return: planner.transient_return_at().is_some(),
        again_at: timers.into_iter().flatten().filter(|at| *at > input.state.now).min(),
        ..Advice::default()
    }
}

impl<'a> SlotPlanner<'a> {
    fn new(input: &'a PlannerInput<'a>) -> Option<Self> {
        let state = input.state;
        let view = state.pool.slots(state.policy, state.bucket, state.raft_time(), state.region)?;
        let half = view.whole.percent(50);
        // Data loss and partitions strand a lease for a whole window.
        let stock = match view.window <= SHORT_WINDOW_MAX || state.pool.plans_to_keep(state.policy) {
            true => half,
            false => input
                .demand
                .during(IDLE_AFTER)
                .min(view.whole.percent(STOCK_PERCENT))
                .max(input.idle_stock(view.whole)),
        };
        Some(Self { input, view, stock: (state.share.burst + stock.min(half)).max(input.largest_cost) })
    }

    /// Below this level, callers may have to wait.
    fn safe_level(&self) -> Tokens {
        self.input.round_trip_cost(self.input.demand) + self.input.largest_cost
    }

    fn restock_level(&self) -> Tokens {
        (self.input.state.share.burst + self.stock).percent(50).max(self.safe_level())
    }

    /// Whether to hold slots that have just arrived for a denied caller's retry. Passed on at once, they
    /// would circle unused among starved regions.
    fn awaits_retry(&self) -> bool {
        let input = self.input;
        self.view.has_turn
            && input.state.level >= input.largest_cost
            && input.state.level < input.cost_of_requests(2)
            && input.maintenance.is_none()
    }

    /// [`PlannerInput::denial_times`], for as long as the last denied caller may still retry.
    fn recent_denials(&self) -> Option<(Micros, Micros)> {
        let back_within = self.view.window.percent(RETRY_WINDOW_PERCENT) + RETRY_SLACK;
        self.input.denial_times.filter(|(_, last)| self.input.state.now <= *last + back_within)
    }

    /// Whether the bucket has been denying for `STARVED_AFTER`. One denial is not enough: its retry may pass.
    fn is_starved(&self) -> bool {
        let now = self.input.state.denied.is_positive().then_some(self.input.state.now);
        self.recent_denials().is_some_and(|(first, last)| now.unwrap_or(last) - first > STARVED_AFTER)
    }

    fn is_overloaded(&self) -> bool {
        let input = self.input;
        let is_frequent = input.demand.during(STARVED_AFTER) >= input.cost_of_requests(OVERLOAD_REQUESTS);
        input.busy_for > STARVED_AFTER && is_frequent && input.state.now < input.stops_at
    }

    /// A plan that keeps at most this `lease` and these `free` slots.
    fn keep(&self, lease: Tokens, free: Tokens) -> LeasePlan {
        let ceiling = LeaseCeiling::Slots(ShrinkTarget { burst: lease, tokens: free, ..ShrinkTarget::ALL });
        LeasePlan {
            shortfall: self.claim(lease),
            largest_cost: self.next_cost(),
            is_denying: self.is_starved(),
            ..self.input.plan(ceiling, self.input.demand)
        }
    }

    /// The slots that a plan with this `lease` claims. Each lease request replaces the last one's claim, so
    /// this repeats the claim of waiting requests, of an expected retry, and of a starved region's callers.
    fn claim(&self, lease: Tokens) -> Tokens {
        let (state, view) = (self.input.state, &self.view);
        if self.gives_up_occupied(lease) {
            return Tokens::ZERO;
        }
        let has_far_less = view.leased + self.input.cost_of_requests(2) <= view.largest_elsewhere;
        let is_owed = has_far_less && view.level_on_record >= Tokens::ZERO && self.is_starved();
        let owed = is_owed.then(|| self.next_cost());
        let retry = self.input.retry_cost().filter(|_| self.input.exchange.awaits_pushes(state));
        owed.max(retry).filter(|cost| state.level < *cost).unwrap_or_default().max(state.waiting())
    }

    /// Whether this `lease` leaves occupied slots to a starved region. A claim would take those back first,
    /// which is worth it only for a slot that is surely free.
    fn gives_up_occupied(&self, lease: Tokens) -> bool {
        let (state, view) = (self.input.state, &self.view);
        let gives_occupied = view.owes && state.level < (view.leased - lease).or_zero();
        let free = (view.room + view.level_on_record.min(Tokens::ZERO)).or_zero() + view.spare_elsewhere.0;
        // Requests that are charged already have no cost queued, and wait for their debt.
        gives_occupied && state.queued_max.is_positive() && free < self.next_cost()
    }

    /// The cost of the next request to serve. The pool answers no claim with fewer slots.
    fn next_cost(&self) -> Tokens {
        Some(self.input.state.queued_max).filter(|cost| cost.is_positive()).unwrap_or(self.input.largest_cost)
    }

    /// Shrinks the lease after a limit is lowered.
    fn fit_lowered_limit(&self) -> Option<LeasePlan> {
        let SlotView { whole, leased, leased_elsewhere, .. } = self.view;
        let lease =
            kept_after_lowering(leased, leased_elsewhere, whole, self.input.state.pool.regions().len());
        (lease < leased).then(|| self.keep(lease, Tokens::MAX))
    }

    /// Answers the claims of other regions.
    fn answer_claims(&self) -> Option<LeasePlan> {
        let (input, state, view) = (self.input, self.input.state, &self.view);
        let level = state.level.max(view.level_on_record);
        // Parts of a request in two regions would serve neither.
        let awaited =
            if level >= state.waiting().min(self.next_cost()) { state.waiting() } else { Tokens::ZERO };
        let needed = if self.is_overloaded() { awaited.max(self.safe_level()) } else { awaited };
        let is_reported = input.exchange.has_asked() && !input.is_used_since_request;
        if !view.is_claimed()
            || view.fair_lease.is_none() && is_reported && needed.is_positive() && level <= needed
        {
            return None;
        }
        let rest = if state.now < input.stops_at {
            state.level.percent(50).min(state.level - view.lacked_elsewhere)
        } else {
            Tokens::ZERO
        };
        let lease = view.fair_lease.filter(|_| !awaited.is_positive()).unwrap_or(Tokens::MAX);
        // Requests go on waiting for the answer, since the plan may repeat their claim.
        let asks_more = state.waiting() > level.or_zero();
        Some(LeasePlan { is_urgent: true, asks_more, ..self.keep(lease, rest.max(needed)) })
    }

    /// The slots that would serve one more request. One that is charged already waits only for its debt.
    fn deficit_of_one_request(&self) -> Tokens {
        let state = self.input.state;
        if state.debt().is_positive() && state.waiting().is_positive() {
            return state.debt();
        }
        if state.queued <= state.level {
            Tokens::ZERO
        } else {
            (state.queued_max - state.level).max(Tokens(1))
        }
    }

    /// What a lease request would bring at once. The store may have dropped a lease that the pool still
    /// counts.
    fn available_at_once(&self) -> Tokens {
        let state = self.input.state;
        let is_doubted = state
            .pool
            .lease(state.bucket, state.region)
            .is_some_and(|r| r.requested_at < state.doubted_before);
        let held = if is_doubted { Tokens::ZERO } else { self.input.exchange.held(state.now).1 };
        self.view.room + (self.view.leased - held).or_zero()
    }

    fn may_get(&self, slots: Tokens) -> bool {
        let (certain, possible) = self.view.spare_elsewhere;
        slots.is_positive() && self.available_at_once() + certain + possible >= slots
    }

    /// Whether other regions may still return slots for the claim. Later requests may need more than it asks
    /// for.
    fn awaits_returns(&self) -> bool {
        self.input.exchange.awaits_pushes(self.input.state)
            && self.may_get(self.deficit_of_one_request().min(self.view.lacked_here))
    }

    /// Asks for more when the bucket runs low.
    fn ask_for_more(&self) -> Option<LeasePlan> {
        let (input, state, room) = (self.input, self.input.state, self.available_at_once());
        let is_used = state.queued.is_positive() || input.is_used_since_request;
        let is_first_visit =
            state.saves_ledgers && !self.view.leased.is_positive() && !state.queued.is_positive();
        if !is_used
            || is_first_visit
            || state.level >= self.restock_level().max(state.queued)
            || self.gives_up_occupied(Tokens::MAX)
        {
            return None;
        }
        let stocks_up =
            room - self.view.lacked_elsewhere > state.debt() && !self.deficit_of_one_request().is_positive();
        let claims = self.may_get(self.deficit_of_one_request())
            && (room >= self.deficit_of_one_request() || !self.awaits_returns());
        if !stocks_up && !claims {
            return None;
        }
        // Nobody else needs the rest of a bucket that only this region uses, and that it is about to use up.
        let left = state.level + room - state.waiting();
        let most = if self.view.is_shared { (state.level + left).percent(50) } else { left };
        let crowd = if self.is_overloaded() { Tokens::ZERO } else { input.crowd_cost() };
        Some(LeasePlan {
            want: (state.waiting()
                + self.stock.min(most).max(self.safe_level() + input.round_trip_cost(input.demand)))
            .max(crowd),
            shortfall: state.waiting().max(state.queued_max).max(state.queued.min(state.scale().one())),
            // Requests that are charged already have no cost queued, and will occupy no further slots.
            waiting: if state.queued_max.is_positive() { state.waiting() } else { Tokens::ZERO },
            asks_more: true,
            serves_waiting: true,
            is_urgent: state.falls_short() && !self.is_overloaded(),
            ..self.keep(Tokens::MAX, Tokens::MAX)
        })
    }

    /// Claims occupied slots for a starved region. A busy holder reuses each slot before others see it free.
    fn claim_occupied(&self) -> Option<LeasePlan> {
        let (input, state, view) = (self.input, self.input.state, &self.view);
        let is_due = !input.exchange.has_asked() || state.now >= input.exchange.requested_at() + view.window;
        let is_denied = state.denied.is_positive() && state.queued_max <= view.whole && !state.is_cut_off;
        // A region that has given up occupied slots would only get those back.
        let has_less = view.leased < view.leased_elsewhere && view.level_on_record >= Tokens::ZERO;
        (is_due && is_denied && has_less && self.is_starved())
            .then(|| LeasePlan { shortfall: state.queued_max, ..self.keep(Tokens::MAX, Tokens::MAX) })
    }

    /// By how much the region's record may be off.
    fn tolerance(&self) -> Tokens {
        let is_exact = self.view.is_shared
            || self.view.window > SHORT_WINDOW_MAX
            || self.input.state.level < self.safe_level();
        if is_exact { Tokens::ZERO } else { self.view.whole.percent(UNREPORTED_PERCENT) }
    }

    /// The level below which a request may make a report due.
    fn report_below(&self) -> Tokens {
        match self.report_at() {
            Some(_) => Tokens::ZERO,
            // The mark follows the record's level, or each request would wake the lease loop.
            None if self.reuses_slots() && self.tolerance().is_positive() => {
                self.view.level_on_record - self.tolerance()
            }
            None => self.capacity() - self.tolerance(),
        }
    }

    /// The region's reserve and lease. Its record's level reaches this once all slots have freed.
    fn capacity(&self) -> Tokens {
        self.input.state.share.burst + self.view.leased
    }

    /// Whether callers keep occupying slots while earlier ones free.
    fn reuses_slots(&self) -> bool {
        let input = self.input;
        let is_busy = input.is_used_since_request && input.state.now < input.last_demand + REPORT_WITHIN;
        is_busy && self.view.level_on_record < self.capacity()
    }

    /// Whether anybody goes by the region's record. Nobody counts on its reserve, and a sole region reads
    /// its own forecast only to tell when a debt ends.
    fn is_record_relied_on(&self) -> bool {
        let (state, view) = (self.input.state, &self.view);
        let is_beyond_reserve =
            (view.leased + view.ended).is_positive() || view.level_on_record < Tokens::ZERO;
        state.debt().is_positive() || is_beyond_reserve && state.pool.regions().len() > 1
    }

    /// When the region must tell the pool what callers have done since its last lease request.
    fn report_at(&self) -> Option<Micros> {
        let (input, state, view) = (self.input, self.input.state, &self.view);
        if state.is_cut_off || !self.is_record_relied_on() {
            return None;
        }
        // Slots free unseen, so an empty bucket soon seems to have spent more than its record shows.
        let is_fresh = state.level.is_positive() || state.now <= input.last_demand + IDLE_AFTER;
        let has_spent = is_fresh
            && (input.is_used_since_request || state.denied.is_positive())
            && state.level < view.level_on_record - self.tolerance();
        // The store frees a slot a little before the record does, and a caller may have taken it since.
        let has_reused = is_fresh
            && input.is_used_since_request
            && self.tolerance() == Tokens::ZERO
            && (state.level.or_zero() < view.spare_on_record || self.is_record_late());
        if !(has_spent || has_reused || input.has_refund || view.awaited.is_positive()) {
            // A lowered limit makes a debt of what the region has used of its former reserve.
            let owes_more = state.debt().is_positive() && state.level < view.level_on_record;
            let is_in_doubt = self.may_have_unreported_use() && self.tolerance() == Tokens::ZERO;
            return (owes_more || is_in_doubt).then(|| input.exchange.requested_at() + REPORT_WITHIN);
        }
        // Other regions would wait in vain, or deny what a refund has freed.
        let is_scarce =
            view.room + view.level_on_record.min(state.level) < self.safe_level() + self.safe_level();
        let is_understated = view.awaited.is_positive() && state.level > view.level_on_record - view.awaited;
        let is_due_now = (is_scarce || is_understated || input.has_refund) && !self.is_overloaded()
            || !input.exchange.has_asked();
        let soonest = if state.waiting().is_positive() { state.now + SERVED_WITHIN } else { state.now };
        Some(if is_due_now { soonest } else { input.exchange.requested_at() + REPORT_WITHIN })
    }

    /// Whether the record may lack a use although no caller has come since the last lease request. That is so
    /// if the request was lost, if callers waited for it, or if the region has forgotten what it reported.
    fn may_have_unreported_use(&self) -> bool {
        let input = self.input;
        let is_lost = input.exchange.is_overdue(input.state.now)
            && input.state.now < input.last_demand + IDLE_CHECK_WITHIN;
        is_lost
            || input.exchange.awaited_cost().is_positive()
            || input.doubts_level
            || self.view.ended.is_positive()
    }

    /// Whether slots that the record counts as occupied may have freed and been taken again. The Raft clock
    /// stands still without a leader, so a record can be late by any time.
    fn is_record_late(&self) -> bool {
        let (input, state, view) = (self.input, self.input.state, &self.view);
        let is_occupied = view.level_on_record < self.capacity() && !state.denied.is_positive();
        is_occupied && (state.level > view.level_on_record || !input.exchange.has_asked())
    }

    /// Reports the level, or carries out a maintenance request. It does not report while requests wait, since
    /// that would void their claim.
    fn report(&self) -> Option<LeasePlan> {
        let (input, state) = (self.input, self.input.state);
        if input.maintenance == Some(MaintenanceRequest::Return)
            && state.now >= input.last_demand + IDLE_CHECK_WITHIN
        {
            return Some(self.keep(Tokens::ZERO, Tokens::MAX));
        }
        let is_due = self.report_at().is_some_and(|at| at <= state.now) && !state.waiting().is_positive();
        // The size of the stock is unknown once the bucket was forgotten.
        let most = if input.maintenance.is_some() || input.has_refund {
            Tokens::MAX
        } else {
            (self.stock + self.safe_level()).percent(200)
        };
        (is_due || input.maintenance.is_some()).then(|| self.keep(Tokens::MAX, most))
    }

    /// Returns a passing tenant's lease. A lease keeps its key in the store for hours, so tenants that call
    /// only once would fill the store.
    fn return_if_transient(&self) -> Option<LeasePlan> {
        let is_due = self.transient_return_at().is_some_and(|at| at <= self.input.state.now)
            && !self.input.state.is_cut_off;
        is_due.then(|| LeasePlan { demand: Rate::ZERO, ..self.keep(Tokens::ZERO, Tokens::MAX) })
    }

    /// When a passing tenant's lease goes back. The sweep returns those of long windows.
    fn transient_return_at(&self) -> Option<Micros> {
        let (input, state, view) = (self.input, self.input.state, &self.view);
        let is_leased = view.leased.is_positive() && view.window <= SHORT_WINDOW_MAX;
        (input.is_transient
            && is_leased
            && !state.queued.is_positive()
            && !state.pool.plans_to_keep(state.policy))
        .then(|| input.last_demand + view.window + IDLE_AFTER)
    }

    /// Leaves enough in the pool for a request that lands in another region.
    fn shrink_when_idle(&self) -> Option<LeasePlan> {
        let (input, idle_at) = (self.input, self.idle_at());
        let is_due =
            input.state.now >= idle_at && input.exchange.requested_at() < idle_at && !input.state.is_cut_off;
        let has_surplus =
            self.view.level_on_record > self.stock + self.stock.percent(25).max(input.largest_cost);
        (is_due && has_surplus).then(|| self.keep(Tokens::MAX, self.stock))
    }

    fn idle_at(&self) -> Micros {
        self.input.last_demand + (self.view.window + IDLE_AFTER).min(IDLE_CHECK_WITHIN)
    }
}
