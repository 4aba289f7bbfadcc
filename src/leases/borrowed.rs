//! The buckets that the lease loop tracks, with two queues: when to consider each, and which leases to
//! install.

use super::borrower::{Borrower, Kind, LeasePlan, LeaseUpdate};
use crate::clock;
use crate::limiter::Core;
use crate::limiter::active::{ActivePolicies, ActivePolicy};
use crate::limiter::cluster_time::ClusterTime;
use crate::limiter::demand::{BucketDemand, DemandTable};
use crate::pool::{Op, OpenWindow, Pool, RegionId, Standing, StandingAsk};
use crate::quota::amount::{DRIFT_PPM, Level, Micros, Tokens};
use crate::quota::bucket::{Bucket, BucketId, InitialLevel, Lease, ReserveShape};
use crate::quota::calendar::Window;
use crate::quota::counted::Allowance;
use crate::quota::policy::Share;
use crate::store::{Install, RegionStore};
use crate::telemetry::trace::Cause;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// A due time that sorts first, for buckets with waiting requests.
pub const URGENT: Micros = Micros::ZERO;
/// The loop is overloaded if a bucket is overdue by this much.
const BEHIND: Micros = Micros::millis(20);

/// All buckets that the lease loop tracks.
#[derive(Debug, Default)]
pub struct Borrowed {
    /// Boxed, because a map has up to twice as many slots as entries, and half as many again while it grows.
    buckets: HashMap<BucketId, Box<BorrowedBucket>>,
    wakes: BTreeSet<(Micros, BucketId)>,
    installs: BTreeSet<(Micros, BucketId)>,
}

/// One tracked bucket.
#[derive(Debug)]
pub struct BorrowedBucket {
    /// Shared with the limiter.
    pub demand: Arc<BucketDemand>,
    pub borrower: Borrower,
    /// The trace of the lease request in flight.
    pub cause: Option<Box<Cause>>,
    pub tracked_at: Micros,
    /// Marked for eviction: see [`super::memory`].
    pub evicting: bool,
    has_standing: bool,
    wake: Option<Micros>,
    /// The queued install and its due time. Boxed, because few buckets have one.
    install: Option<Box<(Micros, LeaseUpdate)>>,
}

/// The parameters of a bucket for calls to the store.
#[derive(Clone, Copy, Debug)]
pub struct BucketSpec {
    pub kind: Kind,
    /// The bucket without a lease.
    pub shape: ReserveShape,
    /// The level if the bucket is absent.
    pub initial: Option<InitialLevel>,
    /// The region's usable reserve, without its overdraft.
    pub share: Share,
    /// The level at which the bucket has no tokens of its own and no debt.
    pub credit: Tokens,
    /// The store may have lost the bucket of this window.
    pub is_lost: bool,
    /// The region's allowance, if the bucket holds permits.
    pub permits: Option<Allowance>,
    /// False if the policy has no pool any more, so that a lease can only be returned.
    pub is_pooled: bool,
}

impl BucketSpec {
    /// A token bucket whose policy is gone, or limits something else.
    fn retired() -> Self {
        let (shape, initial, share, credit, is_lost, permits, is_pooled) = Default::default();
        Self { kind: Kind::Rate, shape, initial, share, credit, is_lost, permits, is_pooled }
    }

    /// The parameters of a policy's buckets, in a `window` if it is a quota. `None` if it has no limit, or no
    /// such window is running.
    pub fn of(
        policy: &ActivePolicy,
        window: Option<Window>,
        time: &ClusterTime,
        store: &impl RegionStore,
    ) -> Option<Self> {
        policy.bound()?;
        let (kind, shape, initial, share) = match window {
            Some(window) => {
                let is_running = time.now().is_none_or(|now| now < window.end);
                policy.policy.window_starting_at(window.start).filter(|w| *w == window && is_running)?;
                (
                    Kind::Quota,
                    policy.shape_in(window),
                    Some(time.initial_level(window)?),
                    policy.share_in(window),
                )
            }
            None if policy.count.is_some() => {
                (Kind::Permits, policy.shape, policy.initial, policy.share)
            }
            None if policy.period.is_some() => return None,
            None => (Kind::Rate, policy.shape, policy.initial, policy.share),
        };
        let now = store.now();
        let on_store_clock = initial.map(|initial| initial.on_store_clock(shape, now - clock::now()));
        let absent = Bucket::absent(shape, on_store_clock, store.generation(), now);
        Some(Self {
            kind,
            shape,
            initial,
            share: Share { overdraft: Tokens::ZERO, ..share },
            // Credit that was lost with the store's data is no debt. Only the reserve's refill restores it.
            credit: (absent.level() - share.burst).clamp(Tokens::ZERO, share.overdraft),
            is_lost: absent.is_reserve_lost(),
            permits: policy.count.map(|(_, span)| policy.allowance(span)),
            is_pooled: policy.pooled,
        })
    }

    /// The reserve to plan with. A leased token bucket has none until the store's generation `has_started`.
    pub fn share_if(&self, has_started: bool) -> Share {
        if has_started || self.kind != Kind::Rate { self.share } else { Share::default() }
    }

    pub fn install(&self, bucket: BucketId, lease: Lease) -> Install {
        let shape = if lease.is_standing() { self.shape.with_standing(lease.granted) } else { self.shape };
        Install { bucket, shape, initial: self.initial, lease, permits: self.permits }
    }
}

