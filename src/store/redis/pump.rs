//! Batches requests into calls, and enforces their timeout.
//!
//! A request that finds the connection idle is sent at once. Requests that arrive during a call share the
//! next one. They wait for it while Redis keeps answering, until [`Waiter::send_by`].
//!
//! **Circuit breaker.** A call that times out stays in flight, as a probe of the frozen Redis. Until its
//! answer arrives or its session ends, the pump sends nothing and refuses requests at once.

use super::error::CallError;
use super::late;
use super::patience::{Patience, Stalls};
use super::scripts::{SCRIPTS, run};
use super::state::{ConnectionCell, LiveConnection, ShardState};
use super::timeouts::{ABANDON_AFTER, BUSY_MAX};
use super::wire::{TakeBatch, TakeScript, decode_take};
use crate::quota::amount::Micros;
use crate::store::{StoreError, Take, Taken};
use crate::telemetry::metrics::StoreCall;
use futures::future::{BoxFuture, join};
use futures::stream::{FuturesUnordered, StreamExt};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

/// The most queued requests. Further ones find the store unavailable.
pub(super) const QUEUE_MAX: usize = 16_384;
/// How often a refund is sent that reaches Redis too late to count.
const REFUND_ATTEMPTS: usize = 4;
/// The most calls in flight on one connection: Redis works on one while the next travels.
const CALLS_MAX: usize = 2;

/// A queued request.
pub(super) struct Job {
    pub(super) take: Take,
    pub(super) waiter: Waiter,
}

/// The task that waits for a request's answer.
pub(super) struct Waiter {
    pub(super) send_by: Instant,
    pub(super) reply: oneshot::Sender<Outcome<Taken>>,
}

type Outcome<T> = Result<T, StoreError>;
/// The answers of `take.lua` and `take_counts.lua`.
type Outcomes = [Outcome<Vec<Taken>>; 2];

/// Calls that were sent together: at most one for each of the two scripts.
struct PendingCall {
    number: u64,
    live: Arc<LiveConnection>,
    sent_at: Instant,
    patience: Patience,
    stage: Stage,
}

/// The requests of each script, in order.
enum Stage {
    Awaited([Vec<Job>; 2]),
    /// Their waiters have had an error.
    Late([Vec<Take>; 2]),
}

/// Sends queued requests and delivers their answers, until all senders are dropped.
pub(super) async fn pump(shard: &Arc<ShardState>, cell: &ConnectionCell, mut jobs: mpsc::Receiver<Job>) {
    let mut calls: FuturesUnordered<BoxFuture<'_, (u64, Outcomes)>> = FuturesUnordered::new();
    let (mut sent, mut stalls, mut sessions) = (0, Stalls::default(), shard.attached.subscribe());
    let mut pending: Vec<PendingCall> = Vec::with_capacity(CALLS_MAX);
    let mut waiting: Option<Job> = None;
    // One timer serves all requests, because a timer for each would cost more than this loop.
    let mut timer = pin!(sleep_until(Instant::now()));
    let mut is_set = false;
    loop {
        // Queued requests need no timer: they proceed when a pending call completes or times out.
        let next = pending.iter().filter(|call| !call.is_late()).map(|call| call.patience.next_check()).min();
        if let Some(next) = next.filter(|next| !is_set || *next < timer.deadline()) {
            timer.as_mut().reset(next);
            is_set = true;
        }
        tokio::select! {
            biased;
            Some((number, outcomes)) = calls.next() => {
                if let Some(at) = pending.iter().position(|call| call.number == number) {
                    pending.swap_remove(at).complete(shard, outcomes);
                }
                set_breaker(shard, cell, &mut pending);
            }
            () = &mut timer, if is_set => {
                is_set = false;
                let now = Instant::now();
                stalls.note(timer.deadline(), now);
                pending.iter_mut().for_each(|call| call.check_timeout(&stalls, now));
                set_breaker(shard, cell, &mut pending);
            }
            _ = sessions.changed(), if cell.overdue.load(Ordering::Relaxed) => set_breaker(shard, cell, &mut pending),
            job = jobs.recv(), if waiting.is_none() => match job {
                Some(job) => waiting = Some(job),
                None => return,
            },
        }
        if cell.overdue.load(Ordering::Relaxed) {
            refuse_all(&mut waiting, &mut jobs);
            continue;
        }
        if pending.len() < CALLS_MAX && waiting.is_some() {
            // Let the tasks that are ready add their requests to this batch.
            tokio::task::yield_now().await;
        }
        while pending.len() < CALLS_MAX && waiting.is_some() {
            let Some(live) = cell.live.load_full() else {
                refuse_all(&mut waiting, &mut jobs);
                break;
            };
            let [(plain, plain_jobs), (counted, counted_jobs)] = gather(shard, &mut waiting, &mut jobs);
            if plain.len() == 0 && counted.len() == 0 {
                continue;
            }
            sent += 1;
            let (number, sent_at, stage) = (sent, Instant::now(), Stage::Awaited([plain_jobs, counted_jobs]));
            let patience = Patience::new(shard.timeout, sent_at);
            pending.push(PendingCall { number, live: Arc::clone(&live), sent_at, patience, stage });
            calls.push(Box::pin(async move {
                if counted.len() == 0 {
                    return (number, [call(shard, cell, &live, plain).await, Ok(Vec::new())]);
                }
                // Boxed, so that the usual single call does not need a future of twice the size.
                let both = Box::pin(join(call(shard, cell, &live, plain), call(shard, cell, &live, counted)));
                (number, both.await.into())
            }));
            waiting = waiting.or_else(|| jobs.try_recv().ok());
        }
    }
}

