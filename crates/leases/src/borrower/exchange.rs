//! Builds one bucket's lease requests, paces them, and reads the pool's answers.
//!
//! The pool answers by writing the region's lease *record*. It may later add tokens to that record unasked,
//! which is a *push*. A *kept part* is the part of a lease that the region may go on using in a partition.
//!
//! The global limit holds only if this file keeps two rules. A request reports everything that the store may
//! still use. A lease's deadline counts from no later than the time at which its request was sent.

use super::types::{
    BorrowerInput, LeaseCeiling, LeaseKind, LeasePlan, LeaseUpdate, PreparedBucket, RequestContext,
};
use quorate_bugs::{Bug, planted};
use quorate_pool::{
    LeaseRecord, LeaseRequest, LeaseTenure, Op, RateRequest, SlotRequest, TokenLeaseOptions,
    WindowLeaseRequest,
};
use quorate_quota::amount::{DRIFT_PPM, Micros, Rate, Tokens};
use quorate_quota::bucket::{Lease, LeaseEnd, Liveness, RateAndBurst};
use quorate_quota::lease_times::LEASE_MAX;

/// The least time between two lease requests, unless callers wait for the second.
const REQUEST_GAP_MIN: Micros = Micros::millis(200);
/// The longest backoff after lease requests that brought nothing.
const BACKOFF_MAX: Micros = Micros::seconds(2);
/// How many urgent lease requests in a row may skip the usual gap.
const URGENT_REQUESTS_IN_ROW_MAX: u8 = 4;
/// The count of urgent lease requests (see `URGENT_REQUESTS_IN_ROW_MAX`) restarts after this long without any
/// lease request.
const URGENT_COUNT_RESETS_AFTER: Micros = Micros::millis(500);
/// An unanswered lease request counts as lost once this region has applied a log entry that is newer than the
/// request by this time, or by three round trips if that is longer.
const LOST_AFTER_MIN: Micros = Micros::millis(500);
/// A lease request without an answer is superseded after this time, which doubles up to [`TIMEOUT_MAX`].
const TIMEOUT_MIN: Micros = Micros::millis(1_500);
const TIMEOUT_MAX: Micros = Micros::seconds(6);

/// One bucket's lease requests to the pool, and the answers read so far. Times are on the daemon's monotonic
/// clock.
#[derive(Clone, Debug)]
pub(super) struct LeaseExchange {
    /// The newest request's sequence number. It starts from the clock, so it keeps growing when a borrower
    /// is dropped and recreated.
    seq: u64,
    /// The newest request. `None` before the first.
    sent: Option<SentLeaseRequest>,
    /// Whether `sent` is unanswered. Until it is answered, the region must ignore later additions (*pushes*)
    /// to the previous record: the pool may have granted to others what the request gave up.
    is_in_flight: bool,
    /// The pool's answer that was read last.
    read: ReadRecord,
    /// What the region holds now.
    held: HeldLease,
    /// When this exchange began, or its newest request was sent.
    requested_at: Micros,
    /// When the region began to wait for an answer. If lease requests have replaced each other, this is when
    /// the first of them was sent.
    awaited_since: Micros,
    answered_at: Micros,
    /// The wait before asking for more, which doubles while requests bring nothing.
    backoff: Micros,
    /// How long the request in flight may go unanswered before another replaces it.
    timeout: Micros,
    /// How many recent lease requests were urgent, and so were sent without the usual gap after the previous
    /// one.
    urgent_requests_in_row: u8,
}

/// What the region remembers of the lease request that it sent last.
#[derive(Clone, Copy, Debug)]
struct SentLeaseRequest {
    /// The store's clock before the request was sent.
    store_time: Micros,
    /// The region's reserve when the request was sent. The level that the request reports includes the
    /// reserve, but not the `overdraft`.
    reserve: Tokens,
    /// How far the region was allowed to overdraw the bucket when the request was sent.
    overdraft: Tokens,
    want: Tokens,
    /// The total cost of the callers that were waiting when the lease request was sent.
    waiting: Tokens,
    asks_more: bool,
    serves_waiting: bool,
    /// The request gives tokens or permits back to the pool.
    returns: bool,
    /// This request, or an unanswered one before it, has given tokens or permits back.
    has_returned: bool,
    /// The most of the lease that the store may still use in a partition, after this request and the
    /// unanswered ones before it.
    kept: RateAndBurst,
    /// The request was refused or never sent, so it certainly never takes effect.
    is_void: bool,
}

