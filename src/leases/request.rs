//! The request step: shrinks the buckets in the store, then proposes their lease requests.
//!
//! Safety depends on this order. The pool may grant returned capacity to another region at once, so this
//! region must have stopped using it.

use super::borrower::{LeasePlan, PreparedBucket, RequestContext};
use super::state::{LoopState, Proposed, RETRY_INTERVAL, RETRY_STORE};
use crate::bugs::{Bug, planted};
use crate::limiter::demand::RequestState;
use crate::pool::{Applied, LendReserve, Op, WindowLeaseRequest};
use crate::quota::amount::{DRIFT_PPM, Micros, Rate, Tokens};
use crate::quota::bucket::BucketId;
use crate::quota::lease_times::LOAN_LENGTH;
use crate::quota::policy::Share;
use crate::raft::{Log, ProposeError};
use crate::store::{Prepare, Prepared, RegionStore, StoreError};
use crate::telemetry::trace;
use crate::telemetry::trace::CAUSES_MAX;
use crate::{clock, trace_span};
use std::time::Duration;
use tokio::time::Instant;
use tracing::field::Empty;
use tracing::{Instrument as _, Span};

/// The timeout of a proposal.
pub(super) const PROPOSE_WITHIN: Duration = Duration::from_secs(3);

/// The lease requests of one round, which share a proposal.
#[derive(Default)]
pub(super) struct Round {
    pub(super) ops: Vec<Op>,
    requests: Vec<(BucketId, u64)>,
    span: Option<Span>,
}

/// A bucket that the store is preparing.
struct Preparing {
    bucket: BucketId,
    plan: LeasePlan,
    share: Share,
    is_permits: bool,
}

