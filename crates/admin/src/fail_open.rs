//! Keeps a region's `fail-open` orders in its data folder, until they have ended and are in the audit trail.
//! With such an order, an operator lets the region admit requests on its own while it is cut off from the
//! other regions.

use super::overview::now_ms;
use crate::Admin;
use quorate_clock as clock;
use quorate_limiter::faults::{FailOpen, FailOpens};
use quorate_os::durable;
use quorate_pool::{Op, ResetNote};
use quorate_quota::amount::Micros;
use quorate_server::state::FailOpenOrder;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const FILE: &str = "fail-open.json";
const INTERVAL: Duration = Duration::from_millis(500);
/// How long a write to the disk or a commit to the log may take.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The most audit notes that wait to be committed. The audit trail itself keeps no more than this.
const PENDING_NOTES_MAX: usize = 256;

/// The `fail-open` orders as they are saved in the data folder.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct StoredOrders {
    pub orders: Vec<FailOpenOrder>,
    /// A number that grows with each change of the orders, so that daemons can tell whose orders are newer.
    /// It follows the wall clock, so it also grows after the orders' file was lost.
    revision: u64,
    /// The notes that are not in the audit trail yet, oldest first.
    #[serde(rename = "untold")]
    pending_notes: Vec<ResetNote>,
}

impl StoredOrders {
    /// Records that an operator has changed the orders.
    pub fn record_change(&mut self, note: ResetNote) {
        self.revision = now_ms().max(self.revision + 1);
        self.pending_notes.drain(..self.pending_notes.len().saturating_sub(PENDING_NOTES_MAX - 1));
        self.pending_notes.push(note);
    }

    /// The orders in the limiter's form, with their end times on the wall clock.
    fn for_limiter(&self) -> FailOpens {
        let opening = |order: &FailOpenOrder| FailOpen {
            policy: order.policy.as_deref().map(Arc::from),
            until: Micros::from_duration(Duration::from_millis(order.until_ms)),
            by: order.by.as_str().into(),
            reason: order.reason.as_str().into(),
        };
        FailOpens { revision: self.revision, list: self.orders.iter().map(opening).collect() }
    }

    /// The inverse of [`Self::for_limiter`].
    fn replace_with(&mut self, openings: &FailOpens) {
        let order = |opening: &FailOpen| FailOpenOrder {
            policy: opening.policy.as_deref().map(str::to_owned),
            until_ms: u64::try_from(opening.until.0 / 1_000).unwrap_or(0),
            by: opening.by.to_string(),
            reason: opening.reason.to_string(),
        };
        (self.revision, self.orders) = (openings.revision, openings.list.iter().map(order).collect());
    }
}

pub struct FailOpenOrders {
    folder: PathBuf,
    stored_orders: Mutex<StoredOrders>,
    /// Held during each write of the file, so that an older write never replaces a newer one.
    writing: Arc<tokio::sync::Mutex<()>>,
}

impl FailOpenOrders {
    /// Reads the `fail-open` orders that an earlier daemon has saved in `data_dir`.
    pub fn open(data_dir: &Path) -> Self {
        let read = std::fs::read(data_dir.join(FILE)).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let stored_orders = read.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                quorate_logging::warn!(%error, "{FILE} in data_dir is ignored; repeat `quorate fail-open` if it is needed");
            }
            StoredOrders::default()
        });
        Self {
            folder: data_dir.to_owned(),
            stored_orders: Mutex::new(stored_orders),
            writing: Arc::default(),
        }
    }

    /// Locks the stored orders, and drops those that have expired.
    pub fn stored_orders(&self) -> MutexGuard<'_, StoredOrders> {
        let mut stored_orders = self.stored_orders.lock().unwrap_or_else(PoisonError::into_inner);
        stored_orders.orders.retain(|order| now_ms() < order.until_ms);
        stored_orders
    }

    /// Saves the orders, and returns once they would survive a power failure.
    pub async fn save(&self) -> io::Result<()> {
        let saved = async {
            let write_lock = Arc::clone(&self.writing).lock_owned().await;
            let (path, bytes) = (self.folder.join(FILE), serde_json::to_vec(&*self.stored_orders())?);
            let write = move || {
                let _write_lock = write_lock;
                durable::replace(&path, &bytes)?;
                durable::sync_folder_of(&path)
            };
            tokio::task::spawn_blocking(write).await?
        };
        timeout(TIMEOUT, saved).await?
    }
}

/// Adopts the orders that operators gave to another daemon while it was in charge of the region. Returns
/// whether the stored orders have changed.
pub fn adopt_newer_orders(admin: &Admin) -> bool {
    let mut stored_orders = admin.orders.stored_orders();
    let Some(core) = admin.serving_core() else {
        // This daemon serves no region. A standby that has handed its region back has handed the orders back
        // too.
        stored_orders.revision = 0;
        return !std::mem::take(&mut stored_orders.orders).is_empty();
    };
    let found = core.faults().fail_opens(clock::wall() - clock::now());
    let is_newer = found.revision > stored_orders.revision;
    if is_newer {
        stored_orders.replace_with(&found);
    }
    is_newer
}

/// Passes the orders to the limiter, and so to the replicas.
pub fn pass_to_limiter(admin: &Admin) {
    if let Some(core) = admin.serving_core() {
        core.faults()
            .merge_fail_opens(admin.orders.stored_orders().for_limiter(), clock::wall() - clock::now());
    }
}

/// The task that keeps passing the `fail-open` orders to the limiter, and adds them to the audit trail once
/// Raft has a quorum.
pub async fn enforce_fail_open(admin: Arc<Admin>) {
    loop {
        if adopt_newer_orders(&admin)
            && let Err(error) = admin.orders.save().await
        {
            quorate_logging::debug!(%error, "the next start finds the inherited orders only in Redis");
        }
        pass_to_limiter(&admin);
        commit_pending_notes(&admin).await;
        sleep(INTERVAL).await;
    }
}

/// Proposes the pending notes to the audit trail, and forgets those that are committed.
async fn commit_pending_notes(admin: &Admin) {
    let (raft, notes) = (admin.raft(), admin.orders.stored_orders().pending_notes.clone());
    if notes.is_empty() || !raft.pool().read().cluster().can_lease() {
        return;
    }
    let ops = notes.iter().map(|note| Op::NoteOrder(Box::new(note.clone()))).collect();
    if raft.propose(ops, Instant::now() + TIMEOUT).await.is_ok() {
        admin.orders.stored_orders().pending_notes.retain(|note| !notes.contains(note));
        if let Err(error) = admin.orders.save().await {
            quorate_logging::debug!(%error, "the next start tells the audit trail of the same orders again");
        }
    }
}
