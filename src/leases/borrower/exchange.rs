//! Builds lease requests and reads the records that answer them.
//!
//! The global bound depends on this file. A request never reports less than the store may still use, and a
//! lease counts from before its request was sent.

use super::refunds;
use super::state::{BorrowerState, GAP_MAX, GAP_MIN, HeldLease, InFlight, LastRecord, SentAt};
use super::types::{LeasePlan, LeaseUpdate, PreparedBucket, RequestContext};
use crate::bugs::{Bug, planted};
use crate::pool::{LeaseRecord, LeaseRequest};
use crate::quota::amount::{DRIFT_PPM, Micros, Tokens};
use crate::quota::lease_times::LOAN_LENGTH;

const BACKOFF_MIN: Micros = Micros::seconds(1);
const BACKOFF_MAX: Micros = Micros::seconds(4);

/// Shrinks the held lease as the store did, and reports the result under the next `seq`.
pub(super) fn request(
    state: &mut BorrowerState,
    plan: &LeasePlan,
    store: &PreparedBucket,
    context: &RequestContext,
) -> LeaseRequest {
    let until = state.lease.map_or(context.now, |lease| lease.until);
    // An unanswered install may still deliver a lease that the store does not have. The whole lease thus
    // counts as held until it expires on the store's clock.
    state.lease = state.lease.filter(|lease| lease.deadline > context.store_now);
    if let Some(lease) = state.lease.as_mut().filter(|_| store.leased) {
        lease.burst = lease.burst.min(store.held.unwrap_or(plan.hold_burst.or_zero()));
        lease.rate = lease.rate.min(plan.hold_rate.or_zero());
    }
    // The store may have a lease that this daemon did not install.
    let (kept_burst, kept_rate) = store.kept;
    if state.lease.is_none() && store.leased && store.kept != Default::default() {
        state.lease = Some(HeldLease::inherited(kept_burst, kept_rate, until));
    }
    let (burst, rate) = state.lease.map_or_else(Default::default, |l| (l.burst, l.rate));
    let (mut held_burst, held_rate) = (kept_burst.max(burst), kept_rate.max(rate));
    let in_debt = plan.reports_debt && store.level < Tokens::ZERO;
    let mut want = if in_debt { store.level } else { plan.want };
    if let Some(held) = store.held {
        held_burst = held_burst.max(held);
        want = (held - store.level + plan.want).or_zero();
    }
    // A spike supersedes a request before the pool could answer it, which is no reason to back off.
    let unanswered = |request: InFlight| {
        !request.void && !request.returns_all && context.now > request.sent.mono + GAP_MIN
    };
    if state.in_flight.is_some_and(unanswered) {
        state.backoff = (state.backoff + state.backoff).clamp(BACKOFF_MIN, BACKOFF_MAX);
    }
    state.seq = state.next_seq();
    let sent = SentAt { mono: context.now, store: context.store_now };
    // The pool grants tokens on demand only for a shortfall, but permits also for expected demand.
    let returns_all = state.on_demand && store.held.is_none() && plan.returns_all();
    let wants_no_more = store.held.is_some() && want <= held_burst;
    state.in_flight = Some(InFlight { seq: state.seq, sent, void: false, returns_all, want, wants_no_more });
    if store.lent.is_positive() {
        state.lent = Some((store.lent, context.now + LOAN_LENGTH));
    }
    state.last_request = context.now;
    state.next_request = context.now + if returns_all { Micros::ZERO } else { GAP_MIN };
    let base = context.base_request(state.seq, plan);
    LeaseRequest {
        shortfall: if store.held.is_some() {
            base.shortfall
        } else {
            refunds::take_shortfall(state, base.shortfall)
        },
        read_seq: state.last_record.seq,
        read_granted: state.last_record.granted,
        held_burst,
        held_rate,
        returned: if store.leased { store.returned.or_zero() } else { Tokens::ZERO },
        level: store.level - context.share.cap() + if in_debt { Tokens::ZERO } else { plan.room },
        want,
        ..base
    }
}

/// Accepts the answer to the request in flight. With none in flight, it accepts later pushes of the last
/// record.
pub(super) fn on_record(state: &mut BorrowerState, record: &LeaseRecord, now: Micros) -> Option<LeaseUpdate> {
    let (sent, before) = match &state.in_flight {
        Some(in_flight) if in_flight.seq == record.seq => (in_flight.sent, Tokens::ZERO),
        None if record.seq == state.last_record.seq && record.push > state.last_record.push => {
            (state.last_record.sent, state.last_record.granted)
        }
        _ => return None,
    };
    let wants_no_more = state.in_flight.is_some_and(|request| request.returns_all || request.wants_no_more);
    let waited = state.in_flight.take().map(|request| now - request.sent.mono);
    state.last_record = LastRecord { seq: record.seq, push: record.push, granted: record.granted, sent };
    let previous = state.lease.take();
    let (had_burst, had_rate) = previous.map_or_else(Default::default, |l| (l.burst, l.rate));
    let better = record.granted > before || record.offer_rate > had_rate || record.offer_burst > had_burst;
    let in_vain = !better && !wants_no_more;
    state.gap = if in_vain { (state.gap + state.gap).clamp(GAP_MIN, GAP_MAX) } else { Micros::ZERO };
    if waited.is_some() {
        state.answered_at = now;
        state.backoff = Micros::ZERO;
        if state.spike.is_some() && better {
            // A spike elsewhere may need the surplus at once. After an empty answer the region waits
            // instead, for pushes under this `seq`.
            state.next_request = now;
        }
    }
    let mut length = record.lease.discount(DRIFT_PPM);
    if planted(Bug::LeaseFromReply) {
        length += now - sent.mono;
    }
    let (mut until, mut deadline) = (sent.mono + length, sent.store + length);
    if let Some(previous) =
        previous.filter(|_| record.lease == Micros::ZERO && record.offer_rate.is_positive())
    {
        (until, deadline) = (previous.until, previous.deadline);
    }
    if now >= until {
        // The lease has expired, so the backoff no longer applies.
        state.gap = Micros::ZERO;
        return None;
    }
    let (burst, rate) = (record.offer_burst, record.offer_rate);
    state.lease =
        (burst.is_positive() || rate.is_positive()).then_some(HeldLease { burst, rate, deadline, until });
    let nothing = state.lease.is_none() && previous.is_none() && !better;
    let (mut seq, mut granted) = (record.seq, record.granted);
    if planted(Bug::ForgetUnanswered) && state.seq > seq {
        // The store's fence would reject the record's own `seq`.
        (seq, granted) = (state.seq, granted - before);
    }
    (!nothing).then_some(LeaseUpdate { seq, push: record.push, granted, burst, rate, deadline, waited })
}
