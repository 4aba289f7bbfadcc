//! A write-ahead log that outlasts a failure of its disk.
//!
//! `raft-log` stops writing for good after one error. So every write stays in memory until it is synced.
//! After an error, further writes wait. Once the disk works again, the log is reopened and the unsynced
//! writes are repeated. openraft sees only a slow write, and nothing is acknowledged before it is on disk.

use super::read_only::{LogPositions, ReadOnlyLog, chunk_files, cut_zeroed_tail, diagnose};
use super::record::{SyncCallback, WalRecord, WalTypes, payload_bytes};
use crate::disk::{Disk, RETRY_INTERVAL};
use crate::task;
use crate::types::{LogEntry, LogId, Vote};
use raft_log::api::raft_log_writer::RaftLogWriter;
use raft_log::{RaftLog, chunked_wal};
use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The size of one log file. Purging deletes whole files.
const CHUNK_BYTES: usize = 16 * 1_024 * 1_024;
const CHUNK_RECORDS: usize = 64 * 1_024;
/// The number of filler records that one [`LogWrite::Pad`] writes. Other writes wait meanwhile.
const PAD_RECORDS: usize = 2_048;
/// The size of the entry cache, which serves followers that are up to date.
const CACHE_BYTES: usize = 32 * 1_024 * 1_024;
const CACHE_ENTRIES: usize = 32 * 1_024;
/// How long a sync waits for others to join it.
const GROUP_COMMIT_DELAY: Duration = Duration::from_micros(100);
/// Bytes that may wait for the disk before appending blocks.
const FLUSH_QUEUE_BYTES: usize = 32 * 1_024 * 1_024;
/// The disk must accept a test write of this size before the log is reopened, so that a nearly full one does
/// not flap.
const PROBE_BYTES: usize = 1_024 * 1_024;
/// If a write is not synced after this long, the node stops taking part in Raft until it is.
const STALLED_AFTER: Duration = Duration::from_secs(5);
/// The most unsynced writes: half of `raft-log`'s queue. A full queue would block a thread of the runtime,
/// and with it the admin listener.
const UNSYNCED_MAX: usize = 512;
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A change to the log.
#[derive(Clone, Debug)]
pub(super) enum LogWrite {
    Vote(Vote),
    Append(Vec<LogEntry>),
    Commit(LogId),
    /// Removes the entries from this index on.
    Truncate(u64),
    Purge(LogId),
    /// Changes nothing, and completes after all earlier writes.
    Barrier,
    /// Writes filler records that change nothing. `raft-log` starts a new file only when the open one is
    /// full, so this is the way to force one.
    Pad,
}

impl LogWrite {
    fn apply(&self, log: &mut RaftLog<WalTypes>) -> io::Result<()> {
        match self {
            Self::Vote(vote) => log.save_vote(WalRecord(*vote)).map(drop),
            Self::Append(entries) => {
                let record = |entry: &LogEntry| (WalRecord(entry.log_id), WalRecord(entry.payload.clone()));
                log.append(entries.iter().map(record)).map(drop)
            }
            Self::Commit(id) => log.commit(WalRecord(*id)).map(drop),
            Self::Truncate(from) if positions(log).last.is_some_and(|last| last.index >= *from) => {
                log.truncate(*from).map(drop)
            }
            Self::Purge(id) => log.purge(WalRecord(*id)).map(drop),
            Self::Pad => {
                let committed = positions(log).committed.ok_or(ErrorKind::InvalidInput)?;
                (0..PAD_RECORDS).try_for_each(|_| log.commit(WalRecord(committed)).map(drop))
            }
            Self::Truncate(_) | Self::Barrier => Ok(()),
        }
    }

    /// Applies this write again after the log was reopened, skipping what had already reached the disk.
    fn repeat(mut self, log: &mut RaftLog<WalTypes>) -> io::Result<()> {
        let held = positions(log);
        match &mut self {
            Self::Append(entries) => entries.retain(|entry| Some(entry.log_id) > held.last),
            Self::Commit(id) if Some(*id) <= held.committed => return Ok(()),
            _ => {}
        }
        self.apply(log)
    }
}

struct UnsyncedWrite {
    write: LogWrite,
    since: Instant,
    on_synced: Box<dyn FnOnce() + Send>,
}

impl UnsyncedWrite {
    fn complete(self, disk: &Disk) {
        if let LogWrite::Commit(id) = self.write {
            disk.set_commit_synced(id.index);
        }
        (self.on_synced)();
    }
}

