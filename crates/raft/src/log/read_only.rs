//! Reads the log without writing, so that a daemon can start on a full or read-only disk.

use super::record::{WalTypes, is_intact_entry};
use crate::error::NewerData;
use crate::types::{LogEntry, LogId, Vote};
use raft_log::codeq::Decode as _;
use raft_log::{RaftLogAction, RaftLogRecord, WALRecord};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

/// A log's vote, and the ids of its last purged, committed and appended entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LogPositions {
    pub vote: Option<Vote>,
    pub purged: Option<LogId>,
    pub committed: Option<LogId>,
    pub last: Option<LogId>,
}

/// A log's content, in memory.
#[derive(Debug)]
pub(super) struct ReadOnlyLog {
    pub positions: LogPositions,
    pub entries: BTreeMap<u64, LogEntry>,
    _lock: File,
}

impl ReadOnlyLog {
    /// Reads the log up to its first incomplete record. Takes the same lock as `raft-log`.
    pub fn open(dir: &Path) -> io::Result<Self> {
        let lock = File::open(dir.join("LOCK"))?;
        lock.try_lock()?;
        let mut log = Self { positions: LogPositions::default(), entries: BTreeMap::new(), _lock: lock };
        let mut is_torn = false;
        for path in chunk_files(dir)? {
            let mut reader = BufReader::new(File::open(path)?);
            while !io::BufRead::fill_buf(&mut reader)?.is_empty() {
                match RaftLogRecord::<WalTypes>::decode(&mut reader) {
                    Ok(_) if is_torn => return Err(io::ErrorKind::InvalidData.into()),
                    Ok(record) => log.apply(record),
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => is_torn = true,
                    Err(error) => return Err(diagnose(dir, error)),
                }
            }
        }
        Ok(log)
    }

    fn apply(&mut self, record: RaftLogRecord<WalTypes>) {
        let positions = &mut self.positions;
        match record {
            WALRecord::Checkpoint(state) => {
                positions.vote = state.vote().map(|vote| vote.0);
                [positions.purged, positions.committed, positions.last] =
                    [state.purged(), state.committed(), state.last()].map(|id| id.map(|id| id.0));
            }
            WALRecord::Action(RaftLogAction::SaveVote(vote)) => positions.vote = Some(vote.0),
            WALRecord::Action(RaftLogAction::Commit(id)) => positions.committed = Some(id.0),
            WALRecord::Action(RaftLogAction::Append(id, payload)) => {
                positions.last = Some(id.0);
                self.entries.insert(id.0.index, LogEntry { log_id: id.0, payload: payload.0 });
            }
            WALRecord::Action(RaftLogAction::TruncateAfter(kept)) => {
                let kept = kept.map(|id| id.0);
                positions.last = positions.last.min(kept);
                self.entries.retain(|index, _| kept.is_some_and(|kept| *index <= kept.index));
            }
            WALRecord::Action(RaftLogAction::PurgeUpto(id)) => {
                positions.purged = positions.purged.max(Some(id.0));
                positions.last = positions.last.max(Some(id.0));
                self.entries.retain(|index, _| *index > id.0.index);
            }
        }
    }
}

/// Decodes the first record, and returns the number of bytes after it.
fn decode(mut bytes: &[u8]) -> io::Result<usize> {
    RaftLogRecord::<WalTypes>::decode(&mut bytes).map(|_| bytes.len())
}

/// The offset of the first record that cannot be read.
fn readable_bytes(content: &[u8]) -> usize {
    let mut whole = 0;
    while let Ok(rest) = decode(&content[whole..]) {
        whole = content.len() - rest;
    }
    whole
}

/// Rewords an `error` from reading the log in `dir`, to say whether damage or a newer release is the cause.
pub(super) fn diagnose(dir: &Path, error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::InvalidData {
        return error;
    }
    let mut contents = chunk_files(dir).into_iter().flatten().filter_map(|path| std::fs::read(path).ok());
    match contents.any(|content| is_intact_entry(&content[readable_bytes(&content)..])) {
        true => io::Error::other(NewerData),
        false => io::Error::new(error.kind(), format!("the log is damaged: {error}")),
    }
}

/// Cuts off the newest file's last record if only zeros complete it. A file system may record a file's length
/// before its content, so such a record was never synced. Returns whether there was one.
pub(super) fn cut_zeroed_tail(dir: &Path) -> io::Result<bool> {
    let Some(path) = chunk_files(dir)?.pop() else { return Ok(false) };
    let content = std::fs::read(&path)?;
    let whole = readable_bytes(&content);
    let written = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1).max(whole);
    let is_short =
        decode(&content[whole..written]).is_err_and(|error| error.kind() == io::ErrorKind::UnexpectedEof);
    if !is_short || written == content.len() {
        return Ok(false);
    }
    quorate_logging::warn!(file = %path.display(), "the log ends in a record that was not completely written; it is dropped");
    let file = File::options().write(true).open(path)?;
    file.set_len(u64::try_from(whole).map_err(io::Error::other)?)?;
    file.sync_all().map(|()| true)
}

/// The log's files, oldest first. Fails if there are none.
pub(super) fn chunk_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    paths.sort_unstable();
    if paths.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "its files are missing"));
    }
    Ok(paths)
}
