//! Tells the next daemon that this one has reported all usage, so that a reboot leaves no gap.
//!
//! The note holds only until a daemon charges the store again. So each daemon removes it as it starts, and
//! the pool checks that none has joined in between. A copy of the file says nothing, since the original
//! folder may have gone on.

use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

const FILE: &str = "stopped.json";

/// The note's content. This is a stored format.
#[derive(Serialize, Deserialize)]
struct Stored {
    epoch: u64,
    /// The inode and birth time of the file itself.
    file: (u64, Option<SystemTime>),
}

fn identity(file: &File) -> io::Result<(u64, Option<SystemTime>)> {
    file.metadata().map(|metadata| (metadata.ino(), metadata.created().ok()))
}

/// The default is that of a daemon without a disk.
#[derive(Debug, Default)]
pub(super) struct StopNote {
    path: Option<PathBuf>,
    /// The epoch at whose end the last daemon had reported everything.
    epoch: Option<u64>,
    /// Stands in for the file.
    simulated: Option<Simulated>,
}

pub type Simulated = std::sync::Arc<std::sync::Mutex<Option<u64>>>;

impl StopNote {
    /// Reads and removes the last daemon's note.
    pub(super) fn take(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let read = || {
            let file = File::open(&path).ok()?;
            let stored: Stored = serde_json::from_reader(io::BufReader::new(&file)).ok()?;
            (identity(&file).ok()? == stored.file).then_some(stored.epoch)
        };
        let epoch = read();
        Self { epoch: fs::remove_file(&path).ok().and(epoch), path: Some(path), simulated: None }
    }

    pub(super) fn take_simulated(note: Simulated) -> Self {
        let epoch = note.lock().ok().and_then(|mut epoch| epoch.take());
        Self { path: None, epoch, simulated: Some(note) }
    }

    pub(super) fn epoch(&self) -> Option<u64> {
        self.epoch
    }

    pub(super) fn forget(&mut self) {
        self.epoch = None;
    }

    /// Notes that the log has all usage up to the end of `epoch`. A note that is lost only costs a gap.
    pub(super) async fn leave(&self, epoch: u64) {
        if let Some(Ok(mut note)) = self.simulated.as_ref().map(|note| note.lock()) {
            *note = Some(epoch);
        }
        let Some(path) = self.path.clone() else { return };
        let write = move || {
            let mut file = File::create_new(path)?;
            let content = serde_json::to_vec(&Stored { epoch, file: identity(&file)? })?;
            file.write_all(&content)?;
            file.sync_all()
        };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
            quorate_logging::warn!(%error, "cannot note that all usage is reported, so a restart of Redis will mark its rows");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_note_counts_once_and_a_copy_of_it_never() {
        let [folder, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        StopNote::take(folder.path()).leave(7).await;
        fs::copy(folder.path().join(FILE), copy.path().join(FILE)).unwrap();
        let epochs = [&copy, &folder, &folder].map(|folder| StopNote::take(folder.path()).epoch());
        assert_eq!(epochs, [None, Some(7), None]);
    }
}