/// The pool's lease record that was read last, and when the lease request that it answers was sent.
#[derive(Clone, Copy, Debug, Default)]
struct ReadRecord {
    seq: u64,
    /// How many times the pool had added to the record since it answered the request.
    push: u32,
    granted: Tokens,
    requested_at: Micros,
    store_time: Micros,
}

/// The lease that the region holds, as the planners see it. For a quota, `burst` is the tokens beyond the
/// reserve.
#[derive(Clone, Copy, Debug, Default)]
struct HeldLease {
    rate: Rate,
    burst: Tokens,
    /// The end of a timed lease.
    timed: Option<Micros>,
}

impl LeaseExchange {
    pub(super) fn new(now: Micros) -> Self {
        let seq = u64::try_from(now.0).unwrap_or(0);
        Self {
            seq,
            sent: None,
            is_in_flight: false,
            read: ReadRecord { seq, ..ReadRecord::default() },
            held: HeldLease::default(),
            requested_at: now,
            awaited_since: now,
            answered_at: now,
            backoff: Micros::ZERO,
            timeout: TIMEOUT_MIN,
            urgent_requests_in_row: 0,
        }
    }

    /// Drops the lease and the request in flight. The last record read is remembered: the next request names
    /// it, so that the pool takes back the tokens of later answers, which the region now ignores.
    pub(super) fn restart(&mut self, now: Micros) {
        let new = Self::new(now);
        *self = Self { seq: new.seq.max(self.seq), read: self.read, ..new };
    }

    /// See [`Borrower::adopt`](super::Borrower::adopt).
    pub(super) fn adopt(&mut self, record: &LeaseRecord, most: RateAndBurst, until: Micros) {
        if self.sent.is_none() {
            let timed = record.tied_incarnation().is_none().then_some(until);
            let (rate, burst) = record.offer();
            self.held = HeldLease { rate: rate.min(most.rate), burst: burst.min(most.burst), timed };
        }
    }

    /// Forgets a timed lease that has ended, and resets the backoff between lease requests with it.
    pub(super) fn expire(&mut self, now: Micros) {
        if self.held.timed.is_some_and(|until| until <= now) {
            (self.held, self.backoff) = Default::default();
        }
    }

    /// The rate and burst of the lease.
    pub(super) fn held(&self, now: Micros) -> (Rate, Tokens) {
        let has_ended = self.held.timed.is_some_and(|until| until <= now);
        if has_ended { Default::default() } else { (self.held.rate, self.held.burst) }
    }

    /// The end of a timed lease that has not ended.
    pub(super) fn timed_until(&self, now: Micros) -> Option<Micros> {
        self.held.timed.filter(|_| self.held(now) != Default::default())
    }

    /// When to renew a timed lease: when it is half over, or at once if an earlier daemon has requested it.
    pub(super) fn renew_at(&self, now: Micros) -> Option<Micros> {
        let (from, until) = (self.read.requested_at, self.timed_until(now)?);
        Some(if self.sent.is_some() { from + (until - from).percent(50) } else { now })
    }

    pub(super) fn next_seq(&self) -> u64 {
        self.seq.saturating_add(1)
    }

    /// The sequence number of the pool's answer that was read last, and the tokens granted in it.
    pub(super) fn last_read(&self) -> (u64, Tokens) {
        (self.read.seq, self.read.granted)
    }

    pub(super) fn has_asked(&self) -> bool {
        self.sent.is_some()
    }

    /// Whether the region's reserve or overdraft has another size than at its last request.
    pub(super) fn is_resized(&self, state: &BorrowerInput<'_>) -> bool {
        self.sent.is_some_and(|sent| (sent.reserve, sent.overdraft) != (state.share.burst, state.overdraft))
    }

