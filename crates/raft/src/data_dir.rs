//! The identity of a data directory, and the identities of the peers that it has met.
//!
//! A node that lost its log must not return under its old node id. It could vote twice in a term, and it has
//! forgotten entries that it acknowledged.
//!
//! Each data directory therefore gets a random *instance* number when it is created. Every node persists the
//! instance of each peer that it talks to. It refuses calls and replies that carry another instance under the
//! same region name.
//!
//! The exception is a region that left and rejoined, which has a higher node id. Peers then refuse its
//! previous incarnation instead.

use super::error::{NewerData, RaftError};
use quorate_os::durable;
use quorate_quota::policy::RegionName;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The marker file, which holds the directory's `NodeIdentity`.
const MARKER_FILE: &str = "quorate.json";
/// The file that marks a data directory as free for a new node id, after its id turned out to be wrong. Any
/// other files in the directory are the daemon's own.
const UNASSIGNED_FILE: &str = "unassigned.json";
const PEERS_FILE: &str = "peers.json";
pub(super) const ACKNOWLEDGED_FILE: &str = "acknowledged.json";
/// The version of the data directory's layout.
const FORMAT: u32 = 1;

/// The advice for a damaged file. A backup is no fix, because the region could vote twice.
const DAMAGE_HINT: &str = "see docs/operating/recover.md, A region lost its disk";

/// This node's permanent identity: the content of the marker file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NodeIdentity {
    format: u32,
    pub cluster: String,
    pub region: RegionName,
    pub node_id: u64,
    /// The number that identifies this data directory. Random, non-zero and below 2^53, so that every JSON
    /// reader preserves it.
    pub instance: u64,
}

impl NodeIdentity {
    /// A fresh identity with node id 0, for a node that has no data directory yet.
    pub fn unassigned(cluster: &str, region: &RegionName) -> Self {
        let (cluster, region) = (cluster.to_owned(), region.clone());
        Self { format: FORMAT, cluster, region, node_id: 0, instance: rand::random_range(1..1_u64 << 53) }
    }

    /// Whether `dir` has a marker file.
    pub fn exists(dir: &Path) -> bool {
        dir.join(MARKER_FILE).exists()
    }

    /// Reads the marker file.
    pub fn read(dir: &Path) -> Result<Self, RaftError> {
        let path = dir.join(MARKER_FILE);
        let content = fs::read(&path).map_err(|source| RaftError::Io { path, source })?;
        Self::parse(dir, &content)
    }

    fn parse(dir: &Path, content: &[u8]) -> Result<Self, RaftError> {
        let refuse = |what| RaftError::DataDir { path: dir.to_owned(), what };
        let format = serde_json::from_slice(content).ok().and_then(|all: Value| all.get("format")?.as_u64());
        if format > Some(FORMAT.into()) {
            return Err(refuse(NewerData.to_string()));
        }
        serde_json::from_slice(content)
            .map_err(|e| refuse(format!("{MARKER_FILE} cannot be read ({e}); {DAMAGE_HINT}")))
    }

    /// Reads the marker file, or durably creates it if the directory is empty or missing. The flag is true if
    /// it was created.
    pub fn open(
        dir: &Path,
        cluster: &str,
        region: &RegionName,
        node_id: u64,
    ) -> Result<(Self, bool), RaftError> {
        create_dir(dir)?;
        let io = |source| RaftError::Io { path: dir.to_owned(), source };
        let path = dir.join(MARKER_FILE);
        let refuse = |what: String| RaftError::DataDir { path: dir.to_owned(), what };
        match fs::read(&path) {
            Ok(content) => {
                let marker = Self::parse(dir, &content)?;
                marker.check(cluster, region).map_err(refuse)?;
                Ok((marker, false))
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                let unassigned = dir.join(UNASSIGNED_FILE);
                if let Some(entry) = first_unexpected_file(dir).map_err(io)?.filter(|_| !unassigned.exists())
                {
                    return Err(refuse(format!(
                        "it has no {MARKER_FILE} and is not empty (`{entry}`); name an empty directory"
                    )));
                }
                let marker = Self { node_id, ..Self::unassigned(cluster, region) };
                write_durably(&path, &marker).map_err(io)?;
                remove_if_exists(&unassigned).map_err(io)?;
                Ok((marker, true))
            }
            Err(source) => Err(RaftError::Io { path, source }),
        }
    }

    /// Creates `dir` if necessary and checks that it is empty, so that a restore can fill it.
    pub fn ensure_empty(dir: &Path) -> Result<(), RaftError> {
        let io = |source| RaftError::Io { path: dir.to_owned(), source };
        create_dir(dir)?;
        match first_unexpected_file(dir).map_err(io)? {
            None => Ok(()),
            Some(entry) => {
                let what = format!(
                    "it is not empty (`{entry}`); move its contents away, or choose another directory"
                );
                Err(RaftError::DataDir { path: dir.to_owned(), what })
            }
        }
    }

