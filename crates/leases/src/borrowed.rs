//! The buckets for which this region manages a lease. Two queues hold their work: when to *consider* each
//! bucket (decide whether to send a lease request), and which granted leases to *install* (write to the
//! store).
//!
//! The lease loop takes due buckets in batches, called *rounds*. The limiter *flags* a bucket that runs low,
//! which makes it due. A *standing allotment* is the part of a quota that a region gets in each short window
//! without asking.

use super::borrower::{Borrower, LeasePlan, LeaseUpdate, MaintenanceRequest, is_overstocked};
use super::spec::BucketSpec;
use quorate_clock as clock;
use quorate_limiter::Core;
use quorate_limiter::cluster_time::ClusterTime;
use quorate_limiter::demand::{BucketDemand, DemandSample, DemandTable};
use quorate_pool::{
    KnownCapacity, Op, OpenWindow, Pool, RegionDemand, RegionId, StandingAllotment, StandingAllotmentRequest,
};
use quorate_quota::amount::{DRIFT_PPM, Level, Micros, Tokens};
use quorate_quota::bucket::{BucketId, Lease};
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::{ROUND_GAP, ROUND_MAX};
use quorate_store::RegionStore;
use quorate_telemetry::trace::SpanLink;
use quorate_usage::Leases;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// A due time that sorts first, for buckets with waiting requests.
pub const URGENT: Micros = Micros::ZERO;
/// The loop is overloaded if a bucket is overdue by this much.
const OVERLOADED_AFTER: Micros = Micros::millis(20);
/// A bucket counts as in use for this long after a request, so that a denied caller's retry finds the lease.
const IN_USE_FOR: Micros = Micros::millis(1_500);

/// All buckets that the lease loop tracks.
#[derive(Debug, Default)]
pub struct Borrowed {
    /// The buckets are boxed, because a map has up to twice as many slots as entries, and half as many again
    /// while it grows.
    buckets: HashMap<BucketId, Box<BorrowedBucket>>,
    /// The buckets to consider, ordered by due time.
    wakes: BTreeSet<(Micros, BucketId)>,
    /// The buckets with a lease to write to the store, ordered by due time.
    installs: BTreeSet<(Micros, BucketId)>,
    /// The next batch of due buckets is not taken before this time.
    next_round: Micros,
}

/// What the lease loop keeps for one bucket: its demand, its lease planning and its place in the queues.
#[derive(Debug)]
pub struct BorrowedBucket {
    /// The bucket's demand, which is shared with the limiter.
    pub demand: Arc<BucketDemand>,
    pub borrower: Borrower,
    /// When next to ask the store whether permits (concurrency slots) have expired: see [`super::expiries`].
    pub read_permits_at: Micros,
    /// The bucket has been allowed a ledger in the pool although the cap on ledgers is reached: see
    /// [`super::memory`].
    pub has_room: bool,
    /// The trace span of the lease request in flight.
    cause: Option<Box<SpanLink>>,
    /// When the lease loop began to track the bucket.
    tracked_at: Micros,
    /// The quota tokens that the region gets without asking (its standing allotment) have been queued for
    /// writing to the store.
    has_queued_standing_allotment: bool,
    /// The bucket is to be dropped to save memory: see [`super::memory`].
    evicting: bool,
    /// When the lease loop next decides whether the bucket needs a lease request.
    wake: Option<Micros>,
    /// The lease that waits to be written to the store, and when that is due. Boxed, because few buckets have
    /// one.
    install: Option<Box<(Micros, LeaseUpdate)>>,
}

/// The next step in evicting a bucket.
pub enum Eviction {
    /// Return the bucket's timed lease to the pool first.
    Return,
    /// Stop tracking the bucket.
    Forget,
}

impl BorrowedBucket {
    /// Whether a granted lease waits to be written to the store.
    pub fn is_installing(&self) -> bool {
        self.install.is_some()
    }