/// The state of the log's files: open, readable only, or closed for a repair.
enum Backend {
    Open(Box<RaftLog<WalTypes>>),
    ReadOnly(ReadOnlyLog),
    /// A repair has closed the files. The reopened log must reach these positions again.
    Closed(LogPositions),
}

impl Backend {
    fn positions(&self) -> LogPositions {
        match self {
            Self::Open(log) => positions(log),
            Self::ReadOnly(log) => log.positions,
            Self::Closed(positions) => *positions,
        }
    }
}

/// The log's files, and the writes that are not in them yet.
pub(super) struct Wal {
    dir: PathBuf,
    backend: Mutex<Backend>,
    /// Oldest first. `raft-log` syncs in this order.
    unsynced: Arc<Mutex<VecDeque<UnsyncedWrite>>>,
    disk: Arc<Disk>,
}

impl std::fmt::Debug for Wal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Wal").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl Wal {
    pub fn open(dir: &Path, disk: Arc<Disk>) -> io::Result<Arc<Self>> {
        fs::create_dir_all(dir)?;
        let may_pass = [ErrorKind::StorageFull, ErrorKind::QuotaExceeded, ErrorKind::ReadOnlyFilesystem];
        let backend = match open_files(dir) {
            Ok(log) => Backend::Open(log),
            Err(error) if disk.retries() && may_pass.contains(&error.kind()) => {
                disk.set_log_error(Some(&error));
                Backend::ReadOnly(ReadOnlyLog::open(dir).map_err(|_| error)?)
            }
            Err(error) => return Err(diagnose(dir, error)),
        };
        disk.set_commit_at_open(backend.positions().committed.map_or(0, |id| id.index));
        let wal =
            Arc::new(Self { dir: dir.to_owned(), backend: backend.into(), unsynced: Arc::default(), disk });
        if wal.disk.retries() {
            task::spawn(supervise(Arc::downgrade(&wal)));
        }
        Ok(wal)
    }

    pub fn positions(&self) -> LogPositions {
        lock(&self.backend).positions()
    }

    /// A number that identifies the log file which is being written.
    pub fn open_file(&self) -> io::Result<u64> {
        match &*lock(&self.backend) {
            Backend::Open(log) => Ok(log.stat().open_chunk.global_start),
            Backend::ReadOnly(_) | Backend::Closed(_) => Err(io::Error::other("the log is not writable")),
        }
    }

    /// Reads the entries in `from..to`, up to a total of `bytes`. The first entry may exceed that limit.
    pub async fn read(&self, from: u64, to: u64, bytes: usize) -> io::Result<Vec<LogEntry>> {
        if from >= to {
            return Ok(Vec::new());
        }
        loop {
            match &*lock(&self.backend) {
                Backend::Open(log) => {
                    let entry = |(WalRecord(log_id), WalRecord(payload))| LogEntry { log_id, payload };
                    return take_bytes(log.read(from, to).map(|record| record.map(entry)), bytes);
                }
                Backend::ReadOnly(log) => {
                    return take_bytes(
                        log.entries.range(from..to).map(|(_, entry)| Ok(entry.clone())),
                        bytes,
                    );
                }
                Backend::Closed(_) => {}
            }
            self.disk.log_writable().await?;
        }
    }

    /// Returns once readers see the write, and calls `on_synced` once it is on disk.
    pub async fn write(&self, write: LogWrite, on_synced: impl FnOnce() + Send + 'static) -> io::Result<()> {
        while self.is_queue_full() && self.disk.retries() {
            tokio::time::sleep(QUEUE_POLL_INTERVAL).await;
        }
        loop {
            if let Backend::Open(log) = &mut *lock(&self.backend)
                && !self.disk.has_log_failed()
            {
                let applied = write.apply(log);
                if applied.as_ref().is_err_and(|error| error.kind() == ErrorKind::InvalidInput) {
                    // The write itself is wrong, so repeating it cannot help.
                    return applied;
                }
                let on_synced = Box::new(on_synced);
                lock(&self.unsynced).push_back(UnsyncedWrite { write, since: Instant::now(), on_synced });
                match applied.and_then(|()| log.flush(true, Some(self.complete_oldest()))) {
                    Ok(()) => return Ok(()),
                    Err(error) => fail(&self.disk, &error),
                }
                break;
            }
            self.disk.log_writable().await?;
        }
        self.disk.log_writable().await
    }

    /// Returns once the write and all earlier ones are on disk.
    pub async fn write_synced(&self, write: LogWrite) -> io::Result<()> {
        let (done, synced) = oneshot::channel();
        // The waiting task may have been cancelled.
        self.write(write, move || _ = done.send(())).await?;
        tokio::select! {
            biased;
            synced = synced => synced.map_err(io::Error::other),
            abandoned = self.disk.wait_for_permanent_log_failure() => abandoned,
        }
    }

    fn is_queue_full(&self) -> bool {
        let bytes = |unsynced: &UnsyncedWrite| match &unsynced.write {
            LogWrite::Append(entries) => entries.iter().map(|entry| payload_bytes(&entry.payload)).sum(),
            _ => 0_usize,
        };
        let unsynced = lock(&self.unsynced);
        unsynced.len() >= UNSYNCED_MAX || unsynced.iter().map(bytes).sum::<usize>() >= FLUSH_QUEUE_BYTES / 2
    }

    /// A callback for the next sync. It completes the oldest unsynced write, or records the disk's error.
    fn complete_oldest(&self) -> SyncCallback {
        let (unsynced, disk) = (Arc::clone(&self.unsynced), Arc::clone(&self.disk));
        SyncCallback::new(move |result| match result {
            Ok(()) => {
                let oldest = lock(&unsynced).pop_front();
                if let Some(write) = oldest {
                    write.complete(&disk);
                }
            }
            Err(error) => fail(&disk, &error),
        })
    }

    /// Reopens the files and repeats the unsynced writes.
    fn repair(&self) -> io::Result<()> {
        let files = chunk_files(&self.dir)?;
        probe(&self.dir.with_extension("tmp"))?;
        let expected = self.positions();
        let failed = std::mem::replace(&mut *lock(&self.backend), Backend::Closed(expected));
        // This ends the writer thread, so no callback runs after it.
        drop(failed);
        files.iter().try_for_each(|file| drop_cached_pages(file))?;
        let mut log = open_files(&self.dir)?;
        let writes: Vec<LogWrite> =
            lock(&self.unsynced).iter().map(|unsynced| unsynced.write.clone()).collect();
        writes.into_iter().try_for_each(|write| write.repeat(&mut log))?;
        log.flush(true, None)?;
        log.wait_worker_idle()?;
        let held = positions(&log);
        if held.vote != expected.vote || held.last < expected.last {
            return Err(io::Error::other(
                "its files have lost data; see docs/operating/recover.md, A region lost its disk",
            ));
        }
        *lock(&self.backend) = Backend::Open(log);
        let synced = std::mem::take(&mut *lock(&self.unsynced));
        synced.into_iter().for_each(|write| write.complete(&self.disk));
        Ok(())
    }
}

