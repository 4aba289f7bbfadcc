//! The write-ahead journal of the quota accounts: a file of fixed-size records. An *account* records how many
//! tokens of one quota bucket the region has released (*opened*) to the store.
//!
//! A completed write survives a crash of the process. Only a crash of the machine loses unsynced records.
//! Records may repeat and come in any order: an account's amounts only grow, so a bucket's largest record
//! wins. Compaction drops superseded records, at each start and while the daemon runs.

use super::account::Account;
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

const RECORD_BYTES: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JournalRecord {
    /// A daemon began writing, under this kernel boot id (0 if unknown).
    Began(u128),
    Account(BucketId, Account),
    /// The accounts are complete for quota windows that began after this cluster time.
    CompleteSince(Micros),
    /// The daemon shut down cleanly, and all earlier records are on disk.
    Ended,
}

impl JournalRecord {
    pub(super) fn encode(&self) -> [u8; RECORD_BYTES] {
        let (kind, id, numbers) = match self {
            Self::Began(boot) => (1_u32, boot.to_le_bytes(), [0; 5]),
            Self::Account(id, a) => {
                let dataset_id = i64::from_le_bytes(a.dataset_id.to_le_bytes());
                let numbers = [a.opened.0, a.lost.0, dataset_id, a.expires_at.0, a.supplement.0];
                (if a.is_unverified { 5 } else { 2 }, id.0, numbers)
            }
            Self::CompleteSince(time) => (3, [0; 16], [time.0, 0, 0, 0, 0]),
            Self::Ended => (4, [0; 16], [0; 5]),
        };
        let mut body = [0; RECORD_BYTES - 4];
        let numbers = numbers.iter().flat_map(|number| number.to_le_bytes());
        let all = kind.to_le_bytes().into_iter().chain(id).chain(numbers);
        body.iter_mut().zip(all).for_each(|(to, from)| *to = from);
        let mut record = [0; RECORD_BYTES];
        let checksum = crc32fast::hash(&body).to_le_bytes();
        record.iter_mut().zip(checksum.into_iter().chain(body)).for_each(|(to, from)| *to = from);
        record
    }

    /// Returns `None` for a damaged record.
    fn decode(record: &[u8]) -> Option<Self> {
        let (checksum, body) = record.split_first_chunk::<4>()?;
        if crc32fast::hash(body) != u32::from_le_bytes(*checksum) {
            return None;
        }
        let (kind, rest) = body.split_first_chunk::<4>()?;
        let (id, rest) = rest.split_first_chunk::<16>()?;
        let mut numbers = rest.chunks_exact(8).filter_map(|n| Some(i64::from_le_bytes(n.try_into().ok()?)));
        let mut next = || numbers.next();
        Some(match u32::from_le_bytes(*kind) {
            1 => Self::Began(u128::from_le_bytes(*id)),
            kind @ (2 | 5) => {
                let (opened, lost) = (Tokens(next()?), Tokens(next()?));
                let dataset_id = u64::from_le_bytes(next()?.to_le_bytes());
                let (expires_at, supplement, is_unverified) = (Micros(next()?), Tokens(next()?), kind == 5);
                let account = Account {
                    opened,
                    lost,
                    supplement,
                    dataset_id,
                    expires_at,
                    is_unverified,
                    ..Account::default()
                };
                Self::Account(BucketId(*id), account)
            }
            3 => Self::CompleteSince(Micros(next()?)),
            4 => Self::Ended,
            _ => return None,
        })
    }
}

/// The state recovered from the journal at startup.
#[derive(Debug, Default)]
pub(super) struct RecoveredAccounts {
    pub(super) accounts: Vec<(BucketId, Account)>,
    /// The accounts are complete for windows that began after this cluster time. `None` means since this
    /// daemon started.
    pub(super) complete_since: Option<Micros>,
}

/// Replays a journal.
///
/// # Errors
/// If the file exists but cannot be read.
pub(super) fn read(path: &Path) -> io::Result<RecoveredAccounts> {
    let mut bytes = Vec::new();
    match File::open(path) {
        Ok(mut file) => file.read_to_end(&mut bytes)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(RecoveredAccounts::default()),
        Err(error) => return Err(error),
    };
    let mut recovered = RecoveredAccounts::default();
    let (mut boot, mut ended, mut damaged) = (0, false, false);
    let mut accounts: HashMap<BucketId, Account> = HashMap::new();
    for record in bytes.chunks(RECORD_BYTES) {
        // A short last record is no damage: its write never completed, so nothing relied on it.
        let Some(record) = JournalRecord::decode(record) else {
            damaged |= record.len() == RECORD_BYTES;
            continue;
        };
        ended = record == JournalRecord::Ended;
        match record {
            JournalRecord::Began(boot_id) => boot = boot_id,
            JournalRecord::Account(id, new) => {
                let old = accounts.entry(id).or_insert(new);
                if (new.opened, new.lost, new.supplement) >= (old.opened, old.lost, old.supplement) {
                    *old = new;
                }
            }
            JournalRecord::CompleteSince(time) => recovered.complete_since = Some(time),
            JournalRecord::Ended => {}
        }
    }
    if damaged {
        quorate_logging::warn!(path = %path.display(), "the accounts of quotas are damaged: if Redis loses its data, a quota without an account counts as spent");
    }
    let is_complete = !damaged && (ended || boot != 0 && Some(boot) == clock::boot_id());
    if !is_complete {
        // The missing records may concern any bucket.
        recovered.complete_since = None;
        accounts.values_mut().for_each(|account| account.is_unverified = true);
    }
    recovered.accounts = accounts.into_iter().collect();
    Ok(recovered)
}

