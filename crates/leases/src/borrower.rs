//! Decides, for one bucket, when a region sends a lease request and for what. No I/O and no clock.
//!
//! The bucket itself is in the region's store. Safety depends on this order:
//!
//! 1. [`Borrower::consider`] makes a [`LeasePlan`].
//! 2. `Store::prepare` *stops using* what the plan gives up, and reads the store's clock.
//! 3. [`Borrower::request`] builds the lease request from the store's answer.
//! 4. The local pool applies the entry, and [`Borrower::on_record`] returns a [`LeaseUpdate`].
//! 5. `Store::install` writes the update. It is idempotent.
//!
//! If step 2 fails, drop the plan and consider again. After step 2 the store must not install a lease with an
//! older `seq`: [`Borrower::next_seq`] is the fence.
//!
//! Steps 3 and 4 are in `exchange`. The *bound*, that all regions together admit no more than the limit,
//! depends on that module. The plans come from one planner for each kind of limit: `rate`, `quota`,
//! `prepaid`, `slots` and `permits`. A bad plan costs waits or throughput, but never breaks the bound.

#![deny(clippy::float_arithmetic, clippy::arithmetic_side_effects, clippy::as_conversions)]
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]
#![cfg_attr(test, allow(clippy::arithmetic_side_effects, clippy::as_conversions, clippy::unwrap_used))]
#![cfg_attr(test, allow(clippy::expect_used, clippy::panic, clippy::indexing_slicing))]

mod classes;
mod debts;
mod denials;
mod estimate;
mod exchange;
mod permits;
mod planner_input;
mod prepaid;
mod quota;
mod rate;
mod refunds;
mod report;
mod slots;
#[cfg(test)]
mod tests;
mod types;

use classes::DemandByClass;
use denials::{Denials, ExpectedRetry};
use estimate::DemandEstimate;
use exchange::LeaseExchange;
use planner_input::{Advice, PlannerInput};
use quorate_pool::{DemandMix, LastRequest, LeaseRecord, Op, ShareSample};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::{Liveness, RateAndBurst};

pub(super) use prepaid::is_overstocked;
use refunds::Refunds;
pub use types::{
    BorrowerInput, Decision, LeaseCeiling, LeaseKind, LeasePlan, LeaseUpdate, MaintenanceRequest,
    PreparedBucket, RequestContext,
};

/// A bucket without demand or lease request for this long may be forgotten. Its lease stays.
const FORGET_AFTER: Micros = Micros::seconds(60);
/// A tenant with at most this many requests counts as transient: it may never come back.
const TRANSIENT_REQUESTS_MAX: u8 = 8;
/// How often a bucket is considered while requests wait for it.
const WAITING_POLL_GAP: Micros = Micros::millis(20);
/// How often a bucket is considered just after a lease request was sent, while more callers may queue up and
/// justify a larger request. It is short, because a full pool loses its refill until the larger request
/// arrives.
const GROWING_QUEUE_POLL_GAP: Micros = Micros::millis(10);
/// Callers keep waiting for a postponed lease request only if it leaves within this time.
const POSTPONED_WAIT_MAX: Micros = Micros::millis(500);
/// Requests that come after this much silence count as a new spike of demand, not as more of the previous
/// one.
const NEW_SPIKE_AFTER: Micros = Micros::millis(500);

/// Manages one region's lease of one bucket. Times are on the daemon's monotonic clock.
#[derive(Clone, Debug)]
pub struct Borrower {
    demand: DemandEstimate,
    exchange: LeaseExchange,
    /// The bucket's recent denials. Boxed, because most buckets have none.
    denials: Option<Box<Denials>>,
    /// The demand by class and tenant. Set only if the bucket has `yield` or `fair_by`.
    classes: Option<Box<DemandByClass>>,
    /// Refunded tokens that the pool has yet to confirm.
    refunds: Refunds,
    /// A lease request that must be sent whatever the demand.
    maintenance: Option<MaintenanceRequest>,
    /// The known level may lack a charge or a refund: see [`Self::doubt_level`].
    doubts_level: bool,
    /// About how many requests the bucket has had, up to `u8::MAX`. A bucket that takes over an earlier lease
    /// starts at that maximum.
    request_count: u8,
    /// The lease is due to be returned, perhaps only after [`FORGET_AFTER`], so the bucket is tracked for
    /// longer.
    awaits_return: bool,
}

