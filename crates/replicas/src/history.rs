//! A member's durable record that its region has replicas. After a loss of the store's data, nothing else
//! tells it that they may still be spending.

use quorate_store::link::OtherDaemons;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// The file's name in the data folder.
const FILE: &str = "replicas";
const PAST_TEXT: &str = "past\n";
const PRESENT_TEXT: &str = "present\n";
const STANDBY_TEXT: &str = "present\nstandby\n";

/// Whether the member has ever admitted replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplicaHistory {
    #[default]
    Never,
    /// The region had replicas. None can spend any more, but they may have spent the advances of quotas.
    Past,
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

/// Where the [`ReplicaHistory`] is kept.
pub trait HistoryFile: Send + Sync + 'static {
    fn read(&self) -> ReplicaHistory;

    /// Returns once the history would survive a power failure.
    fn write(&self, history: ReplicaHistory) -> impl Future<Output = io::Result<()>> + Send;
}

/// The history in a member's data folder.
#[derive(Clone, Debug)]
pub struct HistoryOnDisk(PathBuf);

impl HistoryOnDisk {
    #[must_use]
    pub fn new(data_dir: &Path) -> Self {
        Self(data_dir.to_owned())
    }
}

impl HistoryFile for HistoryOnDisk {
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
