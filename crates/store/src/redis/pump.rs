//! Batches requests into calls, and enforces their timeout.
//!
//! A request that finds the connection idle is sent at once. Requests that arrive during a call share the
//! next one. They wait for it while Redis keeps answering, until [`Waiter::send_by`].
//!
//! **Circuit breaker.** A call that times out stays in flight, as a probe of the frozen Redis. Until its
//! answer arrives or its session ends, the pump sends nothing and refuses requests at once.

use super::exchange::{self, Failure, MissedAnswer, SessionLane};
use super::late;
use super::linger::Linger;
use super::patience::{Patience, Stalls};
use super::placement::Placement;
use super::state::{ConnectionCell, LiveConnection, ShardState};
use super::wire::TakeBatch;
use crate::{StoreError, Take, Taken};
use futures::future::{BoxFuture, join};
use futures::stream::{FuturesUnordered, StreamExt};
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
pub(super) struct Job {
    pub(super) take: Take,
    /// By which it was given to this shard.
    pub(super) placement: Placement,
    pub(super) waiter: Waiter,
}

/// The task that waits for a request's answer.
pub(super) struct Waiter {
    pub(super) send_by: Instant,
    pub(super) reply: oneshot::Sender<Outcome<Taken>>,
}

type Outcome<T> = Result<T, StoreError>;
/// The answers of `take.lua` and `take_counts.lua`.
type Outcomes = [Result<Vec<Taken>, Failure>; 2];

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

/// Sends queued requests and delivers their answers, until all senders are dropped. Only the shards of a
/// Redis Cluster `linger`.
pub(super) async fn pump(
    shard: &Arc<ShardState>,
    cell: &Arc<ConnectionCell>,
    mut jobs: mpsc::Receiver<Job>,
    mut linger: Option<Linger>,
) {
    let mut calls: FuturesUnordered<BoxFuture<'_, (u64, Outcomes)>> = FuturesUnordered::new();
    let (mut sent, mut stalls, mut sessions) = (0, Stalls::default(), shard.attached.subscribe());
    let mut pending: Vec<PendingCall> = Vec::with_capacity(CALLS_MAX);
    let mut waiting: Option<Job> = None;
    // One timer serves all requests, because a timer for each would cost more than this loop.
    let mut timer = pin!(sleep_until(Instant::now()));
    let (mut is_set, mut is_lingering) = (false, false);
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
            () = std::future::ready(()), if is_lingering => {}
        }
        is_lingering = false;
        if cell.overdue.load(Ordering::Relaxed) {
            refuse_all(&mut waiting, &mut jobs);
            continue;
        }
        if pending.len() < CALLS_MAX && waiting.is_some() {
            // Let the tasks that are ready add their requests to this batch.
            match &mut linger {
                Some(linger) => is_lingering = linger.waits(|| 1 + jobs.len()).await,
                None => tokio::task::yield_now().await,
            }
        }
        while !is_lingering && pending.len() < CALLS_MAX && waiting.is_some() {
            let Some(live) = cell.live.load_full() else {
                refuse_all(&mut waiting, &mut jobs);
                break;
            };
            let [(plain, plain_jobs), (counted, counted_jobs)] =
                gather(shard, live.attached.keys.placement, &mut waiting, &mut jobs);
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
            self.stage = Stage::Late(std::mem::take(jobs).map(|jobs| fail(jobs, StoreError::Unknown)));
        }
    }

    fn complete(self, shard: &Arc<ShardState>, cell: &Arc<ConnectionCell>, outcomes: Outcomes) {
        let Self { live, sent_at, stage, .. } = self;
        let refund = |takes: Vec<Take>, outcome: Result<Vec<Taken>, Failure>| {
            if let Some(answer) = MissedAnswer::of(outcome).filter(|_| !takes.is_empty()) {
                tokio::spawn(late::refund(SessionLane::new(shard, cell, &live), takes, answer, sent_at));
            }
        };
        match stage {
            Stage::Awaited(jobs) => {
                for (jobs, outcome) in jobs.into_iter().zip(outcomes) {
                    match outcome {
                        Ok(taken) => deliver(jobs, taken),
                        Err(failure) => refund(fail(jobs, failure.error.to_store_error()), Err(failure)),
                    }
                }
            }
            Stage::Late(takes) => {
                takes.into_iter().zip(outcomes).for_each(|(takes, outcome)| refund(takes, outcome))
            }
        }
    }
}

fn deliver(jobs: Vec<Job>, taken: Vec<Taken>) {
    let mut taken = taken.into_iter();
    for job in jobs {
        job.waiter.answer(taken.next().ok_or(StoreError::Unknown));
    }
}

/// Gives the waiters this `error`, and returns their requests.
fn fail(jobs: Vec<Job>, error: StoreError) -> Vec<Take> {
    let fail = |Job { take, waiter, .. }| {
        waiter.answer(Err(error));
        take
    };
    jobs.into_iter().map(fail).collect()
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
    placement: Placement,
    waiting: &mut Option<Job>,
    jobs: &mut mpsc::Receiver<Job>,
) -> [(TakeBatch, Vec<Job>); 2] {
    let mut plain = (TakeBatch::default(), Vec::new());
    let mut counted = (TakeBatch::counted(), Vec::new());
    let now = Instant::now();
    let is_down = std::cell::LazyCell::new(|| shard.health().down.is_some());
    while let Some(job) = waiting.take().or_else(|| jobs.try_recv().ok()) {
        if job.waiter.reply.is_closed() || job.waiter.send_by <= now || job.placement != placement {
            // Cancelled or expired before it was sent, or routed for a dataset that is gone.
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
) -> Result<Vec<Taken>, Failure> {
    if batch.len() == 0 {
        return Ok(Vec::new());
    }
    exchange::take(shard, live, batch)
        .await
        .inspect_err(|failure| shard.report_error(&failure.error, cell, live))
}
