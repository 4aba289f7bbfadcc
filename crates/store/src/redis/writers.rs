//! A daemon's numbered calls on one shard, in one session. [`store::resend`](crate::resend) has the rules.

use super::error::CallError;
use super::scripts::{ScriptCall, run};
use super::sent::PackedTakes;
use super::state::{LiveConnection, ShardSession, lock};
use super::wire::decode_time;
use crate::resend::{Memory, PrepareAgain, Remembered, Turn};
use bytes::Bytes;
use fred::types::Key;
use fred::types::scripts::Script;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// The memory for a daemon's calls. Each shard has an equal part.
const MEMORY_BYTES: usize = 32 << 20;
/// What a remembered call takes beside its arguments.
const CALL_BYTES: usize = 256;

/// An answered call that has changed Redis.
#[derive(Clone)]
pub(super) enum Call {
    Takes(PackedTakes),
    Prepares(Vec<PrepareAgain>),
    /// It does the same whenever it is sent.
    Script(&'static Script, ScriptCall),
    /// A call of `admit.lua`, with the replicas that it has admitted.
    Admission(Vec<u64>, ScriptCall),
}

impl Call {
    fn bytes(&self) -> usize {
        let held = match self {
            Self::Takes(call) => call.bytes(),
            Self::Prepares(prepares) => size_of_val(&prepares[..]),
            Self::Script(_, call) | Self::Admission(_, call) => {
                let keys = call.keys.iter().map(|key| size_of::<Key>() + key.as_bytes().len());
                keys.chain(call.args.iter().map(Bytes::len)).sum()
            }
        };
        CALL_BYTES + held
    }
}

pub(super) struct Writers {
    /// A replica's id on the roll, or the member's session.
    pub(super) id: u64,
    /// Where Redis keeps the numbers.
    pub(super) key: Key,
    /// The highest term of a roll call that the daemon knows.
    term: AtomicU64,
    /// When a replica last signed the roll, on the daemon's clock.
    signed_at: Mutex<Option<Micros>>,
    memory: Mutex<Memory<Call>>,
    /// The replicas that the member may have admitted, without an answer.
    unanswered_admissions: Mutex<BTreeSet<u64>>,
}

/// A writer that is busy with a call. Dropping this frees it.
pub(super) struct BusyWriter {
    pub(super) writers: Arc<Writers>,
    pub(super) turn: Turn,
}

impl Writers {
    pub(super) fn new(id: u64, key: Key, shards: usize) -> Arc<Self> {
        let memory = Mutex::new(Memory::new(MEMORY_BYTES / shards));
        let (term, signed_at, unanswered_admissions) = Default::default();
        Arc::new(Self { id, key, term, signed_at, memory, unanswered_admissions })
    }

    /// Numbers a call.
    pub(super) fn begin(self: &Arc<Self>) -> Result<BusyWriter, CallError> {
        let turn = self.memory().begin();
        let turn = turn.ok_or_else(|| CallError::Refused("too many calls await their answers".to_owned()))?;
        let turn = if planted(Bug::RollbackUndetected) { Turn { after: 0, ..turn } } else { turn };
        Ok(BusyWriter { writers: Arc::clone(self), turn })
    }

    /// See [`Memory::expected`].
    pub(super) fn expected(&self) -> Vec<u64> {
        self.memory().expected().filter(|_| !planted(Bug::RollbackUndetected)).collect()
    }

    /// See [`Memory::lacking`]. The daemon must have left all servers.
    pub(super) fn lacking(&self, stored: &[u64]) -> Option<Vec<Remembered<Call>>> {
        if planted(Bug::RollbackUndetected) { Some(Vec::new()) } else { self.memory().lacking(stored) }
    }

    pub(super) fn forget_calls(&self) {
        self.memory().clear();
    }

    pub(super) fn signed_at(&self) -> Option<Micros> {
        *lock(&self.signed_at)
    }

    pub(super) fn note_signature(&self) {
        *lock(&self.signed_at) = Some(quorate_clock::now());
    }

    pub(super) fn term(&self) -> u64 {
        self.term.load(Ordering::SeqCst)
    }

    pub(super) fn raise_term(&self, term: u64) {
        self.term.fetch_max(term, Ordering::SeqCst);
    }

    pub(super) fn unanswered_admissions(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        lock(&self.unanswered_admissions)
    }

    fn memory(&self) -> MutexGuard<'_, Memory<Call>> {
        lock(&self.memory)
    }
}

impl BusyWriter {
    /// Notes that the server of `on` has run the call, and remembers what it has `changed`, and when.
    ///
    /// Returns `false` if the daemon has left that server. The answer must then count as lost, because a roll
    /// call may have gone without it.
    #[must_use]
    pub(super) fn answered(&self, on: &ShardSession, changed: Option<(Micros, Call)>) -> bool {
        let changed = changed.map(|(at, call)| (at, call.bytes(), call));
        // A roll call takes this lock after the daemon has left.
        let mut memory = self.writers.memory();
        if on.is_over() {
            return false;
        }
        match changed {
            Some((at, bytes, call)) => memory.remember(self.turn, at, call, bytes),
            None => memory.answered(self.turn),
        }
        true
    }
}

impl Drop for BusyWriter {
    fn drop(&mut self) {
        self.writers.memory().end(self.turn);
    }
}

/// Runs any script that writes, but `take.lua`. It fails if Redis lacks any of the daemon's calls. `decode`
/// also returns the call to remember, if one is needed; its answer must then begin with the time.
pub(super) async fn write<T>(
    live: &LiveConnection,
    script: &Script,
    call: ScriptCall,
    decode: impl FnOnce(Bytes) -> Result<(T, Option<Call>), CallError>,
) -> Result<T, CallError> {
    let Some(writers) = &live.attached.writers else {
        return decode(run(&live.client, script, call).await?).map(|(decoded, _)| decoded);
    };
    if live.attached.is_over() {
        return Err(CallError::left());
    }
    let writer = writers.begin()?;
    let call = call.numbered(&writers.key, Some(writer.turn), &writers.expected());
    let answer = run(&live.client, script, call).await?;
    let (decoded, call) = decode(answer.clone())?;
    let changed = call.map(|call| decode_time(answer).map(|at| (at, call))).transpose()?;
    if writer.answered(&live.attached, changed) { Ok(decoded) } else { Err(CallError::answered_too_late()) }
}

/// Like [`write()`], for a call that can be sent again as it is.
pub(super) async fn write_as_is<T>(
    live: &LiveConnection,
    script: &'static Script,
    call: ScriptCall,
    decode: impl FnOnce(Bytes) -> Result<T, CallError>,
) -> Result<T, CallError> {
    let again = Call::Script(script, call.clone());
    write(live, script, call, |answer| Ok((decode(answer)?, Some(again)))).await
}
