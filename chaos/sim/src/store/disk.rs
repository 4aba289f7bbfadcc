//! The disk on which a daemon keeps its accounts of `split` quotas, its record of replicas, and its terms.

use super::numbering::Numbering;
use crate::lock::lock;
use crate::machine::sleep;
use quorate_limiter::Core;
use quorate_limiter::cluster_time::{Anchors, SAVE_INTERVAL};
use quorate_quota::amount::Micros;
use quorate_replicas::{ReplicaHistory, ReplicaHistoryFile};
use quorate_store::accounts::{Accounts, SavedAccounts};
use std::sync::{Arc, Mutex, MutexGuard};

/// The interval between syncs.
const SYNCED_AFTER: Micros = Micros::seconds(1);

#[derive(Clone, Debug, Default)]
pub struct AccountsDisk(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    accounts: Option<Arc<Accounts>>,
    synced: SavedAccounts,
    synced_at: Micros,
    /// The power has failed since the last daemon started.
    power_failed: bool,
    /// The last daemon was killed with a backlog.
    has_backlog_file: bool,
    history: ReplicaHistory,
    horizon: Micros,
    anchors: Option<Anchors>,
    /// The term of the member's last session or recovery.
    ended_term: u64,
    /// The calls of a member that has stopped in order.
    handed_over: Option<Numbering>,
}

impl AccountsDisk {
    /// Loads the accounts for a starting daemon.
    pub fn read(&self) -> Arc<Accounts> {
        let mut inner = self.inner();
        let power_failed = std::mem::take(&mut inner.power_failed);
        let accounts = match &inner.accounts {
            Some(_) if power_failed => Accounts::from_saved(&inner.synced, false),
            Some(last) => Accounts::from_saved(&last.saved(), true),
            None => Accounts::from_saved(&SavedAccounts::default(), true),
        };
        let accounts = Arc::new(accounts);
        (inner.synced, inner.accounts) = (accounts.saved(), Some(Arc::clone(&accounts)));
        accounts
    }

    /// Syncs the accounts if a sync is due.
    pub fn sync(&self, now: Micros) {
        let mut inner = self.inner();
        if now >= inner.synced_at + SYNCED_AFTER
            && let Some(saved) = inner.accounts.as_ref().map(|accounts| accounts.saved())
        {
            (inner.synced, inner.synced_at) = (saved, now);
        }
    }

    /// Tells a starting daemon the cluster time that its predecessor has saved. The task goes on saving.
    pub fn keep_horizon(&self, core: Arc<Core>) -> impl Future<Output = ()> + use<> {
        core.time().inherit(self.inner().horizon);
        if let Some(anchors) = &self.inner().anchors {
            core.time().resume(anchors, Micros::ZERO);
        }
        let disk = self.clone();
        async move {
            loop {
                if let Some(horizon) = core.time().horizon() {
                    let mut inner = disk.inner();
                    (inner.horizon, inner.anchors) = (horizon, core.time().export(Micros::ZERO));
                }
                sleep(SAVE_INTERVAL).await;
            }
        }
    }

    /// Leaves the file of a killed daemon's backlog, at its worst: without any of the costs.
    pub fn leave_backlog(&self, core: &Core) {
        self.inner().has_backlog_file |= core.has_backlog();
    }

    /// A starting daemon that finds that file has a gap to report.
    pub fn open_backlog(&self, core: &Core) {
        if std::mem::take(&mut self.inner().has_backlog_file) {
            core.gaps().add();
        }
    }

    pub fn ended_term(&self) -> u64 {
        self.inner().ended_term
    }

    pub fn end_term(&self, term: u64) {
        self.inner().ended_term = term;
    }

    /// Leaves a member's `calls` for the next, and returns those that were here.
    pub fn swap_calls(&self, calls: Option<Numbering>) -> Option<Numbering> {
        std::mem::replace(&mut self.inner().handed_over, calls)
    }

    /// Loses the writes since the last sync.
    pub fn fail_power(&self) {
        self.inner().power_failed = true;
    }

    /// Replaces the disk with an empty one.
    pub fn lose(&self) {
        *self.inner() = Inner::default();
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        lock(&self.0)
    }
}

impl ReplicaHistoryFile for AccountsDisk {
    fn read(&self) -> ReplicaHistory {
        self.inner().history
    }

    async fn write(&self, history: ReplicaHistory) -> std::io::Result<()> {
        self.inner().history = history;
        Ok(())
    }
}
