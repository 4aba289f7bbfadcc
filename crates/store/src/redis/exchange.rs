//! Sends one batch of requests to Redis, and remembers it for resending after a failover. If its answer is
//! lost, finds out whether Redis has run it.
//!
//! Billable usage without an idempotency id would count twice if its caller retried. So for a batch with such
//! usage, Redis keeps a copy of the answer, from which the daemon can refund it. The copy's key belongs to
//! the call's *writer*: a numbered series of calls with at most one in flight. The writer stays busy until
//! the answer is known.

use super::backoff::Backoff;
use super::connection::ask;
use super::error::CallError;
use super::scripts::{SCRIPTS, run};
use super::sent::{PackedTakes, SentTakes};
use super::state::{ConnectionCell, LiveConnection, ShardSession, ShardState};
use super::timeouts::{ABANDON_AFTER, DAEMON_STALL_MAX};
use super::wire::{
    AnswerCopy, CallOptions, TakeBatch, decode_numbers, decode_take, is_numbered, lacks_legacy_receipt_keys,
    lacks_setrange,
};
use super::writers::{AnsweredCall, BusyWriter};
use crate::resend::Effect;
use crate::{Charge, Session, Take, Taken};
use bytes::Bytes;
use fred::types::Value;
use quorate_quota::amount::Micros;
use quorate_telemetry::metrics::StoreCall;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long the daemon looks for the copy of a lost answer: half the copy's lifetime in `take_save.lua`.
/// Later, its absence would prove nothing.
const LOST_ANSWER_LOOKUP_MAX: Duration = Duration::from_secs(12 * 3_600);

/// A batch that Redis has run.
pub(super) struct AnsweredBatch {
    sent: SentTakes,
    answer: Bytes,
    /// The decoded answer to each request.
    pub(super) taken: Vec<Taken>,
}

impl AnsweredBatch {
    fn decode(sent: SentTakes, answer: Bytes) -> Result<Self, CallError> {
        let taken = decode_take(answer.clone(), &sent.layout)?;
        Ok(Self { sent, answer, taken })
    }

    pub(super) fn takes(&self) -> &[Take] {
        &self.sent.takes
    }

    /// Remembers the call for resending after a failover, unless it has changed nothing. Returns `false` if
    /// the daemon has left the server: see [`BusyWriter::answered`].
    fn record(&self, writer: &BusyWriter, on: &ShardSession) -> bool {
        let is_unconditional = |take: &Take| {
            take.charges.iter().any(Charge::is_unconditional)
                || take.usage.iter().any(|of| of.is_unconditional)
        };
        let has_changed =
            self.taken.iter().any(|taken| taken.allowed) || self.takes().iter().any(is_unconditional);
        let at = self.taken.first().filter(|_| has_changed).map(|taken| taken.now);
        writer.answered(
            on,
            at.map(|at| (at, Effect::Data, AnsweredCall::Takes(PackedTakes::new(&self.sent, &self.answer)))),
        )
    }
}

/// Why a batch has no answer.
pub(super) struct BatchFailure {
    pub(super) error: CallError,
    /// Set if Redis may have run the batch, and can later be asked whether it has.
    pub(super) lost: Option<Box<LostCall>>,
}

impl From<CallError> for BatchFailure {
    fn from(error: CallError) -> Self {
        Self { error, lost: None }
    }
}

/// The answer to a call whose requests have already got an error. It came late, or was lost and must be
/// fetched from Redis.
pub(super) enum MissedAnswer {
    Late(AnsweredBatch),
    Lost(Box<LostCall>),
}

impl MissedAnswer {
    /// Extracts the missed answer. `None` if the call has not run, or that cannot be found out.
    pub(super) fn of(outcome: Result<AnsweredBatch, BatchFailure>) -> Option<Self> {
        outcome.map_or_else(|failure| failure.lost.map(Self::Lost), |answered| Some(Self::Late(answered)))
    }
}

