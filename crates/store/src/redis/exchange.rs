//! Sends one batch, and finds out what became of it if its answer is lost.
//!
//! Usage without a receipt cannot be told from its repetition. So for a batch that has some, Redis keeps the
//! answer under a key, which the next batch may overwrite once that answer has arrived.

use super::backoff::Backoff;
use super::error::{CallError, classify};
use super::scripts::{SCRIPTS, run};
use super::state::{ConnectionCell, LiveConnection, ShardSession, ShardState};
use super::timeouts::{ABANDON_AFTER, BUSY_MAX};
use super::wire::{AnswerCopy, BatchLayout, CallOptions, TakeBatch, TakeScript, decode_take, lacks_setrange};
use crate::Taken;
use bytes::Bytes;
use fred::interfaces::KeysInterface as _;
use quorate_telemetry::metrics::StoreCall;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Half of what a copy lasts in `take_save.lua`. Later, its absence would prove nothing.
const RECALL_WITHIN: Duration = Duration::from_secs(12 * 3_600);

/// Why a batch has no answer.
pub(super) struct Failure {
    pub(super) error: CallError,
    /// Set if Redis may have run it, and can tell.
    pub(super) lost: Option<Box<LostCall>>,
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Self { error, lost: None }
    }
}

/// The answer to a call that has failed for its waiters.
pub(super) enum MissedAnswer {
    Late(Vec<Taken>),
    Lost(Box<LostCall>),
}

impl MissedAnswer {
    /// `None` if the call has not run, or nobody can tell.
    pub(super) fn of(outcome: Result<Vec<Taken>, Failure>) -> Option<Self> {
        outcome.map_or_else(|failure| failure.lost.map(Self::Lost), |taken| Some(Self::Late(taken)))
    }
}

pub(super) struct LostCall {
    copy: AnswerCopy,
    layout: BatchLayout,
}

/// The connections of one lane, one after another, for as long as one session lasts.
pub(super) struct SessionLane {
    pub(super) shard: Arc<ShardState>,
    pub(super) cell: Arc<ConnectionCell>,
    session: Arc<ShardSession>,
}

/// Sends one batch on this connection, under that connection's session only.
pub(super) async fn take(
    shard: &ShardState,
    live: &LiveConnection,
    mut batch: TakeBatch,
) -> Result<Vec<Taken>, Failure> {
    let sent = quorate_clock::now();
    // The call leaves only when the connection's task runs, which a busy daemon delays.
    let time_range = shard.call_range(sent, shard.timeout + BUSY_MAX);
    let time_range =
        time_range.ok_or_else(|| CallError::Refused("its clock has not been read".to_owned()))?;
    if live.attached.is_over() {
        return Err(CallError::Fenced.into());
    }
    if batch.dataset_id.is_some_and(|data| data != live.attached.keys.dataset_id) {
        return Err(CallError::Refused("its data is not what it was a moment ago".to_owned()).into());
    }
    batch.convert_times(time_range.0 - sent);
    let copy = batch.needs_copy().then(|| AnswerCopy::at(shard.copy_places().pop()));
    let options = CallOptions { copy, lacks_setrange: live.lacks_setrange.load(Relaxed) };
    let (script, call, layout) = batch.into_call(&live.attached.keys, time_range, options);
    let script = match script {
        TakeScript::Buckets => &SCRIPTS.take,
        TakeScript::Counts => &SCRIPTS.take_counts,
    };
    let began = Instant::now();
    let answer = timeout(ABANDON_AFTER, pin!(run(&live.client, script, call))).await;
    if let Some(metrics) = shard.metrics.get() {
        metrics.called(StoreCall::Take, began.elapsed());
        metrics.batch.observe_size(layout.len());
    }
    let answer = answer.unwrap_or_else(|_| Err(CallError::no_answer(ABANDON_AFTER)));
    if answer.as_deref().is_ok_and(lacks_setrange) && !live.lacks_setrange.swap(true, Relaxed) {
        quorate_logging::info!(
            "Redis refuses SETRANGE, so decisions cost it more; add +setrange to the user's rights"
        );
    }
    match (answer, copy) {
        (Err(error @ CallError::Unknown(_)), Some(copy)) => {
            Err(Failure { error, lost: Some(Box::new(LostCall { copy, layout })) })
        }
        (answer, copy) => {
            copy.inspect(|copy| shard.copy_places().push(copy.place));
            Ok(decode_take(answer?, &layout)?)
        }
    }
}

impl SessionLane {
    /// For the session of this `live` connection.
    pub(super) fn new(shard: &Arc<ShardState>, cell: &Arc<ConnectionCell>, live: &LiveConnection) -> Self {
        Self { shard: Arc::clone(shard), cell: Arc::clone(cell), session: Arc::clone(&live.attached) }
    }

    /// Waits for a connection. `None` once the session is over.
    pub(super) async fn connection(&self) -> Option<Arc<LiveConnection>> {
        let mut backoff = Backoff::new();
        while !self.session.is_over() {
            match self.cell.live.load_full() {
                Some(live) => return Some(live).filter(|live| Arc::ptr_eq(&live.attached, &self.session)),
                None => backoff.pause().await,
            }
        }
        None
    }

    /// Waits until Redis tells its answer to the `lost` call. `None` if it has not run that call.
    ///
    /// # Errors
    /// Nobody can tell any more.
    pub(super) async fn recall(&self, lost: &LostCall) -> Result<Option<Vec<Taken>>, CallError> {
        // The call may still be on its way, on the old connection.
        sleep(self.shard.longest_call().to_duration()).await;
        let copy = timeout(RECALL_WITHIN, self.read_copy(lost)).await;
        copy.unwrap_or_else(|_| Err(CallError::no_answer(RECALL_WITHIN)))
    }

    async fn read_copy(&self, lost: &LostCall) -> Result<Option<Vec<Taken>>, CallError> {
        let (key, mut backoff) = (self.session.keys.answer_copy(lost.copy), Backoff::new());
        loop {
            let live = self.connection().await.ok_or(CallError::Fenced)?;
            let error = match timeout(ABANDON_AFTER, live.client.get::<Option<Bytes>, _>(&key)).await {
                Ok(Ok(stored)) => {
                    self.shard.copy_places().push(lost.copy.place);
                    let answer = stored.and_then(|stored| lost.copy.answer_in(&stored));
                    return answer.map(|answer| decode_take(answer, &lost.layout)).transpose();
                }
                Ok(Err(error)) => classify(&error),
                Err(_) => CallError::no_answer(ABANDON_AFTER),
            };
            self.shard.report_error(&error, &self.cell, &live);
            backoff.pause().await;
        }
    }
}
