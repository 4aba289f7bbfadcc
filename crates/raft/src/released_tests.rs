//! Replays the logs that releases wrote, and compares the pool with the snapshots that they took meanwhile.
//! `tests/released/README.md` describes the recordings.

use super::log::LogStore;
use super::save::SavedPool;
use super::snapshot;
use super::types::{SnapshotMeta, leadership};
use lzma_rust2::XzReader;
use openraft::EntryPayload;
use openraft::storage::RaftLogReader as _;
use quorate_pool::{Entry, Pool};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;
use std::ops::Range;
use std::path::Path;

struct LoggedEntry {
    index: u64,
    term: u64,
    entry: Entry,
}

#[tokio::test]
async fn logs_of_0_1_0_give_the_pool_that_it_computed() {
    replay_release("0.1.0", 4, 0..15).await;
}

#[tokio::test]
async fn logs_of_0_2_0_give_the_pool_that_it_computed() {
    replay_release("0.2.0", 5, 15..22).await;
}

#[tokio::test]
async fn logs_of_0_3_0_give_the_pool_that_it_computed() {
    replay_release("0.3.0", 6, 22..34).await;
}

#[tokio::test]
async fn logs_of_0_4_0_give_the_pool_that_it_computed() {
    replay_release("0.4.0", 7, 34..42).await;
}

#[tokio::test]
async fn logs_of_0_5_0_give_the_pool_that_it_computed() {
    replay_release("0.5.0", 8, 42..45).await;
}

#[tokio::test]
async fn logs_of_0_6_0_give_the_pool_that_it_computed() {
    replay_release("0.6.0", 9, 45..51).await;
}

#[tokio::test]
async fn logs_of_0_7_0_give_the_pool_that_it_computed() {
    replay_release("0.7.0", 10, 51..58).await;
}

/// `added` numbers the variants of `WireOp` that the release added for its feature `level`.
async fn replay_release(version: &str, level: u32, added: Range<u8>) {
    let (mut recorded, mut compared) = (BTreeSet::new(), 0);
    let restored = (version >= "0.4.0").then_some("restored");
    let sole = (version >= "0.6.0").then_some("sole");
    for recording in ["busy", "stopped"].into_iter().chain(restored).chain(sole) {
        let name = format!("tests/released/{version}/{recording}.tar.xz");
        let folder = tempfile::tempdir().unwrap();
        let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(&name);
        let archive = XzReader::new(Cursor::new(std::fs::read(archive).unwrap()), false);
        tar::Archive::new(archive).unpack(&folder).expect(&name);
        let (start, pool) = first_pool(&folder.path().join("first-pool"));
        let log = read_log(&folder.path().join("a"), start).await;
        let snapshots = read_snapshots(&folder.path().join("snapshots"));
        replay(&name, pool, &log, &snapshots);
        let ops = log.iter().flat_map(|logged| &logged.entry.ops);
        assert_eq!(ops.clone().find(|op| op.level_to_propose() > level), None, "{name} is of level {level}");
        recorded.extend(ops.map(|op| postcard::to_stdvec(op).unwrap()[0]));
        compared += snapshots.len();
    }
    let missing: Vec<_> = added.filter(|op| !recorded.contains(op)).collect();
    assert!(missing.is_empty(), "the recordings lack the operations {missing:?}");
    assert!(compared > 300, "only {compared} snapshots");
}

/// The index of a log's first entry, and the pool before it. Only a restore leaves such a `snapshot`.
fn first_pool(snapshot: &Path) -> (u64, Pool) {
    if !snapshot.exists() {
        return (0, Pool::default());
    }
    let (meta, pool) = snapshot::decode(&std::fs::read(snapshot).unwrap()).unwrap();
    (meta.last_log_id.unwrap().index + 1, pool)
}

fn replay(name: &str, mut pool: Pool, log: &[LoggedEntry], snapshots: &[SavedPool]) {
    let (mut log, mut index) = (log.iter().peekable(), 0);
    for saved in snapshots {
        let (expected, agreed_at) = (saved.pool(), index);
        // A daemon reads the header's index before the pool, which may be a few entries further.
        while let Some(next) = log.next_if(|next| {
            next.index <= saved.header.applied
                || next.entry.stamp.raft_time <= expected.raft_time() && pool != *expected
        }) {
            index = next.index;
            assert_eq!(pool.apply(next.term, &next.entry).breached, [], "{name}, entry {index}");
        }
        assert!(
            pool == *expected,
            "{name}: the pools agree at entry {agreed_at}, and differ at {index}:\n{}",
            first_difference(expected, &pool)
        );
        assert_eq!(pool.check(), Ok(()), "{name}, entry {index}");
        let mut written = Vec::new();
        snapshot::write_to(&mut written, &SnapshotMeta::default(), &pool).unwrap();
        let (_, read) = snapshot::decode(&written).unwrap();
        assert!(read == pool, "{name}, entry {index}: a snapshot loses\n{}", first_difference(&pool, &read));
    }
}

/// A log that was compacted has its beginning in earlier copies.
async fn read_log(region: &Path, start: u64) -> Vec<LoggedEntry> {
    let mut entries = BTreeMap::new();
    let all =
        std::fs::read_dir(region).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let copies: BTreeSet<_> = all.filter(|name| name.starts_with("earlier-log") || name == "log").collect();
    for copy in copies.iter().map(|name| region.join(name)) {
        let read = LogStore::open(&copy).unwrap().try_get_log_entries(start..u64::MAX).await.unwrap();
        entries.extend(read.into_iter().map(|logged| (logged.log_id.index, logged)));
    }
    let gap = entries.keys().zip(start..).find(|(index, expected)| *index != expected);
    assert_eq!(gap, None, "the log goes on with one index where the other is due");
    let normal = entries.into_values().filter_map(|logged| {
        let EntryPayload::Normal(command) = logged.payload else { return None };
        let (index, term) = (logged.log_id.index, leadership(&logged.log_id.leader_id));
        Some(LoggedEntry { index, term, entry: command.entry().clone() })
    });
    normal.collect()
}

/// In the order of the log.
fn read_snapshots(folder: &Path) -> Vec<SavedPool> {
    let files = std::fs::read_dir(folder).unwrap().map(|file| std::fs::read(file.unwrap().path()).unwrap());
    let mut snapshots: Vec<_> = files.map(|file| SavedPool::read(&file).unwrap()).collect();
    snapshots.sort_by_key(|saved| (saved.header.applied, saved.pool().raft_time()));
    snapshots
}

/// The first line in which two pools print differently, below the lines that it is nested in.
fn first_difference(expected: &Pool, found: &Pool) -> String {
    let (expected, found) = (format!("{expected:#?}"), format!("{found:#?}"));
    let depth = |line: &str| line.len() - line.trim_start().len();
    let mut path: Vec<&str> = Vec::new();
    for (expected, found) in expected.lines().zip(found.lines()) {
        path.retain(|outer| depth(outer) < depth(expected));
        if expected != found {
            return format!("{}\n{expected} <- expected\n{found} <- found", path.join("\n"));
        }
        path.push(expected);
    }
    "something that `Debug` does not print".into()
}
