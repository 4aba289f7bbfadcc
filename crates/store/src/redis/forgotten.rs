//! Encodes the calls that a server lacks, carries a replica's to the member, and sends all again.

use super::error::CallError;
use super::scripts::{SCRIPTS, ScriptCall, run};
use super::sent::PackedTakes;
use super::timeouts::ABANDON_AFTER;
use super::wire::{AnswerReader, CallOptions, SessionKeys, TakeBatch, decode_take, resent_range};
use super::writers::Call;
use crate::resend::{Remembered, takes_again};
use fred::clients::Client;
use fred::types::Key;
use fred::types::scripts::Script;
use futures::future::join_all;
use quorate_quota::amount::Micros;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

/// A deposit is closed once it has this many bytes.
const DEPOSIT_BYTES: usize = 1 << 20;
/// The most calls that share a round trip.
const CALLS_PER_TRIP: usize = 64;

/// A call that is ready to be sent again.
pub(super) struct Forgotten {
    /// Its store time, and then its number, give its place among all.
    order: (Micros, u64),
    script: &'static Script,
    call: ScriptCall,
}

impl Forgotten {
    /// Encodes a call of the daemon with these `numbers`, at the store time `now`. `None` if that fails.
    pub(super) fn of(
        Remembered { turn, at, call, .. }: Remembered<Call>,
        (keys, numbers): (&SessionKeys, &Key),
        now: Micros,
    ) -> Option<Self> {
        let (range, order) = (resent_range(at), (at, turn.number));
        let (script, call) = match call {
            Call::Takes(takes) => {
                let options = CallOptions { turn: Some((numbers, turn)), ..CallOptions::default() };
                let (script, call, _) = batch_again(&takes, now - at)?.into_call(keys, range, options);
                return Some(Self { order, script: SCRIPTS.of_takes(script), call });
            }
            Call::Prepares(prepares) => {
                let are_permits = prepares.iter().any(|again| again.prepare.is_of_permits());
                (SCRIPTS.of_prepares(are_permits), keys.prepare_again(range, &prepares))
            }
            Call::Script(script, call) => (script, call.within(range)),
            Call::Admission(_, call) => (&SCRIPTS.admit, call.within(range)),
        };
        Some(Self { order, script, call: call.numbered(numbers, Some(turn), &[]) })
    }
}

fn batch_again(call: &PackedTakes, age: Micros) -> Option<TakeBatch> {
    let (sent, answer) = call.unpack()?;
    let taken = decode_take(answer, &sent.layout).ok()?;
    let takes = takes_again(sent.takes.iter().zip(&taken), age);
    let is_counted = takes.iter().flat_map(|take| &take.charges).any(|charge| charge.as_bucket().is_none());
    let mut batch = if is_counted { TakeBatch::counted() } else { TakeBatch::default() };
    let fits = takes.iter().all(|take| batch.push(take));
    batch.convert_times(sent.clock_offset);
    fits.then_some(batch)
}

/// A part of a replica's answer to a roll call. It lasts for that call only.
#[derive(Serialize, Deserialize)]
pub(super) struct Deposit {
    pub(super) replica: u64,
    pub(super) rest: Rest,
    takes: Vec<DepositedTakes>,
}

/// What follows a deposit.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Rest {
    More,
    Nothing,
    /// Calls that the replica no longer remembers.
    Forgotten,
}

#[derive(Serialize, Deserialize)]
struct DepositedTakes {
    order: (Micros, u64),
    is_counted: bool,
    keys: Vec<Vec<u8>>,
    args: Vec<Vec<u8>>,
}

impl Deposit {
    /// Encodes a replica's `calls`, which are all takes. `None` says that it lacks some.
    pub(super) fn encode_all(replica: u64, calls: Option<Vec<Forgotten>>) -> Vec<Vec<u8>> {
        let encode = |rest, takes| postcard::to_stdvec(&Self { replica, rest, takes }).unwrap_or_default();
        let Some(calls) = calls else { return vec![encode(Rest::Forgotten, Vec::new())] };
        let (mut deposits, mut takes, mut bytes) = (Vec::new(), Vec::new(), 0);
        for Forgotten { order, script, call } in calls {
            let keys = Vec::from_iter(call.keys.iter().map(|key| key.as_bytes().to_vec()));
            let args = Vec::from_iter(call.args.iter().map(|arg| arg.to_vec()));
            bytes += keys.iter().chain(&args).map(Vec::len).sum::<usize>();
            let is_counted = std::ptr::eq(script, &SCRIPTS.take_counts);
            takes.push(DepositedTakes { order, is_counted, keys, args });
            if bytes >= DEPOSIT_BYTES {
                deposits.push(encode(Rest::More, std::mem::take(&mut takes)));
                bytes = 0;
            }
        }
        deposits.push(encode(Rest::Nothing, takes));
        deposits
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }

    /// The calls, as those of the member with these `keys`.
    pub(super) fn into_calls(self, keys: &SessionKeys) -> impl Iterator<Item = Forgotten> {
        self.takes.into_iter().map(|takes| {
            let mut call = ScriptCall {
                keys: takes.keys.iter().map(|key| Key::from(&key[..])).collect(),
                args: takes.args.into_iter().map(Into::into).collect(),
            };
            keys.adopt(&mut call);
            let script = if takes.is_counted { &SCRIPTS.take_counts } else { &SCRIPTS.take };
            Forgotten { order: takes.order, script, call }
        })
    }
}

/// Sends the `calls` of all daemons in their former order.
pub(super) async fn send_again(client: &Client, mut calls: Vec<Forgotten>) -> Result<(), CallError> {
    calls.sort_by_key(|call| call.order);
    let (mut loaded, mut trip) = (Vec::<&Script>::new(), Vec::new());
    for call in calls {
        // Later calls would overtake one that has to send its script's source.
        let is_new = !loaded.iter().any(|script| std::ptr::eq(*script, call.script));
        loaded.extend(is_new.then_some(call.script));
        trip.push(call);
        if is_new || trip.len() == CALLS_PER_TRIP {
            send_together(client, std::mem::take(&mut trip)).await?;
        }
    }
    send_together(client, trip).await
}

async fn send_together(client: &Client, calls: Vec<Forgotten>) -> Result<(), CallError> {
    let sent = join_all(calls.into_iter().map(|one| run(client, one.script, one.call)));
    let answers = timeout(ABANDON_AFTER, sent).await.map_err(|_| CallError::no_answer(ABANDON_AFTER))?;
    answers.into_iter().try_for_each(|answer| match AnswerReader::open(answer?) {
        // A later publication has outdated this one.
        Ok(_) | Err(CallError::Repeated | CallError::OtherTerms) => Ok(()),
        Err(error) => Err(error),
    })
}