/// A journal that is open for writing.
pub(super) struct AccountJournal {
    path: PathBuf,
    state: Mutex<JournalState>,
}

#[derive(Default)]
struct JournalState {
    /// `None` after a write error. The file is then removed, so that the next daemon does not trust stale
    /// records.
    file: Option<File>,
    /// The file can be neither written nor removed, so no more of any quota may be opened.
    is_stuck: bool,
    records: usize,
    is_dirty: bool,
    /// The compacted copy of the file that is being written, and its record count. It also receives every new
    /// record.
    copy: Option<(File, usize)>,
    is_closed: bool,
}

impl AccountJournal {
    /// Creates a journal without a file. The first compaction writes the file: see [`Self::begin_copy`].
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, state: Mutex::default() }
    }

    /// Appends a record. Returns `false` if a journal file remains on disk that lacks the record. The caller
    /// must then not release the record's tokens to the store.
    pub(super) fn write(&self, record: &JournalRecord) -> bool {
        let (mut state, bytes) = (self.state(), record.encode());
        append(&mut state.copy, &bytes, 1);
        let Some(file) = &mut state.file else { return !state.is_stuck };
        if let Err(error) = file.write_all(&bytes) {
            self.abandon(&mut state, &error);
            return !state.is_stuck;
        }
        state.records += 1;
        state.is_dirty = true;
        true
    }

    /// The number of records, or `None` without a file.
    pub(super) fn records(&self) -> Option<usize> {
        let state = self.state();
        state.file.is_some().then_some(state.records)
    }

    /// Starts a compacted copy of the journal, next to its file. `first` supplies the copy's first record,
    /// under the lock. Continue with [`Self::copy`] and [`Self::end_copy`].
    pub(super) fn begin_copy(&self, first: impl FnOnce() -> Option<JournalRecord>) -> io::Result<()> {
        let mut file = File::create(self.copy_path())?;
        file.write_all(&JournalRecord::Began(clock::boot_id().unwrap_or(0)).encode())?;
        let mut state = self.state();
        state.copy = Some((file, 1));
        if let Some(first) = first() {
            append(&mut state.copy, &first.encode(), 1);
        }
        Ok(())
    }

    pub(super) fn copy(&self, records: impl Iterator<Item = JournalRecord>) {
        let bytes: Vec<[u8; RECORD_BYTES]> = records.map(|record| record.encode()).collect();
        append(&mut self.state().copy, bytes.as_flattened(), bytes.len());
    }

    /// Durably replaces the journal file with its compacted copy.
    pub(super) fn end_copy(&self) -> io::Result<()> {
        let failed = || io::Error::other("it could not be written whole");
        let file = self.state().copy.as_ref().ok_or_else(failed)?.0.try_clone()?;
        // Sync without the lock, so that requests continue.
        file.sync_all()?;
        let mut state = self.state();
        let (file, records) = state.copy.take().ok_or_else(failed)?;
        fs::rename(self.copy_path(), &self.path)?;
        (state.file, state.records, state.is_stuck) = (Some(file), records, false);
        drop(state);
        quorate_os::durable::sync_folder_of(&self.path)
    }

    /// Flushes all written records to disk.
    pub(super) fn sync(&self) {
        let file = {
            let mut state = self.state();
            let is_dirty = std::mem::take(&mut state.is_dirty);
            state.file.as_ref().filter(|_| is_dirty).and_then(|file| file.try_clone().ok())
        };
        if let Some(Err(error)) = file.map(|file| file.sync_data()) {
            self.abandon(&mut self.state(), &error);
        }
    }

    /// Records a clean shutdown and syncs.
    pub(super) fn close(&self) {
        self.write(&JournalRecord::Ended);
        self.sync();
        self.state().is_closed = true;
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state().is_closed
    }

    /// Removes the journal file after a write error. A stale file would understate how many tokens are
    /// opened.
    fn abandon(&self, state: &mut JournalState, error: &io::Error) {
        state.file = None;
        let removed = fs::remove_file(&self.path);
        state.is_stuck = removed.is_err_and(|error| error.kind() != io::ErrorKind::NotFound);
        let path = self.path.display();
        if state.is_stuck {
            quorate_logging::error!(%path, %error, "the accounts of quotas can be neither written nor removed: `split` quotas admit only what is on record");
        } else {
            quorate_logging::warn!(%path, %error, "the accounts of quotas cannot be written: a restart would lose them; check data_dir");
        }
    }

    /// Abandons a journal that could not be read or created at startup.
    pub(super) fn fail(&self, error: &io::Error) {
        self.abandon(&mut self.state(), error);
    }

    fn copy_path(&self) -> PathBuf {
        self.path.with_extension("tmp")
    }

    fn state(&self) -> MutexGuard<'_, JournalState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Appends records to the compacted copy that is being written, and discards that copy on an error.
fn append(copy: &mut Option<(File, usize)>, bytes: &[u8], records: usize) {
    if let Some((file, written)) = copy {
        if file.write_all(bytes).is_ok() {
            *written += records;
        } else {
            *copy = None;
        }
    }
}
