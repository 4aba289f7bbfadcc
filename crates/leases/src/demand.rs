//! The first step of a lease: passes each due bucket's recent demand to its *borrower*, the state machine
//! that decides whether to send a lease request.

use super::borrowed::{Borrowed, BorrowedBucket, Eviction};
use super::borrower::{BorrowerInput, Decision, LeaseKind, LeasePlan};
use super::expiries::READ_AFTER;
use super::memory::LedgerMemory;
use super::resets::Resets;
use super::spec::{BucketSpec, BucketSpecs};
use quorate_limiter::active::ActivePolicies;
use quorate_limiter::demand::{DemandSample, RequestState};
use quorate_limiter::{Core, Link};
use quorate_pool::{Pool, RegionDemand, RegionId};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::{PROPOSE_WITHIN, RETRY_INTERVAL};
use quorate_store::RegionStore;
use std::sync::Arc;

/// How soon a bucket with waiting requests is considered again, while the region's join or liveness renewal
/// is in flight.
const RETRY_JOINING: Micros = Micros::millis(50);

/// Plans the lease requests of a batch of buckets, from one view of the pool and the clocks.
pub(super) struct BatchPlanner<'a> {
    core: &'a Core,
    active: Arc<ActivePolicies>,
    pool: &'a Pool,
    resets: &'a Resets,
    memory: &'a LedgerMemory,
    specs: BucketSpecs<'a>,
    /// The region's id. It is known even before the region has joined, which it cannot do if it restarts
    /// during a partition.
    me: Option<RegionId>,
    /// The region's id and epoch, once it has joined.
    joined: Option<(RegionId, u64)>,
    /// The region may already spend its reserves from the store's current data: see
    /// [`Region::has_dataset_started`].
    has_started: bool,
    now: Micros,
    store_now: Micros,
    raft_time: Micros,
    rtt: Micros,
    /// The store may have dropped leases that were requested before this Raft time.
    leases_doubted_before: Micros,
}

/// The result of considering one bucket.
struct DemandStep {
    plan: Option<LeasePlan>,
    again_at: Micros,
    /// The loop need not track the bucket any more.
    may_forget: bool,
}

impl<'a> BatchPlanner<'a> {
    pub(super) fn new(
        region: &'a Region<impl Log, impl RegionStore>,
        pool: &'a Pool,
        resets: &'a Resets,
        memory: &'a LedgerMemory,
        rtt: Micros,
        leases_doubted_before: Micros,
        now: Micros,
    ) -> Self {
        let (core, joined, has_started) = (&**region.core(), region.joined(), region.has_dataset_started());
        let (specs, store_now, raft_time) =
            (BucketSpecs::new(region), region.store().now(), region.raft_time(pool, now));
        Self {
            core,
            active: core.active(),
            pool,
            resets,
            memory,
            specs,
            me: region.id(),
            joined,
            has_started,
            now,
            store_now,
            raft_time,
            rtt,
            leases_doubted_before,
        }
    }

    /// Feeds each bucket's demand to its borrower, reschedules it, and collects the plans.
    pub(super) fn plan(&self, borrowed: &mut Borrowed, buckets: &[BucketId]) -> Vec<(BucketId, LeasePlan)> {
        let plan = |&bucket: &BucketId| {
            let tracked = borrowed.get_mut(&bucket)?;
            let spec = self.specs.of(&tracked.demand);
            if let Some((me, spec)) = self.me.zip(spec.as_ref())
                && let Some(update) = tracked.take_standing(self.pool, spec, me)
            {
                // The install makes the bucket due again.
                borrowed.queue_install(bucket, update, self.now);
                borrowed.reschedule(bucket, self.now + RETRY_INTERVAL, self.now);
                return None;
            }
            let DemandStep { plan, again_at, may_forget } = self.step(tracked, spec);
            borrowed.reschedule(bucket, again_at, self.now);
            if may_forget {
                borrowed.forget(&bucket, self.core.demand());
            }
            Some((bucket, plan?))
        };
        buckets.iter().filter_map(plan).collect()
    }

