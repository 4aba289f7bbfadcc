//! Batches rate-limit requests into calls of a Redis script, and enforces their timeout.
//!
//! A request that finds the connection and its worker idle is sent at once. Requests that arrive during a
//! call share the next one. They wait for it while Redis keeps answering, until [`Waiter::send_by`].
//!
//! **Circuit breaker.** A call that times out stays in flight, as a probe of the frozen Redis. Until its
//! answer arrives or its session ends, the batcher sends nothing and refuses requests at once.

use super::batch_delay::BatchDelay;
use super::call_timeout::{CallTimeout, Stalls};
use super::exchange::{self, AnsweredBatch, BatchFailure, MissedAnswer, SessionConnection};
use super::late;
use super::placement::Placement;
use super::state::{ConnectionCell, LiveConnection, ShardState};
use super::wire::{TAKES_MAX, TakeBatch};
use crate::{StoreError, Take, Taken};
use futures::future::{BoxFuture, join};
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_quota::boxed;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

/// The most queued requests. Further ones find the store unavailable.
pub(super) const QUEUE_MAX: usize = 16_384;
/// The most calls in flight on one connection: Redis works on one while the next travels.
const CALLS_MAX: usize = 2;

/// A queued request.
pub(super) struct QueuedTake {
    pub(super) take: Take,
    /// The rule by which the request was routed to this shard of a Redis Cluster.
    pub(super) placement: Placement,
    pub(super) waiter: Waiter,
}

/// The channel to the task that waits for a request's answer, and the deadline for sending the request.
pub(super) struct Waiter {
    pub(super) send_by: Instant,
    pub(super) reply: oneshot::Sender<BatchOutcome<Taken>>,
}

type BatchOutcome<T> = Result<T, StoreError>;
/// The answers of `take.lua` and `take_counts.lua`.
/// `None` for a script that had no requests.
type Outcomes = [Option<Result<AnsweredBatch, BatchFailure>>; 2];

/// Calls that were sent together: at most one for each of the two scripts.
struct PendingCall {
    number: u64,
    live: Arc<LiveConnection>,
    sent_at: Instant,
    timeout: CallTimeout,
    /// The tasks that wait for each script's requests, in order. `None` once the call has timed out and they
    /// have got an error.
    waiters: Option<[Vec<Waiter>; 2]>,
}

/// The requests of one batch that the same Lua script decides.
struct ScriptBatch {
    batch: TakeBatch,
    takes: Vec<Take>,
    waiters: Vec<Waiter>,
}