/// A call that Redis may have run, and whose outcome must still be looked up there.
pub(super) struct LostCall {
    writer: BusyWriter,
    /// `Ok` holds an answer from a server that the daemon has stopped using. `Err` holds the requests, whose
    /// answer must be read from its copy in Redis.
    answer_or_takes: Result<AnsweredBatch, SentTakes>,
}

/// Gives access to the current connection to one shard, across reconnects, for as long as one session (the
/// daemon's use of the data) lasts.
pub(super) struct SessionConnection {
    pub(super) shard: Arc<ShardState>,
    pub(super) cell: Arc<ConnectionCell>,
    session: Session,
}

/// Sends the encoded `batch` of these `takes` on this connection. Redis refuses it unless that connection's
/// session still owns the buckets.
pub(super) async fn take(
    shard: &ShardState,
    live: &LiveConnection,
    (mut batch, takes): (TakeBatch, Vec<Take>),
) -> Result<AnsweredBatch, BatchFailure> {
    let (sent_at, attached) = (quorate_clock::now(), &live.attached);
    // The call leaves only when the connection's task runs, which a busy daemon delays.
    let time_range = shard.call_range(sent_at, shard.timeout + DAEMON_STALL_MAX);
    let time_range =
        time_range.ok_or_else(|| CallError::Refused("its clock has not been read".to_owned()))?;
    if attached.is_over() {
        return Err(CallError::server_left().into());
    }
    if batch.dataset_id.is_some_and(|data| data != attached.keys.dataset_id) {
        return Err(CallError::Refused("its data is not what it was a moment ago".to_owned()).into());
    }
    let clock_offset = time_range.0 - sent_at;
    batch.convert_times(clock_offset);
    let writer = attached.writers.as_ref().map(|writers| writers.begin()).transpose()?;
    let options = CallOptions {
        sequence: writer.as_ref().map(|writer| (&writer.writers.key, writer.sequence)),
        copy: writer.as_ref().filter(|_| batch.needs_answer_copy()).map(copy_of),
        lacks_setrange: live.lacks_setrange.load(Relaxed),
        lacks_legacy_receipt_keys: live.lacks_legacy_receipt_keys.load(Relaxed),
    };
    let has_copy = options.copy.is_some();
    let (script, call, layout) = batch.into_call(&attached.keys, time_range, options);
    let (sent, began) = (SentTakes { takes, layout, clock_offset }, Instant::now());
    let answer = timeout(ABANDON_AFTER, pin!(run(&live.client, SCRIPTS.of_takes(script), call))).await;
    if let Some(metrics) = shard.metrics.get() {
        metrics.called(StoreCall::Take, began.elapsed());
        metrics.batch.observe_size(sent.layout.len());
    }
    let answer = match answer.unwrap_or_else(|_| Err(CallError::no_answer(ABANDON_AFTER))) {
        Ok(answer) => answer,
        Err(error) => {
            let may_have_run = matches!(error, CallError::Unknown(_));
            if may_have_run {
                note_unanswered(shard, attached, &sent.takes, began);
            }
            let writer = writer.filter(|_| has_copy && may_have_run);
            let lost = writer.map(|writer| Box::new(LostCall { writer, answer_or_takes: Err(sent) }));
            return Err(BatchFailure { error, lost });
        }
    };
    if lacks_setrange(&answer) && !live.lacks_setrange.swap(true, Relaxed) {
        quorate_logging::info!(
            "Redis refuses SETRANGE, so decisions cost it more; add +setrange to the user's rights"
        );
    }
    live.lacks_legacy_receipt_keys.fetch_or(lacks_legacy_receipt_keys(&answer), Relaxed);
    let writer = writer.filter(|_| is_numbered(&answer));
    let answered = AnsweredBatch::decode(sent, answer)?;
    match writer {
        Some(writer) if !answered.record(&writer, attached) => {
            note_unanswered(shard, attached, answered.takes(), began);
            let lost = Some(Box::new(LostCall { writer, answer_or_takes: Ok(answered) }));
            Err(BatchFailure { error: CallError::answered_too_late(), lost })
        }
        _ => Ok(answered),
    }
}