    /// Writes the marker file of a restored directory, which assigns the directory to this node.
    pub fn write(dir: &Path, cluster: &str, region: &RegionName, node_id: u64) -> Result<(), RaftError> {
        let marker = Self { node_id, ..Self::unassigned(cluster, region) };
        let path = dir.join(MARKER_FILE);
        write_durably(&path, &marker).map_err(|source| RaftError::Io { path, source })
    }

    fn check(&self, cluster: &str, region: &str) -> Result<(), String> {
        let Self { cluster: owner_cluster, region: owner_region, .. } = self;
        if (owner_cluster.as_str(), &**owner_region) != (cluster, region) {
            return Err(format!(
                "it belongs to region `{owner_region}` of cluster `{owner_cluster}`, not to `{region}` of `{cluster}`; use this region's own directory, or its former names in the file: they cannot change"
            ));
        }
        Ok(())
    }
}

/// Whether a daemon has used `dir` as its data directory, or a restore has filled it.
#[must_use]
pub fn is_data_dir(dir: &Path) -> bool {
    NodeIdentity::exists(dir)
}

/// Whether a daemon has served from `dir`, and its log has been deleted since.
#[must_use]
pub fn has_lost_log(dir: &Path) -> bool {
    let is_segment = |entry: fs::DirEntry| entry.path().extension().is_some_and(|end| end == "wal");
    let is_gone = match fs::read_dir(dir.join("log")) {
        Ok(entries) => !entries.flatten().any(is_segment),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    is_gone && dir.join(ACKNOWLEDGED_FILE).exists()
}

fn create_dir(dir: &Path) -> Result<(), RaftError> {
    let new: Vec<&Path> = dir.ancestors().take_while(|dir| !dir.exists()).collect();
    // After a power failure the folder must still exist, or the region would have forgotten its vote.
    let sync = |()| new.into_iter().try_for_each(durable::sync_folder_of);
    fs::create_dir_all(dir).and_then(sync).map_err(|error| {
        let what = format!("it cannot be created ({error}); name a directory that the daemon may write to");
        RaftError::DataDir { path: dir.to_owned(), what }
    })
}

/// Removes other users' access to `dir`. The group keeps its access, which Kubernetes' `fsGroup` needs.
pub(super) fn close_to_others(dir: &Path) {
    if let Ok(metadata) = fs::metadata(dir) {
        // This fails on a volume that belongs to another user. The umask still protects new files there.
        let _ = fs::set_permissions(dir, fs::Permissions::from_mode(metadata.permissions().mode() & !0o007));
    }
}

/// The name of a file or folder that makes `dir` non-empty, if there is one.
fn first_unexpected_file(dir: &Path) -> io::Result<Option<String>> {
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        // Ignore the file system's own folder, and a temporary marker file left by a crash.
        if name != "lost+found" && !name.ends_with(".tmp") {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// The node id and instance (data directory number) of each peer that this node has met, as stored in
/// `peers.json`.
#[derive(Debug)]
pub(super) struct KnownPeers {
    path: PathBuf,
    /// Disables writes. Accessed only while `known` is locked.
    closed: AtomicBool,
    known: Mutex<BTreeMap<RegionName, KnownPeer>>,
}

/// One entry of `peers.json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct KnownPeer {
    /// `None` if the peer did not send its node id.
    node: Option<u64>,
    instance: u64,
}

impl KnownPeers {
    pub fn open(dir: &Path) -> Result<Self, RaftError> {
        let path = dir.join(PEERS_FILE);
        let known = read_or_default(dir, PEERS_FILE)?;
        Ok(Self { path, closed: AtomicBool::new(false), known: Mutex::new(known) })
    }

    /// An empty list that records nothing, for a node that has no data directory yet.
    pub fn disabled() -> Self {
        Self { path: PathBuf::new(), closed: AtomicBool::new(true), known: Mutex::default() }
    }

    /// The node id, if known, and the instance recorded for `region`.
    pub fn get(&self, region: &str) -> Option<(Option<u64>, u64)> {
        self.lock().get(region).map(|peer| (peer.node, peer.instance))
    }

    /// Returns whether the peer matches its recorded identity.
    ///
    /// A first contact or a higher node id is accepted and persisted before this returns. The caller must
    /// have checked the node id against the membership.
    pub fn verify_or_record(
        &self,
        region: &RegionName,
        node: Option<u64>,
        instance: u64,
    ) -> io::Result<bool> {
        let mut known = self.lock();
        if self.closed.load(Ordering::Relaxed) {
            return Ok(true);
        }
        if let Some(recorded) = known.get(region) {
            let newer = node.zip(recorded.node).is_some_and(|(stated, recorded)| stated > recorded);
            let adds_node_id = recorded.node.is_none() && node.is_some();
            if recorded.instance != instance && !newer {
                return Ok(false);
            }
            if recorded.instance == instance && !newer && !adds_node_id {
                return Ok(true);
            }
        }
        let mut next = known.clone();
        next.insert(region.clone(), KnownPeer { node, instance });
        write_durably(&self.path, &next)?;
        *known = next;
        Ok(true)
    }

    /// Disables writes, so that a directory that is being emptied stays empty.
    pub fn close(&self) {
        let _known = self.lock();
        self.closed.store(true, Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<RegionName, KnownPeer>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Marks `dir` so that the next start treats it as new, although it still holds files of the daemon that are
/// not Raft's.
pub(super) fn mark_unassigned(dir: &Path) -> io::Result<()> {
    write_durably(&dir.join(UNASSIGNED_FILE), &true)
}

/// Removes the JSON files from `dir`, the marker file last.
pub(super) fn remove_identity(dir: &Path) -> io::Result<()> {
    remove_if_exists(&dir.join(ACKNOWLEDGED_FILE))?;
    remove_if_exists(&dir.join(PEERS_FILE))?;
    fs::remove_file(dir.join(MARKER_FILE))
}

pub(super) fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}

/// Reads the JSON file `name`, or returns the default value if the file is missing.
pub(super) fn read_or_default<T: DeserializeOwned + Default>(dir: &Path, name: &str) -> Result<T, RaftError> {
    let path = dir.join(name);
    match fs::read(&path) {
        Ok(content) => serde_json::from_slice(&content).map_err(|e| RaftError::DataDir {
            path: dir.to_owned(),
            what: format!("{name} cannot be read ({e}); {DAMAGE_HINT}"),
        }),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        Err(source) => Err(RaftError::Io { path, source }),
    }
}

/// Atomically replaces a JSON file and syncs it to disk.
pub(super) fn write_durably(path: &Path, value: &impl Serialize) -> io::Result<()> {
    durable::replace(path, &serde_json::to_vec_pretty(value)?)?;
    durable::sync_folder_of(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_belongs_to_one_region() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("data");
        let region: RegionName = "us-east".into();
        let (created, fresh) = NodeIdentity::open(&dir, "prod", &region, 2).unwrap();
        assert!(fresh && created.instance > 0 && created.node_id == 2);
        let (reopened, fresh) = NodeIdentity::open(&dir, "prod", &region, 7).unwrap();
        assert_eq!((reopened, fresh), (created, false), "the stored node id wins");
        let error = NodeIdentity::open(&dir, "test", &region, 2).unwrap_err().to_string();
        assert!(error.contains("`us-east` of cluster `prod`"), "{error}");
        let error = NodeIdentity::open(&dir, "prod", &"eu-west".into(), 2).unwrap_err().to_string();
        assert!(error.contains("not to `eu-west`"), "{error}");
        for (marker, told) in [("{}", DAMAGE_HINT), (r#"{"format": 2, "owner": []}"#, "is newer than")] {
            fs::write(dir.join(MARKER_FILE), marker).unwrap();
            let error = NodeIdentity::open(&dir, "prod", &region, 2).unwrap_err().to_string();
            assert!(error.contains(told), "{error}");
        }
    }

    #[test]
    fn a_directory_with_foreign_files_is_refused() {
        let temp = tempfile::tempdir().unwrap();
        fs::create_dir(temp.path().join("lost+found")).unwrap();
        assert!(NodeIdentity::open(temp.path(), "prod", &"us-east".into(), 1).is_ok());
        let temp = tempfile::tempdir().unwrap();
        fs::write(temp.path().join("thesis.txt"), "dear").unwrap();
        let error = NodeIdentity::open(temp.path(), "prod", &"us-east".into(), 1).unwrap_err().to_string();
        assert!(error.contains("thesis.txt"), "{error}");
        mark_unassigned(temp.path()).unwrap();
        assert!(NodeIdentity::open(temp.path(), "prod", &"us-east".into(), 1).is_ok());
        assert!(!temp.path().join(UNASSIGNED_FILE).exists());
    }

    #[test]
    fn a_peer_changes_its_instance_only_with_a_higher_node_id() {
        let temp = tempfile::tempdir().unwrap();
        let region: RegionName = "eu-west".into();
        let peers = KnownPeers::open(temp.path()).unwrap();
        assert_eq!(peers.get("eu-west"), None);
        assert!(
            peers.verify_or_record(&region, None, 7).unwrap()
                && peers.verify_or_record(&region, None, 7).unwrap()
        );
        assert!(!peers.verify_or_record(&region, None, 8).unwrap());
        let peers = KnownPeers::open(temp.path()).unwrap();
        assert_eq!(peers.get("eu-west"), Some((None, 7)));
        assert!(!peers.verify_or_record(&region, None, 8).unwrap());
        assert!(
            !peers.verify_or_record(&region, Some(2), 8).unwrap(),
            "no node id is recorded to compare with"
        );
        assert!(peers.verify_or_record(&region, Some(2), 7).unwrap());
        assert!(!peers.verify_or_record(&region, Some(2), 8).unwrap());
        assert!(peers.verify_or_record(&region, Some(4), 8).unwrap(), "the region rejoined as a new node");
        assert!(
            !peers.verify_or_record(&region, Some(2), 7).unwrap()
                && !peers.verify_or_record(&region, None, 7).unwrap()
        );
        let peers = KnownPeers::open(temp.path()).unwrap();
        assert_eq!(peers.get("eu-west"), Some((Some(4), 8)));
    }
}
