//! Passes the region's leases from one daemon to the next, so that replicas keep spending them in between.
//!
//! The leases stay in the store. A daemon that stops renews its liveness and its timed leases. A daemon that
//! starts finds the timed ones in the pool's records, and renews them under its own epoch.

use super::borrower::Chore;
use super::state::LoopState;
use crate::clock;
use crate::quota::amount::Micros;
use crate::quota::bucket::BucketId;
use crate::raft::Log;
use crate::store::RegionStore;
use std::collections::BTreeSet;
use std::time::Duration;

/// A daemon has heard all live replicas this long after its join.
const HEARD_WITHIN: Micros = Micros::seconds(2);
/// A bucket is in use for this long after a request.
const IN_USE: Micros = Micros::seconds(10);
/// A stopping daemon waits this long for the next renewal.
const STALL_TIMEOUT: Micros = Micros::seconds(2);

/// Resumes the timed leases of earlier daemons, once the pool knows that the store has kept its data.
pub(super) fn resume<L: Log, S: RegionStore>(state: &mut LoopState<L, S>) {
    let (Some(me), Some(_)) = (state.me, state.epoch) else { return };
    if state.resumed_in == state.epoch || state.core.active().version == 0 {
        return;
    }
    let pool = state.raft.pool();
    let pool = pool.read();
    if !pool.knows_store_data(me) {
        return;
    }
    state.resumed_in = state.epoch;
    let now = clock::now();
    let mut leases = 0_usize;
    for (bucket, policy) in pool.resumable_leases(me) {
        let free = pool.free(policy, bucket, pool.raft_time());
        if let Some(tracked) = state.borrowed.track_unflagged(&state.core, (policy, bucket, None), free, now)
        {
            if pool.leases_permits(policy) {
                tracked.demand.mark_permits();
            }
            tracked.borrower.assign(Chore::Renew);
            leases += 1;
        }
    }
    if leases > 0 {
        tracing::info!(leases, "resuming the leases of the previous daemon");
    }
}

/// The last renewals of a daemon that stops. The lease loop keeps running until they are installed.
pub(super) struct LastRenewals {
    /// The buckets whose leases stay in the store.
    pub(super) kept: BTreeSet<BucketId>,
    pending: Vec<BucketId>,
    renews_liveness: bool,
    progress_at: Micros,
    until: Micros,
}

impl LastRenewals {
    /// Renews the leases that replicas need. A region without live replicas keeps none.
    pub(super) fn begin<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, within: Duration) -> Self {
        let now = clock::now();
        let replicas = state.core.replicas();
        let may_be_unheard = replicas.are_expected() && now < state.joined_at + HEARD_WITHIN;
        let has_replicas = (replicas.alive() > 0 || may_be_unheard) && state.epoch.is_some();
        let (mut kept, mut pending) = (BTreeSet::new(), Vec::new());
        for bucket in state.borrowed.buckets().filter(|_| has_replicas).collect::<BTreeSet<_>>() {
            let Some(tracked) = state.borrowed.get_mut(&bucket) else { continue };
            let is_in_use = now < tracked.borrower.last_demand() + IN_USE;
            let is_timed = tracked.borrower.has_timed_lease(now);
            // An allotment does not expire, but it runs out.
            if is_in_use
                && (is_timed || tracked.demand.window.is_some() && !tracked.is_window_over(state.core.time()))
            {
                tracked.borrower.assign(Chore::Renew);
                state.borrowed.wake(bucket, now);
                pending.push(bucket);
            }
            if is_in_use || !is_timed {
                kept.insert(bucket);
            }
        }
        let renews_liveness = has_replicas && state.needs_liveness();
        if renews_liveness {
            state.liveness.hurry();
        }
        Self { kept, pending, renews_liveness, progress_at: now, until: now + Micros::from_duration(within) }
    }

    /// Whether all renewals are installed, they have stalled, or the time is up.
    pub(super) fn are_over<L: Log, S: RegionStore>(&mut self, state: &LoopState<L, S>) -> bool {
        let now = clock::now();
        let is_renewed = |bucket: &mut BucketId| {
            let tracked = state.borrowed.get(bucket);
            tracked.is_none_or(|tracked| !tracked.borrower.is_busy() && !tracked.is_installing())
        };
        while self.pending.pop_if(is_renewed).is_some() {
            self.progress_at = now;
        }
        let is_done = self.pending.is_empty() && (!self.renews_liveness || state.liveness.is_stored());
        let is_over = is_done || now >= self.until.min(self.progress_at + STALL_TIMEOUT);
        if is_over && !self.kept.is_empty() {
            let (leases, unconfirmed) = (self.kept.len(), self.pending.len());
            tracing::info!(leases, unconfirmed, "renewed leases for the replicas");
        }
        is_over
    }

    pub(super) fn time_left(&self) -> Duration {
        (self.until - clock::now()).or_zero().to_duration()
    }
}