/// Makes the store stop using what the plans give up, and only then adds their lease requests to the
/// round.
pub(super) async fn prepare<L: Log, S: RegionStore>(
    state: &mut LoopState<L, S>,
    plans: Vec<(BucketId, LeasePlan)>,
    round: &mut Round,
) -> Result<(), StoreError> {
    let bug_stops_late = planted(Bug::StopAfterSending);
    let active = state.core.active.load_full();
    let allots = state.raft.pool().read().allots_quotas();
    let has_started = state.has_generation_started();
    let mut prepares = Vec::with_capacity(plans.len());
    let mut preparing = Vec::with_capacity(plans.len());
    for (bucket, plan) in plans {
        let Some(tracked) = state.borrowed.get(&bucket) else { continue };
        let Some(spec) = tracked.spec(&active, &state.core.time) else { continue };
        let mut allotted = None;
        if allots && spec.shape.is_windowed() {
            allotted = counted_allotment(state, bucket);
            if allotted.is_none() {
                // The pool has yet to learn which data the store has, and would ignore the request.
                let now = clock::now();
                state.borrowed.reschedule(bucket, now + RETRY_INTERVAL, now);
                continue;
            }
        }
        prepares.push(Prepare {
            bucket,
            shape: spec.shape,
            initial: spec.initial,
            seq: tracked.borrower.next_seq(),
            allotted,
            hold_burst: if bug_stops_late { Tokens::MAX } else { plan.hold_burst },
            hold_rate: if bug_stops_late { Rate::MAX } else { plan.hold_rate.discount(DRIFT_PPM) },
            permits: spec.permits(),
            lend_rate: plan.lend,
            lend_for: if plan.lend.is_positive() { LOAN_LENGTH } else { Micros::ZERO },
        });
        preparing.push(Preparing {
            bucket,
            plan,
            share: spec.share_if(has_started),
            is_permits: spec.permits().is_some(),
        });
    }
    // The pool's side of a loan counts from before the store stops using the reserve, so it ends first.
    let (lent_seen, lent_at) = (state.raft.applied_at(), clock::now());
    let lent_until = LendReserve::until(lent_seen.stamp, lent_at - lent_seen.at);
    let prepared = state.session_store().prepare(prepares).await;
    let now = clock::now();
    let (store_now, prepared) = match prepared {
        Ok(prepared) => prepared,
        Err(error) => {
            // Nothing was sent. Tokens that the store may have removed are never returned, which is safe.
            tracing::debug!(%error, "buckets could not be prepared; trying again");
            state.core.note_store_failure(now);
            let later = if error == StoreError::Fenced { now + RETRY_INTERVAL } else { now + RETRY_STORE };
            for Preparing { bucket, .. } in preparing {
                state.borrowed.reschedule(bucket, later, now);
            }
            return Err(error);
        }
    };
    let (Some(me), Some(epoch)) = (state.me, state.epoch) else { return Ok(()) };
    let seen = state.raft.applied_at();
    let span = proposal_span(state, &preparing);
    if round.ops.is_empty() {
        round.span = Some(span);
    }
    let pool = state.raft.pool();
    let pool = pool.read();
    for (Preparing { bucket, plan, share, is_permits }, prepared) in preparing.into_iter().zip(prepared) {
        let Some(tracked) = state.borrowed.get_mut(&bucket) else { continue };
        let held = is_permits.then_some(if bug_stops_late { plan.hold_burst } else { prepared.burst });
        let Prepared { had_lease, returned, lent, .. } = prepared;
        let level = prepared.level + state.resets.pending_fill(&pool, &bucket, me, epoch);
        let allotted = tracked.demand.window.filter(|_| allots).map(|_| prepared.burst);
        let kept = if bug_stops_late || planted(Bug::InheritedLeaseUnreported) {
            Default::default()
        } else {
            (prepared.burst, undiscounted(prepared.rate))
        };
        let mut store = PreparedBucket { leased: had_lease, level, returned, held, lent, allotted, kept };
        if bug_stops_late && !is_permits {
            store.returned = (prepared.level - share.cap() - plan.hold_burst).or_zero();
        }
        let request = tracked.borrower.request(
            &plan,
            &store,
            &RequestContext {
                region: me,
                epoch,
                policy: tracked.demand.policy,
                bucket,
                share,
                now,
                store_now,
                seen: seen.stamp,
                age: (now - seen.at).or_zero(),
            },
        );
        tracked.demand.set_level(prepared.level, store_now);
        tracked.demand.set_last_return(request.seq, request.returned);
        tracked.demand.set_request_state(RequestState::InFlight);
        let window = tracked.demand.window;
        let next = tracked.borrower.next_wake(now);
        state.borrowed.reschedule(bucket, next, now);
        state.core.metrics.lease_requests.inc();
        round.requests.push((bucket, request.seq));
        round.ops.push(match window {
            None if plan.lend.is_positive() => Op::LendReserve(LendReserve {
                request,
                rate: lent,
                until: lent_until,
                seen_term: lent_seen.stamp.term,
            }),
            Some(window) => {
                let request = WindowLeaseRequest { start: window.start, request };
                if allots { Op::RequestAllotment(request) } else { Op::RequestWindowLease(request) }
            }
            None => Op::RequestLease(request),
        });
    }
    Ok(())
}

/// This region's total allotment according to the pool. The store's total is never higher, because it
/// installs only what this copy of the pool has applied.
fn counted_allotment<L: Log, S: RegionStore>(state: &LoopState<L, S>, bucket: BucketId) -> Option<Tokens> {
    state.raft.pool().read().allotment(bucket, state.me?, state.epoch?)
}

/// The least rate that is still `rate` after the discount for drift.
fn undiscounted(rate: Rate) -> Rate {
    let below = rate.mul_div(1_000_000, Rate(1_000_000).discount(DRIFT_PPM).0);
    if below.discount(DRIFT_PPM) < rate { below + Rate(1) } else { below }
}

