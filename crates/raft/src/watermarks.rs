//! Recognises a data directory that is an old copy, such as a restored backup.
//!
//! A copy has the original's identity, but has forgotten votes, entries and what the region has spent. So
//! each node announces its *watermark*: the commit index that it has synced, which no crash can lower. Peers
//! remember it and repeat it in every message to that node. A node that holds less than its own watermark
//! stops before it acts on the message, and refuses to start again.

use super::data_dir::{read_or_default, write_durably};
use super::disk::Disk;
use super::error::RaftError;
use super::network::wire::header;
use http::HeaderMap;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

const FILE: &str = "watermarks.json";
/// The most data directories whose watermarks are kept. The lowest watermarks belong to former members, and
/// are dropped first.
const INSTANCES_MAX: usize = 1_024;

/// The watermarks that this node knows. The default value belongs to a node without a data directory.
#[derive(Debug, Default)]
pub(crate) struct Watermarks {
    dir: PathBuf,
    /// The random number that identifies this node's data directory.
    instance: u64,
    disk: Arc<Disk>,
    /// The highest watermark seen from each data directory, by the number that identifies it.
    by_instance: Mutex<BTreeMap<u64, u64>>,
    /// The file's content. The lock also excludes concurrent saves.
    saved: Mutex<BTreeMap<u64, u64>>,
    is_old_copy: AtomicBool,
}

impl Watermarks {
    /// Reads the file. The log must already be open on `disk`.
    pub fn open(dir: &Path, instance: u64, disk: Arc<Disk>) -> Result<Self, RaftError> {
        let saved: BTreeMap<u64, u64> = read_or_default(dir, FILE)?;
        let is_old_copy = saved.get(&instance).is_some_and(|own| *own > disk.highest_known_commit()).into();
        let (by_instance, saved) = (saved.clone().into(), saved.into());
        Ok(Self { dir: dir.to_owned(), instance, disk, by_instance, saved, is_old_copy })
    }

    pub fn is_old_copy(&self) -> bool {
        self.is_old_copy.load(Ordering::SeqCst)
    }

    /// The watermark headers for a message to the node whose data directory has the number `to`.
    pub fn headers(&self, to: Option<u64>) -> HeaderMap {
        let mut headers = HeaderMap::new();
        if self.disk.commit_synced() > 0 {
            headers.insert(header::WATERMARK, self.disk.commit_synced().into());
        }
        if let Some(watermark) = to.and_then(|to| lock(&self.by_instance).get(&to).copied()) {
            headers.insert(header::TO_WATERMARK, watermark.into());
        }
        headers
    }

    /// Records the watermarks in a message that has passed the identity checks, and detects an old copy.
    pub fn receive(&self, headers: &HeaderMap) {
        if let Some((from, watermark)) = sender(headers).zip(number(headers, header::WATERMARK)) {
            self.record(from, watermark);
        }
        if number(headers, header::TO_WATERMARK).is_some_and(|own| own > self.disk.highest_known_commit()) {
            self.mark_old_copy();
        }
    }

    /// Records that this directory lacks something that the node once had on disk.
    pub fn mark_old_copy(&self) {
        if !self.is_old_copy() {
            self.record(self.instance, self.disk.highest_known_commit().saturating_add(1));
            self.save();
            quorate_logging::error!(dir = %self.dir.display(), "data_dir is an old copy; see docs/operating/recover.md");
            self.is_old_copy.store(true, Ordering::SeqCst);
        }
    }

    fn record(&self, instance: u64, watermark: u64) {
        let mut known = lock(&self.by_instance);
        let highest = known.entry(instance).or_default();
        *highest = watermark.max(*highest);
        if known.len() > INSTANCES_MAX {
            let lowest = known.values().min().copied();
            known.retain(|instance, watermark| Some(*watermark) > lowest || *instance == self.instance);
        }
    }

    /// Whether [`Self::save`] should be called: the disk works, and the log has committed entries. A
    /// directory without entries may yet be emptied, so it gets no file.
    pub fn needs_saving(&self) -> bool {
        self.disk.highest_known_commit() > 0 && self.disk.problem().is_none()
    }

    /// Writes the watermarks if they have changed. Blocks.
    pub fn save(&self) {
        let mut saved = lock(&self.saved);
        let known = lock(&self.by_instance).clone();
        if known != *saved {
            match write_durably(&self.dir.join(FILE), &known) {
                Ok(()) => *saved = known,
                Err(error) => {
                    quorate_logging::warn!(%error, dir = %self.dir.display(), "cannot write {FILE}")
                }
            }
        }
    }
}

/// The number that identifies the data directory of a message's sender.
pub(super) fn sender(headers: &HeaderMap) -> Option<u64> {
    number(headers, header::INSTANCE)
}

fn number(headers: &HeaderMap, name: &str) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
