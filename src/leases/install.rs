//! The install step: reads leases from the local pool, writes them to the store, and wakes waiting
//! requests.

use super::borrowed::URGENT;
use super::borrower::LeaseUpdate;
use super::state::{BATCH, LoopState, RETRY_STORE, ROUND_MAX};
use crate::bugs::{Bug, planted};
use crate::limiter::demand::RequestState;
use crate::pool::LeaseRecord;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::BucketId;
use crate::raft::Log;
use crate::store::RegionStore;
use crate::telemetry::trace;
use crate::telemetry::trace::CAUSES_MAX;
use crate::{clock, trace_span};
use std::collections::BTreeSet;
use tracing::Span;

/// Reads the region's lease records and the free tokens from the local pool, and queues new leases for
/// installation.
pub(super) fn read_records<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, buckets: BTreeSet<BucketId>) {
    let (Some(me), Some(epoch)) = (state.me, state.epoch) else { return };
    let now = clock::now();
    let pool = state.raft.pool();
    let pool = pool.read();
    let raft_time = pool.raft_time();
    let liveness = pool.liveness(me, epoch);
    let exceeds_batch = buckets.len() > BATCH;
    for bucket in buckets {
        let Some(tracked) = state.borrowed.get_mut(&bucket) else { continue };
        tracked.publish_pool_level(&pool, raft_time, me);
        // Other regions may need what this one can spare.
        state.borrowed.wake(bucket, now);
        let Some(tracked) = state.borrowed.get_mut(&bucket) else { continue };
        let is_own = |record: &&LeaseRecord| record.epoch == epoch || planted(Bug::NoEpoch);
        let Some(record) = pool.record(bucket, me).filter(is_own) else { continue };
        tracing::trace!(%bucket, ?record, "read");
        let Some(update) = tracked.borrower.on_record(record, liveness, now) else {
            if tracked.demand.request_state() == RequestState::InFlight
                && !tracked.borrower.awaits_answer(now)
                && !tracked.is_installing()
            {
                // The lease request brought nothing. The next round decides whether requests keep
                // waiting.
                tracked.demand.set_request_state(RequestState::Flagged);
            }
            continue;
        };
        if let Some(waited) = update.waited {
            state.core.metrics().lease_latency.observe(waited.to_duration());
            state.rtt = Micros((state.rtt.0 * 7 + waited.0) / 8);
            state.core.pool().note_lease(waited, state.rtt);
        }
        tracked.demand.set_partitioned(false);
        tracked.demand.set_incoming(update.lease.granted);
        let at = if exceeds_batch && tracked.demand.waiting().is_positive() { URGENT } else { now };
        state.borrowed.queue_install(bucket, update, at);
    }
}

/// Writes the queued leases to the store. Installing is idempotent, so failures are retried.
pub(super) async fn queued<L: Log, S: RegionStore>(state: &mut LoopState<L, S>) {
    let now = clock::now();
    for _ in 0..ROUND_MAX / BATCH {
        let batch = state.borrowed.take_installs(now, BATCH);
        if batch.is_empty() {
            return;
        }
        let active = state.core.active();
        let mut installs = Vec::with_capacity(batch.len());
        let mut buckets = Vec::with_capacity(batch.len());
        for (bucket, update) in batch {
            let Some(tracked) = state.borrowed.get(&bucket) else { continue };
            // The bucket ends with its policy or window.
            let Some(spec) = tracked.spec(&active, state.core.time(), &state.store) else { continue };
            installs.push(spec.install(bucket, update.lease));
            buckets.push((bucket, update));
        }
        if installs.is_empty() {
            continue;
        }
        let spans = install_spans(state, &buckets);
        let installed = state.session_store().install(installs).await;
        drop(spans);
        // Even a failed call may have installed the leases.
        buckets.iter().for_each(|(bucket, _)| state.core.denials().invalidate(bucket));
        match installed {
            Ok(levels) => {
                let at = state.store.now();
                for ((bucket, _), level) in buckets.iter().zip(levels) {
                    let Some(tracked) = state.borrowed.get(bucket) else { continue };
                    tracked.demand.set_level(level, at);
                    tracked.demand.set_incoming(Tokens::ZERO);
                    tracked.demand.notify_installed();
                    tracked.demand.set_request_state(RequestState::Idle);
                    state.core.metrics().leases_installed.inc();
                }
                // The borrowers may need more, or less, right away.
                for (bucket, _) in buckets {
                    state.borrowed.wake(bucket, now);
                }
            }
            Err(error) => {
                tracing::debug!(%error, "leases could not be installed; trying again");
                for (bucket, update) in buckets {
                    state.borrowed.queue_install(bucket, update, now + RETRY_STORE);
                }
                return;
            }
        }
    }
}

/// Opens a span for each traced install.
fn install_spans<L: Log, S: RegionStore>(
    state: &mut LoopState<L, S>,
    installed: &[(BucketId, LeaseUpdate)],
) -> Vec<Span> {
    let mut spans = Vec::new();
    for (bucket, update) in installed {
        let Some(cause) = state.borrowed.get_mut(bucket).and_then(|tracked| tracked.cause.take()) else {
            continue;
        };
        if spans.len() < CAUSES_MAX {
            let (seq, granted) = (update.lease.seq, update.lease.granted.0);
            spans.push(trace::caused_by(
                &cause,
                || trace_span!("install lease", "otel.kind" = "client", %bucket, seq, granted),
            ));
        }
    }
    spans
}
