//! This node's copy of the pool. It applies log entries, notifies readers and, on the leader, issues stamps.
//!
//! The *pool* is the state machine that Raft replicates: the policies, and every region's leases. A *stamp*
//! is the term and the *Raft time* (a monotonic clock that continues across leaders) that the leader writes
//! into each log entry. A *leadership* is one leader's time in office, and the pool uses its number as the
//! term.

use super::changes::{ChangeFeed, Feeds};
use super::replay::Replay;
use super::shared_pool::SharedPool;
use quorate_bugs::{Bug, planted};
use quorate_clock as clock;
use quorate_pool::{Applied, Entry, Pool, PoolReader, RaftClock, Stamp};
use quorate_quota::amount::{DRIFT_PPM, Micros};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// A copy of the pool. openraft or the simulation decides the order of its entries.
#[derive(Debug)]
pub struct LocalPool {
    /// Measures how long a restart would take to replay the log.
    pub(super) replay: Replay,
    /// Set once the entry that adds this node to the Raft group is applied.
    pub(super) has_joined_raft_group: AtomicBool,
    pool: SharedPool,
    /// A copy of the pool's feature level, readable without the lock.
    feature_level: AtomicU32,
    feeds: Feeds,
    /// The clock that issues stamps, from the last time that this node became leader.
    clock: watch::Sender<Option<RaftClock>>,
    applied_at: Mutex<AppliedAt>,
}

impl LocalPool {
    /// Creates a copy that starts from `pool`.
    #[must_use]
    pub fn new(pool: Pool) -> Self {
        Self {
            applied_at: Mutex::new(AppliedAt::restored(&pool)),
            replay: Replay::default(),
            has_joined_raft_group: AtomicBool::new(false),
            feature_level: AtomicU32::new(pool.cluster().feature_level()),
            pool: SharedPool::new(pool),
            feeds: Feeds::default(),
            clock: watch::Sender::new(None),
        }
    }

    /// A handle for reading the pool.
    #[must_use]
    pub fn pool(&self) -> SharedPool {
        self.pool.clone()
    }

    /// The feature level of the log applied so far.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        self.feature_level.load(Ordering::Relaxed)
    }

    /// Subscribes to future changes.
    #[must_use]
    pub fn changes(&self) -> ChangeFeed {
        self.feeds.subscribe()
    }

    /// The stamp of the newest applied log entry, and when it was applied. It matches the pool while the
    /// caller holds the read lock.
    #[must_use]
    pub fn applied_at(&self) -> AppliedAt {
        *self.applied_at_mut()
    }

    /// Calls `read` with the pool, the estimated Raft time and the id of `region`. Never waits: does nothing
    /// while a log entry is being applied.
    pub fn peek(&self, region: &str, read: &mut PoolReader<'_>) {
        let Some(pool) = self.pool.try_read() else { return };
        if let Some(me) = pool.region(region) {
            read(&pool, self.applied_at().raft_time(&pool, clock::now()), me);
        }
    }

    /// Applies the next entry of the log, which was written under leadership `term`.
    pub fn apply(&self, term: u64, entry: &Entry) -> Arc<Applied> {
        let mut pool = self.pool.write();
        let applied = pool.apply(term, entry);
        self.feature_level.store(pool.cluster().feature_level(), Ordering::Relaxed);
        if !applied.refused {
            *self.applied_at_mut() = AppliedAt { stamp: entry.stamp, at: clock::now() };
        }
        drop(pool);
        self.feeds.note_refunds(entry);
        self.feeds.applied(&applied);
        Arc::new(applied)
    }

    /// Replaces the pool with a snapshot's.
    pub fn restore(&self, pool: Pool) {
        self.feature_level.store(pool.cluster().feature_level(), Ordering::Relaxed);
        let mut current = self.pool.write();
        *current = pool;
        *self.applied_at_mut() = AppliedAt::restored(&current);
        drop(current);
        self.feeds.everything();
    }

    /// Starts this node's Raft clock for leadership `term`. All entries of earlier leaders must be applied.
    /// Later calls for the same term have no effect.
    pub fn start_clock(&self, term: u64) {
        let started = self.clock.borrow().is_some_and(|clock| clock.term() >= term);
        if !started {
            let raft_time = self.pool.read().raft_time();
            self.clock.send_replace(Some(RaftClock::begin(term, raft_time, clock::now())));
        }
    }

    /// Whether this node has just become leader: its Raft clock has started, but no entry that it has stamped
    /// is applied yet.
    #[must_use]
    pub fn is_new_leader_without_entry(&self) -> bool {
        let applied = self.applied_at().stamp.term;
        self.clock.borrow().is_some_and(|clock| clock.term() > applied)
    }

    /// The stamp for a log entry that takes no further operations. Returns `None` unless the running clock
    /// belongs to `term`.
    #[must_use]
    pub fn stamp(&self, term: u64) -> Option<Stamp> {
        let mut stamp = None;
        self.clock.send_if_modified(|clock| {
            let clock = clock.as_mut().filter(|clock| clock.term() == term);
            stamp = clock.map(|clock| clock.stamp(clock::now()));
            // Subscribers wait for the clock to start, not for its ticks.
            false
        });
        if planted(Bug::LeaderWallClock) {
            return stamp.map(|stamp| Stamp { raft_time: clock::wall(), ..stamp });
        }
        stamp
    }

    /// A channel that reports when this node's Raft clock starts, and for which leadership.
    pub(super) fn clock(&self) -> watch::Receiver<Option<RaftClock>> {
        self.clock.subscribe()
    }

    fn applied_at_mut(&self) -> MutexGuard<'_, AppliedAt> {
        self.applied_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The stamp of the newest log entry that this node has applied, and the local time at which it did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppliedAt {
    pub stamp: Stamp,
    /// When the entry was applied, by [`quorate_clock::now`].
    pub at: Micros,
}