    pub(super) fn requested_at(&self) -> Micros {
        self.requested_at
    }

    /// Whether `time` is later than the newest lease request. Before the first request: whether it is no
    /// earlier than this exchange's start.
    pub(super) fn is_after_request(&self, time: Micros) -> bool {
        time > self.requested_at || self.sent.is_none() && time == self.requested_at
    }

    pub(super) fn unanswered(&self) -> Option<u64> {
        self.is_in_flight.then_some(self.seq)
    }

    /// The total cost of the callers that were waiting when the newest lease request was sent. Zero until
    /// that request is answered.
    pub(super) fn cost_waiting_at_request(&self) -> Tokens {
        self.sent.filter(|_| !self.is_in_flight).map_or(Tokens::ZERO, |sent| sent.waiting)
    }

    pub(super) fn is_answered(&self, seq: u64) -> bool {
        self.read.seq >= seq
    }

    fn in_flight(&self) -> Option<SentLeaseRequest> {
        self.sent.filter(|sent| self.is_in_flight && !sent.is_void)
    }

    /// When the region stops waiting for an answer to the lease request in flight.
    pub(super) fn timeout_at(&self) -> Option<Micros> {
        self.in_flight().map(|_| self.requested_at + self.timeout)
    }

    pub(super) fn awaits_answer(&self, now: Micros) -> bool {
        self.timeout_at().is_some_and(|at| now < at)
    }

    /// Whether the request in flight has waited too long for its answer.
    pub(super) fn is_overdue(&self, now: Micros) -> bool {
        self.is_in_flight && !self.awaits_answer(now)
    }

    /// Whether the request in flight may have been granted lately, or may yet be.
    pub(super) fn may_be_granted(&self, now: Micros) -> bool {
        self.in_flight().is_some() && now < self.requested_at + TIMEOUT_MAX
    }

    /// Whether the request in flight is under half a round trip old, so that a larger one may replace it.
    pub(super) fn was_just_sent(&self, state: &BorrowerInput<'_>) -> bool {
        self.in_flight().is_some() && state.now - self.awaited_since <= state.rtt.percent(50)
    }

    /// Whether the lease request in flight may bring tokens for waiting callers. A request that returns
    /// tokens counts too, since the region can ask for those again.
    pub(super) fn serves_waiting(&self, state: &BorrowerInput<'_>) -> bool {
        let serves =
            |sent: SentLeaseRequest| sent.serves_waiting || sent.returns && state.waiting().is_positive();
        self.awaits_answer(state.now) && self.sent.is_some_and(serves)
    }

    /// Whether the region has asked for more and got nothing since, so that it waits longer before it asks
    /// again.
    pub(super) fn is_backing_off(&self) -> bool {
        self.backoff.is_positive()
    }

    /// Whether the pool may still add to the last answer (*push*) the tokens that other regions return. That
    /// takes one more round trip, and a new request would cancel it.
    pub(super) fn awaits_pushes(&self, state: &BorrowerInput<'_>) -> bool {
        let took = (self.answered_at - self.requested_at).max(state.rtt);
        self.sent.is_some_and(|sent| sent.asks_more)
            && state.now < self.answered_at + took + took.max(REQUEST_GAP_MIN)
    }

    /// Whether the pool has pushed tokens to the region's record since the lease loop last read it. Those
    /// tokens are then neither in other regions nor in the store.
    pub(super) fn has_unread_push(&self, state: &BorrowerInput<'_>) -> bool {
        !self.is_in_flight
            && self.awaits_pushes(state)
            && state
                .pool
                .record(state.bucket, state.region)
                .is_some_and(|record| self.accept(record).is_some())
    }

