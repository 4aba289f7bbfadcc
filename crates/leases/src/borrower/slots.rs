//! Plans the lease of a sliding limit. Each admitted token occupies a *slot* for one window. Slots become
//! free without the daemon noticing, so a plan only says how many free slots to keep and to have, and the
//! store works out the lease.
//!
//! The *stock* is the number of free slots that the region aims for. The *record* is the pool's entry for the
//! region's lease. A *claim* asks other regions to return slots. A region is *starved* once it has been
//! denying for a while.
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
    Advice, IDLE_AFTER, PlannerInput, REPORT_WITHIN, SERVED_CHECK_INTERVAL, kept_after_lowering,
};
use super::types::{LeaseCeiling, LeasePlan, MaintenanceRequest};
use quorate_pool::SlotView;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::ShrinkTarget;
use quorate_quota::policy::SHORT_WINDOW_MAX;

/// With a long window, a region keeps at most this percentage of the pool as free slots, unless its requests
/// are larger.
const STOCK_PERCENT: i64 = 10;
/// If the window is short and no other region uses the bucket, a region may occupy slots up to this
/// percentage of the pool without reporting them.
const UNREPORTED_PERCENT: i64 = 10;
/// A region counts as short of slots (*starved*) once it has been denying requests for this long.
const STARVED_AFTER: Micros = Micros::seconds(1);
/// A region that keeps denying counts as overloaded if it gets this many requests per [`STARVED_AFTER`].
const OVERLOAD_REQUESTS: i64 = 4;
/// A denied caller is expected to retry within this percentage of the window, plus [`RETRY_SLACK`]. The
/// excess over 100 allows for clock drift and rounding.
const RETRY_WINDOW_PERCENT: i64 = 105;
/// Extra time for a denied caller's retry: the pool may save slots for others, and `Retry-After` counts whole
/// seconds.
const RETRY_SLACK: Micros = Micros::seconds(3);
/// An idle lease is checked at most this long after its last request, which is before the bucket is
/// forgotten.
const IDLE_CHECK_WITHIN: Micros = Micros::seconds(55);

/// Plans the lease of one sliding-window bucket, from a snapshot of its state.
struct SlotPlanner<'a> {
    input: &'a PlannerInput<'a>,
    /// The bucket as the pool sees it.
    view: SlotView,
    /// The free slots that the region aims for, its reserve included.
    stock: Tokens,
}

/// Plans a sliding limit's next lease request, and says when to consider the bucket again.
pub(super) fn advise(input: &PlannerInput<'_>) -> Advice {
    let state = input.state;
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
    // Return nothing while the log may be unreachable: a lost return would cost the region the slots that it
    // needs in a partition. What exceeds a lowered limit is returned anyway, unless the region is cut off.
    let may_be_lost =
        state.is_cut_off || input.exchange.is_overdue(state.now) && planner.fit_lowered_limit().is_none();
    let timers = [
        planner.awaits_retry().then_some(state.now + SERVED_CHECK_INTERVAL),
        planner.report_at(),
        // The pool's record frees slots later than the store does, which can hide their reuse, so check
        // again. With a window below `REPORT_WITHIN`, reused slots are free again by then.
        (planner.reuses_slots() && planner.view.window > REPORT_WITHIN).then_some(state.now + REPORT_WITHIN),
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
        again_at: timers.into_iter().flatten().filter(|at| *at > state.now).min(),
        ..Advice::default()
    }
}