/// Notes that these `takes` have failed for their callers, although Redis may have counted their usage.
pub(super) fn note_unanswered(shard: &ShardState, on: &ShardSession, takes: &[Take], sent_at: Instant) {
    let Some(writers) = &on.writers else { return };
    let ago = Micros::from_duration(sent_at.elapsed().saturating_sub(shard.timeout));
    let at = quorate_clock::now() - ago + shard.offset().map_or(on.clock_offset, |(low, _)| low);
    writers.journal().own_calls.note_unanswered(at, takes.iter().flat_map(|take| &take.usage));
}

fn copy_of(writer: &BusyWriter) -> AnswerCopy {
    AnswerCopy::of(writer.writers.id, writer.sequence)
}

impl SessionConnection {
    /// Gives access to the shard's connections for as long as the session of this `live` connection lasts.
    pub(super) fn new(shard: &Arc<ShardState>, cell: &Arc<ConnectionCell>, live: &LiveConnection) -> Self {
        Self { shard: Arc::clone(shard), cell: Arc::clone(cell), session: live.attached.session }
    }

    /// Waits for a connection. `None` once the session is over.
    pub(super) async fn connection(&self) -> Option<Arc<LiveConnection>> {
        let mut backoff = Backoff::new();
        while self.shard.attached.borrow().as_ref().is_some_and(|now| now.session == self.session) {
            match self.cell.live.load_full() {
                Some(live) if live.attached.session == self.session && !live.attached.is_over() => {
                    return Some(live);
                }
                _ => backoff.pause().await,
            }
        }
        None
    }

    /// Fetches the answer to the `lost` call from Redis, with retries. `None` if Redis has not run the call.
    ///
    /// # Errors
    /// If it can no longer be determined whether the call has run.
    pub(super) async fn recall(&self, lost: LostCall) -> Result<Option<AnsweredBatch>, CallError> {
        // The call may still be on its way, on the old connection.
        sleep(self.shard.longest_call().to_duration()).await;
        let found = timeout(LOST_ANSWER_LOOKUP_MAX, self.find(lost)).await;
        found.unwrap_or_else(|_| Err(CallError::no_answer(LOST_ANSWER_LOOKUP_MAX)))
    }

    async fn find(
        &self,
        LostCall { writer, mut answer_or_takes }: LostCall,
    ) -> Result<Option<AnsweredBatch>, CallError> {
        let mut backoff = Backoff::new();
        loop {
            let live = self.connection().await.ok_or(CallError::Fenced)?;
            match read_copy(&live, &writer).await {
                Ok(None) => {
                    writer.writers.journal().own_calls.note_not_run(writer.sequence);
                    return Ok(None);
                }
                Ok(Some(copy)) => {
                    let answered = answer_or_takes.or_else(|sent| AnsweredBatch::decode(sent, copy))?;
                    // The call's refund will be remembered for resending, so the call must be too.
                    if answered.record(&writer, &live.attached) {
                        return Ok(Some(answered));
                    }
                    answer_or_takes = Ok(answered);
                }
                Err(error) => self.shard.report_error(&error, &self.cell, &live),
            }
            backoff.pause().await;
        }
    }
}

/// Reads Redis' copy of the answer to the `writer`'s call. `None` if the server has not run the call, and
/// empty if it has kept no copy.
async fn read_copy(live: &LiveConnection, writer: &BusyWriter) -> Result<Option<Bytes>, CallError> {
    let keys = [writer.writers.key.clone(), live.attached.keys.answer_copy(copy_of(writer))];
    let keys = keys.map(|key| Value::Bytes(key.into_bytes())).into();
    let (numbers, copy): (Option<Bytes>, Option<Bytes>) = ask(&live.client, "MGET", keys).await?;
    let has_call = decode_numbers(numbers.unwrap_or_default())?.get(writer.sequence.writer)
        == Some(&writer.sequence.number);
    Ok(has_call.then(|| copy.and_then(|copy| copy_of(writer).answer_in(&copy)).unwrap_or_default()))
}
