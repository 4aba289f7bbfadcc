//! Decides, for one bucket, when a region sends a lease request and for what. No I/O and no clock.
//!
//! The bucket itself is in the region's store. Safety depends on this order:
//!
//! 1. [`Borrower::consider`] makes a [`LeasePlan`].
//! 2. `Store::prepare` *stops using* what the plan gives up, and reads the store's clock.
//! 3. [`Borrower::request`] builds the lease request. The lease's time counts from here.
//! 4. The local pool applies the entry, and [`Borrower::on_record`] returns a [`LeaseUpdate`].
//! 5. `Store::install` writes the update. It is idempotent.
//!
//! If step 2 fails, drop the plan and consider again. After step 2 the store must not install a lease with an
//! older `seq`: [`Borrower::next_seq`] is the fence.
//!
//! Each kind of limit has its planner: `token_bucket`, `allotments` (or `windows`) for quotas, and `permits`.
//! A bucket is *starved* while requests wait for it or were just denied.
//!
//! Rates in this module are undiscounted. The store gets `rate.discount(DRIFT_PPM)` for plans and updates.
#![deny(clippy::float_arithmetic, clippy::arithmetic_side_effects, clippy::as_conversions)]
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]
#![cfg_attr(test, allow(clippy::arithmetic_side_effects, clippy::as_conversions, clippy::unwrap_used))]
#![cfg_attr(test, allow(clippy::expect_used, clippy::panic, clippy::indexing_slicing))]

mod allotments;
mod debts;
mod estimate;
mod exchange;
mod lending;
mod outlook;
mod overflow;
mod permits;
mod reasons;
mod refill;
mod refunds;
mod renewals;
mod spikes;
mod state;
mod token_bucket;
mod types;
mod urgency;
mod windows;

use crate::bugs::{Bug, planted};
use crate::pool::{LeaseRecord, LeaseRequest};
use crate::quota::amount::{MICROS_PER_TOKEN, Micros, Rate, Tokens};
use crate::quota::bucket::ALLOTMENT_DEADLINE;
use crate::quota::lease_times::LEASE_MIN;
use state::{ANSWER_TIMEOUT, BorrowerState, CHECK_GAP_MIN, IDLE};

pub use refill::Refill;
pub use types::{LeasePlan, LeaseUpdate, PreparedBucket, RequestContext, Situation};

/// This long after its end on the daemon's clock, a lease has ended on the store's clock too.
const EXPIRY_MARGIN: Micros = Micros::seconds(5);

/// A region's side of one bucket. Times are on the daemon's monotonic clock unless marked as store time.
#[derive(Clone, Debug)]
pub struct Borrower {
    state: BorrowerState,
}

impl Borrower {
    /// A borrower without lease or demand.
    #[must_use]
    pub fn new(now: Micros) -> Self {
        Self { state: BorrowerState::new(now) }
    }

    /// Starts a new epoch: drops the lease and any request in flight, and keeps the demand estimate.
    pub fn restart(&mut self, now: Micros) {
        self.state.restart(now);
    }

    /// Resumes the lease in an earlier daemon's record, which ends at about `until`. The next plan renews it.
    pub fn resume(&mut self, record: &LeaseRecord, until: Micros, now: Micros) {
        renewals::resume(&mut self.state, record, until, now);
    }

    /// Makes the next plan a renewal if the bucket has demand, and returns whether it has.
    pub fn renew_if_in_demand(&mut self, now: Micros) -> bool {
        let demand = &self.state.demand;
        self.state.must_renew = demand.rate(now, demand.largest()).during(LEASE_MIN) >= Tokens::whole(1);
        self.state.must_renew
    }

    /// Whether a renewal is still to be sent or answered.
    #[must_use]
    pub fn is_renewing(&self) -> bool {
        self.state.must_renew || self.state.in_flight.is_some()
    }

    /// Records the tokens `offered` since the previous call, admitted or not, and the `largest` single cost.
    ///
    /// Call it before every [`Self::consider`], and about once a second under traffic. Tokens reported after
    /// a longer gap count as evenly spread.
    pub fn observe(&mut self, now: Micros, offered: Tokens, largest: Tokens) {
        if let Some(spike) = &mut self.state.spike {
            spike.add(now, offered);
        }
        self.state.demand.add(now, offered, largest);
    }

    /// Says how late the demand of replicas may reach [`Self::observe`].
    pub fn set_demand_lag(&mut self, lag: Micros) {
        self.state.demand.set_lag(lag);
    }

