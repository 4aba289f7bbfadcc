//! Fuzz targets for peer messages, log records and snapshots. `src/fuzz.rs` calls them.

use super::log;
use super::network::frames::Frames;
use super::network::wire;
use super::snapshot;
use super::types::{AppendReply, AppendRequest, TypeConfig};
use bytes::Bytes;
use openraft::EntryPayload;
use openraft::raft::{SnapshotResponse, TransferLeaderRequest};
use quorate_pool::{Entry, Op, Pool, Stamp};
use quorate_quota::amount::Micros;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::convert::Infallible;
use std::sync::LazyLock;

/// Decodes a peer message and applies its operations to a pool. The first byte selects the message type.
pub fn peer(data: &[u8]) {
    let Some((kind, body)) = data.split_first() else { return };
    match kind % 14 {
        0 => drop(round_trip::<wire::Hello>(body)),
        1 => drop(round_trip::<wire::HelloReply>(body)),
        2 => drop(round_trip::<wire::MembershipRequest>(body)),
        3 => drop(round_trip::<wire::MembershipReply>(body)),
        4 => drop(round_trip::<wire::MemberChange>(body)),
        5 => drop(round_trip::<wire::MemberReply>(body)),
        6 => drop(round_trip::<wire::VoteCall>(body)),
        7 => drop(round_trip::<wire::VoteReply>(body)),
        8 => drop(round_trip::<AppendReply>(body)),
        9 => drop(round_trip::<wire::SnapshotHead>(body)),
        10 => drop(round_trip::<SnapshotResponse<TypeConfig>>(body)),
        11 => drop(round_trip::<TransferLeaderRequest<TypeConfig>>(body)),
        12 => {
            if let Some(propose) = round_trip::<wire::Propose>(body) {
                apply(vec![propose.ops]);
            }
        }
        _ => frames(body),
    }
}

/// Decodes a leader's append stream and applies its entries.
fn frames(body: &[u8]) {
    let chunks: Vec<Result<Bytes, Infallible>> =
        body.chunks(7).map(|chunk| Ok(Bytes::copy_from_slice(chunk))).collect();
    let mut frames = Frames::new(futures::stream::iter(chunks), wire::APPEND_BYTES_MAX);
    while let Some(Ok(frame)) = futures::executor::block_on(frames.next()) {
        let Some(append) = round_trip::<AppendRequest>(&frame) else { return };
        let commands = append.entries.into_iter().filter_map(|entry| match entry.payload {
            EntryPayload::Normal(command) => Some(command.entry().ops.clone()),
            _ => None,
        });
        apply(commands.collect());
    }
}

/// Decodes a record of the log on disk.
pub fn log(data: &[u8]) {
    log::decode_any(data);
    if let Ok(entries) = postcard::from_bytes::<Vec<Entry>>(data) {
        apply(entries.into_iter().map(|entry| entry.ops).collect());
    }
}

/// Decodes a snapshot. Appends a valid checksum first, or hardly any input would reach the decoder.
pub fn snapshot(data: &[u8]) {
    let content = [data, &crc32fast::hash(data).to_be_bytes()].concat();
    if let Ok((_, mut pool)) = snapshot::decode(&content) {
        let raft_time = pool.raft_time();
        pool.apply(pool.term(), &Entry { stamp: Stamp { term: pool.term(), raft_time }, ops: vec![] });
        let _ = pool.check();
    }
}

/// Decodes `body` and asserts that its encoding is stable across another round trip.
fn round_trip<T: Serialize + DeserializeOwned>(body: &[u8]) -> Option<T> {
    let value: T = wire::decode(body).ok()?;
    let written = wire::encode(&value).unwrap_or_default();
    let read: Option<T> = wire::decode(&written).ok();
    let rewritten = read.as_ref().and_then(|read| wire::encode(read).ok());
    assert_eq!(rewritten.as_ref(), Some(&written));
    read
}

/// Applies untrusted operations to a pool with three regions and the example policies. The pool must pass its
/// consistency check whatever a malicious or broken peer proposes.
fn apply(batches: Vec<Vec<Op>>) {
    static FOUNDED: LazyLock<Pool> = LazyLock::new(|| {
        let text = include_str!("../../../config/policies.yaml");
        let policies =
            quorate_config::policies::parse("policies.yaml".as_ref(), text, None).unwrap_or_default();
        let mut pool = Pool::default();
        let regions = vec!["ap-south".into(), "eu-west".into(), "us-east".into()];
        let entry = Entry {
            stamp: Stamp { term: 1, raft_time: Micros(1) },
            ops: vec![Op::Found { regions, witnesses: Vec::new(), policies }],
        };
        pool.apply(1, &entry);
        pool
    });
    let mut pool = FOUNDED.clone();
    for (n, ops) in (1..).zip(batches) {
        let raft_time = pool.raft_time() + Micros::millis(500 * n);
        pool.apply(1, &Entry { stamp: Stamp { term: 1, raft_time }, ops });
        assert_eq!(pool.check(), Ok(()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fixture_pool_and_a_valid_message_pass() {
        apply(vec![vec![]]);
        let body = wire::encode(&wire::Hello { voters_digest: 7 }).unwrap();
        assert!(round_trip::<wire::Hello>(&body).is_some());
    }
}