    /// Feeds one bucket's demand to its borrower, and decides what the bucket does next.
    fn step(&self, tracked: &mut BorrowedBucket, spec: Option<BucketSpec>) -> DemandStep {
        let (&Self { core, pool, now, .. }, bucket) = (self, tracked.demand.bucket);
        let sample = tracked.demand.take_sample();
        tracked.borrower.observe(now, sample.cost, sample.largest, core.replicas().demand_lag());
        self.observe_shares(tracked, &sample);
        tracked.borrower.add_refund(sample.refunded);
        if tracked.demand.take_level_doubt() {
            tracked.borrower.doubt_level();
        }
        if sample.cost.is_positive() {
            tracked.read_permits_at = now + READ_AFTER;
        }
        let eviction = tracked.next_eviction_step(&sample, now);
        let needs_lease = sample.queued.is_positive() && spec.as_ref().is_some_and(|spec| spec.is_pooled);
        if needs_lease && self.joined.is_none() {
            return self.await_pool(tracked, &sample);
        }
        let (Some(spec), Some((me, epoch))) = (spec, self.joined) else {
            let may_forget = tracked.is_window_over(core.time()) || tracked.borrower.is_idle(now);
            return self.end_waits(tracked, may_forget || eviction.is_some());
        };
        if let Some(record) = pool.lease(bucket, me) {
            tracked.borrower.adopt(
                record,
                pool.cluster().held(record),
                now + (record.expires - self.raft_time),
            );
        }
        let return_all = tracked.borrower.plan_return(spec.kind, spec.share.burst);
        let is_answered = match spec.kind {
            LeaseKind::Rate | LeaseKind::Slots => pool.cluster().liveness(me, epoch).is_some(),
            _ => pool.cluster().knows_dataset(me),
        };
        if !spec.is_pooled {
            let stays = pool.lease(bucket, me).is_some_and(|record| record.tied_incarnation().is_some());
            let may_return = stays && is_answered && !tracked.borrower.awaits_answer(now);
            return DemandStep { plan: may_return.then_some(return_all), ..self.end_waits(tracked, !stays) };
        }
        if !is_answered {
            return self.await_pool(tracked, &sample);
        }
        match eviction.filter(|_| !self.resets.holds_lease(pool, &bucket, me, epoch)) {
            Some(Eviction::Forget) => self.end_waits(tracked, true),
            // A partitioned region would lose what it returns.
            Some(Eviction::Return) if !core.link().is_pool_stale() => {
                DemandStep { plan: Some(return_all), ..self.end_waits(tracked, false) }
            }
            _ if !self.memory.has_room_for(tracked, pool, core.time().now()) => {
                tracked.demand.set_blocked(true);
                self.end_waits(tracked, tracked.borrower.is_idle(now))
            }
            _ => self.consider(tracked, &spec, (me, epoch), &sample),
        }
    }

    /// For a bucket with `yield` or `fair_by`: tells its borrower the demand by class and tenant, and tells
    /// the limiter which tenants also call other regions.
    fn observe_shares(&self, tracked: &mut BorrowedBucket, sample: &DemandSample) {
        let (&Self { core, pool, now, .. }, id, bucket) =
            (self, tracked.demand.policy, tracked.demand.bucket);
        let sharing = self.active.policy(id).and_then(|policy| policy.policy.floors());
        let shared = sharing.and_then(|_| core.shares().get(id, &bucket));
        let is_fair = sharing.is_some_and(|sharing| sharing.fair_by.is_some());
        let by_class = shared.as_ref().map(|shared| shared.take_sample(is_fair, core.replicas().alive() + 1));
        tracked.borrower.observe_shares(
            now,
            by_class,
            (sample.cost, sample.queued),
            core.replicas().demand_lag(),
        );
        if let Some((shared, me)) = shared.filter(|_| is_fair).zip(self.me)
            && let Some((rate, mix)) = tracked.borrower.shared_demand(now)
        {
            let demand = RegionDemand { rate, mix: Some(&mix) };
            shared.set_parts_here(pool.parts_here((id, bucket), self.raft_time, me, demand));
        }
    }

