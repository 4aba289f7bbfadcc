//! The durable Raft log: the `raft-log` crate's write-ahead log behind openraft's traits.
//!
//! Nothing is acknowledged until it is synced. Appends report through openraft's callback, while votes and
//! truncations are synced before the call returns. The commit position is synced in the background.
//! Concurrent syncs are grouped.

mod read_only;
mod record;
mod wal;

pub(super) use record::decode_any;
pub(super) use record::payload_bytes;

use super::disk::Disk;
use super::types::{LogEntry, LogId, TypeConfig, Vote};
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use read_only::ReadOnlyLog;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use wal::{LogWrite, Wal};

/// Encoded bytes after which a batch of entries for a peer is full.
pub(super) const BATCH_BYTES: usize = 1_024 * 1_024;

/// The log of one node. Clones share the log.
#[derive(Clone, Debug)]
pub struct LogStore {
    wal: Arc<Wal>,
}

impl LogStore {
    /// Opens or creates the log in `dir`. Drops a torn final record, which was never acknowledged.
    ///
    /// # Errors
    /// Another process has the log open, it is damaged anywhere but at its end, or a newer release has
    /// written it.
    pub fn open(dir: &Path) -> io::Result<Self> {
        Self::open_on(dir, Arc::default())
    }

    /// Like [`Self::open`], and reports failures to `disk`, which decides whether writes wait for a repair.
    pub(super) fn open_on(dir: &Path, disk: Arc<Disk>) -> io::Result<Self> {
        Ok(Self { wal: Wal::open(dir, disk)? })
    }

    /// Closes the log file that is being written and starts a new one, since a purge deletes only whole
    /// files. Returns an upper bound on the entry indexes in the closed files.
    pub(super) async fn start_new_log_file(&self) -> io::Result<u64> {
        let file = self.wal.open_file()?;
        while self.wal.open_file()? == file {
            self.wal.write_synced(LogWrite::Pad).await?;
        }
        let positions = self.wal.positions();
        Ok(positions.last.max(positions.purged).map_or(0, |last| last.index))
    }

    /// Returns once all earlier writes are on disk.
    pub(super) async fn sync(&self) -> io::Result<()> {
        self.wal.write_synced(LogWrite::Barrier).await
    }

    /// The last purged entry.
    pub fn purged(&self) -> Option<LogId> {
        self.wal.positions().purged
    }
}

