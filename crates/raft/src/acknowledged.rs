//! Persists the newest policy version that this region has acknowledged.
//!
//! An acknowledgement promises that the region uses no more than that version and later ones allow. Other
//! regions rely on it.
//!
//! A restarted daemon replays its log from the last snapshot, and may reach no peer that knows the commit
//! index. Its copy of the pool may then show an older version that gives this region a larger share of a
//! limit. The region therefore persists a version before acknowledging it, and never uses an older one.
//!
//! The region persists version 1 when it first uses its store (its Redis), so that later daemons know that it
//! may have spent tokens.

use super::data_dir::{ACKNOWLEDGED_FILE, read_or_default, write_durably};
use super::error::RaftError;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// The content of `acknowledged.json`.
#[derive(Debug)]
pub(super) struct AcknowledgedVersion {
    path: PathBuf,
    version: AtomicU64,
}

impl AcknowledgedVersion {
    /// Reads the version from the data directory. It is 0 if the region has acknowledged none.
    pub fn open(dir: &Path) -> Result<Self, RaftError> {
        let path = dir.join(ACKNOWLEDGED_FILE);
        let version = read_or_default(dir, ACKNOWLEDGED_FILE)?;
        Ok(Self { path, version: AtomicU64::new(version) })
    }

    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Relaxed)
    }

    /// Durably stores `version` if it is newer than the stored one.
    pub fn persist(&self, version: u64) -> io::Result<()> {
        if version > self.version() {
            write_durably(&self.path, &version)?;
            self.version.fetch_max(version, Ordering::Relaxed);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::remove_if_exists;
    use std::fs;

    #[test]
    fn the_newest_version_survives_a_restart() {
        let temp = tempfile::tempdir().unwrap();
        let acknowledged = AcknowledgedVersion::open(temp.path()).unwrap();
        assert_eq!(acknowledged.version(), 0);
        acknowledged.persist(7).unwrap();
        acknowledged.persist(3).unwrap();
        assert_eq!(AcknowledgedVersion::open(temp.path()).unwrap().version(), 7);
        fs::write(temp.path().join(ACKNOWLEDGED_FILE), "seven").unwrap();
        let error = AcknowledgedVersion::open(temp.path()).unwrap_err().to_string();
        assert!(error.contains("acknowledged.json cannot be read"), "{error}");
        remove_if_exists(&temp.path().join(ACKNOWLEDGED_FILE)).unwrap();
        remove_if_exists(&temp.path().join(ACKNOWLEDGED_FILE)).unwrap();
        assert_eq!(AcknowledgedVersion::open(temp.path()).unwrap().version(), 0);
    }
}