/// Repairs the log after a failure and reports stalled writes and deleted files, until the node stops.
async fn supervise(wal: Weak<Wal>) {
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        let Some(wal) = wal.upgrade().filter(|wal| wal.disk.retries()) else { return };
        let disk = Arc::clone(&wal.disk);
        if disk.has_log_failed() {
            let wal = Arc::clone(&wal);
            let repaired = task::blocking(move || wal.repair()).await.flatten();
            disk.set_log_error(repaired.err().as_ref());
        }
        let oldest = lock(&wal.unsynced).front().map(|write| write.since);
        disk.set_stalled(oldest.is_some_and(|since| since.elapsed() > STALLED_AFTER));
        let dir = wal.dir.clone();
        drop(wal);
        let files = task::blocking(move || chunk_files(&dir)).await.flatten();
        disk.set_deleted(files.is_err_and(|error| error.kind() == ErrorKind::NotFound));
    }
}

/// Records the first error. Later ones only say that the writer has stopped.
fn fail(disk: &Disk, error: &io::Error) {
    if !disk.has_log_failed() {
        disk.set_log_error(Some(error));
    }
}

/// Tests whether the disk works, by writing and syncing `PROBE_BYTES` to a temporary file.
fn probe(path: &Path) -> io::Result<()> {
    let mut file = File::create(path)?;
    fs::remove_file(path)?;
    file.write_all(&vec![0xA5; PROBE_BYTES])?;
    file.sync_data()
}

/// Drops a file from the page cache. After a failed sync, Linux may cache pages as clean that are not on the
/// disk. A repair must not trust them.
fn drop_cached_pages(path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    file.sync_data()?;
    #[cfg(target_os = "linux")]
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    Ok(())
}

