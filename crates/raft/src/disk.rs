//! The state of the disk under the data directory.
//!
//! A failed write does not stop the node. The writer records the error here and retries. While the log is
//! unwritable the node takes no part in Raft, so the region behaves as it does in a partition.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// The pause between attempts to write after a failure.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The health of the disk, and how far the log is synced. Shared by a node's log, snapshots and network. With
/// the default value, nothing retries a failed write.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    state: watch::Sender<DiskState>,
    /// The commit index that the log held when it was opened.
    commit_at_open: AtomicU64,
    /// The highest commit index that this process has synced.
    commit_synced: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct DiskState {
    /// Whether failed writes are retried. False once the node is stopping.
    retries: bool,
    log_error: Option<String>,
    snapshot_error: Option<String>,
    is_stalled: bool,
    is_deleted: bool,
}

impl Disk {
    /// A disk on which failed writes are retried until [`Self::stop_retrying`].
    pub fn retrying() -> Self {
        let state = watch::Sender::new(DiskState { retries: true, ..DiskState::default() });
        Self { state, ..Self::default() }
    }

    /// Makes all waiting writes fail, so that the node can stop.
    pub fn stop_retrying(&self) {
        self.state.send_modify(|state| state.retries = false);
    }

    pub fn retries(&self) -> bool {
        self.state.borrow().retries
    }

    /// What is wrong with the disk, for operators.
    pub fn problem(&self) -> Option<String> {
        let state = self.state.borrow();
        match (&state.log_error, &state.snapshot_error) {
            _ if state.is_deleted => Some(
                "the log's files are gone; run `quorate snapshot save` before you stop this daemon".into(),
            ),
            (Some(error), _) => Some(format!("the log cannot be written: {error}")),
            (None, Some(error)) => Some(format!("a snapshot cannot be written: {error}")),
            (None, None) => state.is_stalled.then(|| "a write to the log does not complete".into()),
        }
    }

    pub fn has_log_failed(&self) -> bool {
        self.state.borrow().log_error.is_some()
    }

    pub fn set_log_error(&self, error: Option<&io::Error>) {
        self.state.send_modify(|state| state.log_error = error.map(ToString::to_string));
    }

    /// Whether the log takes no writes, or does not complete them.
    pub fn is_log_unusable(&self) -> bool {
        let state = self.state.borrow();
        state.log_error.is_some() || state.is_stalled
    }

    /// Records whether the log's files have been deleted. Writes to deleted files succeed, so nothing else
    /// shows the loss before the next start.
    pub fn set_deleted(&self, is_deleted: bool) {
        self.state.send_modify(|state| state.is_deleted = is_deleted);
    }

    pub fn set_stalled(&self, is_stalled: bool) {
        self.state
            .send_if_modified(|state| std::mem::replace(&mut state.is_stalled, is_stalled) != is_stalled);
    }

    /// Waits until the log is writable. Fails if nothing will repair it.
    pub async fn log_writable(&self) -> io::Result<()> {
        self.wait_for(|state| state.log_error.is_none() || !state.retries).await
    }

    /// Completes, with the error, only once the log has failed and nothing will repair it.
    pub async fn wait_for_permanent_log_failure(&self) -> io::Result<()> {
        self.wait_for(|state| state.log_error.is_some() && !state.retries).await
    }

    async fn wait_for(&self, condition: impl FnMut(&DiskState) -> bool) -> io::Result<()> {
        let mut states = self.state.subscribe();
        let state = states.wait_for(condition).await.map_err(io::Error::other)?;
        state.log_error.clone().map_or(Ok(()), |error| Err(io::Error::other(error)))
    }

    /// Repeats an attempt to store a snapshot until it succeeds.
    pub async fn retry_snapshot<T, F>(&self, attempt: impl Fn() -> F) -> io::Result<T>
    where
        F: Future<Output = io::Result<io::Result<T>>>,
    {
        loop {
            let result = attempt().await?;
            let error = result.as_ref().err().map(ToString::to_string);
            self.state.send_modify(|state| state.snapshot_error = error);
            if result.is_ok() || !self.retries() {
                return result;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    pub fn set_commit_at_open(&self, index: u64) {
        self.commit_at_open.store(index, Ordering::SeqCst);
    }

    pub fn commit_at_open(&self) -> u64 {
        self.commit_at_open.load(Ordering::SeqCst)
    }

    /// Subscribes to the highest commit index that is synced to disk ([`Self::commit_synced`]).
    pub fn synced_commits(&self) -> watch::Receiver<u64> {
        self.commit_synced.subscribe()
    }

    pub fn set_commit_synced(&self, index: u64) {
        self.commit_synced.send_modify(|synced| *synced = index.max(*synced));
    }

    /// A commit index that the log will hold after any crash.
    pub fn commit_synced(&self) -> u64 {
        *self.commit_synced.borrow()
    }

    /// The highest commit index that the log is known to hold: the one found at startup, or synced since. No
    /// process has ever got a higher one from [`Self::commit_synced`] for this directory.
    pub fn highest_known_commit(&self) -> u64 {
        self.commit_synced().max(self.commit_at_open())
    }

    /// Waits until a restart would find the entry `index` committed, or the node stops.
    pub async fn wait_for_synced_commit(&self, index: u64) {
        let (mut synced, mut states) = (self.commit_synced.subscribe(), self.state.subscribe());
        while self.highest_known_commit() < index && self.retries() {
            tokio::select! {
                biased;
                _ = synced.changed() => {}
                _ = states.changed() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_is_retried_slowly_and_reported_meanwhile() {
        let (disk, attempts) = (Disk::retrying(), AtomicU64::new(0));
        let attempt = || async {
            let number = attempts.fetch_add(1, Ordering::Relaxed);
            assert_eq!(disk.problem().is_some(), number > 0);
            assert!(!disk.has_log_failed());
            Ok(if number < 3 { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) })
        };
        let began = tokio::time::Instant::now();
        disk.retry_snapshot(attempt).await.unwrap();
        assert_eq!((began.elapsed(), disk.problem()), (RETRY_INTERVAL * 3, None));
        attempts.store(0, Ordering::Relaxed);
        disk.stop_retrying();
        assert!(disk.retry_snapshot(attempt).await.is_err());
    }
}
