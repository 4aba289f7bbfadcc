//! A record, on the disk of a region's main daemon (the *member*), of whether the region has *replicas*:
//! further daemons that serve from the same Redis. After Redis loses its data, nothing else tells the member
//! that they may still be spending.

use quorate_store::link::OtherDaemons;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// The file's name in the data folder.
const FILE: &str = "replicas";
const PAST_TEXT: &str = "past\n";
const PRESENT_TEXT: &str = "present\n";
const STANDBY_TEXT: &str = "present\nstandby\n";

/// Whether the region has replicas now, had them once, or never had any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplicaHistory {
    #[default]
    Never,
    /// The region had replicas. None can spend any more, but they may have spent the tokens of `split` quotas
    /// that were granted to them in advance.
    Past,
    /// The region has replicas.
    Present,
    /// The region has replicas, and a standby that may keep them spending.
    Standby,
}

impl ReplicaHistory {
    /// Which other daemons may be using the member's store.
    #[must_use]
    pub fn other_daemons(self) -> OtherDaemons {
        match self {
            Self::Never | Self::Past => OtherDaemons::None,
            Self::Present => OtherDaemons::Replicas,
            Self::Standby => OtherDaemons::Standby,
        }
    }
}

/// Durable storage for the [`ReplicaHistory`], which says whether the region has or had replicas.
pub trait ReplicaHistoryFile: Send + Sync + 'static {
    fn read(&self) -> ReplicaHistory;

    /// Saves whether the region has or had replicas. Returns once that would survive a power failure.
    fn write(&self, history: ReplicaHistory) -> impl Future<Output = io::Result<()>> + Send;
}

/// Keeps the [`ReplicaHistory`] in a file of the member's data folder.
#[derive(Clone, Debug)]
pub struct HistoryOnDisk(PathBuf);

impl HistoryOnDisk {
    #[must_use]
    pub fn new(data_dir: &Path) -> Self {
        Self(data_dir.to_owned())
    }
}

impl ReplicaHistoryFile for HistoryOnDisk {
    /// A damaged or unreadable file counts as [`ReplicaHistory::Standby`], which is always safe.
    fn read(&self) -> ReplicaHistory {
        match std::fs::read_to_string(self.0.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => ReplicaHistory::Never,
            Ok(text) if text == PAST_TEXT => ReplicaHistory::Past,
            Ok(text) if text == PRESENT_TEXT => ReplicaHistory::Present,
            _ => ReplicaHistory::Standby,
        }
    }

    async fn write(&self, history: ReplicaHistory) -> io::Result<()> {
        let folder = self.0.clone();
        let write = move || {
            let mut file = File::create(folder.join(FILE))?;
            let text = match history {
                ReplicaHistory::Never | ReplicaHistory::Past => PAST_TEXT,
                ReplicaHistory::Present => PRESENT_TEXT,
                ReplicaHistory::Standby => STANDBY_TEXT,
            };
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            quorate_os::durable::sync_folder_of(&folder.join(FILE))
        };
        tokio::task::spawn_blocking(write).await?
    }
}