    /// Whether a lease request that gave up part of the lease was lost, and a new request could get through
    /// now. Until one does, the pool still counts that part as held here, and nobody can use it. The pool
    /// counts permits (concurrency slots) until their lease ends.
    pub(super) fn has_lost_return(&self, state: &BorrowerInput<'_>) -> bool {
        let is_lost = self.is_overdue(state.now) && state.stamp_age < TIMEOUT_MAX;
        let lease = || state.pool.lease(state.bucket, state.region);
        let counts_more = |record: &LeaseRecord| {
            state.pool.cluster().held(record).burst > self.held.burst
                || self.sent.is_some_and(|sent| record.kept.less(sent.kept).is_any())
        };
        is_lost
            && match state.kind {
                LeaseKind::Rate | LeaseKind::Slots => {
                    lease().is_some_and(|record| record.tied_incarnation().is_some() && counts_more(record))
                }
                LeaseKind::Permits => lease().is_some_and(counts_more),
                // The record need not show the returned tokens: a refund may have brought them.
                LeaseKind::Quota => {
                    self.sent.is_some_and(|sent| sent.has_returned)
                        && state.pool.record(state.bucket, state.region).is_some()
                }
            }
    }

    /// Marks the newest lease request as refused or never sent, so that it certainly has no effect.
    pub(super) fn void(&mut self) {
        self.sent.iter_mut().for_each(|sent| sent.is_void = true);
    }

    /// The earliest time at which `plan` may be sent.
    pub(super) fn earliest_send_at(&self, state: &BorrowerInput<'_>, plan: &LeasePlan) -> Micros {
        let Some(sent) = self.sent else { return state.now };
        let age = state.now - self.requested_at;
        if let Some(timeout_at) = self.timeout_at() {
            // The request counts as lost if this region has applied a log entry that was written well after
            // it.
            let is_lost = age - state.stamp_age > LOST_AFTER_MIN.max(state.rtt.percent(300));
            return if self.supersedes(state, plan, sent) || is_lost { state.now } else { timeout_at };
        }
        if plan.is_urgent
            && !sent.is_void
            && (self.urgent_requests_in_row < URGENT_REQUESTS_IN_ROW_MAX || age >= URGENT_COUNT_RESETS_AFTER)
        {
            return state.now;
        }
        self.requested_at + if plan.asks_more { self.backoff.max(REQUEST_GAP_MIN) } else { REQUEST_GAP_MIN }
    }

    /// Whether `plan` should replace the lease request in flight. Replacements cannot go on forever. The new
    /// request must be the first to serve waiting callers, or else be larger and follow within half a round
    /// trip of the first.
    fn supersedes(&self, state: &BorrowerInput<'_>, plan: &LeasePlan, sent: SentLeaseRequest) -> bool {
        let age = (state.now - self.requested_at).max(state.rtt.percent(10));
        let has_grown = if sent.serves_waiting {
            let crowd = plan.waiting.mul_div(state.rtt.0, age.0);
            plan.is_urgent && plan.serves_waiting && plan.waiting > sent.waiting && crowd > sent.want
        } else {
            // The first requests of a spike understate its demand.
            plan.asks_more && plan.shortfall > sent.want + sent.want
        };
        let is_newly_awaited = plan.is_urgent && plan.serves_waiting && !sent.serves_waiting;
        is_newly_awaited || has_grown && plan.want > sent.want.percent(110) && self.was_just_sent(state)
    }

