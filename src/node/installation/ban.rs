//! Keeps a data folder from taking over a Redis later, once it was refused because that Redis belongs to
//! another data folder (the *owner*).
//!
//! A supervisor restarts a refused daemon for ever. Sooner or later the daemon would find the owner stopped,
//! or Redis empty. So a refusal lasts until the operator names another Redis, or allows the takeover.

use quorate_os::durable;
use quorate_store::installation::{InstallationConflict, InstallationRefusal, ReplaceableInstallations};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;

/// The file that holds the ban of an empty data folder. Its name ends in `.tmp`, because every release treats
/// a folder with only such files as empty.
const FILE: &str = "refused.tmp";

/// A lasting refusal of a data folder by one Redis. This is a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ban {
    /// Identifies the Redis, and the region's keys in it, for which the folder was refused.
    pub(super) key_space: String,
    pub(super) refusal: InstallationRefusal,
}

impl Ban {
    /// Whether the ban still holds for the Redis with this `key_space`, given what the operator allows it to
    /// replace.
    pub(super) fn applies(&self, key_space: &str, may_replace: ReplaceableInstallations) -> bool {
        let InstallationRefusal { objection, owner, .. } = &self.refusal;
        self.key_space == key_space
            && (*objection == InstallationConflict::OldCopy || !may_replace.allows(owner))
    }

    pub(super) fn of_empty_folder(data_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(data_dir.join(FILE)).ok()?).ok()
    }

    pub(super) fn put_on_empty_folder(&self, data_dir: &Path) {
        let path = data_dir.join(FILE);
        let write = || -> io::Result<()> {
            std::fs::create_dir_all(data_dir)?;
            durable::replace(&path, &serde_json::to_vec_pretty(self)?)?;
            durable::sync_folder_of(&path)
        };
        if let Err(error) = write() {
            quorate_logging::warn!(path = %path.display(), %error, "the refusal cannot be noted, so a later start may take this Redis");
        }
    }

    /// Removes the file with an empty folder's ban. Call this once the folder is no longer empty.
    pub(super) fn lift_from_empty_folder(data_dir: &Path) {
        // Ignore a failure: a leftover file is not read again.
        let _ = std::fs::remove_file(data_dir.join(FILE));
    }
}
