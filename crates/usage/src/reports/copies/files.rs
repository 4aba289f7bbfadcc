//! Saves the copies of unreported usage counts in the data folder: a snapshot in one file, and the changes
//! since in a second.
//!
//! The file of changes begins with the snapshot's checksum. Each change follows with its length and its
//! checksum. So a crash leaves the copies as they were after some change, with the `current_through` of that
//! moment.

use super::{CopyChange, DatasetCopy, LabelledTotal, ReportId, bytes_of};
use quorate_quota::usage::UsageLabel;
use quorate_store::{Content, DataFile, Written};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const SNAPSHOT_FILE: &str = "unreported";
const CHANGES_FILE: &str = "unreported.changes";
/// While the copied counts take fewer bytes than this, each change rewrites the snapshot and nothing is
/// appended.
const WRITTEN_WHOLE_BELOW: usize = 256 * 1_024;
/// The bytes in the file of changes for a count that is removed from a copy.
const BUCKET_BYTES: usize = 17;
/// After a failure, the next write waits for this long.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// One dataset's copied counts on disk. This is a stored format.
#[derive(Serialize, Deserialize)]
struct StoredCopy {
    dataset_id: u64,
    current_through: ReportId,
    counts: Vec<LabelledTotal>,
}

/// Saves the copies of unreported usage counts to disk in the background.
#[derive(Debug)]
pub(super) struct CopyFiles {
    writer: Arc<CopyWriter>,
    /// The bytes of the changes since the copies were last saved whole.
    changed_bytes: usize,
}

#[derive(Debug)]
struct CopyWriter {
    data_dir: PathBuf,
    whole: DataFile,
    queue: Mutex<WriteQueue>,
}

/// What the background thread has yet to write.
#[derive(Debug, Default)]
struct WriteQueue {
    /// A snapshot of all copies to write.
    whole: Option<Vec<DatasetCopy>>,
    /// The changes to write after `whole`.
    changes: Vec<CopyChange>,
    /// `queued` is the number of the last queued change, and `done` that of the last one written or given up.
    queued: u64,
    done: u64,
    is_running: bool,
    /// The files are current up to the first of `changes`, so those may be appended.
    may_append: bool,
}

impl CopyFiles {
    /// Opens the files in `data_dir`, and returns the copies that an earlier daemon has left there.
    pub(super) fn open(data_dir: &Path) -> (Self, Vec<DatasetCopy>) {
        let whole = DataFile::new(data_dir, SNAPSHOT_FILE);
        let writer = CopyWriter { data_dir: data_dir.to_owned(), whole, queue: Mutex::default() };
        let stored: Vec<StoredCopy> =
            if let Content::Value(all) = writer.whole.read() { all } else { Vec::new() };
        let mut all = Vec::from_iter(stored.into_iter().map(DatasetCopy::from));
        for change in writer.read_changes().unwrap_or_default() {
            all.get_mut(change.copy).into_iter().for_each(|copy| copy.apply(&change));
        }
        all.retain(|copy| copy.counts.len() > 0);
        (Self { writer: Arc::new(writer), changed_bytes: 0 }, all)
    }

    /// The numbers of the last queued and the last finished write: see
    /// [`UnreportedCopies::changes`](super::UnreportedCopies::changes).
    pub(super) fn changes(&self) -> (u64, u64) {
        let queue = self.writer.queue();
        (queue.queued, queue.done)
    }

    /// Saves `all` copies in the background. This replaces any write that still waits for a slow disk.
    pub(super) fn save_whole(&mut self, all: &[DatasetCopy]) {
        self.changed_bytes = 0;
        self.enqueue(|queue| {
            (queue.whole, queue.changes, queue.may_append) = (Some(all.to_vec()), Vec::new(), true);
        });
    }

    /// Appends the `change` that has led to `all` copies, or saves them whole if that costs little more.
    pub(super) fn save_change(&mut self, change: CopyChange, all: &[DatasetCopy]) {
        let bytes = change.counts.iter().map(|(_, count)| BUCKET_BYTES + bytes_of(count.as_ref()));
        self.changed_bytes += BUCKET_BYTES + bytes.sum::<usize>();
        let whole_bytes: usize = all.iter().map(|copy| copy.bytes).sum();
        if whole_bytes < WRITTEN_WHOLE_BELOW
            || self.changed_bytes > 2 * whole_bytes
            || !self.writer.queue().may_append
        {
            return self.save_whole(all);
        }
        self.enqueue(|queue| queue.changes.push(change));
    }