/// Opens the breaker while a call is late. One of an earlier session says nothing about the current server.
fn set_breaker(shard: &ShardState, cell: &ConnectionCell, pending: &mut Vec<PendingCall>) {
    pending.retain(|call| !(call.is_late() && call.live.attached.is_over()));
    shard.set_overdue(cell, pending.iter().any(PendingCall::is_late));
}

impl PendingCall {
    fn is_late(&self) -> bool {
        matches!(self.stage, Stage::Late(_))
    }

    /// Fails all waiters if the call has timed out.
    fn check_timeout(&mut self, stalls: &Stalls, now: Instant) {
        let Stage::Awaited(jobs) = &mut self.stage else { return };
        if self.patience.runs_out(stalls, now) {
            let fail = |Job { take, waiter }| {
                waiter.answer(Err(StoreError::Unknown));
                take
            };
            self.stage = Stage::Late(std::mem::take(jobs).map(|jobs| jobs.into_iter().map(fail).collect()));
        }
    }

    fn complete(self, shard: &Arc<ShardState>, outcomes: Outcomes) {
        match self.stage {
            Stage::Awaited(jobs) => {
                jobs.into_iter().zip(outcomes).for_each(|(jobs, outcome)| deliver(jobs, outcome))
            }
            Stage::Late(takes) => {
                let each = takes.into_iter().zip(outcomes);
                let answered =
                    each.flat_map(|(takes, outcome)| takes.into_iter().zip(outcome.unwrap_or_default()));
                tokio::spawn(refund(Arc::clone(shard), self.live, answered.collect(), self.sent_at));
            }
        }
    }
}

fn deliver(jobs: Vec<Job>, outcome: Outcome<Vec<Taken>>) {
    let (mut taken, error) = match outcome {
        Ok(taken) => (taken.into_iter(), StoreError::Unknown),
        Err(error) => (Vec::new().into_iter(), error),
    };
    for job in jobs {
        job.waiter.answer(taken.next().ok_or(error));
    }
}

/// Refunds requests that have failed although Redis has `answered` them, under their own session.
pub(super) async fn refund(
    shard: Arc<ShardState>,
    live: Arc<LiveConnection>,
    answered: Vec<(Take, Taken)>,
    sent_at: Instant,
) {
    let (mut rest, mut attempts) = (&answered[..], 0);
    while !rest.is_empty() && attempts < REFUND_ATTEMPTS {
        let (mut batch, age) =
            (TakeBatch::counted(), Micros::from_duration(sent_at.elapsed() + shard.timeout));
        let is_left_out = |(take, taken): &(Take, Taken)| {
            late::refund(take, taken, age).is_some_and(|refund| !batch.push(&refund))
        };
        let included = rest.iter().position(is_left_out).unwrap_or(rest.len());
        if batch.len() == 0 {
            return;
        }
        match take(&shard, &live, batch).await {
            Ok(_) => rest = &rest[included..],
            Err(CallError::Clock) => attempts += 1,
            Err(error) => return tracing::debug!(fault = %error, "late charges cannot be refunded"),
        }
    }
}