    /// Clears a bucket's `blocked` mark once the region reaches the log again, and returns whether the mark
    /// stays. A failed lease request sets the mark. An answered one clears it too, but the bucket may never
    /// send another.
    fn is_still_blocked(&self, tracked: &BorrowedBucket) -> bool {
        if !tracked.demand.is_blocked() {
            return false;
        }
        // A region notices only after some time that it is cut off.
        let is_recent = self.now < tracked.borrower.requested_at() + Micros::from_duration(PROPOSE_WITHIN);
        let stays = self.core.link() != Link::Up || is_recent || tracked.borrower.awaits_answer(self.now);
        tracked.demand.set_blocked(stays);
        stays
    }

    /// Postpones a bucket while the region's join or liveness renewal is in flight. Its requests keep
    /// waiting.
    fn await_pool(&self, tracked: &BorrowedBucket, sample: &DemandSample) -> DemandStep {
        if self.core.link().is_pool_stale() {
            return self.end_waits(tracked, false);
        }
        let pause = if sample.queued.is_positive() { RETRY_JOINING } else { RETRY_INTERVAL };
        DemandStep { plan: None, again_at: self.now + pause, may_forget: false }
    }

    /// Tells the bucket's waiting requests that no tokens will come, and plans nothing.
    fn end_waits(&self, tracked: &BorrowedBucket, may_forget: bool) -> DemandStep {
        tracked.demand.set_request_state(RequestState::Idle);
        DemandStep { plan: None, again_at: self.now + RETRY_INTERVAL, may_forget }
    }

    /// Asks the bucket's borrower, and passes its decision on to the limiter.
    fn consider(
        &self,
        tracked: &mut BorrowedBucket,
        spec: &BucketSpec,
        (me, epoch): (RegionId, u64),
        sample: &DemandSample,
    ) -> DemandStep {
        let (&Self { pool, now, raft_time, .. }, bucket) = (self, tracked.demand.bucket);
        let pending_fill = self.resets.pending_fill(pool, &bucket, me, epoch);
        let queued = sample.queued + sample.denied;
        // A request that waits for another bucket is queued here too, although this bucket had enough for it.
        let largest_unfit = tracked.demand.take_largest_denied_cost().unwrap_or(queued);
        let state = BorrowerInput {
            pool,
            policy: tracked.demand.policy,
            bucket,
            window: tracked.demand.window,
            kind: spec.kind,
            region: me,
            share: spec.reserve_if_started(self.has_started),
            now,
            level: tracked.level(spec, self.store_now, now) - spec.overdraft + pending_fill,
            overdraft: spec.overdraft,
            queued,
            denied: sample.denied,
            queued_max: tracked.borrower.largest_cost().min(largest_unfit).min(queued),
            rtt: self.rtt,
            stamp_age: raft_time - pool.raft_time(),
            leases_doubted_before: self.leases_doubted_before,
            is_cut_off: self.core.link().is_cut_off(),
            is_short_of_ledgers: self.memory.is_short(),
        };
        let decision = tracked.borrower.consider(&state);
        quorate_logging::trace!(%bucket, region = me.0, level = ?state.level, ?sample, ?decision, "considered");
        let Decision { plan, low_water, least_claim, keeps_waiting, has_refilled, again_at } = decision;
        tracked.demand.set_thresholds(low_water + spec.overdraft, least_claim);
        tracked.publish_pool_level(pool, raft_time, me);
        if has_refilled {
            tracked.demand.notify_installed();
        }
        let again_at =
            if self.is_still_blocked(tracked) { again_at.min(now + RETRY_INTERVAL) } else { again_at };
        // A region that is cut off keeps the bucket, since it has yet to report what its callers have used or
        // refunded.
        let may_forget = plan.is_none() && tracked.borrower.is_idle(now) && !state.is_cut_off;
        if self.resets.holds_lease(pool, &bucket, me, epoch) {
            let plan = plan.map(|plan| LeasePlan { ceiling: plan.ceiling.everything(), ..plan });
            return DemandStep { plan, again_at: again_at.min(now + RETRY_INTERVAL), may_forget };
        }
        if !keeps_waiting && !tracked.is_installing() {
            tracked.demand.set_request_state(RequestState::Idle);
        }
        DemandStep { plan, again_at, may_forget }
    }
}