    /// Sets the trace of the lease request in flight, and returns the former one.
    pub fn replace_cause(&mut self, cause: Option<SpanLink>) -> Option<Box<SpanLink>> {
        std::mem::replace(&mut self.cause, cause.map(Box::new))
    }

    /// When the bucket last had a request, or when tracking began if that is later. A bucket is also tracked
    /// without any request, when another region needs its tokens.
    fn last_used(&self) -> Micros {
        self.borrower.last_demand().max(self.tracked_at)
    }

    /// Whether the bucket is unused, and has no lease request left to send. A bucket with a lease of permits
    /// (concurrency slots) is never evicted, because the permits' holders renew them.
    fn may_evict(&self, now: Micros) -> bool {
        let holds_permits = self.demand.is_permits() && self.borrower.has_timed_lease(now);
        self.last_used() + IN_USE_FOR < now && !self.borrower.owes_request() && !holds_permits
    }

    /// What to do next to evict the bucket. `None` if it is not marked for eviction, is in use again, or
    /// waits for an answer from the pool or a write to the store.
    pub fn next_eviction_step(&mut self, sample: &DemandSample, now: Micros) -> Option<Eviction> {
        self.evicting = self.evicting && *sample == DemandSample::default() && self.may_evict(now);
        if !self.evicting || self.is_installing() || self.borrower.awaits_answer(now) {
            return None;
        }
        Some(if self.borrower.has_timed_lease(now) { Eviction::Return } else { Eviction::Forget })
    }

    /// The quota tokens that the region has in this window without asking. Zero unless the bucket is a
    /// quota's window for which the region has sent no lease request.
    pub fn standing(&self, pool: &Pool, spec: &BucketSpec, me: RegionId) -> StandingAllotment {
        let BucketDemand { policy, bucket, window, .. } = *self.demand;
        window
            .map(|window| pool.standing((policy, self.demand.name()), (bucket, window), me, spec.pool))
            .unwrap_or_default()
    }

    /// The update that writes the region's standing allotment to the store. Only the first call that finds
    /// one returns it. Replicas cannot write it by themselves.
    pub fn take_standing(&mut self, pool: &Pool, spec: &BucketSpec, me: RegionId) -> Option<LeaseUpdate> {
        let tokens = Some(self.standing(pool, spec, me).usable).filter(|tokens| tokens.is_positive())?;
        let is_new = !std::mem::replace(&mut self.has_queued_standing_allotment, true);
        is_new.then(|| LeaseUpdate { lease: Lease::standing(tokens), waited: None })
    }

    /// The log operation that opens a quota's short window in the pool. It must precede a lease request for
    /// that window.
    pub fn open_window(&self, plan: &LeasePlan, region: RegionId, saves_memory: bool) -> Option<Op> {
        let (name, window) = self.demand.name().zip(self.demand.window)?;
        let is_awaited = plan.shortfall.is_positive();
        let ask = plan.asks_more.then_some(StandingAllotmentRequest { region, is_awaited, saves_memory });
        Some(Op::OpenWindow(OpenWindow { policy: self.demand.policy, name, start: window.start, ask }))
    }

    /// Records the level that a store call has returned. `before` is the level that was known before the
    /// call.
    ///
    /// The limiter also records levels, from the checks that race with that call. If it has done so
    /// meanwhile, either level may be the newer, so the level is marked as doubtful.
    pub fn note_level(&mut self, (level, at): (Tokens, Micros), before: (Tokens, Micros)) {
        let known = self.demand.level();
        self.demand.set_level(level, at);
        if known != before && known.0 != level {
            self.borrower.doubt_level();
        }
    }

    /// Tells the limiter how many tokens the region could get.
    pub fn publish_pool_level(&self, pool: &Pool, raft_time: Micros, me: RegionId) {
        let BucketDemand { policy, bucket, window, .. } = *self.demand;
        if let Some(reach) =
            pool.reach_with_known_capacity((policy, bucket, KnownCapacity::only(window)), raft_time, me)
        {
            self.demand.set_reach(reach);
        }
    }

