//! The pauses that a daemon enforces. A *pause* makes a bucket deny everything for a time, at a caller's
//! request. A daemon enforces its own callers' pauses at once, before the cluster has them.
//!
//! The *member* is the region's Raft node, and *replicas* are the region's other daemons.
//!
//! A pause travels from a replica to its member, into the Raft log, and from there to every daemon. Each step
//! is repeated until the daemon finds its own pause among the cluster's.

use crate::lock;
use crate::policy::active::ActivePolicies;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::pauses::{PAUSE_BATCH_MAX, Pause, Pauses};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The least time between two batches of pauses that a daemon sends, so that a flood of pauses cannot fill
/// the Raft log.
const BATCH_GAP: Micros = Micros::millis(200);
/// A pause that the daemon has not read back from the cluster is sent again after this time.
const REPEAT_AFTER: Micros = Micros::seconds(1);

#[derive(Debug, Default)]
pub struct KnownPauses {
    state: Mutex<PausesState>,
    /// Keeps requests off the lock while nothing is paused.
    has_any: AtomicBool,
}

#[derive(Debug, Default)]
struct PausesState {
    /// The pauses that the cluster has.
    shared: Pauses,
    /// The pauses that were requested through this daemon, and that the cluster does not have yet.
    own: Pauses,
    /// When each pause in `own` was last sent. A prolonged pause counts as unsent.
    sent: BTreeMap<BucketId, Micros>,
    next_batch: Micros,
    revision: u64,
}

impl KnownPauses {
    /// When a bucket's pause ends or has ended, in cluster time.
    pub fn until(&self, policy: u32, bucket: &BucketId) -> Option<Micros> {
        let state = self.has_any.load(Relaxed).then(|| lock(&self.state))?;
        let both = state.shared.get(bucket).into_iter().chain(state.own.get(bucket));
        both.filter(|pause| pause.policy == policy).map(|pause| pause.until).max()
    }

    /// Adds a pause of this daemon's callers, or of a replica's.
    pub fn add(&self, bucket: BucketId, pause: Pause) {
        self.change(|state| {
            let is_new = !state.shared.covers(&bucket, &pause) && state.own.add(bucket, pause);
            if is_new {
                state.sent.remove(&bucket);
            }
            is_new
        });
    }

    /// Replaces the cluster's pauses with those of the pool, or on a replica with those of its member.
    pub fn follow(&self, shared: Pauses) {
        self.change(|state| {
            state.own.retain(|bucket, pause| !shared.covers(&bucket, pause));
            std::mem::replace(&mut state.shared, shared) != state.shared
        });
    }

    fn change(&self, change: impl FnOnce(&mut PausesState) -> bool) {
        let mut state = lock(&self.state);
        state.revision += u64::from(change(&mut state));
        self.has_any.store(!state.shared.is_empty() || !state.own.is_empty(), Relaxed);
    }

    /// The earliest time at which [`Self::take_due`] may return pauses, on the daemon's clock. `None` if
    /// there are none to send.
    pub fn next_batch(&self) -> Option<Micros> {
        let state = self.has_any.load(Relaxed).then(|| lock(&self.state))?;
        (!state.own.is_empty()).then_some(state.next_batch)
    }

    /// This daemon's own pauses that are due to be sent at this cluster time, the longest waiting first.
    pub fn take_due(&self, active: &ActivePolicies, time: Option<Micros>) -> Vec<(BucketId, Pause)> {
        let (now, mut due) = (clock::now(), Vec::new());
        if self.next_batch().is_none_or(|at| now < at) {
            return due;
        }
        self.change(|PausesState { own, sent, next_batch, .. }| {
            *next_batch = now + BATCH_GAP;
            let Some(time) = time else { return false };
            // The policy may have changed, or the time may have been set back.
            own.retain(|_, pause| {
                let most = active.policy(pause.policy).and_then(|policy| policy.policy.pause_max());
                pause.until = pause.until.min(time + most.unwrap_or_default());
                pause.until > time
            });
            sent.retain(|bucket, _| own.get(bucket).is_some());
            let mut all =
                Vec::from_iter(own.iter().map(|(bucket, pause)| (sent.get(&bucket), bucket, pause)));
            all.retain(|(at, ..)| at.is_none_or(|at| now >= *at + REPEAT_AFTER));
            all.sort_by_key(|(at, ..)| *at);
            due.extend(
                all.into_iter().take(PAUSE_BATCH_MAX).map(|(_, bucket, pause)| (bucket, pause.clone())),
            );
            sent.extend(due.iter().map(|(bucket, _)| (*bucket, now)));
            false
        });
        due
    }

    /// A counter that grows whenever a pause is added, prolonged or ended early.
    pub fn revision(&self) -> u64 {
        lock(&self.state).revision
    }

    /// All pauses that are in force at this cluster time.
    pub fn running(&self, time: Micros) -> Pauses {
        let state = lock(&self.state);
        let mut all = Pauses::default();
        for (bucket, pause) in state.shared.iter().chain(state.own.iter()).filter(|(_, of)| of.until > time) {
            all.add(bucket, pause.clone());
        }
        all
    }
}