impl AppliedAt {
    /// The value for a pool loaded from disk or received from a peer.
    ///
    /// The pool's age is unknown, so it counts as zero: Raft time may be underestimated but never
    /// overestimated.
    ///
    /// The leader that stamped the pool's time is also unknown, because a refused entry advances the pool's
    /// term but not its time. The stamp therefore gets term 0, which no leader has.
    fn restored(pool: &Pool) -> Self {
        Self { stamp: Stamp { term: 0, raft_time: pool.raft_time() }, at: clock::now() }
    }

    /// A lower bound on the current Raft time. The caller must have locked `pool` before it obtained `self`,
    /// so that the two match.
    #[must_use]
    pub fn raft_time(&self, pool: &Pool, now: Micros) -> Micros {
        pool.raft_time() + (now - self.at).or_zero().discount(DRIFT_PPM)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool_at(raft_time: i64) -> Pool {
        let local = LocalPool::new(Pool::default());
        let stamp = Stamp { term: 1, raft_time: Micros(raft_time) };
        local.apply(1, &Entry { stamp, ops: Vec::new() });
        local.pool().read().clone()
    }

    /// The machine's uptime must not count as time since the last entry.
    #[test]
    fn a_restored_pool_has_age_zero() {
        let assert_fresh = |local: &LocalPool, began: Micros| {
            let pool = local.pool();
            let pool = pool.read();
            let (seen, now) = (local.applied_at(), clock::now());
            assert_eq!(
                seen.stamp,
                Stamp { term: 0, raft_time: pool.raft_time() },
                "the stamp belongs to no leadership"
            );
            assert!(seen.raft_time(&pool, now) - pool.raft_time() <= now - began);
        };
        let began = clock::now();
        let local = LocalPool::new(pool_at(70_000_000));
        assert_fresh(&local, began);
        local.restore(pool_at(90_000_000));
        assert_fresh(&local, began);
    }

    #[test]
    fn raft_time_advances_between_entries_discounted_by_drift() {
        let local = LocalPool::new(pool_at(70_000_000));
        let pool = local.pool();
        let pool = pool.read();
        let seen = local.applied_at();
        assert_eq!(seen.raft_time(&pool, seen.at + Micros::seconds(100)), Micros(70_000_000 + 99_000_000));
        assert_eq!(
            seen.raft_time(&pool, seen.at - Micros::seconds(1)),
            pool.raft_time(),
            "Raft time never decreases"
        );
    }
}
