//! The file `redis.json` in the data folder, by which a daemon recognizes a stale Redis server even after its
//! own crash.
//!
//! After a failover, the region's main daemon (its *member*) resends the lost calls to the new primary, in a
//! *recovery*. The former primary may still serve a stale copy of the data. So the file has each shard's
//! *term*, a number that rises with every recovery. A *standby* (the daemon that takes over if the member
//! fails) also keeps its [promise](super::standby_promise) there.

use super::state::lock;
use quorate_os::durable;
use quorate_quota::amount::Micros;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::time::timeout;

const FILE: &str = "redis.json";
/// How long a write of the file may take. Decisions wait for it, but no longer than this.
const WRITE_WITHIN: Duration = Duration::from_secs(1);

/// The content of `redis.json`, a stored format. Its maps are keyed by shard.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct StoredServerRecord {
    dataset: u64,
    terms: BTreeMap<usize, u64>,
    #[serde(skip_serializing)]
    stop: Option<LegacyStop>,
    watched: BTreeMap<usize, WatchedSession>,
    /// The last session of the member that this standby has tried to take over.
    contested: u64,
}

/// The member's session (its use of the data) that a standby has last seen alive, and that session's highest
/// term.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct WatchedSession {
    pub(super) dataset: u64,
    pub(super) session: u64,
    pub(super) term: u64,
}

/// A clean stop as release 0.7.0 records it. It is valid for the next start only, and never in a copy of the
/// data folder.
#[derive(Clone, Deserialize)]
struct LegacyStop {
    /// The inode and birth time of the data folder.
    folder: (u64, Option<SystemTime>),
    session: u64,
    written_at: BTreeMap<usize, Micros>,
}

/// The daemon's access to `redis.json`. The default has no file, for a daemon without a disk.
#[derive(Default)]
pub(super) struct ServerRecord {
    data_dir: Option<PathBuf>,
    stored: Arc<Mutex<StoredServerRecord>>,
    /// Held while the file is written.
    write_lock: Arc<Mutex<()>>,
    /// The clean stop that the last daemon has recorded, if it ran 0.7.0.
    found: Option<LegacyStop>,
}

fn identity(folder: &Path) -> Option<(u64, Option<SystemTime>)> {
    folder.metadata().ok().map(|metadata| (metadata.ino(), metadata.created().ok()))
}

fn write(data_dir: &Path, stored: &StoredServerRecord) -> std::io::Result<()> {
    durable::replace(&data_dir.join(FILE), &serde_json::to_vec(stored)?)
}

impl ServerRecord {
    /// Reads `redis.json` in `data_dir`, and removes from the file any clean stop that release 0.7.0 has
    /// recorded.
    pub(super) fn open(data_dir: &Path) -> Self {
        let content = std::fs::read(data_dir.join(FILE)).unwrap_or_default();
        let mut stored: StoredServerRecord = serde_json::from_slice(&content).unwrap_or_default();
        let found = stored.stop.take().filter(|_| write(data_dir, &stored).is_ok());
        Self {
            found: found.filter(|stop| Some(stop.folder) == identity(data_dir)),
            data_dir: Some(data_dir.to_owned()),
            stored: Arc::new(Mutex::new(stored)),
            write_lock: Arc::default(),
        }
    }

    /// If a daemon of 0.7.0 has stopped cleanly: its session, and the time of its last write on this shard.
    pub(super) fn last_write(&self, shard: usize) -> Option<(u64, Micros)> {
        let stop = self.found.as_ref()?;
        Some((stop.session, *stop.written_at.get(&shard)?))
    }

    /// The last recorded term for this `dataset` id and shard. A server with a lower term lacks data.
    pub(super) fn term(&self, dataset: u64, shard: usize) -> u64 {
        let stored = lock(&self.stored);
        stored.terms.get(&shard).copied().filter(|_| stored.dataset == dataset).unwrap_or(0)
    }

    /// Saves a shard's new term to disk. Call this before any request is decided in that term.
    pub(super) async fn note_term(&self, dataset: u64, shard: usize, term: u64) {
        if term <= self.term(dataset, shard) {
            return;
        }
        {
            let mut stored = lock(&self.stored);
            if std::mem::replace(&mut stored.dataset, dataset) != dataset {
                stored.terms.clear();
            }
            stored.terms.insert(shard, term);
        }
        self.save().await;
    }

    /// The member's session that the standby has last seen alive on this shard.
    pub(super) fn watched(&self, shard: usize) -> Option<WatchedSession> {
        lock(&self.stored).watched.get(&shard).copied()
    }

    /// Records the session that the standby watches on a shard. Returns whether that has reached the disk.
    pub(super) async fn note_watched(&self, shard: usize, watched: WatchedSession) -> bool {
        lock(&self.stored).watched.insert(shard, watched);
        self.save().await
    }

    pub(super) fn last_takeover(&self) -> u64 {
        lock(&self.stored).contested
    }

    /// Records that the standby is about to take over from this `session`. Returns whether that has reached
    /// the disk.
    pub(super) async fn note_takeover(&self, session: u64) -> bool {
        lock(&self.stored).contested = session;
        self.save().await
    }

    async fn save(&self) -> bool {
        let Some(data_dir) = self.data_dir.clone() else { return false };
        let (stored, write_lock) = (Arc::clone(&self.stored), Arc::clone(&self.write_lock));
        let save = move || {
            let (_guard, latest) = (lock(&write_lock), lock(&stored).clone());
            write(&data_dir, &latest).inspect_err(|error| {
                quorate_logging::warn!(%error, "cannot note in data_dir which Redis server has all data");
            })
        };
        matches!(timeout(WRITE_WITHIN, tokio::task::spawn_blocking(save)).await, Ok(Ok(Ok(()))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn terms_stay_but_a_stop_counts_once_and_never_in_a_copy() {
        let [folder, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        ServerRecord::open(folder.path()).note_term(5, 1, 77).await;
        let path = folder.path().join(FILE);
        let mut stored: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        stored["stop"] =
            serde_json::json!({ "folder": identity(folder.path()), "session": 9, "written_at": { "1": 3 } });
        std::fs::write(&path, stored.to_string()).unwrap();
        std::fs::copy(folder.path().join(FILE), copy.path().join(FILE)).unwrap();
        let memos = [&copy, &folder, &folder].map(|folder| ServerRecord::open(folder.path()));
        assert_eq!(memos.each_ref().map(|memo| memo.last_write(1)), [None, Some((9, Micros(3))), None]);
        assert_eq!(memos.each_ref().map(|memo| (memo.term(5, 1), memo.term(6, 1))), [(77, 0); 3]);
    }
}