impl Waiter {
    fn answer(self, outcome: Outcome<Taken>) {
        // The receiver may have been cancelled.
        let _ = self.reply.send(outcome);
    }
}

/// Fills one batch for each script, and leaves the first request that does not fit in `waiting`. Plain
/// requests always use the shorter script.
fn gather(
    shard: &ShardState,
    waiting: &mut Option<Job>,
    jobs: &mut mpsc::Receiver<Job>,
) -> [(TakeBatch, Vec<Job>); 2] {
    let mut plain = (TakeBatch::default(), Vec::new());
    let mut counted = (TakeBatch::counted(), Vec::new());
    let now = Instant::now();
    let is_down = std::cell::LazyCell::new(|| shard.health().down.is_some());
    while let Some(job) = waiting.take().or_else(|| jobs.try_recv().ok()) {
        if job.waiter.reply.is_closed() || job.waiter.send_by <= now {
            // Cancelled or expired before it was sent.
            job.waiter.answer(Err(StoreError::Unavailable));
            continue;
        }
        let (batch, batched) = if job.take.is_plain() { &mut plain } else { &mut counted };
        // A full Redis refuses a whole call, unless it only releases permits.
        let needs_own_call = batch.would_mix_releases(&job.take) && *is_down;
        if !needs_own_call && batch.push(&job.take) {
            batched.push(job);
        } else if batch.len() == 0 {
            job.waiter.answer(Err(StoreError::Unavailable));
        } else {
            *waiting = Some(job);
            break;
        }
    }
    [plain, counted]
}

fn refuse_all(waiting: &mut Option<Job>, jobs: &mut mpsc::Receiver<Job>) {
    while let Some(job) = waiting.take().or_else(|| jobs.try_recv().ok()) {
        job.waiter.answer(Err(StoreError::Unavailable));
    }
}

async fn call(
    shard: &ShardState,
    cell: &ConnectionCell,
    live: &Arc<LiveConnection>,
    batch: TakeBatch,
) -> Outcome<Vec<Taken>> {
    if batch.len() == 0 {
        return Ok(Vec::new());
    }
    take(shard, live, batch).await.map_err(|error| {
        shard.report_error(&error, cell, live);
        error.to_store_error()
    })
}

/// Sends one batch on this connection, under that connection's session only.
pub(super) async fn take(
    shard: &ShardState,
    live: &LiveConnection,
    mut batch: TakeBatch,
) -> Result<Vec<Taken>, CallError> {
    let sent = crate::clock::now();
    // The call leaves only when the connection's task runs, which a busy daemon delays.
    let time_range = shard.call_range(sent, shard.timeout + BUSY_MAX);
    let time_range =
        time_range.ok_or_else(|| CallError::Refused("its clock has not been read".to_owned()))?;
    if live.attached.is_over() {
        return Err(CallError::Fenced);
    }
    if batch.dataset_id.is_some_and(|data| data != live.attached.keys.dataset_id) {
        return Err(CallError::Refused("its data is not what it was a moment ago".to_owned()));
    }
    batch.convert_times(time_range.0 - sent);
    let (script, call, layout) = batch.into_call(&live.attached.keys, time_range);
    let script = match script {
        TakeScript::Buckets => &SCRIPTS.take,
        TakeScript::Counts => &SCRIPTS.take_counts,
    };
    let late = |_| CallError::no_answer(ABANDON_AFTER);
    let began = Instant::now();
    let answer = timeout(ABANDON_AFTER, pin!(run(&live.client, script, call))).await;
    if let Some(metrics) = shard.metrics.get() {
        metrics.called(StoreCall::Take, began.elapsed());
        metrics.batch.observe_size(layout.len());
    }
    decode_take(answer.map_err(late)??, &layout)
}