impl BorrowedBucket {
    pub fn is_installing(&self) -> bool {
        self.install.is_some()
    }

    /// The bucket's current parameters. `None` for permits or a quota whose policy is gone or has changed
    /// kind, and once a window is over.
    pub fn spec(
        &self,
        active: &ActivePolicies,
        time: &ClusterTime,
        store: &impl RegionStore,
    ) -> Option<BucketSpec> {
        let BucketDemand { policy, window, .. } = *self.demand;
        let spec = active.policy(policy).and_then(|policy| BucketSpec::of(policy, window, time, store));
        match window {
            Some(_) => spec,
            None if self.demand.is_permits() => spec.filter(|spec| spec.kind == Kind::Permits),
            None => {
                spec.filter(|spec| spec.kind == Kind::Rate).or(active.is_known().then(BucketSpec::retired))
            }
        }
    }

    /// The region's standing allotment, if this is a window in which it has sent no lease request.
    pub fn standing(&self, pool: &Pool, me: RegionId) -> Standing {
        let BucketDemand { policy, bucket, window, .. } = *self.demand;
        window
            .map(|window| pool.standing((policy, self.demand.name()), (bucket, window), me))
            .unwrap_or_default()
    }

    /// What puts the standing allotment into the store, once. Replicas cannot do that by themselves.
    pub fn take_standing(&mut self, pool: &Pool, me: RegionId) -> Option<LeaseUpdate> {
        let tokens = Some(self.standing(pool, me).usable).filter(|tokens| tokens.is_positive())?;
        let is_new = !std::mem::replace(&mut self.has_standing, true);
        is_new.then(|| LeaseUpdate { lease: Lease::standing(tokens), waited: None })
    }

    /// The operation that must precede a lease request for a short window.
    pub fn open_window(&self, plan: &LeasePlan, region: RegionId, saves_memory: bool) -> Option<Op> {
        let (name, window) = self.demand.name().zip(self.demand.window)?;
        let is_awaited = plan.shortfall.is_positive();
        let ask = plan.asks_more.then_some(StandingAsk { region, is_awaited, saves_memory });
        Some(Op::OpenWindow(OpenWindow { policy: self.demand.policy, name, start: window.start, ask }))
    }

    /// Tells the limiter how many tokens the region could get.
    pub fn publish_pool_level(&self, pool: &Pool, raft_time: Micros, me: RegionId) {
        self.demand.set_pool_level(pool.reach(self.demand.policy, self.demand.bucket, raft_time, me).level());
    }

    pub fn is_window_over(&self, time: &ClusterTime) -> bool {
        self.demand.window.zip(time.now()).is_some_and(|(window, now)| window.end <= now)
    }

    /// Estimates the level at store time `store_now` from the last known level.
    pub fn level(&self, shape: ReserveShape, store_now: Micros, now: Micros) -> Tokens {
        let (level, at) = self.demand.level();
        if shape.is_windowed() {
            return level;
        }
        let (rate, burst) = self.borrower.lease(now);
        let mut level = Level::new(level);
        let rate = shape.rate + rate.discount(DRIFT_PPM);
        level.accrue(rate, store_now - at, shape.cap + burst);
        level.tokens
    }
}

impl Borrowed {
    /// Tracks the bucket if it is new, and makes it due.
    pub fn track(&mut self, demand: Arc<BucketDemand>, now: Micros) {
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
                cause: None,
                tracked_at: now,
                evicting: false,
                has_standing: false,
                wake: None,
                install: None,
            })
        });
        self.wake(bucket, now);
    }

    /// Tracks a bucket that no caller has flagged, and returns it. `None` if the demand table is full.
    pub fn track_unflagged(
        &mut self,
        core: &Core,
        (policy, bucket, window): (u32, BucketId, Option<Window>),
        pool_level: Tokens,
        now: Micros,
    ) -> Option<&mut BorrowedBucket> {
        self.track(core.demand().get_or_insert(policy, bucket, window, pool_level)?, now);
        self.get_mut(&bucket)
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

    /// Whether the loop is overloaded. Flagged buckets then go first.
    pub fn is_behind(&self, now: Micros) -> bool {
        self.next_wake().is_some_and(|due| due + BEHIND < now)
    }

    pub fn next_wake(&self) -> Option<Micros> {
        self.wakes.first().map(|(at, _)| *at)
    }

    /// Takes up to `max` due buckets, earliest first.
    pub fn take_due(&mut self, now: Micros, max: usize) -> Vec<BucketId> {
        let mut due = Vec::new();
        while due.len() < max
            && let Some((at, bucket)) = self.wakes.first().copied()
            && at <= now
        {
            self.wakes.pop_first();
            if let Some(tracked) = self.buckets.get_mut(&bucket) {
                tracked.wake = None;
                due.push(bucket);
            }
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

    pub fn next_install(&self) -> Option<Micros> {
        self.installs.first().map(|(at, _)| *at)
    }

    /// Takes up to `max` due installs.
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

    /// Forgets all leases, because the region's epoch or incarnation has changed.
    pub fn restart(&mut self, now: Micros) {
        self.installs.clear();
        self.wakes.clear();
        for (bucket, tracked) in &mut self.buckets {
            tracked.borrower.restart(now);
            tracked.install = None;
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
