//! A *handover*: the recent calls to Redis that a daemon leaves at a clean stop, so that another daemon can
//! resend them after a failover.
//!
//! The *member* is the region's main daemon, which votes in Raft. A *replica* is a further daemon that uses
//! the same Redis. A *receipt* is the store's record of a request's idempotency id.
//!
//! The calls are stored fully encoded, with the source of their scripts. So a member of the next release can
//! send them too.

use super::connection::ask;
use super::error::CallError;
use super::resending::{PackedCall, ResendEncoder};
use super::state::LiveConnection;
use super::wire::SessionKeys;
use super::writers::{AnsweredCall, Writers};
use crate::resend::{CallJournal, Remembered};
use bytes::Bytes;
use fred::clients::Client;
use fred::types::scripts::Script;
use fred::types::{Key, Value};
use quorate_quota::amount::Micros;
use serde::{Deserialize, Serialize};

/// The format version, which is the first byte of a handover.
const FORMAT: u8 = 1;
/// The largest uncompressed size of a handover, twice what a daemon's remembered calls may take. A larger one
/// is damaged.
const HANDOVER_BYTES_MAX: usize = 320 << 20;
/// Once a heartbeat has read this many bytes of handovers, it leaves the others to the next heartbeat.
const COLLECTED_MAX: usize = 16 << 20;

/// A handover as stored: the byte [`FORMAT`], then this struct serialized with postcard and compressed with
/// LZ4.
#[derive(Serialize, Deserialize)]
struct StoredHandover {
    dataset_id: u64,
    stopped: ShardAtStop,
    scripts: Vec<String>,
    journal: CallJournal<StoredCall>,
}

/// A call in a handover. If it contains callers' retries, it is stored both with and without them.
///
/// A retry may be resent in place of its first attempt only while its receipt lasts, and nobody knows yet
/// when the call will be resent.
#[derive(Serialize, Deserialize)]
struct StoredCall {
    without_retries: PackedCall,
    /// The call with its retries, and the store time until which it may be sent.
    with_retries: Option<(Micros, PackedCall)>,
}

/// The state of a shard when a daemon stopped.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct ShardAtStop {
    /// When the daemon stopped, on the shard's clock.
    pub(super) at: Micros,
    /// See [`DatasetOrigin::full`](quorate_quota::bucket::DatasetOrigin::full).
    pub(super) is_full: bool,
}

/// The remembered calls that a stopped daemon has left for one shard.
pub(super) struct Handover {
    pub(super) dataset_id: u64,
    pub(super) stopped: ShardAtStop,
    pub(super) journal: CallJournal<AnsweredCall>,
}

impl Handover {
    /// Serializes the handover. `keys` builds the Redis keys of the daemon's own calls, and `numbers` is the
    /// key of their sequence numbers. `None` if a call cannot be sent again.
    pub(super) fn encode(&self, keys: &SessionKeys, numbers: &Key) -> Option<Vec<u8>> {
        let mut scripts = Vec::<Script>::new();
        let journal = self.journal.convert(|remembered: &Remembered<AnsweredCall>| {
            let (retries_until, takes) = match &remembered.call {
                AnsweredCall::Takes(packed) => {
                    let takes = packed.unpack()?;
                    (takes.retries_until(remembered.at), Some(takes))
                }
                AnsweredCall::WithRetries(until, _) => (Some(*until), None),
                AnsweredCall::Prepares(_) | AnsweredCall::Script(..) | AnsweredCall::Encoded(..) => {
                    (None, None)
                }
            };
            let mut pack = |now| {
                let encoder = ResendEncoder { keys, numbers, now };
                let (script, call) = match &takes {
                    Some(takes) => encoder.encode_takes(remembered, takes)?,
                    None => encoder.encode(remembered)?,
                };
                let known = scripts.iter().position(|known| known.sha1() == script.sha1());
                scripts.extend(known.is_none().then(|| script.clone()));
                Some(PackedCall::new(known.unwrap_or(scripts.len() - 1), call))
            };
            let with_retries = match retries_until {
                Some(until) => Some((until, pack(until)?)),
                None => None,
            };
            Some(StoredCall { without_retries: pack(Micros::MAX)?, with_retries })
        })?;
        let scripts = scripts.iter().map(|script| Some(script.lua()?.to_string())).collect::<Option<_>>()?;
        let Self { dataset_id, stopped, .. } = *self;
        let bytes = postcard::to_stdvec(&StoredHandover { dataset_id, stopped, scripts, journal }).ok()?;
        Some([&[FORMAT], &lz4_flex::block::compress_prepend_size(&bytes)[..]].concat())
    }

