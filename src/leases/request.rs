//! The request step: shrinks the buckets in the store, then proposes their lease requests.
//!
//! Safety depends on this order. The pool may grant returned capacity to another region at once, so this
//! region must have stopped using it.

use super::borrowed::BucketSpec;
use super::borrower::{Chore, Holding, Kind, LeasePlan, PreparedBucket, RequestContext};
use super::state::{LoopState, Proposed, RETRY_INTERVAL, RETRY_STORE};
use crate::bugs::{Bug, planted};
use crate::limiter::demand::RequestState;
use crate::pool::{Applied, Op};
use crate::quota::amount::{DRIFT_PPM, Micros, Tokens};
use crate::quota::bucket::{BucketId, Hold};
use crate::raft::{Log, ProposeError};
use crate::store::{Keep, Prepare, Prepared, RegionStore, StoreError};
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
    spec: BucketSpec,
}

/// Makes the store stop using what the plans give up, and only then adds their lease requests to the
/// round.
pub(super) async fn prepare<L: Log, S: RegionStore>(
    state: &mut LoopState<L, S>,
    plans: Vec<(BucketId, LeasePlan)>,
    round: &mut Round,
) -> Result<(), StoreError> {
    let (prepares, preparing): (Vec<_>, Vec<_>) = store_calls(state, plans).into_iter().unzip();
    match state.session_store().prepare(prepares).await {
        Ok((store_now, prepared)) => {
            let span = proposal_span(state, &preparing);
            round.span.get_or_insert(span);
            add_requests(state, preparing.into_iter().zip(prepared), store_now, round);
            Ok(())
        }
        Err(error) => {
            // Nothing was sent. Tokens that the store may have removed are never returned, which is safe.
            tracing::debug!(%error, "buckets could not be prepared; trying again");
            let now = clock::now();
            let later = if error == StoreError::Fenced { now + RETRY_INTERVAL } else { now + RETRY_STORE };
            for Preparing { bucket, .. } in preparing {
                if let Some(tracked) =
                    state.borrowed.get_mut(&bucket).filter(|_| error == StoreError::Unknown)
                {
                    // The lease may have shrunk, and the pool must learn that even if the plan is dropped.
                    tracked.borrower.assign(Chore::Renew);
                }
                state.borrowed.reschedule(bucket, later, now);
            }
            Err(error)
        }
    }
}

/// What the store must do for each plan.
fn store_calls<L: Log, S: RegionStore>(
    state: &LoopState<L, S>,
    plans: Vec<(BucketId, LeasePlan)>,
) -> Vec<(Prepare, Preparing)> {
    let (active, pool) = (state.core.active(), state.raft.pool());
    let pool = pool.read();
    let call = |(bucket, plan): (BucketId, LeasePlan)| {
        let tracked = state.borrowed.get(&bucket)?;
        let spec = tracked.spec(&active, state.core.time(), &state.store)?;
        let standing = tracked.standing(&pool, state.me?);
        let keep = match if planted(Bug::StopAfterSending) { plan.hold.everything() } else { plan.hold } {
            Holding::Rate(hold) => Keep::Lease(Hold {
                rate: hold.rate.discount(DRIFT_PPM),
                tokens: hold.tokens + spec.credit,
                ..hold
            }),
            // The store's total is never above this one: it installs only what this copy of the pool has
            // applied.
            Holding::Quota(tokens) => {
                let lost = if spec.is_lost { standing.counted } else { Tokens::ZERO };
                let counted = pool.allotment(bucket, state.me?, state.epoch?)? + lost;
                Keep::Allotment { tokens: tokens + spec.credit, counted }
            }
            Holding::Permits(permits) => Keep::Permits { allowance: spec.permits?, permits },
        };
        let prepare = Prepare {
            bucket,
            shape: if spec.kind == Kind::Quota {
                spec.shape.with_standing(standing.usable)
            } else {
                spec.shape
            },
            initial: spec.initial,
            seq: tracked.borrower.next_seq(),
            keep,
        };
        Some((prepare, Preparing { bucket, plan, spec }))
    };
    plans.into_iter().filter_map(call).collect()
}

/// Adds the lease requests of buckets that the store prepared at `store_now`.
fn add_requests<L: Log, S: RegionStore>(
    state: &mut LoopState<L, S>,
    prepared: impl Iterator<Item = (Preparing, Prepared)>,
    store_now: Micros,
    round: &mut Round,
) {
    let (Some(region), Some(epoch)) = (state.me, state.epoch) else { return };
    let (now, seen, has_started) = (clock::now(), state.raft.applied_at(), state.has_generation_started());
    let pool = state.raft.pool();
    let pool = pool.read();
    for (Preparing { bucket, plan, spec }, prepared) in prepared {
        let Some(tracked) = state.borrowed.get_mut(&bucket) else { continue };
        let mut store = PreparedBucket {
            level: prepared.level - spec.credit + state.resets.pending_fill(&pool, &bucket, region, epoch),
            returned: prepared.returned,
            burst: prepared.burst,
            rate: prepared.rate.undiscount(DRIFT_PPM),
        };
        plant_bugs(&mut store, &plan, spec.kind, tracked.borrower.has_asked());
        let context = RequestContext {
            region,
            epoch,
            policy: tracked.demand.policy,
            bucket,
            window_start: tracked.demand.window.map_or(Micros::ZERO, |window| window.start),
            leases_stay: pool.leases_stay(),
            share: spec.share_if(has_started),
            now,
            store_now,
            seen: seen.stamp,
            age: now - seen.at,
        };
        round.requests.push((bucket, tracked.borrower.next_seq()));
        tracked.demand.set_last_return(tracked.borrower.next_seq(), store.returned);
        round.ops.extend(
            tracked.open_window(&plan, region, state.memory.is_short()).filter(|_| pool.leases_stay()),
        );
        round.ops.push(tracked.borrower.request(&plan, &store, &context));
        tracked.demand.set_level(prepared.level, store_now);
        if plan.serves_waiting {
            tracked.demand.set_request_state(RequestState::InFlight);
        }
        let timeout_at = tracked.borrower.timeout_at();
        state.borrowed.wake(bucket, timeout_at.unwrap_or(now));
        state.core.metrics().lease_requests.inc();
    }
}

/// Reports less than the store holds, if such a bug is planted.
fn plant_bugs(store: &mut PreparedBucket, plan: &LeasePlan, kind: Kind, is_own: bool) {
    if planted(Bug::InheritedLeaseUnreported) && kind == Kind::Rate && !is_own {
        (store.burst, store.rate) = Default::default();
    }
    if planted(Bug::StopAfterSending)
        && let Holding::Rate(hold) = plan.hold
    {
        (store.burst, store.rate) = (store.burst.min(hold.burst), store.rate.min(hold.rate));
    }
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

/// Proposes the round's lease requests, if it has any.
pub(super) fn propose_round<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, round: Round) {
    if !round.ops.is_empty() {
        propose(state, round.ops, round.requests, round.span.unwrap_or_else(Span::none));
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
    let time = state.core.metrics().proposal_latency.clone();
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
    state.core.metrics().proposed(outcome);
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
        state.borrowed.wake(*bucket, now + RETRY_INTERVAL);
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