    /// Whether the bucket belongs to a quota's window that has ended.
    pub fn is_window_over(&self, time: &ClusterTime) -> bool {
        self.demand.window.is_some_and(|window| time.has_left(window))
    }

    /// Estimates the level at store time `store_now` from the last known level. A quota's bucket that no
    /// caller has used here counts as having neither tokens nor a debt.
    pub fn level(&self, spec: &BucketSpec, store_now: Micros, now: Micros) -> Tokens {
        let ((level, at), shape) = (self.demand.level(), spec.shape);
        if shape.is_windowed() {
            return if at == Micros::ZERO { spec.overdraft } else { level };
        }
        let (rate, burst) = self.borrower.lease(now);
        let mut level = Level::new(level);
        let rate = shape.rate() + rate.discount(DRIFT_PPM);
        level.accrue(rate, store_now - at, shape.cap + burst);
        level.tokens
    }
}

impl Borrowed {
    /// Tracks the bucket if it is new, and makes it due.
    pub(super) fn track(&mut self, demand: Arc<BucketDemand>, now: Micros) {
        let bucket = demand.bucket;
        if self.buckets.get(&bucket).is_some_and(|tracked| tracked.demand.policy != demand.policy) {
            // The policy was removed and added again under a new id. Its old leases have long ended.
            self.remove(&bucket);
        }
        let tracked = self.buckets.entry(bucket);
        tracked.or_insert_with(|| {
            Box::new(BorrowedBucket {
                demand,
                borrower: Borrower::new(now),
                read_permits_at: now,
                has_room: false,
                cause: None,
                tracked_at: now,
                evicting: false,
                has_queued_standing_allotment: false,
                wake: None,
                install: None,
            })
        });
        self.wake(bucket, now);
    }

    /// Tracks a bucket that the pool knows but no local caller has used, and returns it. `None` if the
    /// limiter's demand table is full.
    pub fn track_without_local_demand(
        &mut self,
        core: &Core,
        pool: &Pool,
        me: RegionId,
        (policy, bucket): (u32, BucketId),
        now: Micros,
    ) -> Option<&mut BorrowedBucket> {
        let level = pool.reach(policy, bucket, pool.raft_time(), me).level();
        self.track(core.demand().get_or_insert(policy, bucket, pool.ledgers().window(bucket), level)?, now);
        self.get_mut(&bucket)
    }

    /// Tracks those of `buckets` in which other regions need what this region holds, even without local
    /// demand.
    pub(super) fn track_needed_elsewhere(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        buckets: &BTreeSet<BucketId>,
    ) {
        let Some((me, _)) = region.joined() else { return };
        let (now, pool) = (clock::now(), region.pool());
        let raft_time = pool.raft_time();
        for &bucket in buckets {
            let Some(policy) = pool.ledgers().policy_of(bucket).filter(|_| self.get(&bucket).is_none())
            else {
                continue;
            };
            let is_claimed = if pool.ledgers().window(bucket).is_some() {
                let view = pool.quota((policy, bucket, KnownCapacity::default()), raft_time, me);
                view.is_some_and(|view| {
                    (view.others_wait || view.is_drained || is_overstocked(&view))
                        && view.unspent_here.is_positive()
                })
            } else if pool.leases_slots(policy) {
                let view = pool.record(bucket, me).and_then(|_| pool.slots(policy, bucket, raft_time, me));
                view.is_some_and(|view| view.is_claimed())
            } else {
                let view = pool
                    .lease(bucket, me)
                    .and_then(|_| pool.rate(policy, bucket, raft_time, me, RegionDemand::default()));
                view.is_some_and(|view| view.is_claimed() || view.is_booked_elsewhere)
            };
            // The pool has added to the region's lease unasked (a push). It has paid a debt of the region's,
            // or has begun a turn at the bucket that an earlier daemon booked. Only a new lease request gets
            // the addition into the store, or back into the pool.
            let is_pushed = pool
                .record(bucket, me)
                .is_some_and(|own| own.push > 0 && (own.is_allotment() || own.turn_end().is_some()));
            if (is_claimed || is_pushed)
                && let Some(tracked) =
                    self.track_without_local_demand(region.core(), &pool, me, (policy, bucket), now)
                && is_pushed
            {
                tracked.borrower.schedule_maintenance(MaintenanceRequest::Renew);
            }
        }
    }

