//! A simulated disk for the log. Writes are readable at once, but only synced writes are sure to survive a
//! crash.

use super::host::current_host;
use crate::disk::Disk;
use crate::log::{BATCH_BYTES, half_open, payload_bytes};
use crate::task;
use crate::types::{LogEntry, LogId, TypeConfig, Vote};
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{mpsc, oneshot};

/// A simulated disk. Clones share its contents.
#[derive(Clone, Debug, Default)]
pub struct SimDisk(Arc<Mutex<DiskState>>);

#[derive(Debug, Default)]
struct DiskState {
    /// The contents that a running process sees.
    written: Contents,
    /// The contents that survive any crash.
    durable: Contents,
    /// The writes that `durable` lacks, oldest first.
    unsynced: VecDeque<Write>,
    /// The number of durable writes.
    synced: u64,
}

#[derive(Clone, Debug, Default)]
struct Contents {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    entries: BTreeMap<u64, LogEntry>,
}

#[derive(Clone, Debug)]
enum Write {
    Vote(Vote),
    Committed(LogId),
    Entry(LogEntry),
    /// Deletes the entries from this index on.
    Truncate(u64),
    /// Deletes the entries up to and including this one.
    Purge(LogId),
}

impl Contents {
    fn commit_index(&self) -> u64 {
        self.committed.map_or(0, |id| id.index)
    }

    fn apply(&mut self, write: Write) {
        match write {
            Write::Vote(vote) => self.vote = Some(vote),
            Write::Committed(log_id) => self.committed = Some(log_id),
            Write::Entry(entry) => drop(self.entries.insert(entry.log_id.index, entry)),
            Write::Truncate(from) => drop(self.entries.split_off(&from)),
            Write::Purge(log_id) => {
                self.purged = self.purged.max(Some(log_id));
                self.entries = self.entries.split_off(&log_id.index.saturating_add(1));
            }
        }
    }
}

impl SimDisk {
    /// Simulates a crash and returns the number of lost writes. `kept` receives the number of unsynced writes
    /// and chooses how many of the oldest survive.
    pub fn crash(&self, kept: impl FnOnce(usize) -> usize) -> usize {
        let mut state = self.lock();
        let kept = kept(state.unsynced.len()).min(state.unsynced.len());
        state.sync(kept);
        state.written = state.durable.clone();
        let lost = state.unsynced.len();
        state.unsynced.clear();
        lost
    }

    /// Erases the disk.
    pub fn wipe(&self) {
        *self.lock() = DiskState::default();
    }

    /// Opens the simulated log, and keeps `watched` informed of the commit index that is synced. The calling
    /// task must run on the disk's simulated host.
    pub(super) fn open(&self, watched: Arc<Disk>) -> DiskLog {
        let (syncs, waiting) = mpsc::unbounded_channel();
        watched.set_commit_at_open(self.lock().written.commit_index());
        task::spawn(sync(self.clone(), waiting, watched));
        DiskLog { disk: self.clone(), syncs }
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl DiskState {
    fn write(&mut self, write: Write) {
        self.written.apply(write.clone());
        self.unsynced.push_back(write);
    }

    fn sync(&mut self, writes: usize) {
        for write in self.unsynced.drain(..writes) {
            self.durable.apply(write);
            self.synced = self.synced.saturating_add(1);
        }
    }

    /// The number of writes so far, synced or not.
    fn writes(&self) -> u64 {
        self.synced.saturating_add(self.unsynced.len().try_into().unwrap_or(u64::MAX))
    }
}

/// A request to sync the disk: how many writes must then be durable, and whom to notify.
type SyncRequest = (u64, Waiter);

enum Waiter {
    Nobody,
    Raft(IOFlushed<TypeConfig>),
    Task(oneshot::Sender<()>),
}

/// Runs one sync at a time. Requests that arrive during a sync share the next one.
async fn sync(disk: SimDisk, mut waiting: mpsc::UnboundedReceiver<SyncRequest>, watched: Arc<Disk>) {
    while let Some(first) = waiting.recv().await {
        let mut group = vec![first];
        while let Ok(next) = waiting.try_recv() {
            group.push(next);
        }
        if let Some(host) = current_host() {
            tokio::time::sleep(host.sync_latency()).await;
        }
        for (writes, waiter) in group {
            {
                let mut state = disk.lock();
                let due = writes.saturating_sub(state.synced);
                state.sync(due.try_into().unwrap_or(usize::MAX));
                watched.set_commit_synced(state.durable.commit_index());
            }
            match waiter {
                Waiter::Nobody => (),
                Waiter::Raft(callback) => callback.io_completed(Ok(())),
                // The waiting task may have been cancelled.
                Waiter::Task(done) => drop(done.send(())),
            }
        }
    }
}

/// A node's open log, valid for the lifetime of one process.
#[derive(Clone, Debug)]
pub struct DiskLog {
    disk: SimDisk,
    syncs: mpsc::UnboundedSender<SyncRequest>,
}

impl Debug for Waiter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Nobody => "nobody",
            Self::Raft(_) => "openraft",
            Self::Task(_) => "a task",
        })
    }
}

