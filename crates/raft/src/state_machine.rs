//! Adapts the pool to openraft's state machine: applies entries, and takes and installs snapshots.
//!
//! The pool lives in memory. A restarted node rebuilds it from the newest snapshot and the entries that
//! follow.

use super::disk::Disk;
use super::error::NewerData;
use super::local_pool::LocalPool;
use super::observer::Observer;
use super::snapshot::{SnapshotDir, SnapshotFile};
use super::task::{blocking, in_background};
use super::types::{LogId, Membership, Response, Snapshot, SnapshotMeta, TypeConfig, leadership};
use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use quorate_clock as clock;
use quorate_pool::Pool;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(super) type OpenRaft = openraft::Raft<TypeConfig, StateMachine>;

#[derive(Debug)]
pub struct StateMachine {
    node_id: u64,
    local: Arc<LocalPool>,
    snapshots: Arc<SnapshotDir>,
    applied: Option<LogId>,
    membership: Membership,
    /// The snapshot that this state machine was opened with. openraft asks for it again as it starts.
    opened_with: Option<SnapshotMeta>,
    observer: Arc<dyn Observer>,
    disk: Arc<Disk>,
}

impl StateMachine {
    /// Restores the newest usable snapshot. `purged` is the last entry that the log no longer holds.
    ///
    /// # Errors
    /// Snapshots exist or the log is purged, but no readable snapshot connects to the log.
    pub(super) fn open(
        node_id: u64,
        snapshots: SnapshotDir,
        purged: Option<LogId>,
        observer: Arc<dyn Observer>,
    ) -> io::Result<Self> {
        let (meta, pool) = load_newest_snapshot(&snapshots, purged)?;
        let mut machine = Self {
            node_id,
            local: Arc::new(LocalPool::new(pool)),
            snapshots: Arc::new(snapshots),
            applied: meta.last_log_id,
            membership: Membership::default(),
            opened_with: meta.last_log_id.map(|_| meta.clone()),
            observer,
            disk: Arc::default(),
        };
        machine.set_membership(meta.last_membership);
        Ok(machine)
    }

    /// Sets the `disk`, which retries failed writes of snapshots and knows which commits are synced.
    pub(super) fn on_disk(self, disk: Arc<Disk>) -> Self {
        Self { disk, ..self }
    }

    fn set_membership(&mut self, membership: Membership) {
        let is_listed = membership.membership().get_node(&self.node_id).is_some();
        self.local.has_joined_raft_group.fetch_or(is_listed, Ordering::SeqCst);
        self.membership = membership;
    }

    pub(super) fn local(&self) -> Arc<LocalPool> {
        Arc::clone(&self.local)
    }

    pub(super) fn snapshots(&self) -> Arc<SnapshotDir> {
        Arc::clone(&self.snapshots)
    }
}

