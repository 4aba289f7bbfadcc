//! Passes the region's leases from a stopping daemon to its successor, so that the region's replicas (daemons
//! that serve from the same Redis) keep spending them in between.
//!
//! The leases stay in the store. Most last until the region's common *liveness* deadline, and *timed* ones
//! have an end of their own. A daemon that stops renews both. A daemon that starts finds the timed ones in
//! the pool's records, and renews them under its own epoch.

use super::borrowed::Borrowed;
use super::borrower::MaintenanceRequest;
use super::liveness::LivenessRenewals;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::LastOccurrence;
use quorate_store::RegionStore;
use std::collections::BTreeSet;
use std::time::Duration;

/// Within this time after its join, a daemon has heard from all live replicas.
const REPLICAS_HEARD_WITHIN: Micros = Micros::seconds(2);
/// At shutdown, a bucket counts as in use if it has had a request within this time.
const IN_USE_FOR: Micros = Micros::seconds(10);
/// How long a stopping daemon waits for the next renewal to complete before it gives up.
const STALL_TIMEOUT: Micros = Micros::seconds(2);

/// Takes over the leases of earlier daemons, once in each epoch. It holds the epoch in which that was last
/// done.
#[derive(Debug, Default)]
pub(super) struct LeaseResumption(Option<u64>);

impl LeaseResumption {
    /// Resumes the timed leases of earlier daemons, once the pool knows that the store has kept its data.
    pub(super) fn run(&mut self, region: &Region<impl Log, impl RegionStore>, borrowed: &mut Borrowed) {
        let Some((me, epoch)) = region.joined().filter(|_| self.0 != region.epoch()) else { return };
        let (now, pool, mut leases) = (clock::now(), region.pool(), 0_usize);
        if !region.core().active().is_known() || !pool.cluster().knows_dataset(me) {
            return;
        }
        self.0 = Some(epoch);
        for (bucket, policy) in pool.resumable_leases(me) {
            let Some(tracked) =
                borrowed.track_without_local_demand(region.core(), &pool, me, (policy, bucket), now)
            else {
                continue;
            };
            if pool.leases_permits(policy) {
                tracked.demand.mark_permits();
            }
            tracked.borrower.schedule_maintenance(MaintenanceRequest::Renew);
            leases += 1;
        }
        if leases > 0 {
            quorate_logging::info!(leases, "resuming the leases of the previous daemon");
        }
    }
}

/// The lease renewals that a stopping daemon makes for its replicas. The lease loop keeps running until they
/// are written to the store.
pub(super) struct LastRenewals {
    /// The buckets whose leases stay in the store, and are not returned.
    kept: BTreeSet<BucketId>,
    /// The buckets whose renewal has not reached the store yet.
    pending: Vec<BucketId>,
    renews_liveness: bool,
    progress_at: Micros,
    until: Micros,
}

impl LastRenewals {
    /// Renews the leases that replicas need. A region without live replicas keeps none.
    pub(super) fn begin(
        region: &Region<impl Log, impl RegionStore>,
        borrowed: &mut Borrowed,
        liveness: &mut LivenessRenewals,
        joined: LastOccurrence,
        within: Duration,
    ) -> Self {
        let (now, replicas) = (clock::now(), region.core().replicas());
        let may_be_unheard = replicas.are_expected() && joined.is_within(REPLICAS_HEARD_WITHIN, now);
        let has_replicas = (replicas.alive() > 0 || may_be_unheard) && region.epoch().is_some();
        let (mut kept, mut pending) = (BTreeSet::new(), Vec::new());
        for bucket in borrowed.buckets().filter(|_| has_replicas).collect::<BTreeSet<_>>() {
            let Some(tracked) = borrowed.get_mut(&bucket) else { continue };
            let is_in_use = now < tracked.borrower.last_demand() + IN_USE_FOR;
            let is_timed = tracked.borrower.has_timed_lease(now);
            // A quota's allotment does not expire, but its tokens run out.
            let is_allotted =
                tracked.demand.window.is_some() && !tracked.is_window_over(region.core().time());
            if is_in_use && (is_timed || is_allotted) {
                tracked.borrower.schedule_maintenance(MaintenanceRequest::Renew);
                borrowed.wake(bucket, now);
                pending.push(bucket);
            }
            if is_in_use || !is_timed {
                kept.insert(bucket);
            }
        }
        let renews_liveness = has_replicas && region.needs_liveness();
        if renews_liveness {
            liveness.hurry();
        }
        Self { kept, pending, renews_liveness, progress_at: now, until: now + Micros::from_duration(within) }
    }

    /// Whether all renewals are installed, they have stalled, or the time is up.
    pub(super) fn are_over(&mut self, borrowed: &Borrowed, liveness: &LivenessRenewals) -> bool {
        let now = clock::now();
        let is_renewed = |bucket: &mut BucketId| {
            let tracked = borrowed.get(bucket);
            tracked.is_none_or(|tracked| !tracked.borrower.is_busy() && !tracked.is_installing())
        };
        while self.pending.pop_if(is_renewed).is_some() {
            self.progress_at = now;
        }
        let is_done = self.pending.is_empty() && (!self.renews_liveness || liveness.is_stored());
        let is_over = is_done || now >= self.until.min(self.progress_at + STALL_TIMEOUT);
        if is_over && !self.kept.is_empty() {
            let (leases, unconfirmed) = (self.kept.len(), self.pending.len());
            quorate_logging::info!(leases, unconfirmed, "renewed leases for the replicas");
        }
        is_over
    }

    /// The buckets whose leases stay in the store.
    pub(super) fn kept(&self) -> &BTreeSet<BucketId> {
        &self.kept
    }

    pub(super) fn time_left(&self) -> Duration {
        (self.until - clock::now()).or_zero().to_duration()
    }
}