    /// Builds the lease request, under the next `seq`. It reports the part of the lease that the store still
    /// uses.
    pub(super) fn request(
        &mut self,
        plan: &LeasePlan,
        store: &PreparedBucket,
        refund: Tokens,
        context: &RequestContext,
    ) -> Op {
        let returns = match plan.ceiling {
            LeaseCeiling::Rate(_) | LeaseCeiling::Slots(_) => store.returned.is_positive(),
            // The pool may count tokens as held here that the store never had: those granted without a
            // request (a standing allotment).
            LeaseCeiling::Quota(kept) => kept < Tokens::MAX,
            LeaseCeiling::Permits(_) => store.burst < self.held.burst,
        };
        self.note_request(plan, returns, context);
        let debt = (-store.level).or_zero();
        let request = LeaseRequest {
            region: context.region,
            epoch: context.epoch,
            policy: context.policy,
            bucket: context.bucket,
            seq: self.seq,
            read_seq: self.read.seq,
            read_granted: self.read.granted,
            held_burst: store.burst,
            held_rate: store.rate,
            returned: store.returned,
            level: store.level - context.share.burst,
            demand: plan.demand,
            want: plan.want,
            shortfall: plan.shortfall,
            largest_cost: plan.largest_cost,
            seen: context.seen,
            age: context.age.or_zero(),
        };
        (self.held.rate, self.held.burst) = (store.rate, store.burst);
        match plan.ceiling {
            LeaseCeiling::Rate(ceiling) => {
                let want = if ceiling.keeps_empty_burst { store.burst } else { plan.want };
                let request = LeaseRequest { level: request.level - plan.waiting, want, ..request };
                let &RequestContext { held_in, keeping, .. } = context;
                let terms = TokenLeaseOptions { held_in, keeping, booking: plan.booking };
                Op::RequestTokens {
                    request: RateRequest { request, debt, refund },
                    terms: Box::new(terms),
                    mix: None,
                }
            }
            LeaseCeiling::Quota(_) => {
                self.held.burst = request.level.or_zero();
                let request = LeaseRequest { level: store.level, ..request };
                Op::RequestAllotment(WindowLeaseRequest { start: context.window_start, request })
            }
            LeaseCeiling::Slots(_) => {
                let lacks =
                    if plan.shortfall.is_positive() { plan.shortfall - store.level } else { Tokens::ZERO };
                Op::RequestSlots(Box::new(SlotRequest {
                    request: LeaseRequest { shortfall: lacks.or_zero(), returned: Tokens::ZERO, ..request },
                    keeping: context.keeping,
                    forecast: store.forecast.clone(),
                    has_reserve: !store.is_reserve_lost,
                    waiting: plan.waiting,
                    is_denying: plan.is_denying,
                }))
            }
            LeaseCeiling::Permits(_) => {
                let in_use = store.burst - store.level;
                let request = LeaseRequest { want: (in_use + plan.want).or_zero(), ..request };
                // If no request lacks permits, all that the plan wants are spares.
                let lacks_any = plan.shortfall.is_positive();
                Op::RequestLease(if lacks_any { request } else { request.for_spares(plan.want) })
            }
        }
    }

    /// Records that a lease request for `plan` is being sent, and updates the timeout and the pacing.
    fn note_request(&mut self, plan: &LeasePlan, returns: bool, context: &RequestContext) {
        let unanswered = self.sent.filter(|_| self.is_in_flight);
        let kept = context.keeping.own.at_most(unanswered.map_or(RateAndBurst::ALL, |sent| sent.kept));
        let age = context.now - self.requested_at;
        if self.in_flight().is_some() && age >= self.timeout {
            self.timeout = (self.timeout + self.timeout).min(TIMEOUT_MAX);
        }
        if !self.in_flight().is_some_and(|sent| sent.asks_more && age < self.timeout) {
            self.awaited_since = context.now;
        }
        let is_early =
            self.sent.is_some() && self.in_flight().is_none() && age < self.backoff.max(REQUEST_GAP_MIN);
        self.urgent_requests_in_row =
            if age >= URGENT_COUNT_RESETS_AFTER { 0 } else { self.urgent_requests_in_row }
                .saturating_add(is_early.into());
        let &LeasePlan { want, waiting, asks_more, .. } = plan;
        // The plan did not count the tokens that the replaced request returns. This request will get them
        // back.
        let follows_return = self.in_flight().is_some_and(|sent| sent.returns && age < self.timeout);
        let serves_waiting = plan.serves_waiting || asks_more && follows_return;
        self.sent = Some(SentLeaseRequest {
            kept,
            store_time: context.store_now,
            reserve: context.share.burst,
            overdraft: context.overdraft,
            want,
            waiting,
            asks_more,
            serves_waiting,
            returns,
            has_returned: returns || unanswered.is_some_and(|sent| sent.has_returned),
            is_void: false,
        });
        (self.seq, self.is_in_flight, self.requested_at) = (self.next_seq(), true, context.now);
    }