    /// Marks up to `count` unused buckets for eviction, those that were used longest ago.
    pub fn evict_oldest(&mut self, count: usize, now: Micros) {
        let unused = self.iter().filter(|tracked| tracked.may_evict(now));
        let mut unused: Vec<_> = unused.map(|tracked| (tracked.last_used(), tracked.demand.bucket)).collect();
        if count < unused.len() {
            unused.select_nth_unstable(count);
            unused.truncate(count);
        }
        for (_, bucket) in unused {
            self.buckets.entry(bucket).and_modify(|tracked| tracked.evicting = true);
            self.wake(bucket, URGENT);
        }
    }

    pub fn get(&self, bucket: &BucketId) -> Option<&BorrowedBucket> {
        self.buckets.get(bucket).map(|tracked| &**tracked)
    }

    pub fn get_mut(&mut self, bucket: &BucketId) -> Option<&mut BorrowedBucket> {
        self.buckets.get_mut(bucket).map(|tracked| &mut **tracked)
    }

    pub fn buckets(&self) -> impl Iterator<Item = BucketId> {
        self.buckets.keys().copied()
    }

    pub fn iter(&self) -> impl Iterator<Item = &BorrowedBucket> {
        self.buckets.values().map(|tracked| &**tracked)
    }

    pub fn len(&self) -> usize {
        self.buckets.len()
    }

    /// Makes the bucket due no later than `at`.
    pub fn wake(&mut self, bucket: BucketId, at: Micros) {
        if let Some(tracked) = self.buckets.get(&bucket)
            && tracked.wake.is_none_or(|wake| wake > at)
        {
            self.set_wake(bucket, at);
        }
    }

    /// Makes every bucket due whose spending or refunds the pool may not have heard of. A region that is cut
    /// off reports nothing, so call this when it reaches the log again.
    pub fn wake_unreported(&mut self, now: Micros) {
        let unreported = self.iter().filter(|tracked| tracked.borrower.may_have_unreported());
        for bucket in Vec::from_iter(unreported.map(|tracked| tracked.demand.bucket)) {
            self.wake(bucket, now);
        }
    }

    /// Replaces the bucket's due time with `at`, but keeps it after `now`.
    pub fn reschedule(&mut self, bucket: BucketId, at: Micros, now: Micros) {
        self.set_wake(bucket, at.max(now + Micros(1)));
    }

    fn set_wake(&mut self, bucket: BucketId, at: Micros) {
        let Some(tracked) = self.buckets.get_mut(&bucket) else { return };
        if let Some(wake) = tracked.wake.replace(at) {
            self.wakes.remove(&(wake, bucket));
        }
        self.wakes.insert((at, bucket));
    }

    /// When the next bucket must be considered, or the next lease written to the store.
    pub fn next_work(&self) -> Option<Micros> {
        let round = self.wakes.first().map(|(at, _)| self.next_round.max(*at));
        round.into_iter().chain(self.installs.first().map(|(at, _)| *at)).min()
    }

