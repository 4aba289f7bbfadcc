//! A data folder's saved record of the *installation check*, which makes sure that the region's Redis belongs
//! to this folder. An installation is one data folder, with the daemons that run on it.
//!
//! Every folder that has passed the check has this file. So copying the current folder over a refused copy
//! replaces the refusal together with the Raft log.

use super::ban::Ban;
use quorate_os::durable;
use quorate_store::installation::{Origin, Record, Replaced};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;

const FILE: &str = "installation.json";
/// The most former installations that are remembered in `FolderRecord::replaced`.
const REPLACED_MAX: usize = 16;

/// The data folder's record of the installation check. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct FolderRecord {
    /// Set if daemons have run on the folder while Redis was unreachable, so that the check is still
    /// outstanding.
    pub(super) unconfirmed: Option<Unconfirmed>,
    /// True if the folder is an outdated copy. It stays refused even after Redis has lost the record that
    /// proved this. If there is no `ban`, as in the records of 0.6.0, it is refused for every Redis.
    pub(super) is_old_copy: bool,
    pub(super) ban: Option<Ban>,
    /// The region's last session with Redis according to the Raft log, when the fields above were written.
    pub(super) session: Option<u64>,
    /// The key space of the last Redis with which the folder has passed the check.
    #[serde(rename = "home")]
    pub(super) confirmed_by: Option<String>,
    /// The former installations whose place in Redis this folder has taken.
    pub(super) replaced: Vec<Replaced>,
}

/// The folder's state before the first daemon ran on it without an answer from Redis. The check uses this
/// state, so that Raft log entries which were added since cannot make an old copy look current.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Unconfirmed {
    pub(super) origin: Origin,
    pub(super) commit: u64,
}

impl FolderRecord {
    pub(super) fn read(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let read = std::fs::read(&path).and_then(|content| Ok(serde_json::from_slice(&content)?));
        read.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                quorate_logging::warn!(path = %path.display(), %error, "this file cannot be read, and is ignored");
            }
            Self::default()
        })
    }

    /// Clears the refusal and the unconfirmed state.
    pub(super) fn clear(&mut self) {
        (self.unconfirmed, self.is_old_copy, self.ban, self.session) = (None, false, None, None);
    }

    pub(super) fn is_unconfirmed_or_banned(&self) -> bool {
        self.unconfirmed.is_some() || self.ban.is_some()
    }

    pub(super) fn add_replaced(&mut self, record: Option<&Record>) {
        self.replaced.extend(record.map(Record::as_replaced));
        self.replaced.drain(..self.replaced.len().saturating_sub(REPLACED_MAX));
    }

    /// Saves the record, and returns whether it would survive a power failure. The health checks report a
    /// disk that fails.
    pub(super) async fn write(&self, data_dir: &Path) -> bool {
        let (path, content) = (data_dir.join(FILE), serde_json::to_vec_pretty(self));
        let write = move || durable::replace(&path, &content?).and_then(|()| durable::sync_folder_of(&path));
        matches!(tokio::task::spawn_blocking(write).await, Ok(Ok(())))
    }
}
