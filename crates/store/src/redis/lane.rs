//! The store's operations on one shard. A *lane* is one handle's connection and request queue for that shard.
//!
//! A *shard* is a single Redis server, or one of the hash slots that hold the buckets in a Redis Cluster. A
//! *session* is the daemon's use of the data, and the data's *placement* is the rule that assigns buckets to
//! shards.

use super::batch_delay::Arrivals;
use super::clock::TimeRange;
use super::error::CallError;
use super::placement::Placement;
use super::scripts::{SCRIPTS, ScriptCall, run};
use super::state::{ConnectionCell, LiveConnection, ShardState};
use super::timeouts::{DAEMON_STALL_MAX, META_TTL};
use super::wire::{self, DatasetMark};
use super::writers::{AnsweredCall, write, write_resendable};
use super::{batcher, call_timeout};
use crate::resend::{Effect, PrepareAgain};
use crate::{
    CountPage, CountStatus, Install, KeyCursor, Listing, Prepare, Prepared, Session, StoreError, StoredCount,
    Take, Taken, Unreported,
};
use fred::types::scripts::Script;
use futures::future::try_join_all;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{BucketId, Liveness};
use quorate_telemetry::metrics::StoreCall;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

/// The most buckets in one call for leases or usage counts.
const BUCKETS_PER_CALL: usize = 256;
/// How many counts of usage are pipelined in one round trip. Single calls would fall behind a busy Redis.
const COUNTS_PER_TRIP: usize = 3 * BUCKETS_PER_CALL;

/// One handle's connection and request queue for one shard.
#[derive(Clone)]
pub(super) struct Lane {
    pub(super) shard: Arc<ShardState>,
    pub(super) cell: Arc<ConnectionCell>,
    pub(super) jobs: mpsc::Sender<batcher::QueuedTake>,
    /// If set, calls that bypass the queue fail under any other session.
    pub(super) only_in: Option<Session>,
    /// If set, calls that bypass the queue fail under any other placement.
    pub(super) required_placement: Option<Placement>,
    /// The count of queued requests, shared by all lanes of the handle.
    pub(super) arrivals: Arrivals,
}

impl Lane {
    /// The current connection. Fails if there is none, or it has another session or placement than required.
    pub(super) fn live(&self) -> Result<Arc<LiveConnection>, StoreError> {
        let live = self.cell.live.load_full().ok_or(StoreError::Unavailable)?;
        let is_allowed = self.only_in.is_none_or(|session| session == live.attached.session)
            && self.required_placement.is_none_or(|placement| placement == live.attached.keys.placement);
        if is_allowed { Ok(live) } else { Err(StoreError::Fenced) }
    }

    /// A copy of the lane whose direct calls fail unless the data has this `placement`.
    pub(super) fn placed(&self, placement: Placement) -> Self {
        Self { required_placement: Some(placement), ..self.clone() }
    }

    /// The current connection, like [`Self::live`]. If a session has just begun, waits for the worker's first
    /// connection.
    pub(super) async fn connected(&self, until: Instant) -> Result<Arc<LiveConnection>, StoreError> {
        if !self.cell.opened.initialized() && self.shard.attached.borrow().is_some() {
            timeout_at(until, self.cell.opened.wait()).await.map_err(|_| StoreError::Unavailable)?;
        }
        self.live()
    }

    /// Sets a `mark` on the data in Redis, such as that absent buckets count as full. A session that has kept
    /// earlier buckets cannot set that one.
    pub(super) async fn mark(&self, session: Session, mark: DatasetMark) -> Result<(), StoreError> {
        let live = self.live()?;
        if live.attached.session != session || session.kept && mark == DatasetMark::Full {
            return Err(StoreError::Fenced);
        }
        // The call need not be remembered for resending, since the recovery after a failover restores the
        // mark.
        let call = live.attached.keys.heartbeat(META_TTL, Micros::ZERO, mark, None);
        let marked =
            write(&live, &SCRIPTS.heartbeat, call, |answer| Ok((wire::decode_heartbeat(answer)?, None)));
        live.attached.note_dataset_full(self.await_call(&live, StoreCall::Heartbeat, marked).await?.full);
        Ok(())
    }

    /// Shows Redis that the daemon is alive, and stores the `liveness` (the deadline of the region's leases)
    /// if given. The liveness and the returned time are on this shard's clock.
    pub(super) async fn renew(
        &self,
        session: Session,
        liveness: Option<Liveness>,
    ) -> Result<Micros, StoreError> {
        let live = self.live()?;
        if live.attached.session != session {
            return Err(StoreError::Fenced);
        }
        self.await_call(&live, StoreCall::Heartbeat, renew_on(&self.shard, &live, liveness)).await
    }

