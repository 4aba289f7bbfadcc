//! Numbers a daemon's calls on one Redis shard, and remembers them, so that they can be resent after a
//! failover. [`store::resend`](crate::resend) has the rules.
//!
//! A *writer* is a numbered series of calls with at most one in flight. The *member* is the region's main
//! daemon, which votes in Raft. A *replica* is a further daemon that uses the same Redis. A *dataset* is the
//! store's data since it was last empty.

use super::error::CallError;
use super::scripts::{ScriptCall, run};
use super::sent::PackedTakes;
use super::state::{LiveConnection, RedisState, ShardSession, lock};
use super::wire::{SessionKeys, decode_time};
use crate::resend::{self, CallJournal, Effect, PrepareAgain, SequenceNumber};
use crate::session::new_nonce;
use crate::{Take, Taken};
use bytes::Bytes;
use fred::types::Key;
use fred::types::scripts::Script;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use std::sync::{Arc, Mutex, MutexGuard};

/// The most memory for a daemon's remembered calls. Each shard has an equal part.
const MEMORY_BYTES: usize = 32 << 20;
/// The bytes of memory that a remembered call takes in addition to its arguments.
const CALL_BYTES: usize = 256;

/// A call that has changed Redis and was answered, as the daemon remembers it for resending.
#[derive(Clone)]
pub(super) enum AnsweredCall {
    Takes(PackedTakes),
    Prepares(Vec<PrepareAgain>),
    /// A script call that can be resent unchanged.
    Script(&'static Script, ScriptCall),
    /// Another daemon's call, which that daemon has already encoded for resending.
    Encoded(Script, ScriptCall),
    /// A stopped daemon's call, encoded with and without the callers' retries in it. The first form, with
    /// them, may be sent until this time.
    WithRetries(Micros, Box<[(Script, ScriptCall); 2]>),
}

impl resend::Resendable for AnsweredCall {
    fn bytes(&self) -> usize {
        let encoded = |call: &ScriptCall| {
            let keys = call.keys.iter().map(|key| size_of::<Key>() + key.as_bytes().len());
            keys.chain(call.args.iter().map(Bytes::len)).sum::<usize>()
        };
        let held = match self {
            Self::Takes(call) => call.bytes(),
            Self::Prepares(prepares) => size_of_val(&prepares[..]),
            Self::Script(_, call) | Self::Encoded(_, call) => encoded(call),
            Self::WithRetries(_, forms) => forms.iter().map(|(_, call)| encoded(call)).sum(),
        };
        CALL_BYTES + held
    }

    fn visit_takes(&self, mut visit: impl FnMut(&Take, &Taken)) -> bool {
        let Self::Takes(takes) = self else {
            return !matches!(self, Self::Encoded(..) | Self::WithRetries(..));
        };
        let Some(takes) = takes.unpack() else { return false };
        takes.requests().for_each(|(take, taken)| visit(take, taken));
        true
    }
}

/// Numbers and remembers a daemon's calls on one shard of one dataset.
pub(super) struct Writers {
    /// A random id. A replica is also listed under it in the set of replicas that may write.
    pub(super) id: u64,
    pub(super) dataset_id: u64,
    /// The Redis key of this daemon's sequence numbers.
    pub(super) key: Key,
    /// When this replica's last heartbeat was accepted, on the daemon's clock.
    last_heartbeat_at: Mutex<Option<Micros>>,
    journal: Mutex<CallJournal<AnsweredCall>>,
}

/// A writer that is busy with a call. Dropping this frees it.
pub(super) struct BusyWriter {
    pub(super) writers: Arc<Writers>,
    pub(super) sequence: SequenceNumber,
}

impl Writers {
    /// Creates the writers for the dataset of these `keys`. A member may pass the last member's `journal`.
    pub(super) fn new(
        state: &RedisState,
        keys: &SessionKeys,
        journal: Option<CallJournal<AnsweredCall>>,
    ) -> Arc<Self> {
        let (id, bytes_max) = (new_nonce(), MEMORY_BYTES / state.shards.len());
        let mut journal = journal.unwrap_or_else(|| CallJournal::new(bytes_max));
        journal.resume(bytes_max);
        let (dataset_id, key) = (keys.dataset_id, keys.numbers(state.sharing.is_replica.then_some(id)));
        Arc::new(Self {
            id,
            dataset_id,
            key,
            last_heartbeat_at: Mutex::default(),
            journal: Mutex::new(journal),
        })
    }