/// Reads the log in `dir` without changing it. Returns the last purged entry, and the committed ones after
/// it.
pub(super) fn read_committed(
    dir: &Path,
) -> io::Result<(Option<LogId>, impl Iterator<Item = LogEntry> + use<>)> {
    let ReadOnlyLog { positions, entries, .. } = ReadOnlyLog::open(dir)?;
    let committed = entries.into_values().take_while(move |entry| Some(entry.log_id) <= positions.committed);
    Ok((positions.purged, committed))
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<LogEntry>> {
        let (from, to) = half_open(&range);
        self.wal.read(from, to, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        self.wal.read(start, end, BATCH_BYTES).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.wal.positions().vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let positions = self.wal.positions();
        Ok(LogState {
            last_purged_log_id: positions.purged,
            last_log_id: positions.last.max(positions.purged),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.wal.write_synced(LogWrite::Vote(*vote)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let Some(committed) = committed else { return Ok(()) };
        // Sync the commit index too. After a power cut, the node must not revert to policies older than those
        // it acknowledged, or to a customer's former plan and limits.
        self.wal.write(LogWrite::Commit(committed), || ()).await
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.wal.positions().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.wal
            .write(LogWrite::Append(entries.into_iter().collect()), move || callback.io_completed(Ok(())))
            .await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let next = last_log_id.map_or(0, |id| id.index.saturating_add(1));
        // Sync earlier writes first. Otherwise, reopening the log after a disk failure could not tell
        // truncated entries from those that never reached the disk.
        self.wal.write_synced(LogWrite::Barrier).await?;
        self.wal.write_synced(LogWrite::Truncate(next)).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.wal.write_synced(LogWrite::Purge(log_id)).await
    }
}

/// Converts a range of log indexes to its inclusive start and exclusive end.
pub(super) fn half_open(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(&from) => from,
        Bound::Excluded(&before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(&last) => last.saturating_add(1),
        Bound::Excluded(&to) => to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

#[cfg(test)]
mod tests {
    use super::super::types::{Command, LeaderId};
    use super::record::WalRecord;
    use super::*;
    use crate::error::RaftError;
    use openraft::EntryPayload;
    use openraft::entry::RaftEntry;
    use openraft::storage::RaftLogStorageExt;
    use quorate_pool::{Entry, FEATURE_LEVEL, LegacyOp, Op, SetPolicies};
    use raft_log::codeq;
    use std::path::PathBuf;

    fn log_id(index: u64) -> LogId {
        LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index }
    }

    fn entry(index: u64, ops: usize) -> LogEntry {
        let op = Op::Legacy(LegacyOp::SetPolicies(SetPolicies { expected: Some(index), policies: vec![] }));
        let command = Command::new(Entry { ops: vec![op; ops], ..Entry::default() });
        RaftEntry::new(log_id(index), EntryPayload::Normal(command))
    }

    async fn write_log(dir: &Path, entries: u64) -> PathBuf {
        let mut log = LogStore::open(dir).unwrap();
        let vote = Vote { leader_id: LeaderId { term: 4, node_id: 2 }, committed: true };
        log.save_vote(&vote).await.unwrap();
        log.blocking_append((0..entries).map(|index| entry(index, 50))).await.unwrap();
        drop(log);
        let mut files: Vec<_> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
        files.retain(|path| path.extension().is_some_and(|ext| ext == "wal"));
        files.sort_unstable();
        files.pop().unwrap()
    }

    #[tokio::test]
    async fn acknowledged_writes_survive_reopening() {
        let temp = tempfile::tempdir().unwrap();
        write_log(temp.path(), 20).await;
        let mut log = LogStore::open(temp.path()).unwrap();
        assert_eq!(log.read_vote().await.unwrap().map(|vote| vote.leader_id.term), Some(4));
        let entries = log.try_get_log_entries(3..=5).await.unwrap();
        assert_eq!(entries, [entry(3, 50), entry(4, 50), entry(5, 50)]);
        log.purge(log_id(9)).await.unwrap();
        log.truncate_after(Some(log_id(15))).await.unwrap();
        let state = log.get_log_state().await.unwrap();
        assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(log_id(9)), Some(log_id(15))));
        assert!(LogStore::open(temp.path()).is_err(), "one process at a time");
    }

    #[tokio::test]
    async fn a_torn_tail_is_dropped_but_other_damage_is_an_error() {
        let temp = tempfile::tempdir().unwrap();
        let file = write_log(temp.path(), 20).await;
        let good = std::fs::read(&file).unwrap();
        std::fs::write(&file, &good[..good.len() - 7]).unwrap();
        let mut log = LogStore::open(temp.path()).unwrap();
        assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(log_id(18)));
        log.blocking_append([entry(19, 1)]).await.unwrap();
        drop(log);

        for zeros in [7, 11, 30] {
            let temp = tempfile::tempdir().unwrap();
            let file = write_log(temp.path(), 20).await;
            let mut zeroed = good[..good.len() - zeros].to_vec();
            zeroed.resize(good.len(), 0);
            std::fs::write(&file, &zeroed).unwrap();
            let last = LogStore::open(temp.path()).unwrap().get_log_state().await.unwrap().last_log_id;
            assert!((Some(log_id(17))..=Some(log_id(18))).contains(&last), "{zeros} zeros: {last:?}");
        }

        let mut bad = good.clone();
        bad[good.len() / 2] ^= 1;
        std::fs::write(&file, &bad).unwrap();
        assert_eq!(LogStore::open(temp.path()).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[tokio::test]
    async fn an_entry_of_a_newer_release_is_told_from_damage() {
        let ops = vec![Op::RaiseFeatureLevel(FEATURE_LEVEL + 1)];
        let raise = EntryPayload::Normal(Command::new(Entry { ops, ..Entry::default() }));
        let temp = tempfile::tempdir().unwrap();
        let (dir, file) = (temp.path(), write_log(temp.path(), 3).await);
        let start = std::fs::read(&file).unwrap().len();
        LogStore::open(dir).unwrap().blocking_append([RaftEntry::new(log_id(3), raise)]).await.unwrap();
        let raised = std::fs::read(&file).unwrap();
        let assert_told = |content: &[u8], is_newer: bool| {
            std::fs::write(&file, content).unwrap();
            for error in [LogStore::open(dir).err(), read_committed(dir).err()] {
                let told = RaftError::storage(dir, &error.unwrap()).to_string();
                assert_eq!(
                    (told.contains("is newer"), told.contains("damaged")),
                    (is_newer, !is_newer),
                    "{told}"
                );
            }
            assert_eq!(std::fs::read(&file).unwrap(), content);
        };
        assert_told(&raised, true);

        // The operation's number precedes its level and the checksum.
        let (mut unknown, end) = (raised.clone(), raised.len() - 8);
        unknown[end - 2] = 127;
        assert_told(&unknown, false);
        let checksum = u64::from(crc32fast::hash(&unknown[start..end]));
        unknown[end..].copy_from_slice(&checksum.to_be_bytes());
        assert_told(&unknown, true);
    }

    #[tokio::test]
    async fn a_batch_for_a_peer_is_bounded() {
        let temp = tempfile::tempdir().unwrap();
        let mut log = LogStore::open(temp.path()).unwrap();
        log.blocking_append((0..4).map(|index| entry(index, 200_000))).await.unwrap();
        let size = payload_bytes(&entry(0, 200_000).payload);
        let batch = log.limited_get_log_entries(0, 4).await.unwrap();
        assert_eq!(batch.len(), BATCH_BYTES / size);
        assert!(!batch.is_empty() && batch.len() < 4);
        log.blocking_append([entry(4, 600_000)]).await.unwrap();
        assert_eq!(log.limited_get_log_entries(4, 5).await.unwrap().len(), 1, "the first item always fits");
        assert!(log.limited_get_log_entries(9, 3).await.unwrap().is_empty());
    }

    #[test]
    fn records_of_another_format_are_refused() {
        let decode = |bytes: &[u8]| <WalRecord<u64> as codeq::Decode>::decode(bytes).unwrap_err();
        assert!(decode(&[2, 0, 0, 0, 1, 7]).to_string().contains("format 2"));
        assert!(decode(&[1, 255, 0, 0, 1, 7]).to_string().contains("claims"));
        assert_eq!(decode(&[1, 0, 0, 0, 9, 7]).kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!(decode(&[1, 0, 0, 0, 1, 255]).kind(), io::ErrorKind::InvalidData);
    }
}