/// Opens the proposal's span within the traces of the waiting requests. The resulting installs join the
/// same traces.
fn proposal_span<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, preparing: &[Preparing]) -> Span {
    if !trace::is_enabled() {
        return Span::none();
    }
    let (mut causes, mut traced) = (Vec::new(), Vec::new());
    for Preparing { bucket, .. } in preparing {
        let Some(tracked) = state.borrowed.get_mut(bucket) else { continue };
        tracked.cause = None;
        if let Some(cause) = tracked.demand.take_cause().filter(|_| causes.len() < CAUSES_MAX) {
            causes.push(cause);
            traced.push(*bucket);
        }
    }
    let span = trace::caused_by_all(&causes, || {
        trace_span!("propose", "otel.kind" = "client", asks = preparing.len(), outcome = Empty)
    });
    let cause = trace::cause_of(&span);
    if causes.is_empty() {
        traced.extend(preparing.iter().take(CAUSES_MAX).map(|p| p.bucket));
    }
    for bucket in traced {
        if let Some(tracked) = state.borrowed.get_mut(&bucket) {
            tracked.cause = cause.clone().map(Box::new);
        }
    }
    span
}

/// Proposes the round's lease requests. A cluster's first loans go in a separate proposal, so that only
/// they fail if a member does not support them.
pub(super) fn propose_round<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, round: Round) {
    let span = round.span.unwrap_or_else(Span::none);
    let first = state.raft.pool().read().feature_level() < LendReserve::FEATURE_LEVEL;
    let all = round.ops.into_iter().zip(round.requests);
    let (loans, requests): (Vec<_>, Vec<_>) =
        all.partition(|(op, _)| first && matches!(op, Op::LendReserve(_)));
    for group in [requests, loans].into_iter().filter(|group| !group.is_empty()) {
        let (ops, requests) = group.into_iter().unzip();
        propose(state, ops, requests, span.clone());
    }
}

/// Proposes in the background. The result comes back to [`on_proposed`].
pub(super) fn propose<L: Log, S: RegionStore>(
    state: &mut LoopState<L, S>,
    ops: Vec<Op>,
    requests: Vec<(BucketId, u64)>,
    span: Span,
) {
    let raft = state.raft.clone();
    let deadline = Instant::now() + PROPOSE_WITHIN;
    let time = state.core.metrics.proposal_latency.clone();
    state.proposals.spawn(async move {
        let began = Instant::now();
        let result = raft.propose(ops, deadline).instrument(span.clone()).await;
        time.observe(began.elapsed());
        span.record("outcome", outcome(&result));
        Proposed { requests, result }
    });
}

/// Wakes the waiting requests of a failed proposal. Success needs no action: leases come only from the
/// local pool.
pub(super) fn on_proposed<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, done: &Proposed) {
    let now = clock::now();
    let outcome = outcome(&done.result);
    state.core.metrics.proposed(outcome);
    if done.result.is_ok() {
        return;
    }
    tracing::debug!(outcome, buckets = done.requests.len(), "a proposal had no effect");
    for (bucket, seq) in &done.requests {
        let Some(tracked) = state.borrowed.get_mut(bucket) else { continue };
        if tracked.borrower.is_answered(*seq) {
            continue;
        }
        tracked.demand.set_partitioned(true);
        if tracked.borrower.unanswered() != Some(*seq) {
            // A newer lease request may still succeed.
            continue;
        }
        tracked.demand.set_request_state(RequestState::Idle);
        if matches!(done.result, Err(ProposeError::NotSent { .. } | ProposeError::Refused)) {
            tracked.borrower.void_request();
        }
        let next = tracked.borrower.next_wake(now);
        state.borrowed.reschedule(*bucket, next, now);
    }
}

/// The result's label in metrics and spans.
pub(super) fn outcome(result: &Result<Applied, ProposeError>) -> &'static str {
    match result {
        Ok(_) => "applied",
        Err(ProposeError::NotSent { .. }) => "not_sent",
        Err(ProposeError::Unknown) => "unknown",
        Err(ProposeError::Refused) => "refused",
        Err(ProposeError::TooLarge) => "too_large",
        Err(ProposeError::TooNew { .. }) => "too_new",
    }
}