fn open_files(dir: &Path) -> io::Result<Box<RaftLog<WalTypes>>> {
    let dir = dir.to_str().ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidInput, format!("{} is not valid UTF-8", dir.display()))
    })?;
    let config = raft_log::Config {
        wal: chunked_wal::Config {
            dir: dir.to_owned(),
            read_buffer_size: Some(1_024 * 1_024),
            chunk_max_records: Some(CHUNK_RECORDS),
            chunk_max_size: Some(CHUNK_BYTES),
            truncate_incomplete_record: Some(true),
            flush_batch_wait: Some(GROUP_COMMIT_DELAY),
            flush_batch_max_items: None,
            flush_queue_max_bytes: Some(FLUSH_QUEUE_BYTES),
        },
        log_cache_max_items: Some(CACHE_ENTRIES),
        log_cache_capacity: Some(CACHE_BYTES),
    };
    let config = Arc::new(config);
    match RaftLog::open(Arc::clone(&config)) {
        Err(error) if error.kind() == ErrorKind::InvalidData && cut_zeroed_tail(Path::new(dir))? => {
            RaftLog::open(config)
        }
        opened => opened,
    }
    .map(Box::new)
}

fn positions(log: &RaftLog<WalTypes>) -> LogPositions {
    let state = log.log_state();
    let [purged, committed, last] =
        [state.purged(), state.committed(), state.last()].map(|id| id.map(|id| id.0));
    LogPositions { vote: state.vote().map(|vote| vote.0), purged, committed, last }
}

fn take_bytes(all: impl Iterator<Item = io::Result<LogEntry>>, mut left: usize) -> io::Result<Vec<LogEntry>> {
    let mut entries = Vec::new();
    for entry in all {
        let entry = entry?;
        let size = payload_bytes(&entry.payload);
        if size > left && !entries.is_empty() {
            break;
        }
        left = left.saturating_sub(size);
        entries.push(entry);
    }
    Ok(entries)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LeaderId;
    use openraft::EntryPayload;
    use std::sync::atomic::{AtomicUsize, Ordering};

    fn id(index: u64) -> LogId {
        LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index }
    }

    fn append(indexes: std::ops::Range<u64>) -> LogWrite {
        LogWrite::Append(
            indexes.map(|index| LogEntry { log_id: id(index), payload: EntryPayload::Blank }).collect(),
        )
    }

    /// Opens a log with three entries, makes `writes`, then keeps only `kept` bytes of them on disk.
    async fn torn(dir: &Path, writes: &[LogWrite], kept: i64) -> Arc<Wal> {
        let wal = Wal::open(dir, Arc::default()).unwrap();
        wal.write_synced(append(0..3)).await.unwrap();
        let file = File::options().write(true).open(&chunk_files(dir).unwrap()[0]).unwrap();
        let before = file.metadata().unwrap().len();
        for write in writes {
            wal.write_synced(write.clone()).await.unwrap();
        }
        file.set_len(before.saturating_add_signed(kept).min(file.metadata().unwrap().len())).unwrap();
        wal
    }

    #[tokio::test]
    async fn a_repair_completes_writes_that_were_torn_anywhere() {
        let vote = LogWrite::Vote(Vote { leader_id: LeaderId { term: 2, node_id: 3 }, committed: false });
        let commit = |index| LogWrite::Commit(id(index));
        let cases = [
            (vec![append(3..5), commit(3), append(5..6), commit(4), vote], 160),
            (vec![append(3..5), commit(4), LogWrite::Purge(id(3))], 110),
            (vec![LogWrite::Truncate(2)], 30),
        ];
        for (writes, bytes) in cases {
            for kept in (0..bytes).step_by(13) {
                let temp = tempfile::tempdir().unwrap();
                let dir = temp.path().join("log");
                let wal = torn(&dir, &writes, kept).await;
                let expected = (wal.positions(), wal.read(0, 9, usize::MAX).await.unwrap());
                let completed = Arc::new(AtomicUsize::new(0));
                for write in writes.iter().cloned() {
                    let completed = Arc::clone(&completed);
                    let on_synced = Box::new(move || _ = completed.fetch_add(1, Ordering::Relaxed));
                    lock(&wal.unsynced).push_back(UnsyncedWrite { write, since: Instant::now(), on_synced });
                }
                wal.repair().unwrap();
                assert_eq!(completed.load(Ordering::Relaxed), writes.len());
                assert!(ReadOnlyLog::open(&dir).is_err(), "the repaired log is locked");
                drop(wal);
                let stored = ReadOnlyLog::open(&dir).unwrap();
                assert_eq!((stored.positions, stored.entries.into_values().collect()), expected, "{kept}");
            }
        }
    }

    #[tokio::test]
    async fn a_repair_refuses_files_that_lost_synced_entries() {
        let temp = tempfile::tempdir().unwrap();
        let wal = torn(&temp.path().join("log"), &[], -1).await;
        for _ in 0..2 {
            assert!(wal.repair().unwrap_err().to_string().contains("lost data"));
        }
    }
}