    /// Decodes a handover. `None` if the bytes are damaged, or of a later format.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (size, compressed) = lz4_flex::block::uncompressed_size(bytes.strip_prefix(&[FORMAT])?).ok()?;
        let bytes =
            lz4_flex::block::decompress(compressed, Some(size).filter(|size| *size <= HANDOVER_BYTES_MAX)?);
        let StoredHandover { dataset_id, stopped, scripts, journal } =
            postcard::from_bytes(&bytes.ok()?).ok()?;
        let scripts = Vec::from_iter(scripts.into_iter().map(Script::from_lua));
        let scripts = Vec::from_iter(&scripts);
        let journal = journal.convert(|stored: &Remembered<StoredCall>| {
            let (script, call) = stored.call.without_retries.unpack(&scripts)?;
            Some(match &stored.call.with_retries {
                Some((until, with)) => {
                    AnsweredCall::WithRetries(*until, Box::new([with.unpack(&scripts)?, (script, call)]))
                }
                None => AnsweredCall::Encoded(script, call),
            })
        })?;
        Some(Self { dataset_id, stopped, journal })
    }
}

/// Stores an encoded handover in Redis, where it expires after `lasts`.
pub(super) async fn store(client: &Client, key: Key, bytes: Bytes, lasts: Micros) -> Result<(), CallError> {
    let arguments = vec![Value::Bytes(key.into_bytes()), (lasts.0 / 1_000).into(), Value::Bytes(bytes)];
    ask::<Value>(client, "PSETEX", arguments).await.map(drop)
}

/// Reads the encoded handover under `key`, as [`store`] wrote it. Empty if there is none.
pub(super) async fn fetch(client: &Client, key: Key) -> Result<Bytes, CallError> {
    Ok(ask::<Option<Bytes>>(client, "GET", vec![Value::Bytes(key.into_bytes())]).await?.unwrap_or_default())
}

/// Reads the handovers of the `leaving` replicas into the member's remembered calls, at store time `now`.
/// Removes from `leaving` the replicas that must wait for the next heartbeat.
pub(super) async fn collect(live: &LiveConnection, writers: &Writers, leaving: &mut Vec<u64>, now: Micros) {
    let (mut collected, mut bytes) = (0, 0);
    while let Some(&replica) = leaving.get(collected).filter(|_| bytes < COLLECTED_MAX)
        && let Ok(found) = fetch(&live.client, live.attached.keys.handover(Some(replica))).await
    {
        if let Some(handover) = Handover::decode(&found) {
            writers.journal().inherit(replica, handover.journal.own_calls, now);
        }
        (collected, bytes) = (collected + 1, bytes + found.len());
    }
    leaving.truncate(collected);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::scripts::SCRIPTS;
    use crate::redis::wire::KeyPrefix;
    use crate::resend::Effect;

    fn encoded() -> Vec<u8> {
        let keys = SessionKeys::new(&KeyPrefix::new("prod", "us", None), 1, 2);
        let mut journal = CallJournal::new(1 << 20);
        let (sequence, range) = (journal.own_calls.begin().unwrap(), (Micros(5), Micros(6)));
        let call = AnsweredCall::Script(
            &SCRIPTS.set_value,
            keys.write_value(range, keys.note(), "a".into(), Micros(9_000)),
        );
        journal.own_calls.remember(sequence, Micros(5), Effect::Admits(vec![7]), call);
        journal.begin_session(1);
        let handover =
            Handover { dataset_id: 2, stopped: ShardAtStop { at: Micros(8), is_full: true }, journal };
        handover.encode(&keys, &keys.numbers(None)).unwrap()
    }

    #[test]
    fn a_handover_that_is_passed_on_stays_the_same() {
        let (bytes, other) = (encoded(), SessionKeys::new(&KeyPrefix::new("other", "eu", None), 3, 4));
        assert_eq!(Handover::decode(&bytes).unwrap().encode(&other, &other.numbers(Some(5))), Some(bytes));
    }

    #[test]
    fn a_damaged_handover_makes_nothing_panic() {
        let bytes = encoded();
        for at in (0..bytes.len()).step_by(97).chain(bytes.len() - 200..bytes.len()) {
            assert!(Handover::decode(&bytes[..at]).is_none());
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x55;
            Handover::decode(&damaged);
        }
    }
}