/// Loads the newest snapshot that the log continues without a gap. An older snapshot qualifies only if the
/// node crashed before purging the log.
pub(super) fn load_newest_snapshot(
    snapshots: &SnapshotDir,
    purged: Option<LogId>,
) -> io::Result<(SnapshotMeta, Pool)> {
    let mut first_error = None;
    for path in snapshots.list()? {
        let error = match snapshots.get(&path).and_then(|file| file.decode()) {
            Ok((meta, pool)) if purged <= meta.last_log_id => return Ok((meta, pool)),
            Ok(_) => io::Error::new(io::ErrorKind::InvalidData, "the log does not go back to this snapshot"),
            Err(error) if NewerData::is(&error) => return Err(error),
            Err(error) => error,
        };
        let error = io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        quorate_logging::error!(fault = %error, "cannot use a snapshot; trying the one before it");
        first_error.get_or_insert(error);
    }
    match (first_error, purged) {
        (Some(error), _) => Err(error),
        (None, Some(purged)) => Err(io::Error::new(
            io::ErrorKind::NotFound,
            format!("the log begins after entry {}, and there is no snapshot up to there", purged.index),
        )),
        (None, None) => Ok((SnapshotMeta::default(), Pool::default())),
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let leader = entry.log_id.leader_id;
            let response = match &entry.payload {
                EntryPayload::Blank => Response::default(),
                EntryPayload::Normal(command) => {
                    if command.entry().is_irrevocable() {
                        self.disk.wait_for_synced_commit(entry.log_id.index).await;
                    }
                    let began = clock::now();
                    let applied = self.local.apply(leadership(&leader), command.entry());
                    let (took, items) = (clock::now() - began, self.local.pool().read().size());
                    self.local.replay.add((entry.log_id.index, command.bytes()), took, items);
                    Response(applied)
                }
                EntryPayload::Membership(members) => {
                    self.set_membership(Membership::new(Some(entry.log_id), members.clone()));
                    Response::default()
                }
            };
            self.applied = Some(entry.log_id);
            self.observer.applied(&entry, &self.local);
            if leader.node_id == self.node_id {
                self.local.start_clock(leadership(&leader));
            }
            if let Some(responder) = responder {
                responder.send(response);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let meta = SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        let pool = self.local.pool().read().clone();
        self.local.replay.clear();
        self.opened_with = None;
        SnapshotBuilder {
            meta,
            pool: Arc::new(pool),
            snapshots: Arc::clone(&self.snapshots),
            disk: Arc::clone(&self.disk),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, file: SnapshotFile) -> io::Result<()> {
        let install = || {
            let (snapshots, announced, file) = (Arc::clone(&self.snapshots), meta.clone(), file.clone());
            blocking(move || {
                let (meta, pool) = file.decode()?;
                if meta != announced {
                    let what = "a snapshot is not the one that was announced";
                    return Err(io::Error::new(io::ErrorKind::InvalidData, what));
                }
                snapshots.adopt(&file, &meta)?;
                Ok(pool)
            })
        };
        let pool = self.disk.retry_snapshot(install).await?;
        self.applied = meta.last_log_id;
        self.opened_with = None;
        self.local.replay.clear();
        self.local.restore(pool);
        self.set_membership(meta.last_membership.clone());
        if let Some(last) = self.applied {
            self.observer.restored(last, &self.local);
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let (snapshots, opened_with) = (Arc::clone(&self.snapshots), self.opened_with.take());
        blocking(move || {
            if let Some(meta) = opened_with
                && let Ok(snapshot) = snapshots.of(&meta)
            {
                return Ok(Some(Snapshot { meta, snapshot }));
            }
            for path in snapshots.list()? {
                let snapshot = snapshots.get(&path)?;
                match snapshot.decode() {
                    Ok((meta, _)) => return Ok(Some(Snapshot { meta, snapshot })),
                    Err(error) => {
                        quorate_logging::error!(fault = %error, path = %path.display(), "cannot read a snapshot")
                    }
                }
            }
            Ok(None)
        })
        .await?
    }
}

/// Writes a snapshot from a copy of the pool, so that applying entries can continue.
#[derive(Debug)]
pub struct SnapshotBuilder {
    meta: SnapshotMeta,
    pool: Arc<Pool>,
    snapshots: Arc<SnapshotDir>,
    disk: Arc<Disk>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let write = || {
            let (meta, pool, snapshots) =
                (self.meta.clone(), Arc::clone(&self.pool), Arc::clone(&self.snapshots));
            in_background(move || {
                let snapshot = snapshots.write(&meta, &pool)?;
                Ok(Snapshot { meta, snapshot })
            })
        };
        self.disk.retry_snapshot(write).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::LogStore;
    use crate::observer::NoObserver;
    use crate::types::LeaderId;
    use crate::types::{Command, LogEntry};
    use openraft::testing::log::{StoreBuilder, Suite};
    use openraft::{StorageError, entry::RaftEntry};
    use quorate_pool::{ChangeNote, Entry, Op, SetCustomers, Stamp};
    use quorate_quota::amount::Micros;
    use tempfile::TempDir;

    struct Stores;

    impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for Stores {
        async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
            let temp = tempfile::tempdir().unwrap();
            let (log, machine) = open(temp.path()).unwrap();
            Ok((temp, log, machine))
        }
    }

    fn open(dir: &std::path::Path) -> io::Result<(LogStore, StateMachine)> {
        let log = LogStore::open(&dir.join("log"))?;
        let snapshots = SnapshotDir::open(dir.join("snapshots"))?;
        let machine = StateMachine::open(1, snapshots, log.purged(), Arc::new(NoObserver))?;
        Ok((log, machine))
    }

    fn log_id(term: u64, node_id: u64, index: u64) -> LogId {
        LogId { leader_id: LeaderId { term, node_id }, index }
    }

    fn entry(log_id: LogId, raft_time: i64) -> LogEntry {
        let stamp = Stamp { term: leadership(&log_id.leader_id), raft_time: Micros(raft_time) };
        RaftEntry::new(log_id, EntryPayload::Normal(Command::new(Entry { stamp, ops: vec![] })))
    }

    async fn apply(machine: &mut StateMachine, entries: Vec<LogEntry>) {
        let entries = entries.into_iter().map(|entry| Ok((entry, None)));
        machine.apply(futures::stream::iter(entries)).await.unwrap();
    }

    #[tokio::test]
    async fn openrafts_own_suite_passes() {
        Suite::test_all(Stores).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn the_raft_clock_starts_with_the_leaders_first_entry() {
        let temp = tempfile::tempdir().unwrap();
        let (_log, mut machine) = open(temp.path()).unwrap();
        let local = machine.local();
        let mut feed = local.changes();
        apply(&mut machine, vec![entry(log_id(1, 2, 1), 70)]).await;
        assert_eq!(local.pool().read().raft_time(), Micros(70));
        assert!(local.clock().borrow().is_none(), "another node leads");
        let blank = RaftEntry::new(log_id(2, 1, 2), EntryPayload::Blank);
        apply(&mut machine, vec![blank]).await;
        let begun = local.clock().borrow().unwrap();
        assert_eq!(begun.term(), leadership(&LeaderId { term: 2, node_id: 1 }));
        let stamp = local.stamp(begun.term()).unwrap();
        assert!(stamp.raft_time >= Micros(70) && stamp.term == begun.term());
        assert_eq!(local.stamp(begun.term() + 1), None);
        let stamped = *local.clock().borrow();
        apply(&mut machine, vec![entry(log_id(2, 1, 3), 90)]).await;
        assert_eq!(*local.clock().borrow(), stamped, "the clock starts once per term");
        assert_eq!(local.applied_at().stamp.raft_time, Micros(90));
        assert!(tokio::time::timeout(std::time::Duration::from_millis(5), feed.next()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_of_customers_is_applied_once_its_commit_is_synced() {
        let (temp, disk) = (tempfile::tempdir().unwrap(), Arc::new(Disk::retrying()));
        let (_log, machine) = open(temp.path()).unwrap();
        let mut machine = machine.on_disk(Arc::clone(&disk));
        let local = machine.local();
        let change = Op::SetCustomers {
            set: Box::new(SetCustomers { changes: vec![], note: ChangeNote::default() }),
            scheduled: [].into(),
        };
        let stamp = Stamp { term: leadership(&log_id(1, 2, 2).leader_id), raft_time: Micros(90) };
        let change = EntryPayload::Normal(Command::new(Entry { stamp, ops: vec![change] }));
        let entries = vec![entry(log_id(1, 2, 1), 70), RaftEntry::new(log_id(1, 2, 2), change)];
        let mut applying = std::pin::pin!(apply(&mut machine, entries));
        disk.set_commit_synced(1);
        assert!(tokio::time::timeout(std::time::Duration::from_secs(60), &mut applying).await.is_err());
        assert_eq!(local.pool().read().raft_time(), Micros(70));
        disk.set_commit_synced(2);
        applying.await;
        assert_eq!(local.pool().read().raft_time(), Micros(90));
    }

    #[tokio::test]
    async fn an_installed_snapshot_survives_a_restart() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (_log, mut machine) = open(from.path()).unwrap();
        apply(&mut machine, vec![entry(log_id(1, 2, 1), 70)]).await;
        let built = machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
        let (log, mut other) = open(to.path()).unwrap();
        let mut feed = other.local().changes();
        other.install_snapshot(&built.meta, built.snapshot.clone()).await.unwrap();
        assert_eq!(other.local().pool().read().raft_time(), Micros(70));
        assert!(feed.next().await.everything);
        // Install it as if a peer had sent it: through a temporary file.
        let mut bytes = vec![0; usize::try_from(built.snapshot.bytes()).unwrap()];
        built.snapshot.read_at(&mut bytes, 0).unwrap();
        let mut incoming = other.snapshots().incoming().unwrap();
        io::Write::write_all(&mut incoming, &bytes).unwrap();
        other.install_snapshot(&built.meta, incoming.complete().unwrap()).await.unwrap();
        drop((log, other));
        let (_log, mut reopened) = open(to.path()).unwrap();
        assert_eq!(reopened.applied_state().await.unwrap().0, Some(log_id(1, 2, 1)));
        assert_eq!(reopened.local().pool().read().raft_time(), Micros(70));
        let other_meta = SnapshotMeta::default();
        let refused = reopened.install_snapshot(&other_meta, built.snapshot).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::InvalidData);
    }
}