impl DiskLog {
    /// The last purged entry.
    pub fn purged(&self) -> Option<LogId> {
        self.disk.lock().written.purged
    }

    fn write(&self, writes: impl IntoIterator<Item = Write>, waiter: Waiter) -> io::Result<()> {
        let mut state = self.disk.lock();
        writes.into_iter().for_each(|write| state.write(write));
        let sync = (state.writes(), waiter);
        self.syncs.send(sync).map_err(|_| io::Error::other("the disk is gone"))
    }

    async fn write_synced(&self, write: Write) -> io::Result<()> {
        let (done, synced) = oneshot::channel();
        self.write([write], Waiter::Task(done))?;
        synced.await.map_err(|_| io::Error::other("the disk is gone"))
    }

    fn read(&self, from: u64, to: u64, bytes: usize) -> Vec<LogEntry> {
        if from >= to {
            return Vec::new();
        }
        let mut left = bytes;
        let mut entries = Vec::new();
        for entry in self.disk.lock().written.entries.range(from..to).map(|(_, entry)| entry) {
            let size = payload_bytes(&entry.payload);
            if size > left && !entries.is_empty() {
                break;
            }
            left = left.saturating_sub(size);
            entries.push(entry.clone());
        }
        entries
    }
}

impl RaftLogReader<TypeConfig> for DiskLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<LogEntry>> {
        let (from, to) = half_open(&range);
        Ok(self.read(from, to, usize::MAX))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        Ok(self.read(start, end, BATCH_BYTES))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.disk.lock().written.vote)
    }
}

impl RaftLogStorage<TypeConfig> for DiskLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let state = self.disk.lock();
        let Contents { purged, entries, .. } = &state.written;
        let last = entries.last_key_value().map(|(_, entry)| entry.log_id);
        Ok(LogState { last_purged_log_id: *purged, last_log_id: last.max(*purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.write_synced(Write::Vote(*vote)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.write(committed.map(Write::Committed), Waiter::Nobody)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.disk.lock().written.committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.write(entries.into_iter().map(Write::Entry), Waiter::Raft(callback))
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let next = last_log_id.map_or(0, |id| id.index.saturating_add(1));
        self.write_synced(Write::Truncate(next)).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.write_synced(Write::Purge(log_id)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observer::NoObserver;
    use crate::snapshot::SnapshotDir;
    use crate::state_machine::StateMachine;
    use crate::types::{Command, LeaderId};
    use openraft::entry::RaftEntry;
    use openraft::storage::RaftLogStorageExt;
    use openraft::testing::log::{StoreBuilder, Suite};
    use openraft::{EntryPayload, StorageError};
    use quorate_pool::Entry;
    use tempfile::TempDir;

    struct Stores;

    impl StoreBuilder<TypeConfig, DiskLog, StateMachine, TempDir> for Stores {
        async fn build(&self) -> Result<(TempDir, DiskLog, StateMachine), StorageError<TypeConfig>> {
            let temp = tempfile::tempdir().unwrap();
            let snapshots = SnapshotDir::open(temp.path().join("snapshots")).unwrap();
            let machine = StateMachine::open(1, snapshots, None, Arc::new(NoObserver)).unwrap();
            Ok((temp, SimDisk::default().open(Arc::default()), machine))
        }
    }

    #[tokio::test]
    async fn openrafts_own_suite_passes() {
        Suite::test_all(Stores).await.unwrap();
    }

    fn entry(index: u64) -> LogEntry {
        let log_id = LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index };
        RaftEntry::new(log_id, EntryPayload::Normal(Command::new(Entry::default())))
    }

    async fn last(log: &mut DiskLog) -> Option<u64> {
        log.get_log_state().await.unwrap().last_log_id.map(|id| id.index)
    }

    #[tokio::test]
    async fn a_crash_loses_only_unsynced_writes() {
        let disk = SimDisk::default();
        let mut log = disk.open(Arc::default());
        log.blocking_append((1..=5).map(entry)).await.unwrap();
        log.truncate_after(Some(entry(4).log_id)).await.unwrap();
        log.purge(entry(1).log_id).await.unwrap();
        let vote = Vote { leader_id: LeaderId { term: 3, node_id: 1 }, committed: true };
        log.save_vote(&vote).await.unwrap();
        log.write((5..=9).map(|n| Write::Entry(entry(n))), Waiter::Nobody).unwrap();
        assert_eq!(last(&mut log).await, Some(9), "unsynced writes are readable");
        assert_eq!(disk.crash(|unsynced| unsynced - 3), 3);
        let mut log = disk.open(Arc::default());
        assert_eq!(last(&mut log).await, Some(6));
        assert_eq!(log.try_get_log_entries(..).await.unwrap(), (2..=6).map(entry).collect::<Vec<_>>());
        assert_eq!((log.purged(), log.read_vote().await.unwrap()), (Some(entry(1).log_id), Some(vote)));
        log.blocking_append([entry(7)]).await.unwrap();
        assert_eq!(disk.crash(|_| 0), 0, "acknowledged writes are durable");
        assert_eq!(last(&mut disk.open(Arc::default())).await, Some(7));
        disk.wipe();
        assert_eq!(last(&mut disk.open(Arc::default())).await, None);
    }
}
