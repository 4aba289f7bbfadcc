//! The store's operations on one shard.

use super::clock::TimeRange;
use super::error::CallError;
use super::linger::Arrivals;
use super::placement::Placement;
use super::scripts::{SCRIPTS, ScriptCall, run};
use super::state::{ConnectionCell, LiveConnection, ShardState};
use super::timeouts::{BACKGROUND_TIMEOUT, BUSY_MAX, META_TTL};
use super::wire::{self, DatasetMark};
use super::writes::MetaWrite;
use super::{patience, pump};
use crate::{
    Install, Listing, Mark, Prepare, Prepared, Session, StoreError, StoredCount, Take, Taken, Unreported,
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

/// The most buckets in one call of the lease loop.
const BUCKETS_PER_CALL: usize = 256;
/// The counts of usage whose calls share a round trip. Single calls would fall behind a busy Redis.
const COUNTS_PER_TRIP: usize = 3 * BUCKETS_PER_CALL;

/// One handle's connection and request queue for one shard.
#[derive(Clone)]
pub(super) struct Lane {
    pub(super) shard: Arc<ShardState>,
    pub(super) cell: Arc<ConnectionCell>,
    pub(super) jobs: mpsc::Sender<pump::Job>,
    /// If set, calls that bypass the queue fail under any other session.
    pub(super) only_in: Option<Session>,
    /// If set, they fail under any other placement.
    pub(super) only_placed: Option<Placement>,
    /// Shared with the handle's other lanes, if it has any.
    pub(super) arrivals: Option<Arrivals>,
}

impl Lane {
    pub(super) fn live(&self) -> Result<Arc<LiveConnection>, StoreError> {
        let live = self.cell.live.load_full().ok_or(StoreError::Unavailable)?;
        let is_allowed = self.only_in.is_none_or(|session| session == live.attached.session)
            && self.only_placed.is_none_or(|placement| placement == live.attached.keys.placement);
        if is_allowed { Ok(live) } else { Err(StoreError::Fenced) }
    }

    /// The lane for buckets that this `placement` has put on its shard.
    pub(super) fn placed(&self, placement: Placement) -> Self {
        Self { only_placed: Some(placement), ..self.clone() }
    }

    /// Like [`Self::live`], but waits for a worker's first connection, which closely follows the session.
    pub(super) async fn connected(&self, until: Instant) -> Result<Arc<LiveConnection>, StoreError> {
        if !self.cell.opened.initialized() && self.shard.attached.borrow().is_some() {
            timeout_at(until, self.cell.opened.wait()).await.map_err(|_| StoreError::Unavailable)?;
        }
        self.live()
    }

    /// Marks the session's dataset. A session that kept earlier buckets cannot be marked full.
    pub(super) async fn mark(&self, session: Session, mark: DatasetMark) -> Result<(), StoreError> {
        let live = self.live()?;
        if live.attached.session != session || session.kept && mark == DatasetMark::Full {
            return Err(StoreError::Fenced);
        }
        let call = live.attached.keys.heartbeat(META_TTL, live.attached.writes.written_at(), mark, None);
        let decode = |answer| wire::decode_heartbeat(answer).map(|answer| (answer.write, answer));
        let answer = self.write(&SCRIPTS.heartbeat, &live, StoreCall::Heartbeat, call, decode).await?;
        live.attached.record_marks(answer);
        Ok(())
    }

    /// Writes the meta key, with `liveness` if given. It and the returned time are on this shard's clock.
    pub(super) async fn renew(
        &self,
        session: Session,
        liveness: Option<Liveness>,
    ) -> Result<Micros, StoreError> {
        let live = self.live()?;
        let clock = (self.time_range()?, self.shard.clock_checkpoint().ok_or(StoreError::Unavailable)?);
        let is_current = || !self.shard.lost.load(Ordering::SeqCst) && !live.attached.is_over();
        if live.attached.session != session || !is_current() {
            return Err(StoreError::Fenced);
        }
        let call = live.attached.keys.renew(clock, live.attached.writes.written_at(), liveness);
        let now = self.write(&SCRIPTS.renew, &live, StoreCall::Heartbeat, call, wire::decode_renew).await?;
        // Another call may have found a loss meanwhile.
        if is_current() { Ok(now) } else { Err(StoreError::Fenced) }
    }

    /// Queues a request's charges on this shard for the pump, and waits for the answer. It fails unless the
    /// data has the `placement` that chose this shard.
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
        let waiter = pump::Waiter { send_by, reply };
        self.jobs.try_send(pump::Job { take, placement, waiter }).map_err(|_| StoreError::Unavailable)?;
        self.arrivals.iter().for_each(Arrivals::add);
        answer.await.unwrap_or(Err(StoreError::Unknown))
    }

    /// Runs a script directly, bypassing the pump. `kind` labels it in metrics.
    async fn call<T>(
        &self,
        script: &Script,
        live: &Arc<LiveConnection>,
        kind: StoreCall,
        call: ScriptCall,
        decode: impl FnOnce(bytes::Bytes) -> Result<T, CallError>,
    ) -> Result<T, StoreError> {
        let began = Instant::now();
        let answer = timeout(BACKGROUND_TIMEOUT, run(&live.client, script, call)).await;
        self.shard.observe_call(kind, began);
        let Ok(answer) = answer else { return Err(StoreError::Unknown) };
        answer.and_then(decode).map_err(|error| {
            self.shard.report_error(&error, &self.cell, live);
            error.to_store_error()
        })
    }

    /// Like [`Self::call`], for a script that writes the meta key.
    async fn write<T>(
        &self,
        script: &Script,
        live: &Arc<LiveConnection>,
        kind: StoreCall,
        call: ScriptCall,
        decode: impl FnOnce(bytes::Bytes) -> Result<(MetaWrite, T), CallError>,
    ) -> Result<T, StoreError> {
        let confirm = |answer| {
            let (write, rest) = decode(answer)?;
            live.attached.writes.confirm(write).map(|()| rest)
        };
        self.call(script, live, kind, call, confirm).await
    }

    /// A lower bound on how far Redis' clock is ahead of the daemon's monotonic clock.
    fn clock_offset(&self) -> Result<Micros, StoreError> {
        let sent = quorate_clock::now();
        let time_range = self.shard.time_range(sent, Duration::ZERO).ok_or(StoreError::Unavailable)?;
        Ok(time_range.0 - sent)
    }

    pub(super) fn time_range(&self) -> Result<TimeRange, StoreError> {
        self.shard.call_range(quorate_clock::now(), BACKGROUND_TIMEOUT).ok_or(StoreError::Unavailable)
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
        let time_range = self.shard.call_range(quorate_clock::now(), self.shard.timeout + BUSY_MAX);
        let call = live.attached.keys.contains(time_range.ok_or(StoreError::Unavailable)?, buckets);
        let decode = |answer| wire::decode_contains(answer, buckets.len());
        let answer = self.call(&SCRIPTS.contains, &live, StoreCall::Known, call, decode);
        patience::wait(self.shard.timeout, answer).await.ok_or(StoreError::Unknown)?
    }

    pub(super) async fn unreported(&self, max: usize, listing: Listing) -> Result<Unreported, StoreError> {
        let live = self.live()?;
        let (keys, script) = (&live.attached.keys, &SCRIPTS.report);
        let call = keys.list_usage(self.time_range()?, max, listing);
        let (backlog, buckets) =
            self.call(script, &live, StoreCall::Usage, call, wire::usage::decode_list).await?;
        Ok(Unreported { counts: self.read_counts(&live, &buckets).await?, backlog })
    }

    /// One step of `SCAN`, with its next cursor and `dropped_until`. `None` if the server refuses it.
    pub(super) async fn find_counts(
        &self,
        at: u64,
    ) -> Result<Option<(u64, Micros, Vec<StoredCount>)>, StoreError> {
        let live = self.live()?;
        let call = live.attached.keys.find_usage(self.time_range()?, at);
        let found = self.call(&SCRIPTS.report, &live, StoreCall::Usage, call, wire::usage::decode_found);
        let Some((next, dropped_until, buckets)) = found.await? else { return Ok(None) };
        Ok(Some((next, dropped_until, self.read_counts(&live, &buckets).await?)))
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

    pub(super) async fn mark_counts(&self, counts: &[StoredCount], mark: Mark) -> Result<(), StoreError> {
        let (live, began) = (self.live()?, quorate_clock::now());
        for counts in counts.chunks(COUNTS_PER_TRIP) {
            let (mut calls, mark) = (Vec::new(), mark.after(quorate_clock::now() - began));
            for counts in counts.chunks(BUCKETS_PER_CALL) {
                let call = live.attached.keys.mark_usage(self.time_range()?, counts, mark);
                calls.push(self.call(
                    &SCRIPTS.report,
                    &live,
                    StoreCall::Usage,
                    call,
                    wire::AnswerReader::open,
                ));
            }
            try_join_all(calls).await?;
        }
        Ok(())
    }

    /// Also returns the time of the first call, on this shard's clock.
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
        for prepares in chunks(&prepares, |prepare| prepare.allowance().is_some()) {
            let (keys, time_range) = (&live.attached.keys, self.time_range()?);
            let (now, prepared) = if prepares.iter().any(|prepare| prepare.allowance().is_some()) {
                let call = keys.prepare_permits(time_range, prepares);
                let decode = |answer| wire::decode_prepare_permits(answer, prepares.len());
                self.call(&SCRIPTS.prepare_permits, &live, StoreCall::Prepare, call, decode).await?
            } else {
                let call = keys.prepare(time_range, live.attached.writes.written_at(), prepares);
                let decode = |answer| wire::decode_prepare(answer, prepares.len());
                self.write(&SCRIPTS.prepare, &live, StoreCall::Prepare, call, decode).await?
            };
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
            all.extend(if installs.iter().any(|install| install.permits.is_some()) {
                let call = keys.install_permits(time_range, installs);
                self.call(&SCRIPTS.install_permits, &live, StoreCall::Install, call, decode).await?
            } else {
                let call = keys.install(time_range, installs);
                self.call(&SCRIPTS.install, &live, StoreCall::Install, call, decode).await?
            });
        }
        Ok(all)
    }
}

/// Splits `all`, in order, into chunks of one kind that each fit a call.
fn chunks<T>(all: &[T], kind: impl Fn(&T) -> bool) -> impl Iterator<Item = &[T]> {
    let runs = all.chunk_by(move |a, b| kind(a) == kind(b));
    runs.flat_map(|run| run.chunks(BUCKETS_PER_CALL))
}
