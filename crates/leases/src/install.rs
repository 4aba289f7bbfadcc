//! The install step: reads leases from the local pool, writes them to the store, and wakes waiting
//! requests.

use super::borrowed::{Borrowed, URGENT};
use super::borrower::LeaseUpdate;
use super::spec::BucketSpecs;
use quorate_bugs::{Bug, planted};
use quorate_clock as clock;
use quorate_limiter::demand::RequestState;
use quorate_pool::LeaseRecord;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::{RETRY_INTERVAL, RETRY_STORE, ROUND_MAX, STORE_BATCH_MAX};
use quorate_store::RegionStore;
use quorate_telemetry::trace;
use quorate_telemetry::trace::LINKED_SPANS_MAX;
use quorate_telemetry::trace_span;
use std::collections::BTreeSet;
use tracing::Span;

/// Reads the pool's answers to lease requests, and queues the granted leases for the store.
#[derive(Debug)]
pub(super) struct Installer {
    rtt: Micros,
}

impl Default for Installer {
    fn default() -> Self {
        Self { rtt: Micros::millis(300) }
    }
}

impl Installer {
    /// A moving average of the time from sending a lease request to reading its answer.
    pub(super) fn rtt(&self) -> Micros {
        self.rtt
    }

    /// Reads the region's lease records and the free tokens from the local pool, and queues new leases.
    pub(super) fn read_records(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        borrowed: &mut Borrowed,
        buckets: BTreeSet<BucketId>,
    ) {
        let Some((me, epoch)) = region.joined() else { return };
        let (now, pool, exceeds_batch) = (clock::now(), region.pool(), buckets.len() > STORE_BATCH_MAX);
        let liveness = pool.cluster().liveness(me, epoch);
        for bucket in buckets {
            // Other regions may need what this one can spare.
            borrowed.wake(bucket, now);
            let Some(tracked) = borrowed.get_mut(&bucket) else { continue };
            tracked.publish_pool_level(&pool, pool.raft_time(), me);
            let is_own = |record: &&LeaseRecord| record.epoch == epoch || planted(Bug::NoEpoch);
            let Some(record) = pool.record(bucket, me).filter(is_own) else { continue };
            quorate_logging::trace!(%bucket, ?record, "read");
            let (_, held) = tracked.borrower.lease(now);
            let Some(update) = tracked.borrower.on_record(record, liveness, now) else {
                if tracked.borrower.has_asked() && tracked.borrower.unanswered().is_none() {
                    tracked.demand.set_blocked(false);
                }
                let is_over = !tracked.borrower.awaits_answer(now) && !tracked.is_installing();
                if is_over && tracked.demand.request_state() == RequestState::InFlight {
                    // The lease request brought nothing. The next round decides whether requests keep
                    // waiting.
                    tracked.demand.set_request_state(RequestState::Flagged);
                }
                continue;
            };
            if let Some(waited) = update.waited {
                self.rtt = Micros((self.rtt.0 * 7 + waited.0) / 8);
                region.core().metrics().lease_latency.observe(waited.to_duration());
                region.core().pool().note_lease(waited, self.rtt);
            }
            tracked.demand.set_blocked(false);
            let permits = tracked.demand.is_permits().then(|| (update.lease.burst - held).or_zero());
            tracked.demand.set_incoming(permits.unwrap_or(update.lease.granted));
            let at = if exceeds_batch && tracked.demand.waiting().is_positive() { URGENT } else { now };
            borrowed.queue_install(bucket, update, at);
        }
    }
}

/// Writes the queued leases to the store. Installing is idempotent, so failures are retried.
pub(super) async fn write_queued(region: &Region<impl Log, impl RegionStore>, borrowed: &mut Borrowed) {
    let (core, now) = (region.core(), clock::now());
    for _ in 0..ROUND_MAX / STORE_BATCH_MAX {
        let (batch, specs) = (borrowed.take_installs(now, STORE_BATCH_MAX), BucketSpecs::new(region));
        if batch.is_empty() {
            return;
        }
        let (away, batch): (Vec<_>, Vec<_>) =
            batch.into_iter().partition(|(bucket, _)| region.store().is_away(bucket));
        away.into_iter()
            .for_each(|(bucket, update)| borrowed.queue_install(bucket, update, now + RETRY_INTERVAL));
        // Skip a bucket whose policy or window has ended.
        let call = |(bucket, update): (BucketId, LeaseUpdate)| {
            let demand = &borrowed.get(&bucket)?.demand;
            Some((specs.of(demand)?.install(bucket, update.lease), (bucket, update), demand.level()))
        };
        let (installs, updates, known): (Vec<_>, Vec<_>, Vec<_>) =
            batch.into_iter().filter_map(call).collect();
        if installs.is_empty() {
            continue;
        }
        let spans = install_spans(borrowed, &updates);
        let installed = region.session_store().install(installs).await;
        drop(spans);
        // Even a failed call may have installed the leases.
        updates.iter().for_each(|(bucket, _)| core.denials().invalidate(bucket));
        let Ok(levels) = installed.inspect_err(
            |error| quorate_logging::debug!(%error, "leases could not be installed; trying again"),
        ) else {
            for (bucket, update) in updates {
                borrowed.queue_install(bucket, update, now + RETRY_STORE);
            }
            return;
        };
        let at = region.store().now();
        for (((bucket, _), level), known) in updates.into_iter().zip(levels).zip(known) {
            let Some(tracked) = borrowed.get_mut(&bucket) else { continue };
            tracked.note_level((level, at), known);
            tracked.demand.set_incoming(Tokens::ZERO);
            tracked.demand.notify_installed();
            tracked.demand.set_request_state(RequestState::Idle);
            core.metrics().leases_installed.inc();
            // The borrower may need more, or less, right away.
            borrowed.wake(bucket, now);
        }
    }
}

/// Opens a span for each traced install.
fn install_spans(borrowed: &mut Borrowed, updates: &[(BucketId, LeaseUpdate)]) -> Vec<Span> {
    let mut spans = Vec::new();
    for (bucket, update) in updates {
        let cause = borrowed.get_mut(bucket).and_then(|tracked| tracked.replace_cause(None));
        if let Some(cause) = cause.filter(|_| spans.len() < LINKED_SPANS_MAX) {
            let (seq, granted) = (update.lease.seq, update.lease.granted.0);
            let span = || trace_span!("install lease", "otel.kind" = "client", %bucket, seq, granted);
            spans.push(trace::caused_by(&cause, span));
        }
    }
    spans
}