    fn enqueue(&self, add: impl FnOnce(&mut WriteQueue)) {
        let mut queue = self.writer.queue();
        add(&mut queue);
        queue.queued += 1;
        if !std::mem::replace(&mut queue.is_running, true) {
            let writer = Arc::clone(&self.writer);
            tokio::task::spawn_blocking(move || writer.run());
        }
    }
}

impl CopyWriter {
    fn queue(&self) -> MutexGuard<'_, WriteQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes until nothing waits.
    fn run(&self) {
        loop {
            let (whole, changes, number) = {
                let mut queue = self.queue();
                if queue.done == queue.queued {
                    queue.is_running = false;
                    return;
                }
                // Drop changes that follow a failed write, since the files lack the state that they apply to.
                let (changes, may_append) = (std::mem::take(&mut queue.changes), queue.may_append);
                (queue.whole.take(), if may_append { changes } else { Vec::new() }, queue.queued)
            };
            let is_written = whole.is_none_or(|all| self.write_whole(&all)) && self.append(&changes).is_ok();
            let mut queue = self.queue();
            queue.done = number;
            if !is_written {
                queue.may_append = queue.whole.is_some();
                drop(queue);
                #[expect(clippy::disallowed_methods, reason = "it has a thread of its own, which may sleep")]
                std::thread::sleep(RETRY_AFTER);
            }
        }
    }

    fn write_whole(&self, all: &[DatasetCopy]) -> bool {
        let stored = Vec::from_iter(all.iter().map(StoredCopy::from));
        let content = if stored.is_empty() { Content::Absent } else { Content::of(&stored) };
        if self.whole.write_now(&content) == Written::Not {
            return false;
        }
        let removed = fs::remove_file(self.data_dir.join(CHANGES_FILE));
        removed.err().is_none_or(|error| error.kind() == io::ErrorKind::NotFound)
    }

    fn append(&self, changes: &[CopyChange]) -> io::Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        let mut file =
            File::options().append(true).create(true).mode(0o600).open(self.data_dir.join(CHANGES_FILE))?;
        let is_new = file.metadata()?.len() == 0;
        let mut bytes = if is_new { self.checksum_of_whole()?.to_vec() } else { Vec::new() };
        for change in changes {
            let body = postcard::to_stdvec(change).map_err(io::Error::other)?;
            bytes.extend(u32::try_from(body.len()).map_err(io::Error::other)?.to_le_bytes());
            bytes.extend(crc32fast::hash(&body).to_le_bytes());
            bytes.extend(body);
        }
        file.write_all(&bytes)?;
        file.sync_data()?;
        if is_new { File::open(&self.data_dir)?.sync_all() } else { Ok(()) }
    }

    fn checksum_of_whole(&self) -> io::Result<[u8; 4]> {
        let mut checksum = [0; 4];
        File::open(self.data_dir.join(SNAPSHOT_FILE))?.read_exact(&mut checksum).map(|()| checksum)
    }

    /// The saved changes, up to the first that is torn or damaged.
    fn read_changes(&self) -> Option<Vec<CopyChange>> {
        let bytes = fs::read(self.data_dir.join(CHANGES_FILE)).ok()?;
        let mut rest = bytes.strip_prefix(&self.checksum_of_whole().ok()?)?;
        let next = || {
            let (length, after) = rest.split_first_chunk::<4>()?;
            let (checksum, after) = after.split_first_chunk::<4>()?;
            let (body, after) = after.split_at_checked(usize::try_from(u32::from_le_bytes(*length)).ok()?)?;
            rest = after;
            (crc32fast::hash(body).to_le_bytes() == *checksum).then(|| postcard::from_bytes(body).ok())?
        };
        Some(std::iter::from_fn(next).collect())
    }
}

impl From<&DatasetCopy> for StoredCopy {
    fn from(copy: &DatasetCopy) -> Self {
        let counts = copy.counts.into_iter().map(|(_, count)| count.clone()).collect();
        Self { dataset_id: copy.dataset_id, current_through: copy.current_through, counts }
    }
}

impl From<StoredCopy> for DatasetCopy {
    fn from(StoredCopy { dataset_id, current_through, counts }: StoredCopy) -> Self {
        let mut copy = Self { dataset_id, current_through, ..Self::default() };
        for count in counts {
            if let Some(label) = UsageLabel::decode(&count.1) {
                copy.set(label.bucket, Some(count));
            }
        }
        copy
    }
}
