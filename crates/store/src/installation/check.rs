//! Shares the check of who owns Redis between the region's main daemon (its *member*) and the store's control
//! task.
//!
//! The member keeps a *record* in Redis that identifies its data folder (its *installation*). The record's
//! *condition* is the part that changes while the member runs, such as the Raft commit index.

use super::{CheckProgress, Condition, Folder, InstallationRefusal, Origin, Record, RedisUseBasis};
use quorate_quota::amount::Micros;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// The state of the check of who owns Redis, shared by a member and its store's control task.
#[derive(Debug)]
pub struct InstallationCheck {
    folder: Mutex<Folder>,
    /// The record that this daemon keeps in Redis.
    record: Mutex<Record>,
    progress: watch::Sender<CheckProgress>,
    condition: watch::Sender<Condition>,
    /// The last condition that was written to Redis.
    written: watch::Sender<Option<Condition>>,
}

impl InstallationCheck {
    #[must_use]
    pub fn new(folder: Folder, condition: Condition) -> Self {
        let (record, progress, written) = Default::default();
        Self { folder: folder.into(), record, progress, condition: watch::Sender::new(condition), written }
    }

    #[must_use]
    pub fn watch_progress(&self) -> watch::Receiver<CheckProgress> {
        self.progress.subscribe()
    }

    /// Changes the condition in the installation's record. The control task writes it to Redis as soon as it
    /// can.
    pub fn update(&self, change: impl FnOnce(&mut Condition)) {
        self.condition.send_if_modified(|condition| {
            let before = *condition;
            change(condition);
            *condition != before
        });
    }

    /// Waits until the current condition has been written to Redis.
    pub async fn written(&self) {
        let condition = *self.condition.borrow();
        // Cannot fail, because `self` owns the sender.
        let _ = self.written.subscribe().wait_for(|written| *written == Some(condition)).await;
    }

    pub(crate) fn folder(&self) -> Folder {
        let log = self.condition.borrow().log.unwrap_or_default();
        Folder { log, ..lock(&self.folder).clone() }
    }

    pub(crate) fn conditions(&self) -> watch::Receiver<Condition> {
        self.condition.subscribe()
    }

    /// Notes whether the member is waiting to see if another daemon uses Redis. Does nothing once the check
    /// has passed or failed.
    pub(crate) fn set_watching(&self, is_watching: bool) {
        let (from, to) = match is_watching {
            true => (CheckProgress::Pending, CheckProgress::Watching),
            false => (CheckProgress::Watching, CheckProgress::Pending),
        };
        self.progress.send_if_modified(|progress| (*progress == from).then(|| *progress = to).is_some());
    }

    pub(crate) fn refuse(&self, refusal: InstallationRefusal) {
        self.progress.send_replace(CheckProgress::Refused(refusal));
    }

    /// Builds the record with which this daemon replaces the `former` one, at Redis' `time`.
    pub(crate) fn first_record(&self, former: Option<&Record>, time: Micros) -> Record {
        let installation = lock(&self.folder).installation.clone();
        let (owned_since, replaces) = match former {
            Some(own) if own.installation.id == installation.id => (own.owned_since, own.replaces),
            other => (time, other.map(|other| other.installation.id)),
        };
        let condition = *self.condition.borrow();
        Record { installation, condition, session: 0, owned_since, written_at: time, replaces }
    }

    /// Notes that the check has passed: the member may use Redis, where `record` replaces the `former` one.
    pub(crate) fn confirm(&self, basis: RedisUseBasis, former: Option<Record>, record: Record) {
        let mut folder = lock(&self.folder);
        let is_first = folder.last_written_at.replace(record.written_at).is_none();
        let other = former.as_ref().filter(|_| basis != RedisUseBasis::Own);
        folder.replaced.extend(other.map(Record::as_replaced));
        folder.origin = Origin::Established;
        *lock(&self.record) = record;
        if is_first || other.is_some() {
            self.progress.send_replace(CheckProgress::Confirmed(basis, former));
        }
    }

    /// The record to write next, with this `condition` and `session`, at Redis' `time`.
    pub(crate) fn next_record(&self, condition: Condition, session: u64, time: Micros) -> Record {
        Record { condition, session, written_at: time, ..lock(&self.record).clone() }
    }

    pub(crate) fn note_written(&self, record: &Record) {
        lock(&self.folder).last_written_at = Some(record.written_at);
        self.written.send_replace(Some(record.condition));
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
