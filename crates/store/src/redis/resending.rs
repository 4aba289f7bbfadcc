//! Encodes and resends the calls that a Redis server has lost in a failover.
//!
//! The *member* is the region's main daemon, which votes in Raft. A *replica* is a further daemon that uses
//! the same Redis. Only the member resends, so a replica leaves its calls for it in Redis, in batches called
//! *deposits*.

use super::error::CallError;
use super::scripts::{SCRIPTS, ScriptCall, run_in_time};
use super::sent::UnpackedTakes;
use super::wire::{AnswerReader, CallOptions, SessionKeys, TakeBatch, resent_range};
use super::writers::AnsweredCall;
use crate::resend::{Deposit, Effect, RemainingCalls, Remembered, takes_for_resending};
use bytes::Bytes;
use fred::clients::Client;
use fred::types::Key;
use fred::types::scripts::Script;
use futures::stream::{FuturesOrdered, TryStreamExt as _};
use quorate_quota::amount::Micros;
use serde::{Deserialize, Serialize};

/// A deposit (one batch of a replica's calls for the member) takes no more calls once it has this many bytes.
const DEPOSIT_BYTES: usize = 1 << 20;
/// The most resent calls in flight. With fewer, a busy machine would wait for each round trip.
const IN_FLIGHT_MAX: usize = 1_024;

/// Encodes one daemon's remembered calls for resending.
#[derive(Clone, Copy)]
pub(super) struct ResendEncoder<'a> {
    pub(super) keys: &'a SessionKeys,
    /// The Redis key of the daemon's sequence numbers.
    pub(super) numbers: &'a Key,
    /// The store time at which the calls will run, at the latest.
    pub(super) now: Micros,
}

impl ResendEncoder<'_> {
    /// Builds the script call that repeats a remembered call. `None` if it cannot be sent again.
    pub(super) fn encode<'c>(
        &self,
        remembered: &'c Remembered<AnsweredCall>,
    ) -> Option<(&'c Script, ScriptCall)> {
        let (sequence, range) = (remembered.sequence, resent_range(remembered.at));
        let (script, call) = match &remembered.call {
            AnsweredCall::Takes(takes) => return self.encode_takes(remembered, &takes.unpack()?),
            AnsweredCall::Encoded(script, call) => {
                return Some((script, call.clone().renumbered(range, sequence)?));
            }
            AnsweredCall::WithRetries(until, forms) => {
                let (script, call) = &forms[usize::from(self.now > *until)];
                return Some((script, call.clone().renumbered(range, sequence)?));
            }
            AnsweredCall::Prepares(prepares) => {
                let are_permits = prepares.iter().any(|again| again.prepare.is_concurrency_limit());
                (SCRIPTS.of_prepares(are_permits), self.keys.prepare_again(range, prepares))
            }
            AnsweredCall::Script(script, call) => (*script, call.clone().within(range)),
        };
        Some((script, call.numbered(self.numbers, Some(sequence), &[])))
    }

    /// Like [`Self::encode`], for a call whose `takes` are already unpacked.
    pub(super) fn encode_takes(
        &self,
        remembered: &Remembered<AnsweredCall>,
        takes: &UnpackedTakes,
    ) -> Option<(&'static Script, ScriptCall)> {
        let again = takes_for_resending(takes.requests(), self.now - remembered.at);
        let is_counted =
            again.iter().flat_map(|take| &take.charges).any(|charge| charge.as_bucket().is_none());
        let mut batch = if is_counted { TakeBatch::counted() } else { TakeBatch::default() };
        if !again.iter().all(|take| batch.push(take)) {
            return None;
        }
        batch.convert_times(takes.sent.clock_offset);
        let options =
            CallOptions { sequence: Some((self.numbers, remembered.sequence)), ..CallOptions::default() };
        let (script, call, _) = batch.into_call(self.keys, resent_range(remembered.at), options);
        Some((SCRIPTS.of_takes(script), call))
    }

    /// Packs a replica's `calls` into deposits for the member. If `calls` is `None`, returns one deposit,
    /// which says that the server lacks calls that the replica no longer remembers.
    pub(super) fn deposits(
        &self,
        replica: u64,
        calls: Option<Vec<Remembered<AnsweredCall>>>,
    ) -> Vec<Vec<u8>> {
        let pack = |one: &Remembered<AnsweredCall>| {
            let (script, call) = self.encode(one)?;
            let script = scripts_of_replicas().iter().position(|known| known.sha1() == script.sha1())?;
            Some(((one.at, one.sequence.number), PackedCall::new(script, call)))
        };
        let Some(packed) = calls.and_then(|calls| calls.iter().map(pack).collect::<Option<Vec<_>>>()) else {
            return vec![empty_deposit(replica, RemainingCalls::Forgotten)];
        };
        let (mut deposits, mut calls, mut bytes) = (Vec::new(), Vec::new(), 0);
        for one in packed {
            bytes += one.1.keys.iter().chain(&one.1.args).map(|part| part.0.len()).sum::<usize>();
            calls.push(one);
            if bytes >= DEPOSIT_BYTES {
                deposits.push(PackedDeposit { replica, rest: RemainingCalls::More, calls }.encode());
                (calls, bytes) = (Vec::new(), 0);
            }
        }
        deposits.push(PackedDeposit { replica, rest: RemainingCalls::Nothing, calls }.encode());
        deposits
    }

    /// Resends `calls` in order, each under the session whose number is paired with it. Redis works on some
    /// while the next are encoded.
    pub(super) async fn send_again(
        &self,
        client: &Client,
        calls: &[(u64, Remembered<AnsweredCall>)],
    ) -> Result<(), CallError> {
        let (mut loaded, mut in_flight) = (Vec::new(), FuturesOrdered::new());
        for (session, remembered) in calls {
            let not_encoded = || CallError::Refused("ERR it cannot be encoded".to_owned());
            let (script, call) = self.encode(remembered).ok_or_else(not_encoded)?;
            in_flight.push_back(send(client, script, self.keys.under_session(*session, call)));
            // Later calls would overtake one that has to send its script's source.
            let is_new = !loaded.contains(&script.sha1());
            loaded.extend(is_new.then_some(script.sha1()));
            while in_flight.len() > if is_new { 0 } else { IN_FLIGHT_MAX } {
                in_flight.try_next().await?;
            }
        }
        in_flight.try_collect().await
    }
}

