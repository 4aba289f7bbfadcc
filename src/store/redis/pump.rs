//! Batches requests into calls, and enforces their timeout.
//!
//! A request that finds the connection idle is sent at once. Requests that arrive during a call share the
//! next one. They wait for it while Redis keeps answering, until [`Waiter::send_by`].
//!
//! **Circuit breaker.** A call that times out stays in flight, as a probe of the frozen Redis. Until its
//! answer arrives, the pump sends nothing and refuses requests at once.
//!
//! **A busy daemon** reads answers late, which must not count against Redis. So the timeout is divided into
//! [`TIMEOUT_CHECKS`] intervals, and an interval counts only if its timer fires on time. This extends the
//! timeout by up to [`BUSY_MAX`].

use super::error::CallError;
use super::scripts::{SCRIPTS, run};
use super::state::{ConnectionCell, LiveConnection, ShardState};
use super::timeouts::{ABANDON_AFTER, BUSY_MAX};
use super::wire::{TakeBatch, TakeScript, decode_take};
use crate::store::{StoreError, Take, Taken};
use crate::telemetry::metrics::StoreCall;
use futures::future::{BoxFuture, join};
use futures::stream::{FuturesUnordered, StreamExt};
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

/// The most queued requests. Further ones find the store unavailable.
pub(super) const QUEUE_MAX: usize = 16_384;
/// How many checks must find no answer before a call times out.
const TIMEOUT_CHECKS: u32 = 4;
/// A check that runs later than this shows that the daemon is busy. Timers have a resolution of 1 ms.
const CHECK_DELAY_MAX: Duration = Duration::from_millis(2);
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
/// In the order of a call's requests. Empty once the call has timed out.
type Waiters = Vec<Waiter>;

/// The timeout state of calls sent together: at most one for each of the two scripts.
struct PendingCall {
    number: u64,
    /// The call times out when this reaches zero.
    checks_left: u32,
    next_check: Instant,
    /// From this time on, delayed checks count too.
    busy_until: Instant,
    waiters: [Waiters; 2],
}

/// Sends queued requests and delivers their answers, until all senders are dropped.
pub(super) async fn pump(shard: &ShardState, cell: &ConnectionCell, mut jobs: mpsc::Receiver<Job>) {
    let mut calls: FuturesUnordered<BoxFuture<'_, (u64, Outcomes)>> = FuturesUnordered::new();
    let (mut sent, step) = (0, shard.timeout / TIMEOUT_CHECKS);
    let mut pending: Vec<PendingCall> = Vec::with_capacity(CALLS_MAX);
    let mut waiting: Option<Job> = None;
    // One timer serves all requests, because a timer for each would cost more than this loop.
    let mut timer = pin!(sleep_until(Instant::now()));
    let mut is_set = false;
    loop {
        // Queued requests need no timer: they proceed when a pending call completes or times out.
        let next = pending.iter().filter(|call| !call.is_late()).map(|call| call.next_check).min();
        if let Some(next) = next.filter(|next| !is_set || *next < timer.deadline()) {
            timer.as_mut().reset(next);
            is_set = true;
        }
        tokio::select! {
            biased;
            Some((number, outcomes)) = calls.next() => {
                if let Some(at) = pending.iter().position(|call| call.number == number) {
                    pending.swap_remove(at).complete(outcomes);
                }
                shard.set_overdue(cell, pending.iter().any(PendingCall::is_late));
            }
            () = &mut timer, if is_set => {
                is_set = false;
                let now = Instant::now();
                pending.iter_mut().for_each(|call| call.check_timeout(now, step));
                shard.set_overdue(cell, pending.iter().any(PendingCall::is_late));
            }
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
            let [(plain, plain_waiters), (counted, counted_waiters)] = gather(shard, &mut waiting, &mut jobs);
            if plain.len() == 0 && counted.len() == 0 {
                continue;
            }
            sent += 1;
            let (number, now) = (sent, Instant::now());
            let (next, busy_until) = (now + step, now + shard.timeout + BUSY_MAX);
            let waiters = [plain_waiters, counted_waiters];
            pending.push(PendingCall {
                number,
                checks_left: TIMEOUT_CHECKS,
                next_check: next,
                busy_until,
                waiters,
            });
            calls.push(Box::pin(async move {
                if counted.len() == 0 {
                    return (number, [call(shard, cell, plain).await, Ok(Vec::new())]);
                }
                // Boxed, so that the usual single call does not need a future of twice the size.
                (number, Box::pin(join(call(shard, cell, plain), call(shard, cell, counted))).await.into())
            }));
            waiting = waiting.or_else(|| jobs.try_recv().ok());
        }
    }
}

impl PendingCall {
    fn is_late(&self) -> bool {
        self.checks_left == 0
    }

    /// Runs a check if one is due. The last check fails all waiters.
    fn check_timeout(&mut self, now: Instant, step: Duration) {
        if self.is_late() || now < self.next_check {
            return;
        }
        let late = now - self.next_check;
        self.next_check = now + step.saturating_sub(late.min(CHECK_DELAY_MAX));
        if late <= CHECK_DELAY_MAX || now >= self.busy_until {
            self.checks_left -= 1;
        }
        if self.is_late() {
            let waiters = self.waiters.iter_mut().flat_map(std::mem::take);
            waiters.for_each(|waiter| waiter.answer(Err(StoreError::Unknown)));
        }
    }

    fn complete(self, outcomes: Outcomes) {
        for (waiters, outcome) in self.waiters.into_iter().zip(outcomes) {
            let (mut taken, error) = match outcome {
                Ok(taken) => (taken.into_iter(), StoreError::Unknown),
                Err(error) => (Vec::new().into_iter(), error),
            };
            for waiter in waiters {
                waiter.answer(taken.next().ok_or(error));
            }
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
) -> [(TakeBatch, Waiters); 2] {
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
        let (batch, waiters) = if job.take.is_plain() { &mut plain } else { &mut counted };
        // A full Redis refuses a whole call, unless it only releases permits.
        let needs_own_call = batch.would_mix_releases(&job.take) && *is_down;
        if !needs_own_call && batch.push(&job.take) {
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

fn refuse_all(waiting: &mut Option<Job>, jobs: &mut mpsc::Receiver<Job>) {
    while let Some(job) = waiting.take().or_else(|| jobs.try_recv().ok()) {
        job.waiter.answer(Err(StoreError::Unavailable));
    }
}

async fn call(shard: &ShardState, cell: &ConnectionCell, batch: TakeBatch) -> Outcome<Vec<Taken>> {
    if batch.len() == 0 {
        return Ok(Vec::new());
    }
    let live = cell.live.load_full().ok_or(StoreError::Unavailable)?;
    take(shard, &live, batch).await.map_err(|error| {
        shard.report_error(&error, cell, &live);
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
    let time_range = shard.time_range(sent, shard.timeout + BUSY_MAX);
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