    /// Accepts the pool's `record` if it answers the lease request in flight. With none in flight, accepts a
    /// later addition (push) to the last answer. Returns the new `read` state, and the tokens that the record
    /// adds.
    fn accept(&self, record: &LeaseRecord) -> Option<(ReadRecord, Tokens)> {
        let &LeaseRecord { seq, push, granted, .. } = record;
        let is_awaited = self.is_in_flight && !(planted(Bug::ForgetUnanswered) && seq != self.seq);
        match self.sent {
            Some(SentLeaseRequest { store_time, .. }) if is_awaited && seq == self.seq => Some((
                ReadRecord { seq, push, granted, requested_at: self.requested_at, store_time },
                granted,
            )),
            Some(_) if !is_awaited && seq == self.read.seq && push > self.read.push => {
                Some((ReadRecord { push, granted, ..self.read }, granted - self.read.granted))
            }
            _ => None,
        }
    }

    pub(super) fn on_record(
        &mut self,
        record: &LeaseRecord,
        liveness: Option<Liveness>,
        now: Micros,
    ) -> Option<LeaseUpdate> {
        let (read, tokens) = self.accept(record)?;
        let is_answer = self.is_in_flight && record.seq == self.seq;
        let before = self.held;
        self.read = read;
        let lease = self.update_held(record, tokens, liveness, now);
        let has_gained =
            tokens.is_positive() || self.held.burst > before.burst || self.held.rate > before.rate;
        if has_gained {
            self.backoff = Micros::ZERO;
        } else if is_answer && self.sent.is_some_and(|sent| sent.asks_more) {
            self.backoff = (self.backoff + self.backoff).clamp(REQUEST_GAP_MIN, BACKOFF_MAX);
        }
        if is_answer {
            (self.is_in_flight, self.answered_at, self.timeout) = (false, now, TIMEOUT_MIN);
        }
        let mut lease = lease.filter(|_| has_gained || !record.is_allotment() && before.is_any())?;
        if planted(Bug::ForgetUnanswered) && self.seq > lease.seq {
            // The store's fence would reject the record's own `seq`.
            (lease.seq, lease.granted) = (self.seq, tokens);
        }
        Some(LeaseUpdate { lease, waited: is_answer.then(|| now - self.requested_at) })
    }

    /// Updates `held` from a record that adds these `tokens`. Returns the lease to install, unless it has
    /// ended.
    fn update_held(
        &mut self,
        record: &LeaseRecord,
        tokens: Tokens,
        liveness: Option<Liveness>,
        now: Micros,
    ) -> Option<Lease> {
        let (before, read) = (std::mem::take(&mut self.held), self.read);
        let (rate, burst) = record.offer();
        match record.tenure {
            LeaseTenure::Allotment(_) => {
                self.held.burst = before.burst + tokens;
                Some(record.lease(LeaseEnd::WithWindow))
            }
            LeaseTenure::WithLiveness(incarnation) => {
                let liveness = liveness.filter(|liveness| liveness.incarnation == incarnation)?;
                self.held = HeldLease { rate, burst, timed: None };
                // The store must remember this lease's `seq` until the deadline has passed, or a late install
                // could add its tokens twice.
                let until = liveness.until.min(read.store_time + LEASE_MAX);
                let stays = LeaseEnd::WithLiveness(Liveness { until, ..liveness });
                Some(record.lease(if self.held.is_any() { stays } else { LeaseEnd::At(until) }))
            }
            LeaseTenure::Timed(length) => {
                let lasts = Micros(length.into()).discount(DRIFT_PPM);
                let (until, deadline) = (read.requested_at + lasts, read.store_time + lasts);
                (now < until).then(|| {
                    self.held = HeldLease { rate, burst, timed: Some(until) };
                    record.lease(LeaseEnd::At(deadline))
                })
            }
        }
    }
}

impl HeldLease {
    /// Whether the lease has any rate or burst.
    fn is_any(self) -> bool {
        (self.rate, self.burst) != Default::default()
    }
}