impl<'a> SlotPlanner<'a> {
    fn new(input: &'a PlannerInput<'a>) -> Option<Self> {
        let state = input.state;
        let view = state.pool.slots(state.policy, state.bucket, state.raft_time(), state.region)?;
        let half = view.whole.percent(50);
        // Stock little of a long window, since data loss or a partition blocks leased slots for a whole
        // window.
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

    /// The free slots that serve callers for one lease round trip, plus one request. With fewer they may have
    /// to wait.
    fn safe_level(&self) -> Tokens {
        self.input.round_trip_cost(self.input.demand) + self.input.largest_cost
    }

    /// The number of free slots below which the region asks for more.
    fn restock_level(&self) -> Tokens {
        (self.input.state.share.burst + self.stock).percent(50).max(self.safe_level())
    }

    /// Whether to keep slots that have just arrived until the denied caller retries. If regions that are all
    /// short of slots passed them on at once, none would ever use them.
    fn awaits_retry(&self) -> bool {
        let input = self.input;
        self.view.has_turn
            && input.state.level >= input.largest_cost
            && input.state.level < input.cost_of_requests(2)
            && input.maintenance.is_none()
    }

    /// The times of the first and last denial, for as long as the last denied caller may still retry.
    fn recent_denials(&self) -> Option<(Micros, Micros)> {
        let back_within = self.view.window.percent(RETRY_WINDOW_PERCENT) + RETRY_SLACK;
        self.input.denial_times.filter(|(_, last)| self.input.state.now <= *last + back_within)
    }

    /// Whether the bucket has been denying for `STARVED_AFTER`. One denial is not enough: its retry may pass.
    fn is_starved(&self) -> bool {
        let now = self.input.state.denied.is_positive().then_some(self.input.state.now);
        self.recent_denials().is_some_and(|(first, last)| now.unwrap_or(last) - first > STARVED_AFTER)
    }

    /// Whether the bucket keeps denying frequent requests.
    fn is_overloaded(&self) -> bool {
        let input = self.input;
        let is_frequent = input.demand.during(STARVED_AFTER) >= input.cost_of_requests(OVERLOAD_REQUESTS);
        input.busy_for > STARVED_AFTER && is_frequent && input.state.now < input.stops_at
    }

    /// A plan that keeps at most `lease` leased slots, and at most `free` free ones.
    fn keep(&self, lease: Tokens, free: Tokens) -> LeasePlan {
        let ceiling = LeaseCeiling::Slots(ShrinkTarget { burst: lease, tokens: free, ..ShrinkTarget::ALL });
        LeasePlan {
            shortfall: self.claim(lease),
            largest_cost: self.next_cost(),
            is_denying: self.is_starved(),
            ..self.input.plan(ceiling, self.input.demand)
        }
    }

    /// The slots to ask of other regions in a plan that keeps this `lease`. Each lease request replaces the
    /// previous claim. So it must repeat what is needed for waiting requests, for an expected retry, or
    /// because this region keeps denying.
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

    /// Whether keeping only `lease` slots hands occupied ones to a region that keeps denying, while too few
    /// are certainly free for the next request here. This region then asks for nothing, since it would first
    /// get those same slots back.
    fn gives_up_occupied(&self, lease: Tokens) -> bool {
        let (state, view) = (self.input.state, &self.view);
        let gives_occupied = view.owes && state.level < (view.leased - lease).or_zero();
        let free = (view.room + view.level_on_record.min(Tokens::ZERO)).or_zero() + view.spare_elsewhere.0;
        // A request that is already charged queues no cost. It waits for its debt to be covered.
        gives_occupied && state.queued_max.is_positive() && free < self.next_cost()
    }

    /// The cost of the next request to serve. The pool grants claimed slots only in amounts of at least this
    /// size.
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

    /// Returns slots that other regions have claimed.
    fn answer_claims(&self) -> Option<LeasePlan> {
        let (input, state, view) = (self.input, self.input.state, &self.view);
        let level = state.level.max(view.level_on_record);
        // Keep slots for waiting requests only if they serve one. Split over two regions, they would serve
        // neither.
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

    /// The slots that the bucket lacks to serve one more request. For a request that is already charged, that
    /// is the debt.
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

    /// The slots that a lease request would bring without other regions' help. They include any leased slots
    /// that the pool still counts as held here, but the store may have dropped.
    fn available_at_once(&self) -> Tokens {
        let state = self.input.state;
        let is_doubted = state.is_lease_doubted();
        let held = if is_doubted { Tokens::ZERO } else { self.input.exchange.held(state.now).1 };
        self.view.room + (self.view.leased - held).or_zero()
    }

    /// Whether the pool and the other regions together may have this many `slots` to spare.
    fn may_get(&self, slots: Tokens) -> bool {
        let (certain, possible) = self.view.spare_elsewhere;
        slots.is_positive() && self.available_at_once() + certain + possible >= slots
    }

    /// Whether other regions may still return slots for this region's claim. Requests that came after the
    /// claim may need more than it asks for.
    fn awaits_returns(&self) -> bool {
        self.input.exchange.awaits_pushes(self.input.state)
            && self.may_get(self.deficit_of_one_request().min(self.view.lacked_here))
    }

    /// Asks for more slots when the bucket runs low.
    fn ask_for_more(&self) -> Option<LeasePlan> {
        let (input, state, room) = (self.input, self.input.state, self.available_at_once());
        let is_used = state.queued.is_positive() || input.is_used_since_request;
        let is_first_visit =
            state.is_short_of_ledgers && !self.view.leased.is_positive() && !state.queued.is_positive();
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
        // Take half of what is left if other regions use the bucket, and otherwise up to all of it.
        let left = state.level + room - state.waiting();
        let most = if self.view.is_shared { (state.level + left).percent(50) } else { left };
        let crowd = if self.is_overloaded() { Tokens::ZERO } else { input.anticipated_queue_cost() };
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

    /// Asks other regions for slots although none is free, because this region keeps denying. A busy region
    /// reuses each of its slots before others see it free, so waiting for a free one would never end.
    fn claim_occupied(&self) -> Option<LeasePlan> {
        let (input, state, view) = (self.input, self.input.state, &self.view);
        let is_due = !input.exchange.has_asked() || state.now >= input.exchange.requested_at() + view.window;
        let is_denied = state.denied.is_positive() && state.queued_max <= view.whole && !state.is_cut_off;
        // A region that has given up occupied slots would only get those back.
        let has_less = view.leased < view.leased_elsewhere && view.level_on_record >= Tokens::ZERO;
        (is_due && is_denied && has_less && self.is_starved())
            .then(|| LeasePlan { shortfall: state.queued_max, ..self.keep(Tokens::MAX, Tokens::MAX) })
    }

    /// By how many slots the pool's record of this region may be wrong before the region must report.
    fn tolerance(&self) -> Tokens {
        let is_exact = self.view.is_shared
            || self.view.window > SHORT_WINDOW_MAX
            || self.input.state.level < self.safe_level();
        if is_exact { Tokens::ZERO } else { self.view.whole.percent(UNREPORTED_PERCENT) }
    }

    /// The level below which a request should wake the lease loop, because a report may be due.
    fn report_below(&self) -> Tokens {
        match self.report_at() {
            Some(_) => Tokens::ZERO,
            // Measure from the record's level, or each request would wake the lease loop.
            None if self.reuses_slots() && self.tolerance().is_positive() => {
                self.view.level_on_record - self.tolerance()
            }
            None => self.capacity() - self.tolerance(),
        }
    }

    /// The region's reserve plus its lease: the level once all its slots are free.
    fn capacity(&self) -> Tokens {
        self.input.state.share.burst + self.view.leased
    }

    /// Whether callers keep occupying slots while earlier ones become free.
    fn reuses_slots(&self) -> bool {
        let input = self.input;
        let is_busy = input.is_used_since_request && input.state.now < input.last_demand + REPORT_WITHIN;
        is_busy && self.view.level_on_record < self.capacity()
    }

    /// Whether any region's answers to callers depend on the pool's record of this region. No other region
    /// counts on this region's reserve. If only one region serves, it reads its own record only to tell when
    /// a debt ends.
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
        // The known level misses slots that have become free since, so trust an empty one only shortly after
        // a request.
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
            // After a limit is lowered, what the region has used of its former reserve becomes a debt.
            let owes_more = state.debt().is_positive() && state.level < view.level_on_record;
            let is_in_doubt = self.may_have_unreported_use() && self.tolerance() == Tokens::ZERO;
            return (owes_more || is_in_doubt).then(|| input.exchange.requested_at() + REPORT_WITHIN);
        }
        // Report at once if other regions would otherwise wait for slots that are gone, or deny what a refund
        // has freed.
        let is_scarce =
            view.room + view.level_on_record.min(state.level) < self.safe_level() + self.safe_level();
        let is_understated = view.awaited.is_positive() && state.level > view.level_on_record - view.awaited;
        let is_due_now = (is_scarce || is_understated || input.has_refund) && !self.is_overloaded()
            || !input.exchange.has_asked();
        let soonest =
            if state.waiting().is_positive() { state.now + SERVED_CHECK_INTERVAL } else { state.now };
        Some(if is_due_now { soonest } else { input.exchange.requested_at() + REPORT_WITHIN })
    }

    /// Whether the pool's record may miss occupied slots, although no caller has come since the last lease
    /// request. That happens if the request was lost, if callers waited for it, or if the region has
    /// forgotten what it reported.
    fn may_have_unreported_use(&self) -> bool {
        let input = self.input;
        let is_lost = input.exchange.is_overdue(input.state.now)
            && input.state.now < input.last_demand + IDLE_CHECK_WITHIN;
        is_lost
            || input.exchange.cost_waiting_at_request().is_positive()
            || input.doubts_level
            || self.view.ended.is_positive()
    }

    /// Whether slots that the pool's record counts as occupied may have become free and been taken again. The
    /// pool's clock stands still without a Raft leader, so a record can lag by any amount.
    fn is_record_late(&self) -> bool {
        let (input, state, view) = (self.input, self.input.state, &self.view);
        let is_occupied = view.level_on_record < self.capacity() && !state.denied.is_positive();
        is_occupied && (state.level > view.level_on_record || !input.exchange.has_asked())
    }

    /// Reports the level, or carries out a maintenance request. It does not report while requests wait, since
    /// that would cancel the claim for their slots.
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

    /// Returns the lease of a tenant that made only a few requests. A lease keeps its key in the store for
    /// hours, so tenants that call only once would fill the store.
    fn return_if_transient(&self) -> Option<LeasePlan> {
        let is_due = self.transient_return_at().is_some_and(|at| at <= self.input.state.now)
            && !self.input.state.is_cut_off;
        is_due.then(|| LeasePlan { demand: Rate::ZERO, ..self.keep(Tokens::ZERO, Tokens::MAX) })
    }

    /// When [`Self::return_if_transient`] is due. `None` for long windows, whose leases the background sweep
    /// over idle leases returns.
    fn transient_return_at(&self) -> Option<Micros> {
        let (input, state, view) = (self.input, self.input.state, &self.view);
        let is_leased = view.leased.is_positive() && view.window <= SHORT_WINDOW_MAX;
        (input.is_transient
            && is_leased
            && !state.queued.is_positive()
            && !state.pool.plans_to_keep(state.policy))
        .then(|| input.last_demand + view.window + IDLE_AFTER)
    }

    /// Returns an idle lease's free slots beyond the stock, so that the pool has enough for a request in
    /// another region.
    fn shrink_when_idle(&self) -> Option<LeasePlan> {
        let (input, idle_at) = (self.input, self.idle_at());
        let is_due =
            input.state.now >= idle_at && input.exchange.requested_at() < idle_at && !input.state.is_cut_off;
        let has_surplus =
            self.view.level_on_record > self.stock + self.stock.percent(25).max(input.largest_cost);
        (is_due && has_surplus).then(|| self.keep(Tokens::MAX, self.stock))
    }

    /// When the bucket counts as idle, unless a request comes first.
    fn idle_at(&self) -> Micros {
        self.input.last_demand + (self.view.window + IDLE_AFTER).min(IDLE_CHECK_WITHIN)
    }
}