    /// Records refunded tokens that overflowed the region's bucket, so that the pool gets them.
    pub fn add_refund(&mut self, tokens: Tokens) {
        self.state.refunded += tokens.or_zero();
    }

    /// Decides whether to send a lease request, and for what. Cheap if there is nothing to do.
    pub fn consider(&mut self, s: &Situation<'_>) -> Option<LeasePlan> {
        let state = &mut self.state;
        state.starved = s.queued.is_positive();
        refill::observe(state, s);
        if planted(Bug::ForgetUnanswered) && !state.awaits_answer(s.now) {
            state.in_flight = None;
        }
        let spike = spikes::begins(state, s);
        let at_once = urgency::skips_spacing(state, s) || spike;
        let too_soon = s.now < state.next_check || s.now < state.next_request && !at_once;
        state.held_back = too_soon && state.starved;
        state.check_skipped = s.now < state.next_check && (state.starved || state.on_demand);
        if too_soon || state.awaits_answer(s.now) && !state.is_lost(s) && !at_once {
            return None;
        }
        state.next_check = s.now + CHECK_GAP_MIN;
        if state.lease.is_some_and(|lease| lease.until <= s.now) {
            // The lease has expired, so the backoff no longer applies.
            state.gap = Micros::ZERO;
        }
        let division = s.pool.division(s.policy).filter(|division| division.pooled)?;
        if state.must_renew {
            match renewals::plan(state, s) {
                Some(plan) => return Some(plan),
                None => state.must_renew = false,
            }
        }
        if s.pool.period(s.policy).is_some() {
            let plan =
                if s.pool.allots_quotas() { allotments::plan(state, s) } else { windows::plan(state, s) };
            return debts::extend_plan(state, s, plan);
        }
        if s.pool.leases_permits(s.policy) {
            return permits::plan(state, s, division.burst);
        }
        let plan = token_bucket::plan(state, s, division, spike);
        let plan = debts::extend_plan(state, s, plan);
        refunds::extend_plan(state, s, plan)
    }

    /// The next request's sequence number. After `prepare`, the store must reject leases with a smaller one.
    #[must_use]
    pub fn next_seq(&self) -> u64 {
        self.state.next_seq()
    }

    /// Builds the lease request for a plan. The store must already have stopped using what the plan gives up.
    pub fn request(
        &mut self,
        plan: &LeasePlan,
        store: &PreparedBucket,
        context: &RequestContext,
    ) -> LeaseRequest {
        self.state.must_renew = false;
        match store.allotted {
            Some(allotted) => allotments::request(&mut self.state, plan, store, allotted, context),
            None => exchange::request(&mut self.state, plan, store, context),
        }
    }

    /// Whether a lease request may still be answered.
    #[must_use]
    pub fn is_in_flight(&self) -> bool {
        self.state.is_in_flight()
    }

    /// The sequence number of the newest lease request, unless the pool has answered it.
    #[must_use]
    pub fn unanswered(&self) -> Option<u64> {
        self.state.in_flight.map(|request| request.seq)
    }

    /// Whether the pool has answered lease request `seq` or a later one.
    #[must_use]
    pub fn is_answered(&self, seq: u64) -> bool {
        self.state.last_record.seq >= seq
    }

    /// Marks the request in flight as never sent or refused, so that another may follow soon. What it gave up
    /// in the store stays lost.
    pub fn void_request(&mut self) {
        if let Some(in_flight) = &mut self.state.in_flight {
            in_flight.void = true;
        }
    }

    /// Reads the region's record from the local pool, and returns the lease to install if it is new.
    /// Idempotent.
    pub fn on_record(&mut self, record: &LeaseRecord, epoch: u64, now: Micros) -> Option<LeaseUpdate> {
        if record.epoch != epoch && !planted(Bug::NoEpoch) {
            return None;
        }
        if record.is_allotment() {
            allotments::on_record(&mut self.state, record, now)
        } else {
            exchange::on_record(&mut self.state, record, now)
        }
    }