    /// Tracks the buckets that the limiter has flagged as running low, and takes the next batch of due
    /// buckets, earliest first.
    pub fn take_due(&mut self, table: &DemandTable, now: Micros) -> Vec<BucketId> {
        // In an overloaded loop, flagged buckets go first.
        let is_behind = self.is_behind(now);
        for demand in table.take_flagged() {
            let bucket = demand.bucket;
            self.track(demand, now);
            if is_behind {
                self.wake(bucket, URGENT);
            }
        }
        let mut due = Vec::new();
        while due.len() < ROUND_MAX
            && self.next_round <= now
            && let Some((at, bucket)) = self.wakes.first().copied()
            && at <= now
        {
            self.wakes.pop_first();
            if let Some(tracked) = self.buckets.get_mut(&bucket) {
                tracked.wake = None;
                due.push(bucket);
            }
        }
        // After a full round, the next one follows without a gap.
        if (1..ROUND_MAX).contains(&due.len()) {
            self.next_round = now + ROUND_GAP;
        }
        due
    }

    /// Queues a lease for installation at `at`, unless a newer one is queued.
    pub fn queue_install(&mut self, bucket: BucketId, update: LeaseUpdate, at: Micros) {
        let Some(tracked) = self.buckets.get_mut(&bucket) else { return };
        if tracked.install.as_ref().is_some_and(|queued| {
            (queued.1.lease.seq, queued.1.lease.push) > (update.lease.seq, update.lease.push)
        }) {
            return;
        }
        if let Some(before) = tracked.install.replace(Box::new((at, update))) {
            self.installs.remove(&(before.0, bucket));
        }
        self.installs.insert((at, bucket));
    }

    /// Takes up to `max` leases that are due to be written to the store.
    pub fn take_installs(&mut self, now: Micros, max: usize) -> Vec<(BucketId, LeaseUpdate)> {
        let mut batch = Vec::new();
        while batch.len() < max
            && let Some((at, bucket)) = self.installs.first().copied()
            && at <= now
        {
            self.installs.pop_first();
            if let Some(install) = self.buckets.get_mut(&bucket).and_then(|tracked| tracked.install.take()) {
                batch.push((bucket, install.1));
            }
        }
        batch
    }

    /// Forgets all leases and queued installs. Call this when the region has joined the pool anew, under
    /// another epoch.
    pub fn restart(&mut self, now: Micros) {
        self.installs.clear();
        self.buckets.values_mut().for_each(|tracked| tracked.install = None);
        self.forget_leases(now);
    }

    /// Forgets all leases, and makes every bucket due. Call this when the region's liveness deadline, which
    /// ends all its leases, has passed before it was renewed.
    ///
    /// Unlike [`Self::restart`] it leaves the queued installs. One may have been granted after the deadline,
    /// and dropping it would lose its tokens. An older one is harmless: the store finds it expired.
    pub fn forget_leases(&mut self, now: Micros) {
        self.wakes.clear();
        for (bucket, tracked) in &mut self.buckets {
            tracked.borrower.restart(now);
            tracked.wake = Some(now);
            self.wakes.insert((now, *bucket));
        }
    }

    /// Stops tracking the bucket, unless a request is using its demand entry.
    pub fn forget(&mut self, bucket: &BucketId, table: &DemandTable) {
        if table.remove_unused(bucket) {
            self.remove(bucket);
        }
    }

    fn remove(&mut self, bucket: &BucketId) {
        if let Some(tracked) = self.buckets.remove(bucket) {
            if let Some(wake) = tracked.wake {
                self.wakes.remove(&(wake, *bucket));
            }
            if let Some(install) = tracked.install {
                self.installs.remove(&(install.0, *bucket));
            }
        }
    }
}

impl Leases for Borrowed {
    fn is_behind(&self, now: Micros) -> bool {
        self.wakes.first().is_some_and(|(due, _)| *due + OVERLOADED_AFTER < now)
    }

    fn renew(&mut self, demand: Arc<BucketDemand>, now: Micros) {
        let bucket = demand.bucket;
        self.track(demand, now);
        if let Some(tracked) = self.get_mut(&bucket).filter(|tracked| !tracked.borrower.awaits_answer(now)) {
            tracked.borrower.schedule_maintenance(MaintenanceRequest::Renew);
        }
    }
}
