//! The errors of startup, proposals and membership changes.

use super::types::{ENTRY_BYTES_MAX, OPS_MAX};
use quorate_os::tls::TlsError;
use quorate_quota::policy::RegionName;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// Why Raft could not start or carry out an operator's command.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// The configuration is invalid.
    #[error("{0}")]
    Config(String),
    /// The data directory is unusable or belongs to another region.
    #[error("data_dir {}: {what}", path.display())]
    DataDir {
        path: PathBuf,
        /// The problem and its fix.
        what: String,
    },
    /// The data directory is empty, but a peer remembers that this region had data.
    #[error(
        "data_dir {}: it is empty, but `{peer}` knows that this region had data. Mount the original directory, never a backup. If it is lost, stop the region's replicas and standby, run `quorate region remove NAME --presume-dead` against another region, start this daemon, and run `quorate region add NAME --url URL`. If this is a second daemon, give it `role: replica`: a region has one member; see docs/operating/replicas.md. To discard the whole cluster, empty the data_dir of every region",
        path.display()
    )]
    DataLost { path: PathBuf, peer: RegionName },
    /// The data directory lacks entries or votes that this node once had on disk.
    #[error(
        "data_dir {}: it is an old copy, such as a restored backup, and with it `{region}` could vote twice and exceed limits. Mount the current directory if it still exists. Otherwise stop its replicas and standby, run `quorate region remove {region} --presume-dead` against another region, start this daemon with an empty data_dir, and run `quorate region add {region} --url URL`; see docs/operating/recover.md",
        path.display()
    )]
    OldCopy { path: PathBuf, region: RegionName },
    /// The log or every snapshot is damaged, or another process has them open.
    #[error("data_dir {}: {what}; stop any other process that uses it (a region has one member), or, if it is damaged, see docs/operating/recover.md, A region lost its disk", path.display())]
    Storage { path: PathBuf, what: String },
    /// A file cannot be read or written.
    #[error("{}: {source}{}", path.display(), io_hint(source))]
    Io { path: PathBuf, source: std::io::Error },
    /// A certificate, key or authority file is unusable.
    #[error("peer_tls: {0}")]
    Tls(#[from] TlsError),
    /// A leadership transfer failed.
    #[error("leadership was not handed over: {0}")]
    Transfer(String),
}

impl RaftError {
    /// The log or the snapshots in the data directory `dir` cannot be opened.
    pub(crate) fn storage(dir: &Path, error: &std::io::Error) -> Self {
        let (path, what) = (dir.to_owned(), error.to_string());
        if NewerData::is(error) { Self::DataDir { path, what } } else { Self::Storage { path, what } }
    }
}

/// Stored data is intact, and has a format, an operation or a feature level that this release does not know.
#[derive(Debug, thiserror::Error)]
#[error(
    "its data is newer than this release, {}. Run the release that wrote it, or a later one. To go back, restore a snapshot that was saved before `quorate upgrade finish`; see docs/operating/upgrade.md",
    env!("CARGO_PKG_VERSION")
)]
pub(crate) struct NewerData;

impl NewerData {
    pub fn is(error: &std::io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<Self>())
    }
}

fn io_hint(error: &std::io::Error) -> String {
    use std::io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
    match error.kind() {
        PermissionDenied => {
            let user = rustix::process::geteuid().as_raw();
            format!(
                "; the daemon runs as user {user}: give it `data_dir` (`chown -R {user}`), or choose another"
            )
        }
        ReadOnlyFilesystem => {
            "; put `data_dir` on a writable volume (under systemd, in ReadWritePaths)".into()
        }
        _ => String::new(),
    }
}

/// Why a proposal has no result. Part of the wire format: only append variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ProposeError {
    /// The proposal never reached the log, so it cannot take effect.
    #[error("the proposal was not sent: no leader could be reached")]
    NotSent {
        /// True if a retry may succeed soon, as after an election or a full queue. False once openraft has
        /// stopped.
        retry: bool,
    },
    /// The proposal was sent but not answered in time. It may have taken effect, or may still do so.
    #[error("the proposal was not answered in time: it may have happened")]
    Unknown,
    /// The entry was committed under another leader than the one that timestamped it, and so had no effect.
    /// Propose again.
    #[error("the proposal was refused because the leader changed: ask again")]
    Refused,
    /// The proposal exceeds [`OPS_MAX`] or [`ENTRY_BYTES_MAX`].
    #[error("the proposal is larger than {OPS_MAX} operations or {ENTRY_BYTES_MAX} bytes")]
    TooLarge,
    /// Member `node` has not announced the feature level that the proposal needs.
    ///
    /// Only a proposer of such operations receives this variant, so older versions never have to decode it.
    #[error("a region may be too old for it (node {node})")]
    TooNew { node: u64 },
}

/// Why a membership change failed. Part of the wire format: only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MemberError {
    /// The change is invalid or unsafe.
    #[error("{0}")]
    Refused(String),
    /// The obstacle is temporary, so a retry may succeed.
    #[error("{0}; try again")]
    NotNow(String),
    /// The change may have taken effect, or may still do so.
    #[error("the outcome is not known: {0}")]
    Unknown(String),
}