/// Sends queued requests and delivers their answers, until all senders are dropped.
pub(super) async fn run_batcher(
    shard: &Arc<ShardState>,
    cell: &Arc<ConnectionCell>,
    mut jobs: mpsc::Receiver<QueuedTake>,
    mut batch_delay: BatchDelay,
) {
    let mut calls: FuturesUnordered<BoxFuture<'_, (u64, Outcomes)>> = FuturesUnordered::new();
    let (mut sent, mut stalls, mut sessions) = (0, Stalls::default(), shard.attached.subscribe());
    let mut pending: Vec<PendingCall> = Vec::with_capacity(CALLS_MAX);
    let mut waiting: Option<QueuedTake> = None;
    // One timer serves all requests, because a timer for each would cost more than this loop.
    let mut timer = pin!(sleep_until(Instant::now()));
    let (mut is_set, mut is_delayed) = (false, false);
    loop {
        // Queued requests need no timer: they proceed when a pending call completes or times out.
        let next = pending.iter().filter(|call| !call.is_late()).map(|call| call.timeout.next_check()).min();
        if let Some(next) = next.filter(|next| !is_set || *next < timer.deadline()) {
            timer.as_mut().reset(next);
            is_set = true;
        }
        tokio::select! {
            biased;
            Some((number, outcomes)) = calls.next() => {
                if let Some(at) = pending.iter().position(|call| call.number == number) {
                    pending.swap_remove(at).complete(shard, cell, outcomes);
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
            () = std::future::ready(()), if is_delayed => {}
        }
        is_delayed = false;
        if cell.overdue.load(Ordering::Relaxed) {
            refuse_all(&mut waiting, &mut jobs);
            continue;
        }
        if pending.len() < CALLS_MAX && waiting.is_some() {
            is_delayed = batch_delay.waits(|| 1 + jobs.len()).await;
        }
        while !is_delayed && pending.len() < CALLS_MAX && waiting.is_some() {
            let Some(live) = cell.live.load_full() else {
                refuse_all(&mut waiting, &mut jobs);
                break;
            };
            let [mut plain, mut counted] =
                gather(shard, live.attached.keys.placement, &mut waiting, &mut jobs);
            if plain.takes.is_empty() && counted.takes.is_empty() {
                continue;
            }
            sent += 1;
            let (number, sent_at) = (sent, Instant::now());
            let waiters = Some([&mut plain.waiters, &mut counted.waiters].map(std::mem::take));
            let timeout = CallTimeout::new(shard.timeout, sent_at);
            pending.push(PendingCall { number, live: Arc::clone(&live), sent_at, timeout, waiters });
            calls.push(boxed(|| async move {
                if counted.takes.is_empty() {
                    return (number, [call(shard, cell, &live, plain).await, None]);
                }
                // Boxed, so that the usual single call does not need a future of twice the size.
                let both = Box::pin(join(call(shard, cell, &live, plain), call(shard, cell, &live, counted)));
                (number, both.await.into())
            }));
            waiting = waiting.or_else(|| jobs.try_recv().ok());
        }
    }
}

/// Keeps the circuit breaker open while a call is overdue. Ignores calls to a server that the daemon has
/// left, which say nothing about the current one.
fn set_breaker(shard: &ShardState, cell: &ConnectionCell, pending: &mut Vec<PendingCall>) {
    pending.retain(|call| !(call.is_late() && call.live.attached.is_over()));
    shard.set_overdue(cell, pending.iter().any(PendingCall::is_late));
}

impl PendingCall {
    fn is_late(&self) -> bool {
        self.waiters.is_none()
    }

    /// Fails all of the call's requests if it has timed out.
    fn check_timeout(&mut self, stalls: &Stalls, now: Instant) {
        if !self.is_late() && self.timeout.runs_out(stalls, now) {
            self.waiters.take().into_iter().flatten().for_each(|waiters| fail(waiters, StoreError::Unknown));
        }
    }

    fn complete(self, shard: &Arc<ShardState>, cell: &Arc<ConnectionCell>, outcomes: Outcomes) {
        let Self { live, sent_at, waiters, .. } = self;
        for (waiters, outcome) in waiters.unwrap_or_default().into_iter().zip(outcomes) {
            let missed = match outcome {
                None => continue,
                Some(Ok(answered)) if !waiters.is_empty() => {
                    deliver(waiters, answered.taken);
                    continue;
                }
                Some(Ok(answered)) => {
                    exchange::note_unanswered(shard, &live.attached, answered.takes(), sent_at);
                    Ok(answered)
                }
                Some(Err(failure)) => {
                    fail(waiters, failure.error.to_store_error());
                    Err(failure)
                }
            };
            if let Some(answer) = MissedAnswer::of(missed) {
                tokio::spawn(late::refund(SessionConnection::new(shard, cell, &live), answer, sent_at));
            }
        }
    }
}

fn deliver(waiters: Vec<Waiter>, taken: Vec<Taken>) {
    let mut taken = taken.into_iter();
    for waiter in waiters {
        waiter.answer(taken.next().ok_or(StoreError::Unknown));
    }
}

fn fail(waiters: Vec<Waiter>, error: StoreError) {
    waiters.into_iter().for_each(|waiter| waiter.answer(Err(error)));
}

impl Waiter {
    fn answer(self, outcome: BatchOutcome<Taken>) {
        // The receiver may have been cancelled.
        let _ = self.reply.send(outcome);
    }
}

/// Fills one batch for each of the two scripts, and leaves the first request that does not fit in `waiting`.
/// Requests that charge only token buckets always use the shorter script.
fn gather(
    shard: &ShardState,
    placement: Placement,
    waiting: &mut Option<QueuedTake>,
    jobs: &mut mpsc::Receiver<QueuedTake>,
) -> [ScriptBatch; 2] {
    let empty = |batch| ScriptBatch { batch, takes: Vec::new(), waiters: Vec::new() };
    let (mut plain, mut counted) = (empty(TakeBatch::default()), empty(TakeBatch::counted()));
    let now = Instant::now();
    while let Some(job) = waiting.take().or_else(|| jobs.try_recv().ok()) {
        if job.waiter.reply.is_closed() || job.waiter.send_by <= now || job.placement != placement {
            // The request was cancelled, has waited too long, or was routed for data that Redis has since
            // lost.
            job.waiter.answer(Err(StoreError::Unavailable));
            continue;
        }
        let ScriptBatch { batch, takes, waiters } =
            if job.take.is_plain() { &mut plain } else { &mut counted };
        if takes.is_empty() {
            let expected = TAKES_MAX.min(1 + jobs.len());
            batch.reserve(&job.take, expected);
            takes.reserve_exact(expected);
            waiters.reserve_exact(expected);
        }
        // A Redis that is out of memory refuses a whole call, unless it only releases concurrency slots.
        let needs_own_call = batch.would_mix_releases(&job.take) && shard.is_down();
        if !needs_own_call && batch.push(&job.take) {
            takes.push(job.take);
            waiters.push(job.waiter);
        } else if batch.len() == 0 {
            job.waiter.answer(Err(StoreError::Unavailable));
        } else {
            *waiting = Some(job);
            break;
        }
    }
    [plain, counted]
}

fn refuse_all(waiting: &mut Option<QueuedTake>, jobs: &mut mpsc::Receiver<QueuedTake>) {
    while let Some(job) = waiting.take().or_else(|| jobs.try_recv().ok()) {
        job.waiter.answer(Err(StoreError::Unavailable));
    }
}

async fn call(
    shard: &ShardState,
    cell: &ConnectionCell,
    live: &Arc<LiveConnection>,
    ScriptBatch { batch, takes, .. }: ScriptBatch,
) -> Option<Result<AnsweredBatch, BatchFailure>> {
    if takes.is_empty() {
        return None;
    }
    let outcome = exchange::take(shard, live, (batch, takes)).await;
    Some(outcome.inspect_err(|failure| shard.report_error(&failure.error, cell, live)))
}