impl Borrower {
    /// A borrower without demand. It finds an earlier lease in the pool's record.
    #[must_use]
    pub fn new(now: Micros) -> Self {
        let (demand, exchange) = (DemandEstimate::new(now), LeaseExchange::new(now));
        Self {
            demand,
            exchange,
            denials: None,
            classes: None,
            refunds: Refunds::default(),
            maintenance: None,
            doubts_level: false,
            request_count: 0,
            awaits_return: false,
        }
    }

    /// Drops the lease and any lease request in flight, and keeps the demand. Call this when all the region's
    /// leases have ended: it has joined anew (a new epoch), or its liveness has lapsed (a new incarnation).
    pub fn restart(&mut self, now: Micros) {
        if self.exchange.may_be_granted(now) {
            // The pool would count a lease that the store never gets.
            self.maintenance.get_or_insert(MaintenanceRequest::Renew);
        }
        self.doubts_level = self.may_have_unreported();
        self.exchange.restart(now);
    }

    /// Takes over the lease that the pool's `record` still shows from an earlier borrower, such as one before
    /// a restart. Does nothing once this borrower has sent a request. `most` is the largest rate and burst
    /// that the pool counts for the lease. A timed lease ends at about `until`.
    pub fn adopt(&mut self, record: &LeaseRecord, most: RateAndBurst, until: Micros) {
        if !self.exchange.has_asked() {
            self.request_count = u8::MAX;
        }
        self.exchange.adopt(record, most, until);
    }

    /// Makes the next plan a lease request, whatever the demand.
    pub fn schedule_maintenance(&mut self, maintenance: MaintenanceRequest) {
        self.maintenance = Some(maintenance);
    }

    /// Notes that the known level may lack a charge or a refund, until a lease request reads the store again.
    pub fn doubt_level(&mut self) {
        self.doubts_level = true;
    }