    /// Queues a request's charges on this shard for the batcher, and waits for the answer. It fails unless
    /// the data has the `placement` that chose this shard.
    pub(super) async fn take(
        &self,
        take: Take,
        placement: Placement,
        send_by: Instant,
    ) -> Result<Taken, StoreError> {
        if !self.cell.opened.initialized() {
            Box::pin(self.connected(send_by)).await?;
        }
        if self.cell.live.load().is_none() || self.cell.overdue.load(Ordering::Relaxed) {
            return Err(StoreError::Unavailable);
        }
        let (reply, answer) = oneshot::channel();
        let waiter = batcher::Waiter { send_by, reply };
        self.jobs
            .try_send(batcher::QueuedTake { take, placement, waiter })
            .map_err(|_| StoreError::Unavailable)?;
        self.arrivals.add();
        answer.await.unwrap_or(Err(StoreError::Unknown))
    }

    /// Runs a script directly, bypassing the batcher and without a sequence number.
    async fn call<T>(
        &self,
        script: &Script,
        live: &Arc<LiveConnection>,
        kind: StoreCall,
        call: ScriptCall,
        decode: impl FnOnce(bytes::Bytes) -> Result<T, CallError>,
    ) -> Result<T, StoreError> {
        self.await_call(live, kind, async { decode(run(&live.client, script, call).await?) }).await
    }