async fn send(client: &Client, script: &Script, call: ScriptCall) -> Result<(), CallError> {
    match AnswerReader::open(run_in_time(client, script, call).await?) {
        // The server has the call already, or the call publishes policies that a later call has superseded.
        Ok(_) | Err(CallError::Repeated | CallError::EditionRefused) => Ok(()),
        Err(error) => Err(error),
    }
}

/// A script call, serialized so that another daemon can resend it.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PackedCall {
    /// The index of the call's script in the accompanying list of scripts.
    script: usize,
    keys: Vec<PackedBytes>,
    args: Vec<PackedBytes>,
}

#[derive(Clone, Serialize, Deserialize)]
struct PackedBytes(#[serde(with = "crate::plain_bytes")] Bytes);

impl PackedCall {
    pub(super) fn new(script: usize, ScriptCall { keys, args }: ScriptCall) -> Self {
        let keys = keys.into_iter().map(|key| PackedBytes(key.into_bytes())).collect();
        Self { script, keys, args: args.into_iter().map(PackedBytes).collect() }
    }

    pub(super) fn unpack(&self, scripts: &[&Script]) -> Option<(Script, ScriptCall)> {
        let keys = self.keys.iter().map(|key| Key::from(key.0.clone())).collect();
        let args = self.args.iter().map(|arg| arg.0.clone()).collect();
        Some(((*scripts.get(self.script)?).clone(), ScriptCall { keys, args }))
    }
}

/// The scripts that a [`PackedDeposit`] can name by index. Keep the order: the member may run the next
/// release.
fn scripts_of_replicas() -> [&'static Script; 3] {
    [&SCRIPTS.take, &SCRIPTS.take_counts, &SCRIPTS.unbilled_remove]
}

/// A [`Deposit`] as Redis holds it.
#[derive(Serialize, Deserialize)]
struct PackedDeposit {
    replica: u64,
    rest: RemainingCalls,
    /// The calls, each with its store time and its sequence number.
    calls: Vec<((Micros, u64), PackedCall)>,
}

impl PackedDeposit {
    fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).unwrap_or_default()
    }
}

pub(super) fn empty_deposit(replica: u64, rest: RemainingCalls) -> Vec<u8> {
    PackedDeposit { replica, rest, calls: Vec::new() }.encode()
}

pub(super) fn decode_deposit(bytes: &[u8]) -> Option<Deposit<AnsweredCall>> {
    let PackedDeposit { replica, rest, calls } = postcard::from_bytes(bytes).ok()?;
    let unpack = |((at, _), packed): ((Micros, u64), PackedCall)| {
        let (script, call) = packed.unpack(&scripts_of_replicas())?;
        Some(Remembered {
            sequence: call.sequence()?,
            at,
            effect: Effect::Data,
            call: AnsweredCall::Encoded(script, call),
        })
    };
    Some(Deposit { replica, rest, calls: calls.into_iter().map(unpack).collect::<Option<_>>()? })
}