    /// Gives a call its sequence number, and occupies a writer until the result is dropped.
    pub(super) fn begin(self: &Arc<Self>) -> Result<BusyWriter, CallError> {
        let sequence = self.journal().own_calls.begin();
        let why = "too many calls await their answers, or the daemon has stopped";
        let sequence = sequence.ok_or_else(|| CallError::Refused(why.to_owned()))?;
        let sequence =
            if planted(Bug::RollbackUndetected) { SequenceNumber { after: 0, ..sequence } } else { sequence };
        Ok(BusyWriter { writers: Arc::clone(self), sequence })
    }

    /// For each writer, the number of its last answered call, which Redis must have. See
    /// [`CallLog::expected`](resend::CallLog::expected).
    pub(super) fn expected(&self) -> Vec<u64> {
        self.journal().own_calls.expected().filter(|_| !planted(Bug::RollbackUndetected)).collect()
    }

    pub(super) fn last_heartbeat_at(&self) -> Option<Micros> {
        *lock(&self.last_heartbeat_at)
    }

    pub(super) fn note_heartbeat(&self) {
        *lock(&self.last_heartbeat_at) = Some(quorate_clock::now());
    }

    pub(super) fn term(&self) -> u64 {
        self.journal().term()
    }

    /// Locks the remembered calls. Before asking which of them a server lacks, the daemon must have stopped
    /// using all servers.
    pub(super) fn journal(&self) -> MutexGuard<'_, CallJournal<AnsweredCall>> {
        lock(&self.journal)
    }
}

impl BusyWriter {
    /// Notes that the server of the session `on` has run the call. If the call has `changed` anything,
    /// remembers it with its time.
    ///
    /// Returns `false` if the daemon has stopped using that server. The answer must then count as lost,
    /// because the calls may already have been resent to the next server without this one.
    #[must_use]
    pub(super) fn answered(
        &self,
        on: &ShardSession,
        changed: Option<(Micros, Effect, AnsweredCall)>,
    ) -> bool {
        // Check under this lock: a recovery takes it only after the daemon has left the server.
        let log = &mut self.writers.journal().own_calls;
        if on.is_over() {
            return false;
        }
        match changed.filter(|_| !planted(Bug::RollbackUndetected)) {
            Some((at, effect, call)) => log.remember(self.sequence, at, effect, call),
            None => log.answered(self.sequence),
        }
        true
    }
}

impl Drop for BusyWriter {
    fn drop(&mut self) {
        self.writers.journal().own_calls.end(self.sequence);
    }
}

/// Runs a writing script other than `take.lua`, with a sequence number. Fails if Redis has lost any of the
/// daemon's calls.
///
/// `decode` returns the result, and the call to remember for resending if that is needed. In that case the
/// script's answer must begin with the time.
pub(super) async fn write<T>(
    live: &LiveConnection,
    script: &Script,
    call: ScriptCall,
    decode: impl FnOnce(Bytes) -> Result<(T, Option<(Effect, AnsweredCall)>), CallError>,
) -> Result<T, CallError> {
    let Some(writers) = &live.attached.writers else {
        return decode(run(&live.client, script, call).await?).map(|(decoded, _)| decoded);
    };
    if live.attached.is_over() {
        return Err(CallError::server_left());
    }
    let writer = writers.begin()?;
    let call = call.numbered(&writers.key, Some(writer.sequence), &writers.expected());
    let answer = run(&live.client, script, call).await?;
    let (decoded, call) = decode(answer.clone())?;
    let changed = call.map(|(effect, call)| decode_time(answer).map(|at| (at, effect, call))).transpose()?;
    if writer.answered(&live.attached, changed) { Ok(decoded) } else { Err(CallError::answered_too_late()) }
}

/// Like [`write()`], for a call that can be sent again as it is.
pub(super) async fn write_resendable<T>(
    live: &LiveConnection,
    script: &'static Script,
    call: ScriptCall,
    decode: impl FnOnce(Bytes) -> Result<T, CallError>,
) -> Result<T, CallError> {
    let again = (Effect::Data, AnsweredCall::Script(script, call.clone()));
    write(live, script, call, |answer| Ok((decode(answer)?, Some(again)))).await
}

/// Like [`write_resendable`], for a call that changes which daemons may write.
pub(super) async fn write_with_effect(
    live: &LiveConnection,
    script: &'static Script,
    call: ScriptCall,
    effect: Effect,
) -> Result<(), CallError> {
    let again = (effect, AnsweredCall::Script(script, call.clone()));
    write(live, script, call, |_| Ok(((), Some(again)))).await
}