    /// Whether a maintenance request is still to be sent, or any lease request is unanswered.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.maintenance.is_some() || self.exchange.unanswered().is_some()
    }

    /// Records the tokens `offered` since the previous call, admitted or not, and the `largest` single cost.
    /// Replicas report theirs up to `lag` late. Call this before every [`Self::consider`].
    pub fn observe(&mut self, now: Micros, offered: Tokens, largest: Tokens, lag: Micros) {
        if now - self.demand.last() > NEW_SPIKE_AFTER {
            self.denials.iter_mut().for_each(|denials| denials.resumed_at = now);
        }
        self.denials.iter_mut().for_each(|denials| denials.note_request(largest, now - lag));
        self.demand.add(now, offered, largest, lag);
        let requests = offered
            .0
            .checked_div(self.demand.largest_charge().0)
            .unwrap_or(0)
            .max(offered.is_positive().into());
        self.request_count = self.request_count.saturating_add(u8::try_from(requests).unwrap_or(u8::MAX));
    }

    /// Records the demand by class and tenant, for a bucket with `yield` or `fair_by`. Call this after
    /// [`Self::observe`]. `all` has the tokens offered in that call, and the total cost of the waiting
    /// requests.
    pub fn observe_shares(
        &mut self,
        now: Micros,
        sample: Option<ShareSample>,
        all: (Tokens, Tokens),
        lag: Micros,
    ) {
        match sample {
            Some(sample) => self.classes.get_or_insert_default().add(now, sample, all, lag),
            None => self.classes = None,
        }
    }

    /// The demand on a bucket with `yield` or `fair_by`, and its split by class and tenant.
    #[must_use]
    pub fn shared_demand(&self, now: Micros) -> Option<(Rate, DemandMix)> {
        Some(self.classes.as_ref()?.demand(now))
    }

    /// Records refunded tokens that overflowed the region's bucket, so that the pool gets them.
    pub fn add_refund(&mut self, tokens: Tokens) {
        self.refunds.add(tokens);
    }

    /// Drops the refunds that the pool has not heard of, as when an operator's correction supersedes them.
    pub fn drop_refunds(&mut self) {
        self.refunds = Refunds::default();
    }

    /// Decides whether to send a lease request, and what becomes of the requests that wait.
    pub fn consider(&mut self, state: &BorrowerInput<'_>) -> Decision {
        let kept_back = self
            .classes
            .as_ref()
            .map_or(Tokens::ZERO, |of| of.kept_back(state.now).min(state.level.or_zero()));
        let decision = self.decide(&BorrowerInput { level: state.level - kept_back, ..*state }, kept_back);
        Decision { low_water: decision.low_water + kept_back, ..decision }
    }

    /// Runs the planner for the bucket's kind of limit. The level in `state` excludes
    /// [`PlannerInput::kept_back`].
    fn decide(&mut self, state: &BorrowerInput<'_>, kept_back: Tokens) -> Decision {
        let largest_cost = self.demand.largest().max(state.queued_max).max(state.scale().one());
        let with_retry = self.with_retry(state);
        let denying_since = self.denials.as_ref().and_then(|denials| denials.since);
        let denying_for = denying_since.map_or(Micros::ZERO, |since| self.demand.last() - since);
        let (shared, mix) = self.shared_demand(state.now).unzip();
        let demand = shared.unwrap_or_else(|| self.demand.rate(state.now));
        self.exchange.expire(state.now);
        self.refunds.confirm(state.pool.record(state.bucket, state.region), state.pool.raft_time());
        let input = PlannerInput {
            state: &with_retry,
            exchange: &self.exchange,
            demand,
            steady_demand: shared.unwrap_or_else(|| self.demand.steady_rate(state.now)),
            mix: mix.as_ref(),
            kept_back,
            largest_cost,
            largest_charge: self.demand.largest_charge(),
            last_demand: self.demand.last(),
            is_used_since_request: self.is_used_since_request(),
            denying_for,
            denial_times: self.denials.as_ref().and_then(|denials| Some((denials.since?, denials.last_at))),
            persistent_retry_cost: self
                .denials
                .as_ref()
                .and_then(|denials| denials.persistent_retry_cost(state.now)),
            retry: self.retry(state.now),
            busy_for: self
                .denials
                .as_ref()
                .map_or(Micros::ZERO, |denials| denying_for.min(self.demand.last() - denials.resumed_at)),
            stops_at: self.demand.stops_at(),
            has_refund: !self.refunds.is_empty() && !state.is_cut_off,
            doubts_level: self.doubts_level,
            is_transient: self.request_count <= TRANSIENT_REQUESTS_MAX,
            maintenance: self
                .maintenance
                .or_else(|| self.exchange.has_lost_return(state).then_some(MaintenanceRequest::Renew)),
        };
        let advice = match state.kind {
            LeaseKind::Rate => rate::advise(&input),
            LeaseKind::Slots => slots::advise(&input),
            LeaseKind::Quota => quota::advise(&input),
            LeaseKind::Permits => permits::advise(&input),
        };
        let has_spare = state.level >= state.queued + largest_cost + demand.during(WAITING_POLL_GAP);
        if has_spare && !self.demand.is_pausing(state.now) && !advice.is_flooded || advice.ends_denials {
            self.denials.iter_mut().for_each(|denials| denials.since = None);
        }
        self.awaits_return = advice.awaits_return;
        if advice.plan.is_none() {
            self.maintenance = None;
        }
        if advice.drops_refunds {
            self.drop_refunds();
        }
        if self.exchange.has_unread_push(state) {
            return self.pace(state, &Advice { plan: None, tokens_may_come: true, ..advice });
        }
        self.pace(state, &advice)
    }

    /// The denied request that its caller is expected to send again.
    fn retry(&self, now: Micros) -> Option<ExpectedRetry> {
        self.denials.as_ref()?.retry(now)
    }

    /// Adds a denied caller's expected retry to the input as a queued request, until a lease request has been
    /// sent for it.
    fn with_retry<'a>(&self, state: &BorrowerInput<'a>) -> BorrowerInput<'a> {
        let is_only_standing = self.denials.as_ref().is_some_and(|denials| !denials.has_asked);
        match self.retry(state.now).filter(|_| state.queued == Tokens::ZERO && is_only_standing) {
            Some(ExpectedRetry { cost, .. }) if cost > state.level => {
                BorrowerInput { queued: cost, denied: cost, queued_max: cost, ..*state }
            }
            _ => *state,
        }
    }

    /// Turns the planner's advice into a decision. Postpones its plan if that comes too soon after the last
    /// lease request.
    fn pace(&mut self, state: &BorrowerInput<'_>, advice: &Advice) -> Decision {
        let due = advice.plan.map(|plan| self.exchange.earliest_send_at(state, &plan));
        // If no caller waits for a postponed plan, the next caller must still be able to wake the lease loop.
        let is_awaited = state.queued.is_positive() || state.falls_short();
        let leaves_in_time =
            |due: Micros| due <= state.now || is_awaited && due <= state.now + POSTPONED_WAIT_MAX;
        let may_serve =
            advice.plan.is_some_and(|plan| plan.serves_waiting) && due.is_some_and(leaves_in_time);
        let keeps_waiting = advice.tokens_may_come || may_serve || self.exchange.serves_waiting(state);
        let is_denying = state.denied.is_positive() || !keeps_waiting && state.falls_short();
        let begins_insisting = self.note_denials(state, advice, is_denying);
        // Callers cannot wake the lease loop while it keeps requests waiting, so it must look by itself.
        let must_look =
            begins_insisting || advice.tokens_may_come || keeps_waiting && state.waiting().is_positive();
        let gap = if self.exchange.was_just_sent(state) { GROWING_QUEUE_POLL_GAP } else { WAITING_POLL_GAP };
        let poll = must_look.then_some(state.now + gap);
        let forget = self.last_use() + FORGET_AFTER + Micros(1);
        // No event signals that a refund was lost on its way, or what waiting requests have spent, so set a
        // timer.
        let is_open = !self.refunds.is_empty() || state.waiting().is_positive();
        let later = is_open.then_some(state.now + planner_input::REPORT_WITHIN);
        let retry = self
            .retry(state.now)
            .filter(|_| state.kind == LeaseKind::Quota)
            .map(denials::ExpectedRetry::until);
        let times =
            [due, poll, later, retry, advice.again_at, self.exchange.timeout_at()].into_iter().flatten();
        Decision {
            plan: advice.plan.filter(|_| due.is_some_and(|due| due <= state.now)),
            low_water: advice.low_water,
            least_claim: advice.least_claim,
            keeps_waiting,
            has_refilled: advice.has_refilled,
            again_at: times
                .filter(|at| *at > state.now)
                .min()
                .unwrap_or(forget.max(state.now + FORGET_AFTER.percent(10))),
        }
    }

    /// Records a denial, if `is_denying`. Returns whether callers have just begun to insist: to keep retrying
    /// after denials.
    fn note_denials(&mut self, state: &BorrowerInput<'_>, advice: &Advice, is_denying: bool) -> bool {
        if is_denying {
            let denials = self.denials.get_or_insert_default();
            (denials.since, denials.last_at) = (denials.since.or(Some(state.now)), state.now);
            if state.denied.is_positive() {
                denials.expect_retry(
                    self.demand.last(),
                    state.scale().down(state.queued_max),
                    state.scale().down(state.denied),
                );
            }
        }
        let (Some(denials), Some(retry_by)) = (&mut self.denials, advice.retry_by) else { return false };
        let insisted = denials.persistent_retry_cost(state.now).is_some();
        // A denial of less than a token stands for a debt: see `DemandSample::denied`.
        if is_denying && state.queued_max >= state.scale().one() {
            denials.add(self.demand.last(), state.queued_max, retry_by);
        }
        if advice.awaits_turn {
            denials.await_turn(retry_by);
        }
        !insisted && denials.persistent_retry_cost(state.now).is_some()
    }

    /// The next request's sequence number. After `prepare`, the store must reject leases with a smaller one.
    #[must_use]
    pub fn next_seq(&self) -> u64 {
        self.exchange.next_seq()
    }

    /// Describes the next lease request for the limiter, which must allow for the tokens that are on their
    /// way back to the pool. `last` describes the previous request, and `returned` is what the next one gives
    /// back.
    #[must_use]
    pub fn next_request(&self, returned: Tokens, last: LastRequest) -> LastRequest {
        let is_replaced = self.unanswered() == Some(last.seq);
        let returned_before = if is_replaced { last.returned + last.returned_before } else { Tokens::ZERO };
        LastRequest {
            seq: self.next_seq(),
            returned,
            returned_before,
            read: self.exchange.last_read(),
            ..last
        }
    }

    /// Builds the lease request for a plan. The store must already have stopped using what the plan gives up.
    /// Unconfirmed earlier requests that carry tokens are repeated ahead of it.
    pub fn request(&mut self, plan: &LeasePlan, store: &PreparedBucket, context: &RequestContext) -> Vec<Op> {
        (self.maintenance, self.doubts_level) = (None, false);
        // Every lease request for a token bucket reports the demand, by which the pool divides the rate.
        let asks = plan.asks_more || matches!(plan.ceiling, LeaseCeiling::Rate(_));
        self.denials.iter_mut().for_each(|denials| denials.has_asked |= asks);
        let mix = self.shared_demand(context.now).map(|(_, mix)| mix.weighted(plan.weight));
        self.refunds.send(|refund| match (self.exchange.request(plan, store, refund, context), mix) {
            (Op::RequestTokens { request, terms, .. }, Some(mix)) => {
                Op::RequestTokens { request, terms, mix: Some(Box::new(mix)) }
            }
            (op, _) => op,
        })
    }

    /// Whether this borrower has sent a lease request.
    #[must_use]
    pub fn has_asked(&self) -> bool {
        self.exchange.has_asked()
    }

    /// When the newest lease request was sent, or else when this borrower began.
    #[must_use]
    pub fn requested_at(&self) -> Micros {
        self.exchange.requested_at()
    }

    /// When to consider the bucket again if the request in flight gets no answer.
    #[must_use]
    pub fn timeout_at(&self) -> Option<Micros> {
        self.exchange.timeout_at()
    }

    /// The sequence number of the newest lease request, unless the pool has answered it.
    #[must_use]
    pub fn unanswered(&self) -> Option<u64> {
        self.exchange.unanswered()
    }

    /// Whether the pool has answered lease request `seq` or a later one.
    #[must_use]
    pub fn is_answered(&self, seq: u64) -> bool {
        self.exchange.is_answered(seq)
    }

    /// Marks the lease request in flight as refused or never sent, so that another may follow soon.
    pub fn void_request(&mut self) {
        self.exchange.void();
        self.unanswered().into_iter().for_each(|seq| self.refunds.void(seq));
    }

    /// Reads the pool's `record` of this region's lease, and returns the lease to write to the store if it is
    /// new. Idempotent.
    pub fn on_record(
        &mut self,
        record: &LeaseRecord,
        liveness: Option<Liveness>,
        now: Micros,
    ) -> Option<LeaseUpdate> {
        self.exchange.on_record(record, liveness, now)
    }

    /// The largest cost of one recent request.
    #[must_use]
    pub fn largest_cost(&self) -> Tokens {
        self.demand.largest()
    }

    /// The time of the last caller's request, or the distant past.
    #[must_use]
    pub fn last_demand(&self) -> Micros {
        self.demand.last()
    }

    /// Whether callers may have spent or refunded what the pool has not heard of.
    #[must_use]
    pub fn may_have_unreported(&self) -> bool {
        let is_unreported =
            self.unanswered().is_some() || self.exchange.cost_waiting_at_request().is_positive();
        self.doubts_level || self.is_used_since_request() || is_unreported
    }

    /// Whether callers have come since the last lease request.
    fn is_used_since_request(&self) -> bool {
        self.exchange.is_after_request(self.demand.last())
    }

    /// The time of the last caller's request or lease request, whichever is later.
    fn last_use(&self) -> Micros {
        self.demand.last().max(self.exchange.requested_at())
    }

    /// Whether the borrower has a maintenance request to send, or a refund to deliver.
    #[must_use]
    pub fn owes_request(&self) -> bool {
        self.maintenance.is_some() || !self.refunds.is_empty()
    }

    /// Whether the bucket has long been unused, and may be forgotten.
    #[must_use]
    pub fn is_idle(&self, now: Micros) -> bool {
        let grace = if self.awaits_return { FORGET_AFTER } else { Micros::ZERO };
        self.last_use() + FORGET_AFTER + grace < now
            && !self.owes_request()
            && !self.has_timed_lease(now)
            && !self.awaits_answer(now)
    }

    /// Whether a lease request may still be answered.
    #[must_use]
    pub fn awaits_answer(&self, now: Micros) -> bool {
        self.exchange.awaits_answer(now)
    }

    /// The leased rate, before the discount for clock drift, and the leased burst. For a quota, the burst is
    /// the tokens that the region holds beyond its reserve.
    #[must_use]
    pub fn lease(&self, now: Micros) -> (Rate, Tokens) {
        self.exchange.held(now)
    }

    /// Whether the region holds a lease with an end time of its own, which only a new lease request extends.
    #[must_use]
    pub fn has_timed_lease(&self, now: Micros) -> bool {
        self.exchange.timed_until(now).is_some()
    }

    /// A plan that returns the whole lease to the pool, so that the region keeps only its `reserve`.
    #[must_use]
    pub fn plan_return(&self, kind: LeaseKind, reserve: Tokens) -> LeasePlan {
        LeasePlan::holding(LeaseCeiling::reserve(kind, reserve), self.demand.largest())
    }
}
