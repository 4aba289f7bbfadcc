//! Decodes the answers of the Lua scripts whose calls the module `calls` encodes.
//!
//! A *dataset* is the store's data since it was last empty, and a *session* is one daemon's exclusive use of
//! it. A *receipt* is the store's record of a request's idempotency id.

use super::encoding::AnswerReader;
use crate::Prepared;
use crate::redis::checkpoint::{CHECKPOINT_BYTES, ClockCheckpoint};
use crate::redis::error::CallError;
use crate::redis::placement::Placement;
use crate::resend::WaitingReplicas;
use bytes::Bytes;
use quorate_quota::amount::{Micros, Rate, Tokens};

/// The number of keys on one server.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::redis) struct KeyCount {
    all: u64,
    /// The keys that hold receipts, on the shards that were asked.
    of_receipts: u64,
}

impl KeyCount {
    /// Adds the key count of another shard (hash slot) on the same server.
    pub fn merge(&mut self, other: Self) {
        *self = Self { all: self.all.max(other.all), of_receipts: self.of_receipts + other.of_receipts };
    }

    pub fn without_receipts(self) -> u64 {
        self.all.saturating_sub(self.of_receipts)
    }
}

/// Decodes the answer of `contains.lua`: the number of keys, and whether each bucket is stored.
pub(in crate::redis) fn decode_contains(
    answer: Bytes,
    count: usize,
) -> Result<(KeyCount, Vec<bool>), CallError> {
    let mut reader = AnswerReader::open(answer)?;
    let mut keys = || reader.number().map(|keys| u64::try_from(keys).unwrap_or(0));
    let stored = KeyCount { all: keys()?, of_receipts: keys()? };
    Ok((stored, (0..count).map(|_| reader.flag()).collect::<Result<_, _>>()?))
}

/// Decodes the answer of `prepare.lua` for `count` buckets.
pub(in crate::redis) fn decode_prepare(
    answer: Bytes,
    count: usize,
) -> Result<(Micros, Vec<Prepared>), CallError> {
    let mut reader = AnswerReader::open(answer)?;
    let now = Micros(reader.number()?);
    let one = |_| {
        Ok(Prepared {
            level: Tokens(reader.number()?),
            returned: Tokens(reader.number()?),
            burst: Tokens(reader.number()?),
            rate: Rate(reader.number()?),
            forecast: reader.forecast(now)?,
        })
    };
    Ok((now, (0..count).map(one).collect::<Result<_, CallError>>()?))
}

/// Decodes the store time with which the answer of a writing script begins.
pub(in crate::redis) fn decode_time(answer: Bytes) -> Result<Micros, CallError> {
    AnswerReader::open(answer)?.number().map(Micros)
}

/// Decodes the answer of `prepare_permits.lua` for `count` buckets.
pub(in crate::redis) fn decode_prepare_permits(
    answer: Bytes,
    count: usize,
) -> Result<(Micros, Vec<Prepared>), CallError> {
    let mut reader = AnswerReader::open(answer)?;
    let now = Micros(reader.number()?);
    let one = |_| {
        let level = Tokens(reader.number()?);
        Ok(Prepared { level, burst: Tokens(reader.number()?), ..Prepared::default() })
    };
    Ok((now, (0..count).map(one).collect::<Result<_, CallError>>()?))
}

/// Decodes the answer of `install.lua` or `install_permits.lua` for `count` buckets.
pub(in crate::redis) fn decode_install(answer: Bytes, count: usize) -> Result<Vec<Tokens>, CallError> {
    let mut reader = AnswerReader::open(answer)?;
    reader.number()?;
    (0..count).map(|_| reader.number().map(Tokens)).collect()
}

/// Decodes the answer of `probe.lua`: whether scripts may call `DBSIZE`.
pub(in crate::redis) fn decode_probe(answer: Bytes) -> Result<bool, CallError> {
    AnswerReader::open(answer)?.flag()
}

/// The answer of `heartbeat.lua`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::redis) struct HeartbeatAnswer {
    pub time: Micros,
    /// Whether the dataset is marked as full: absent buckets have spent nothing.
    pub full: bool,
    /// When the daemon that owns the buckets had last written its heartbeat.
    pub written_at: Micros,
    /// The region's further daemons that wait for admission, are silent or have stopped.
    pub listed: WaitingReplicas,
}

pub(in crate::redis) fn decode_heartbeat(answer: Bytes) -> Result<HeartbeatAnswer, CallError> {
    let mut reader = AnswerReader::open(answer)?;
    let (time, full, written_at) = (Micros(reader.number()?), reader.flag()?, Micros(reader.number()?));
    Ok(HeartbeatAnswer { time, full, written_at, listed: reader.listed()? })
}

/// The answer of `attach.lua` if the new session keeps the stored buckets.
pub(in crate::redis) const DATA_KEPT: u8 = b'R';
/// The answer of `attach.lua` if the new session starts without data.
pub(in crate::redis) const DATA_LOST: u8 = b'L';
/// The answer of `attach.lua` if another daemon holds the buckets.
pub(in crate::redis) const OWNED_BY_OTHER: u8 = b'H';
/// The answer of `attach.lua` if there is no data to keep, and the daemon is not allowed to start with empty
/// data.
pub(in crate::redis) const NOT_STARTED: u8 = b'N';

/// An answer of `attach.lua`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::redis) struct AttachAnswer {
    /// One of [`DATA_KEPT`], [`DATA_LOST`], [`OWNED_BY_OTHER`] and [`NOT_STARTED`].
    pub kind: u8,
    pub time: Micros,
    pub session: u64,
    pub dataset_id: u64,
    pub start: Micros,
    pub full: bool,
    pub placement: Placement,
    /// The offset of Redis' clock, as an earlier daemon has stored it. `None` if no daemon has done so for
    /// this dataset.
    pub checkpoint: Option<ClockCheckpoint>,
}

pub(in crate::redis) fn decode_attach(answer: Bytes) -> Result<AttachAnswer, CallError> {
    let kind = answer.first().copied().unwrap_or(0);
    let mut reader = AnswerReader(answer.slice(answer.len().min(1)..));
    let time = Micros(reader.number()?);
    let session = u64::try_from(reader.number()?).unwrap_or(0);
    let dataset_id = u64::try_from(reader.number()?).unwrap_or(0);
    let (start, mark, placement) = (Micros(reader.number()?), reader.byte()?, reader.placement()?);
    let checkpoint = reader.0.get(..CHECKPOINT_BYTES).and_then(ClockCheckpoint::decode);
    Ok(AttachAnswer { kind, time, session, dataset_id, start, full: mark == 1, placement, checkpoint })
}
