//! What a member's tasks know about its region's replicas.
//!
//! The *member* is the region's Raft node, and *replicas* are the region's other daemons. The *store* is the
//! region's Redis, or its in-memory substitute. The *lease loop* is the background task that leases tokens
//! from the pool.

use crate::lock;
use quorate_quota::amount::Micros;
use quorate_store::Session;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The least time between a replica's reports of steady demand.
pub const ROUTINE_GAP_MIN: Micros = Micros::millis(50);
/// The gap between a replica's routine reports grows by this much per replica, so that all together send
/// 1,000 such reports a second at most.
const GAP_PER_REPLICA: Micros = Micros::millis(1);

/// What a member knows of its replicas. It is written by the member's task that serves the replicas, and read
/// by the lease loop.
#[derive(Debug, Default)]
pub struct ReplicaState {
    expected: AtomicBool,
    alive: AtomicUsize,
    enforced: Mutex<Option<Enforced>>,
    /// The policy version that was already published in the store when the member began this session with it.
    found: Mutex<Option<(Session, u64)>>,
}

/// The oldest policy version that the store lets a replica use.
#[derive(Clone, Copy, Debug)]
pub struct Enforced {
    /// The member's session with the store in which it set this minimum.
    pub session: Session,
    pub version: u64,
}

impl ReplicaState {
    /// Whether replicas may be charging the region's buckets, even if the member hears nothing from them.
    pub fn are_expected(&self) -> bool {
        self.expected.load(Ordering::SeqCst)
    }

    pub(crate) fn expect(&self, expected: bool) {
        self.expected.store(expected, Ordering::SeqCst);
    }

    /// The number of replicas heard in the last five seconds.
    pub fn alive(&self) -> usize {
        self.alive.load(Ordering::Relaxed)
    }

    /// The time between two reports of a replica, and at least `min`.
    pub fn report_gap(&self, min: Micros) -> Micros {
        GAP_PER_REPLICA.mul_div(i64::try_from(self.alive()).unwrap_or(0), 1).max(min)
    }

    /// How late the replicas' demand may reach the member.
    pub fn demand_lag(&self) -> Micros {
        if self.alive() == 0 { Micros::ZERO } else { self.report_gap(ROUTINE_GAP_MIN).percent(200) }
    }

    pub fn set_alive(&self, count: usize) {
        self.alive.store(count, Ordering::Relaxed);
    }

    pub fn set_enforced(&self, enforced: Enforced) {
        *lock(&self.enforced) = Some(enforced);
    }

    pub fn set_found_version(&self, session: Session, version: u64) {
        *lock(&self.found) = Some((session, version));
    }

    /// Whether replicas may have used policies newer than `version` before this session.
    pub fn may_have_used_newer(&self, version: u64, session: Session) -> bool {
        let found = *lock(&self.found);
        self.are_expected() && found.is_none_or(|(by, newest)| by != session || newest > version)
    }

    /// Whether no replica can use policies older than `version`.
    pub fn has_enforced_version(&self, version: u64, session: Option<Session>) -> bool {
        let enforced = lock(&self.enforced);
        !self.are_expected() || enforced.is_some_and(|f| f.version >= version && Some(f.session) == session)
    }
}