    /// Waits for a `call` on the connection `live`, with the timeout for background calls. `kind` labels it
    /// in metrics.
    pub(super) async fn await_call<T>(
        &self,
        live: &Arc<LiveConnection>,
        kind: StoreCall,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, StoreError> {
        let began = Instant::now();
        let answer = timeout(self.shard.background_timeout(), call).await;
        self.shard.observe_call(kind, began);
        answer.map_err(|_| StoreError::Unknown)?.map_err(|error| {
            self.shard.report_error(&error, &self.cell, live);
            error.to_store_error()
        })
    }

    /// A lower bound on how far Redis' clock is ahead of the daemon's monotonic clock.
    fn clock_offset(&self) -> Result<Micros, StoreError> {
        let sent = quorate_clock::now();
        let time_range = self.shard.time_range(sent, Duration::ZERO).ok_or(StoreError::Unavailable)?;
        Ok(time_range.0 - sent)
    }

    /// The range of Redis' time in which a background call that is sent now may run.
    pub(super) fn time_range(&self) -> Result<TimeRange, StoreError> {
        let within = self.shard.background_timeout();
        self.shard.call_range(quorate_clock::now(), within).ok_or(StoreError::Unavailable)
    }

    pub(super) async fn contains(
        &self,
        buckets: &[BucketId],
    ) -> Result<(wire::KeyCount, Vec<bool>), StoreError> {
        // This is on the decision path: use the decision timeout, and fail at once if Redis is already late.
        if self.cell.overdue.load(Ordering::Relaxed) {
            return Err(StoreError::Unavailable);
        }
        let live = self.live()?;
        let time_range = self.shard.call_range(quorate_clock::now(), self.shard.timeout + DAEMON_STALL_MAX);
        let call = live.attached.keys.contains(time_range.ok_or(StoreError::Unavailable)?, buckets);
        let decode = |answer| wire::decode_contains(answer, buckets.len());
        let answer = self.call(&SCRIPTS.contains, &live, StoreCall::Known, call, decode);
        call_timeout::wait(self.shard.timeout, answer).await.ok_or(StoreError::Unknown)?
    }

    pub(super) async fn unreported(&self, max: usize, listing: Listing) -> Result<Unreported, StoreError> {
        let live = self.live()?;
        let (keys, script) = (&live.attached.keys, &SCRIPTS.report);
        let call = keys.list_usage(self.time_range()?, max, listing);
        let (backlog, buckets) =
            self.call(script, &live, StoreCall::Usage, call, wire::usage::decode_list).await?;
        Ok(Unreported { counts: self.read_counts(&live, &buckets).await?, backlog, is_partial: false })
    }

    /// Runs one step of a scan for this shard's usage counts. See
    /// [`RegionStore::find_counts`](crate::RegionStore::find_counts).
    pub(super) async fn find_counts(&self, from: KeyCursor, shards: usize) -> Result<CountPage, StoreError> {
        let live = self.live()?;
        let from = from.on(live.attached.generation);
        let call = live.attached.keys.find_usage(self.time_range()?, from.at);
        let found = self.call(&SCRIPTS.report, &live, StoreCall::Usage, call, wire::usage::decode_usage_scan);
        let Some((at, dropped_until, buckets)) = found.await? else { return Ok(CountPage::Refused) };
        let counts = self.read_counts(&live, &buckets).await?;
        Ok(CountPage::Found { counts, next: from.next(at, shards), dropped_until })
    }

    async fn read_counts(
        &self,
        live: &Arc<LiveConnection>,
        buckets: &[BucketId],
    ) -> Result<Vec<StoredCount>, StoreError> {
        let (keys, script) = (&live.attached.keys, &SCRIPTS.report);
        let mut counts = Vec::with_capacity(buckets.len());
        for buckets in buckets.chunks(COUNTS_PER_TRIP) {
            let mut calls = Vec::new();
            for buckets in buckets.chunks(BUCKETS_PER_CALL) {
                let call = keys.read_usage(self.time_range()?, buckets);
                let decode = move |answer| wire::usage::decode_read(answer, buckets);
                calls.push(self.call(script, live, StoreCall::Usage, call, decode));
            }
            counts.extend(try_join_all(calls).await?.into_iter().flatten());
        }
        Ok(counts)
    }

    pub(super) async fn mark_counts(
        &self,
        counts: &[StoredCount],
        mark: CountStatus,
    ) -> Result<(), StoreError> {
        let (live, began) = (self.live()?, quorate_clock::now());
        for counts in counts.chunks(COUNTS_PER_TRIP) {
            let (mut calls, mark) = (Vec::new(), mark.after(quorate_clock::now() - began));
            for counts in counts.chunks(BUCKETS_PER_CALL) {
                let call = live.attached.keys.mark_usage(self.time_range()?, counts, mark);
                let live = &live;
                calls.push(self.await_call(live, StoreCall::Usage, async move {
                    match mark {
                        // An erasure is remembered for resending, so that no failover brings the counts back.
                        // The next report sets any other status again.
                        CountStatus::Erased => {
                            write_resendable(live, &SCRIPTS.report, call, wire::decode_time).await.map(drop)
                        }
                        _ => wire::AnswerReader::open(run(&live.client, &SCRIPTS.report, call).await?)
                            .map(drop),
                    }
                }));
            }
            try_join_all(calls).await?;
        }
        Ok(())
    }

    /// Reads buckets on this shard and shrinks their leases, as the `prepares` say. Also returns the time of
    /// the first call, on the shard's clock.
    pub(super) async fn prepare(
        &self,
        mut prepares: Vec<Prepare>,
    ) -> Result<(Option<Micros>, Vec<Prepared>), StoreError> {
        let live = self.live()?;
        let clock_offset = self.clock_offset()?;
        for prepare in &mut prepares {
            prepare.initial = prepare.initial.on_store_clock(clock_offset);
        }
        let mut first = None;
        let mut all = Vec::with_capacity(prepares.len());
        for prepares in chunks(&prepares, Prepare::is_concurrency_limit) {
            let are_permits = prepares.iter().any(Prepare::is_concurrency_limit);
            let decode = |answer| {
                let decode = if are_permits { wire::decode_prepare_permits } else { wire::decode_prepare };
                let (now, prepared) = decode(answer, prepares.len())?;
                let again = prepares.iter().zip(&prepared).map(|(one, got)| PrepareAgain::new(*one, got));
                let again = (Effect::Data, AnsweredCall::Prepares(again.collect()));
                Ok(((now, prepared), Some(again)))
            };
            let call = live.attached.keys.prepare_any(self.time_range()?, prepares);
            let prepared = write(&live, SCRIPTS.of_prepares(are_permits), call, decode);
            let (now, prepared) = self.await_call(&live, StoreCall::Prepare, prepared).await?;
            first.get_or_insert(now);
            all.extend(prepared);
        }
        Ok((first, all))
    }

    pub(super) async fn install(&self, mut installs: Vec<Install>) -> Result<Vec<Tokens>, StoreError> {
        let live = self.live()?;
        let clock_offset = self.clock_offset()?;
        for install in &mut installs {
            install.initial = install.initial.on_store_clock(clock_offset);
        }
        let mut all = Vec::with_capacity(installs.len());
        for installs in chunks(&installs, |install| install.permits.is_some()) {
            let (keys, time_range) = (&live.attached.keys, self.time_range()?);
            let decode = |answer| wire::decode_install(answer, installs.len());
            let (script, call) = match installs.iter().any(|install| install.permits.is_some()) {
                true => (&SCRIPTS.install_permits, keys.install_permits(time_range, installs)),
                false => (&SCRIPTS.install, keys.install(time_range, installs)),
            };
            all.extend(
                self.await_call(&live, StoreCall::Install, write_resendable(&live, script, call, decode))
                    .await?,
            );
        }
        Ok(all)
    }
}

/// Does the work of [`Lane::renew`] on the connection `live`.
pub(super) async fn renew_on(
    shard: &ShardState,
    live: &LiveConnection,
    liveness: Option<Liveness>,
) -> Result<Micros, CallError> {
    let clock =
        shard.call_range(quorate_clock::now(), shard.background_timeout()).zip(shard.clock_checkpoint());
    let is_lost = || shard.lost.load(Ordering::SeqCst);
    let call = live.attached.keys.renew(clock.filter(|_| !is_lost()).ok_or(CallError::Fenced)?, liveness);
    let now = write_resendable(live, &SCRIPTS.renew, call, wire::decode_time).await?;
    // Another call may have found a loss of data meanwhile.
    if is_lost() { Err(CallError::Fenced) } else { Ok(now) }
}

/// Splits `all`, in order, into chunks of one kind that each fit a call.
fn chunks<T>(all: &[T], kind: impl Fn(&T) -> bool) -> impl Iterator<Item = &[T]> {
    let runs = all.chunk_by(move |a, b| kind(a) == kind(b));
    runs.flat_map(|run| run.chunks(BUCKETS_PER_CALL))
}