    /// When to call [`Self::consider`] again if nothing else prompts it.
    #[must_use]
    pub fn next_wake(&self, now: Micros) -> Micros {
        let state = &self.state;
        let renew = state.lease.map(|l| state.renew_at(&l).min(now + state.check_interval));
        let answer = state.in_flight.map(|request| {
            if request.void { state.next_request } else { request.sent.mono + ANSWER_TIMEOUT + state.backoff }
        });
        let again = state.starved.then_some(state.next_request.max(state.last_request + state.gap));
        let soon = (state.check_skipped && state.next_check > now).then_some(state.next_check);
        // Other regions may have run short while it was too soon for another lease request.
        let once_more = state.lease.and(Some(state.next_request)).filter(|at| *at > now);
        let once_more = once_more.or(state.must_renew.then_some(state.next_request));
        let causes =
            [renew, answer, again, soon, once_more, spikes::next_check(state, now), refunds::due_at(state)]
                .into_iter()
                .flatten();
        causes.min().unwrap_or(now + IDLE).max(now + CHECK_GAP_MIN + CHECK_GAP_MIN)
    }

    /// Whether only the spacing of evaluations and lease requests keeps the borrower from acting for starved
    /// requests. It acts at its next wake-up.
    #[must_use]
    pub fn is_held_back(&self) -> bool {
        self.state.held_back
    }

    /// Whether the pool grants tokens on demand, or there is a spike in any region. A waiting request may
    /// then get tokens that other regions return.
    #[must_use]
    pub fn is_on_demand(&self) -> bool {
        self.state.on_demand || self.state.spike.is_some() || self.state.spike_elsewhere
    }

    /// Whether the last lease request is so recent that other regions may still return tokens in response.
    #[must_use]
    pub fn may_be_returned(&self, now: Micros, rtt: Micros) -> bool {
        now < self.state.last_request + rtt + rtt + rtt
    }

    /// The region's own refill, if waiting requests should be served from it.
    #[must_use]
    pub fn awaited_refill(&self, s: &Situation<'_>) -> Option<Refill> {
        refill::awaited(&self.state, s)
    }

    /// The level below which the bucket should be considered.
    #[must_use]
    pub fn low_water(&self) -> Tokens {
        self.state.low_water
    }

    /// Whether the borrower has long had no lease, request or demand, and may be dropped.
    #[must_use]
    pub fn is_idle(&self, now: Micros) -> bool {
        let over = |end: Micros, margin: Micros| end + margin < now;
        self.state.lease.is_none_or(|l| over(l.until, EXPIRY_MARGIN))
            && self.state.in_flight.is_none_or(|request| over(request.sent.mono, IDLE))
            && over(self.state.last_request.max(self.state.demand.last()), IDLE)
    }

    /// The time of the last caller's request, or the distant past.
    #[must_use]
    pub fn last_demand(&self) -> Micros {
        self.state.demand.last()
    }

    /// Whether the region has reserve on loan, or a refund to deliver.
    #[must_use]
    pub fn has_loan_or_refund(&self, now: Micros) -> bool {
        self.state.lent(now).is_positive() || self.state.refunded.is_positive()
    }

    /// A plan that returns everything beyond the `reserve`, before the borrower is dropped.
    pub fn plan_eviction(&mut self, reserve: Tokens) -> LeasePlan {
        // The plan for an allotment includes the reserve, and no answer clears the recorded surplus.
        let allotment = self.state.lease.take_if(|lease| lease.deadline == ALLOTMENT_DEADLINE);
        LeasePlan { hold_burst: allotment.map_or(Tokens::ZERO, |_| reserve), ..self.plan_return_all() }
    }

    /// Whether the last lease request is answered or overdue, and another may follow it.
    #[must_use]
    pub fn may_send(&self, now: Micros) -> bool {
        now >= self.state.next_request && !self.state.awaits_answer(now)
    }

    /// The live lease: its undiscounted rate, its burst, and its end in store time.
    #[must_use]
    pub fn lease(&self, now: Micros) -> Option<(Rate, Tokens, Micros)> {
        self.state.live_lease(now).map(|l| (l.rate, l.burst, l.deadline))
    }

    /// A plan that returns everything, for shutdown.
    pub fn plan_return_all(&mut self) -> LeasePlan {
        // A debt outlives the daemon.
        let largest_cost = self.state.demand.largest().max(Tokens(MICROS_PER_TOKEN));
        LeasePlan { largest_cost, reports_debt: true, ..LeasePlan::default() }
    }

    /// The tokens of a committed record that the borrower has not read but would still accept.
    #[cfg(test)]
    pub(crate) fn unread(&self, record: &LeaseRecord, now: Micros) -> Tokens {
        let mut copy = self.clone();
        let before = if record.seq == self.state.last_record.seq {
            self.state.last_record.granted
        } else {
            Tokens::ZERO
        };
        copy.on_record(record, record.epoch, now).map_or(Tokens::ZERO, |update| update.granted - before)
    }
}
