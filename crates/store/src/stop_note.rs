//! The stop note: a file that a region's main daemon (its *member*) leaves in its data folder at a clean
//! stop, for the next member.
//!
//! It says that all billable usage has reached the Raft log, and holds the last calls to Redis, in case Redis
//! loses them. An *epoch* is the pool's number for one daemon's use of the store.
//!
//! The note holds only until a daemon uses the store again. So each daemon removes it as it starts. A copy of
//! the file is ignored, since a daemon may have run on the original folder afterwards.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_os::durable;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

const FILE: &str = "stopped.json";

/// The content of `stopped.json`, a stored format.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct StoredStopNote {
    /// The stopped member's epoch, if the Raft log had all its usage. The pool checks that no daemon has
    /// joined since.
    epoch: Option<u64>,
    /// The inode and birth time of the file itself, which tell it from a copy.
    file: (u64, Option<SystemTime>),
    /// By shard of Redis: the member's last calls, in base64.
    calls: BTreeMap<usize, String>,
}

/// The note that the last daemon has left, and the one that this daemon will write. The default has no file,
/// for a daemon without a disk.
#[derive(Debug, Default)]
pub struct StopNote {
    path: Option<PathBuf>,
    found: Mutex<StoredStopNote>,
    own: Mutex<StoredStopNote>,
}

impl StopNote {
    /// Reads and removes the last daemon's note.
    #[must_use]
    pub fn take(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let take = || -> io::Result<Option<StoredStopNote>> {
            let (file, content) = (identity(&File::open(&path)?)?, fs::read(&path)?);
            fs::remove_file(&path)?;
            durable::sync_folder_of(&path)?;
            Ok(Some(serde_json::from_slice::<StoredStopNote>(&content)?).filter(|found| found.file == file))
        };
        let found = take().ok().flatten().unwrap_or_default();
        Self { path: Some(path), found: Mutex::new(found), own: Mutex::default() }
    }

    /// The note as the next daemon would find it, passed on in memory instead of on disk.
    #[must_use]
    pub fn for_successor(&self) -> Self {
        Self { found: Mutex::new(lock(&self.own).clone()), ..Self::default() }
    }

    /// The epoch at whose end the last daemon had reported all usage. `None` if usage may have been lost
    /// since.
    #[must_use]
    pub fn reported_epoch(&self) -> Option<u64> {
        lock(&self.found).epoch
    }

    /// Clears [`Self::reported_epoch`]. Call this once this daemon has used the store, since that data may be
    /// lost.
    pub fn forget_reported_epoch(&self) {
        lock(&self.found).epoch = None;
    }

    /// Notes that the log has all usage up to the end of `epoch`.
    pub fn set_reported_epoch(&self, epoch: u64) {
        lock(&self.own).epoch = Some(epoch);
    }

    /// Takes the last member's encoded calls on this shard out of the note.
    pub(crate) fn take_calls(&self, shard: usize) -> Option<Vec<u8>> {
        STANDARD.decode(lock(&self.found).calls.remove(&shard)?).ok()
    }

    pub(crate) fn set_calls(&self, shard: usize, calls: &[u8]) {
        lock(&self.own).calls.insert(shard, STANDARD.encode(calls));
    }

    /// Writes this daemon's note, if it has something to say. The store must be closed.
    pub async fn write(&self) {
        let mut content = std::mem::take(&mut *lock(&self.own));
        let Some(path) = self.path.clone().filter(|_| content.epoch.is_some() || !content.calls.is_empty())
        else {
            return;
        };
        let write = move || {
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
            content.file = identity(&file)?;
            let written = file.write_all(&serde_json::to_vec(&content)?).and_then(|()| file.sync_all());
            // Remove a partly written note: on a full disk, the log needs the space more.
            written.inspect_err(|_| drop(fs::remove_file(&path)))?;
            durable::sync_folder_of(&path)
        };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
            quorate_logging::warn!(
                %error,
                "cannot note this stop in data_dir, so a restart or failover of Redis before the next start will count as data loss"
            );
        }
    }
}

fn identity(file: &File) -> io::Result<(u64, Option<SystemTime>)> {
    file.metadata().map(|metadata| (metadata.ino(), metadata.created().ok()))
}

fn lock(content: &Mutex<StoredStopNote>) -> MutexGuard<'_, StoredStopNote> {
    content.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_note_counts_once_and_a_copy_of_it_never() {
        let [folder, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let note = StopNote::take(folder.path());
        note.set_reported_epoch(7);
        note.set_calls(3, b"calls");
        note.write().await;
        fs::copy(folder.path().join(FILE), copy.path().join(FILE)).unwrap();
        let notes = [&copy, &folder, &folder].map(|folder| StopNote::take(folder.path()));
        let found = notes.map(|note| (note.reported_epoch(), note.take_calls(3)));
        assert_eq!(found, [(None, None), (Some(7), Some(b"calls".to_vec())), (None, None)]);
    }

    #[test]
    fn a_note_without_calls_opens() {
        let folder = tempfile::tempdir().unwrap();
        let mut file = File::create(folder.path().join(FILE)).unwrap();
        let stored = serde_json::json!({ "epoch": 7, "file": identity(&file).unwrap() });
        file.write_all(stored.to_string().as_bytes()).unwrap();
        assert_eq!(StopNote::take(folder.path()).reported_epoch(), Some(7));
    }
}
