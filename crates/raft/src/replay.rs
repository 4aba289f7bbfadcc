//! Estimates how long a restart would take to replay the log, and decides when a snapshot is cheaper.
//!
//! One log entry may renew a lease or import a thousand customers, so the number of entries says little. The
//! time that applying them took is a better measure.

use quorate_quota::amount::Micros;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;

/// A snapshot is due after this many bytes of entries. See also [`super::LogLimits::snapshot_entries`].
const LOG_BYTES_MAX: usize = 64 << 20;
/// The most bytes of entries that stay in the log once a snapshot covers them, since a start reads the whole
/// log.
const KEPT_BYTES_MAX: usize = 16 << 20;
/// The size of the *runs* (groups of consecutive entries) in which the log's bytes are tracked for purging.
const RUN_BYTES: usize = 1 << 20;
/// A replay that takes less than this is never worth a snapshot.
const REPLAY_MIN: Micros = Micros::millis(250);
/// The estimated time to read one item from a snapshot: one bucket's leases, one customer or one usage row.
const READ_TIME: Micros = Micros(1);
/// A snapshot is due even on a busy log once a replay would take this many times as long as reading a
/// snapshot.
const BUSY_FACTOR: i64 = 4;

/// How much of a restart's replay a snapshot would save now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SnapshotBenefit {
    Little,
    /// The saving justifies a snapshot once a burst of work is over, or when the node stops.
    Some,
    Much,
}

/// Tracks how long a restart would take to replay the log since the last snapshot.
#[derive(Debug, Default)]
pub(super) struct Replay {
    log: Mutex<ReplayCost>,
    /// Notified while a snapshot's benefit is more than `Little`.
    pub(super) has_grown: Notify,
}

#[derive(Debug, Default)]
struct ReplayCost {
    /// The time spent applying the entries since the last snapshot.
    time: Micros,
    bytes: usize,
    /// The number of items that a snapshot would hold: the pool's [size](quorate_pool::Pool::size).
    items: usize,
    /// The newest entries in groups of about `RUN_BYTES`, oldest first: each group's last index and its size.
    runs: VecDeque<(u64, usize)>,
    purge_up_to: Option<u64>,
}

impl ReplayCost {
    fn benefit(&self) -> SnapshotBenefit {
        let read = READ_TIME.mul_div(i64::try_from(self.items).unwrap_or(i64::MAX), 1).max(REPLAY_MIN);
        if self.bytes > LOG_BYTES_MAX || self.time >= read.mul_div(BUSY_FACTOR, 1) {
            SnapshotBenefit::Much
        } else if self.time >= read {
            SnapshotBenefit::Some
        } else {
            SnapshotBenefit::Little
        }
    }
}

impl Replay {
    /// Records that applying the entry at `index` `took` this time, and left the pool with this many `items`.
    pub(super) fn add(&self, (index, bytes): (u64, usize), took: Micros, items: usize) {
        let mut log = self.log();
        (log.time, log.bytes, log.items) = (log.time + took, log.bytes.saturating_add(bytes), items);
        match log.runs.back_mut().filter(|(_, run)| *run < RUN_BYTES) {
            Some(run) => *run = (index, run.1 + bytes),
            None => log.runs.push_back((index, bytes)),
        }
        while log.runs.iter().map(|(_, run)| run).sum::<usize>() > KEPT_BYTES_MAX {
            log.purge_up_to = log.runs.pop_front().map(|(last, _)| last);
        }
        if log.benefit() > SnapshotBenefit::Little {
            self.has_grown.notify_one();
        }
    }

    /// Resets the measurements. Call this when a snapshot covers all entries so far.
    pub(super) fn clear(&self) {
        let mut log = self.log();
        (log.time, log.bytes) = Default::default();
    }

    /// The time spent applying the entries since the last snapshot.
    pub(super) fn time(&self) -> Micros {
        self.log().time
    }

    pub(super) fn benefit(&self) -> SnapshotBenefit {
        self.log().benefit()
    }

    /// The index of the newest entry that should be purged once a snapshot covers it, to stay within
    /// [`KEPT_BYTES_MAX`].
    pub(super) fn purge_up_to(&self) -> Option<u64> {
        self.log().purge_up_to
    }

    fn log(&self) -> MutexGuard<'_, ReplayCost> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_larger_pool_is_saved_after_a_longer_replay() {
        let benefit = |millis, items| {
            let replay = Replay::default();
            replay.add((1, 100), Micros::millis(millis), items);
            replay.benefit()
        };
        assert_eq!(
            [200, 300, 1_000].map(|ms| benefit(ms, 10)),
            [SnapshotBenefit::Little, SnapshotBenefit::Some, SnapshotBenefit::Much]
        );
        let large = [900, 1_000, 4_000].map(|ms| benefit(ms, 1_000_000));
        assert_eq!(large, [SnapshotBenefit::Little, SnapshotBenefit::Some, SnapshotBenefit::Much]);
    }

    #[test]
    fn large_entries_need_a_snapshot_and_few_of_them_stay() {
        let replay = Replay::default();
        (1..=16).for_each(|index| replay.add((index, RUN_BYTES), Micros::ZERO, 0));
        assert_eq!((replay.benefit(), replay.purge_up_to()), (SnapshotBenefit::Little, None));
        (17..=65).for_each(|index| replay.add((index, RUN_BYTES), Micros::ZERO, 0));
        assert_eq!((replay.benefit(), replay.purge_up_to()), (SnapshotBenefit::Much, Some(49)));
        replay.clear();
        assert_eq!((replay.benefit(), replay.purge_up_to()), (SnapshotBenefit::Little, Some(49)));
    }
}
