//! The per-bucket state through which requests and the lease loop communicate. Requests record their demand,
//! and *flag* a bucket when it needs a lease. The loop takes *samples* of the demand, and records its leases.
//!
//! The *lease loop* is the background task that leases tokens from the pool. The *store* is the region's
//! Redis, or its in-memory substitute. The *member* is the region's Raft node, and *replicas* are the
//! region's other daemons. The *reach* is the tokens that the region could get from the pool and from other
//! regions.
//!
//! A bucket of a pooled policy gets an entry only when it runs low, so sparse demand costs no
//! memory. Everything except [`BucketDemand::changed`] is advisory.

mod latecomers;

use self::latecomers::Latecomers;
use super::room::KeyRoom;
use crate::lock;
use quorate_clock as clock;
use quorate_pool::{LastRequest, Reach};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::customers::Tenant;
use quorate_store::maps::BucketMap;
use quorate_telemetry::trace::SpanLink;
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

/// The sentinel for `None` in an atomic amount.
const UNKNOWN: i64 = i64::MIN;

/// A cached copy of the pool's level. A request that the store admits at once needs no more of a [`Reach`]
/// than this.
#[derive(Clone, Copy, Debug)]
pub struct PoolCopy {
    pub level: Tokens,
    /// The pool's level plus the region's lease, if known.
    pub with_lease: Option<Tokens>,
}

impl PoolCopy {
    /// A copy of the pool's `level`, and of the `reach` that it was read with.
    #[must_use]
    pub fn of(level: Tokens, reach: Option<Reach>) -> Self {
        Self { level, with_lease: reach.map(Reach::with_lease) }
    }
}

/// The default number of buckets whose demand is tracked. Further buckets get no leases, and have only the
/// region's reserve.
pub(crate) const BUCKETS_MAX: usize = 1_000_000;
const SHARDS: usize = 64;
/// A full table evicts an entry within about this time after its last request.
const EVICTED_WITHIN: Micros = Micros::seconds(2);
/// The most requests that wait for a lease at once.
const WAITING_MAX: usize = 10_000;

/// The state of a bucket's lease request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestState {
    /// No lease is coming, so requests need not wait.
    Idle = 0,
    /// The limiter has flagged the bucket, and the lease loop has yet to act.
    Flagged = 1,
    /// The lease loop has sent a lease request.
    InFlight = 2,
}

/// Which daemon the waiting requests are in.
#[derive(Clone, Copy, Debug)]
pub enum Queue {
    Here,
    /// The requests wait in this member's replicas, according to their last reports. They may have ended
    /// since.
    Reported,
}

/// One bucket's demand, and the last known state of its pool.
#[derive(Debug, Default)]
pub struct BucketDemand {
    /// The bucket's id.
    pub bucket: BucketId,
    /// The policy's id in the pool.
    pub policy: u32,
    /// The bucket's window, if the policy is a fixed-window quota.
    pub window: Option<Window>,
    /// The bucket's id without its window.
    name: OnceLock<BucketId>,
    unsampled: Unsampled,
    /// The largest cost that the store has recently denied.
    largest_unfit: AtomicI64,
    queued_here: AtomicI64,
    queued_reported: AtomicI64,
    admitted_total: AtomicI64,
    denied_total: AtomicI64,
    level: AtomicI64,
    level_at: AtomicI64,
    /// Whether `level` may be out of date: another reading was discarded as older, but may in fact have been
    /// newer.
    is_level_doubted: AtomicBool,
    /// A request that leaves the bucket below this level flags it for a lease.
    low_water: AtomicI64,
    /// The lease loop asks other regions to return tokens only if they can spare at least this many.
    least_claim: AtomicI64,
    /// The region's overdraft (the extra tokens of `approximate` mode) at the last request. `low_water`
    /// includes it.
    overdraft: AtomicI64,
    pool_level: AtomicI64,
    /// When `pool_level` was read. Zero while it is a guess.
    pool_level_at: AtomicI64,
    /// The [`Reach::with_lease`] that was read with `pool_level`, or [`UNKNOWN`].
    with_lease: AtomicI64,
    /// The pool's capacity when a request last used `pool_level`. If the capacity changes, that cached level
    /// is discarded.
    pool_capacity: AtomicI64,
    /// The largest lease of a quota that the region could hold.
    allottable: Mutex<Option<Tokens>>,
    /// The tokens that the pool has granted and the store has not received yet.
    incoming: AtomicI64,
    last_request: Mutex<LastRequest>,
    request_state: AtomicU8,
    latecomers: Latecomers,
    /// When the request state last left [`RequestState::Idle`].
    awaited_since: AtomicI64,
    /// The time until which the bucket [is blocked](Self::is_blocked), or zero.
    blocked_until: AtomicI64,
    permits: AtomicBool,
    /// How often the store has gained tokens for this bucket from the lease loop.
    installs: AtomicU64,
    /// The trace of a request that needs a lease, to which the next lease request is linked: see
    /// [`quorate_telemetry::trace`].
    cause: Mutex<Option<Box<SpanLink>>>,
    /// Notified when a lease is installed or the request state becomes idle.
    pub changed: Notify,
}

/// The demand that requests have recorded since the lease loop took its last [`DemandSample`].
#[derive(Debug, Default)]
struct Unsampled {
    /// The cost of all requests, admitted or not.
    offered: AtomicI64,
    largest: AtomicI64,
    /// The cost of denied requests. Negative if a request has begun to wait after the last sample counted it
    /// as denied.
    denied: AtomicI64,
    refunded: AtomicI64,
    /// The number of unconditional charges that have left the bucket in debt.
    charges_in_debt: AtomicU32,
    /// Whether a request was charged whose cost an earlier sample had counted already.
    is_used: AtomicBool,
}

impl Unsampled {
    /// Returns the counts as a sample, and resets them. A sample can hold only token amounts, because
    /// replicas send it in a fixed encoding. So `is_used` becomes a cost of one unit, and each charge in debt
    /// a denial of one unit.
    fn take(&self, queued: Tokens) -> DemandSample {
        let take = |amount: &AtomicI64| Tokens(amount.swap(0, Ordering::Relaxed));
        let for_use = Tokens(self.is_used.swap(false, Ordering::Relaxed).into());
        let for_debts = Tokens(self.charges_in_debt.swap(0, Ordering::Relaxed).into());
        DemandSample {
            cost: take(&self.offered).max(for_use),
            largest: take(&self.largest),
            denied: (take(&self.denied) + for_debts).or_zero(),
            queued,
            refunded: take(&self.refunded),
        }
    }
}

/// Demand since the previous sample.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DemandSample {
    /// Cost of all requests, admitted or not. Positive whenever the bucket was used.
    pub cost: Tokens,
    /// The largest cost of one request.
    pub largest: Tokens,
    /// Cost of the denied requests that are not waiting, plus one unit for each charge that has left a debt.
    pub denied: Tokens,
    /// Cost of the waiting requests.
    pub queued: Tokens,
    /// Refunded tokens that overflowed a token bucket, or paid a quota's debt.
    pub refunded: Tokens,
}

impl BucketDemand {
    fn new(policy: u32, bucket: BucketId, window: Option<Window>, pool_level: Tokens) -> Self {
        let demand = Self { bucket, policy, window, low_water: i64::MAX.into(), ..Self::default() };
        demand.pool_level.store(pool_level.0, Ordering::Relaxed);
        demand
    }

    /// The bucket's id without its window. It is set by a request, and only for quotas with short windows,
    /// whose leases carry over from one window to the next.
    pub fn name(&self) -> Option<BucketId> {
        self.name.get().copied()
    }

    /// Sets the bucket's id without its window. Call this before the bucket is first flagged.
    pub fn set_name(&self, name: BucketId) {
        self.name.get_or_init(|| name);
    }

    /// Counts a request that left the bucket at `level`, at store time `at`.
    pub fn count(&self, cost: Tokens, fits: bool, level: Tokens, at: Micros) {
        self.unsampled.offered.fetch_add(cost.0.max(0), Ordering::Relaxed);
        self.unsampled.largest.fetch_max(cost.0, Ordering::Relaxed);
        if !fits {
            self.largest_unfit.fetch_max(cost.0, Ordering::Relaxed);
            self.unsampled.denied.fetch_add(cost.0, Ordering::Relaxed);
        }
        self.set_level(level, at);
    }

    /// Counts a request's final outcome. A charge that fits but is denied by another limit counts in neither
    /// total.
    pub fn count_verdict(&self, cost: Tokens, fits: bool, admitted: bool) {
        match (fits, admitted) {
            (true, true) => self.admitted_total.fetch_add(cost.0.max(0), Ordering::Relaxed),
            (true, false) => 0,
            (false, _) => self.denied_total.fetch_add(cost.0.max(0), Ordering::Relaxed),
        };
    }

    /// Counts an unconditional charge. The cost need not fit at once, so it does not count as the largest.
    pub fn count_charged(&self, cost: Tokens, level: Tokens, at: Micros) {
        self.unsampled.offered.fetch_add(cost.0.max(0), Ordering::Relaxed);
        self.unsampled.charges_in_debt.fetch_add(u32::from(level < Tokens::ZERO), Ordering::Relaxed);
        self.set_level(level, at);
    }

    /// Marks the bucket as used, for a charge whose cost an earlier sample has counted already.
    pub fn mark_used(&self) {
        self.unsampled.is_used.store(true, Ordering::Relaxed);
    }

    /// Records the bucket's level at store time `at`.
    pub fn set_level(&self, level: Tokens, at: Micros) {
        self.level.store(level.0, Ordering::Relaxed);
        self.level_at.store(at.0, Ordering::Relaxed);
    }

    /// Notes that the recorded level may be out of date, because a level that seemed older may in fact be
    /// newer.
    pub fn doubt_level(&self) {
        self.is_level_doubted.store(true, Ordering::Relaxed);
    }

    /// Whether the level has been [doubted](Self::doubt_level) since the last call.
    pub fn take_level_doubt(&self) -> bool {
        self.is_level_doubted.swap(false, Ordering::Relaxed)
    }

    /// The last known level and its store time, which is 0 if there is none.
    pub fn level(&self) -> (Tokens, Micros) {
        (Tokens(self.level.load(Ordering::Relaxed)), Micros(self.level_at.load(Ordering::Relaxed)))
    }

    /// Whether a lease could supply the part of `cost` that the store lacks, after paying the store's debt.
    /// False if the bucket is blocked, or the pool has fewer than `least` tokens.
    pub fn pool_can_supply(&self, cost: Tokens, least: Tokens) -> bool {
        let own = self.level().0 - Tokens(self.overdraft.load(Ordering::Relaxed));
        !self.is_blocked() && self.pool_level() >= (cost - own).max(least)
    }

    /// Takes the demand since the last call.
    pub fn take_sample(&self) -> DemandSample {
        self.latecomers.note_sample();
        self.unsampled.take(self.waiting())
    }

    /// The largest cost that the store has denied. This call resets the value, unless requests are waiting
    /// for a lease.
    pub fn take_largest_denied_cost(&self) -> Option<Tokens> {
        let cost = match self.waiting().is_positive() {
            true => self.largest_unfit.load(Ordering::Relaxed),
            false => self.largest_unfit.swap(0, Ordering::Relaxed),
        };
        (cost > 0).then_some(Tokens(cost))
    }

    /// Adds a replica's demand, without its waiting requests.
    pub fn add_sample(&self, sample: &DemandSample) {
        self.unsampled.offered.fetch_add(sample.cost.0, Ordering::Relaxed);
        self.unsampled.largest.fetch_max(sample.largest.0, Ordering::Relaxed);
        self.largest_unfit.fetch_max(sample.largest.min(sample.queued + sample.denied).0, Ordering::Relaxed);
        self.unsampled.denied.fetch_add(sample.denied.0, Ordering::Relaxed);
        self.count_verdict(sample.cost - sample.denied, true, true);
        self.count_verdict(sample.denied, false, false);
        self.add_refund(sample.refunded);
    }

    /// Counts this `cost` as waiting until the guard drops.
    pub fn queue(self: &Arc<Self>, queue: Queue, cost: Tokens) -> WaitGuard {
        self.queued(queue).fetch_add(cost.0, Ordering::Relaxed);
        WaitGuard { demand: self.clone(), queue, cost }
    }

    fn queued(&self, queue: Queue) -> &AtomicI64 {
        match queue {
            Queue::Here => &self.queued_here,
            Queue::Reported => &self.queued_reported,
        }
    }

    /// Records refunded tokens that overflowed the bucket.
    pub fn add_refund(&self, tokens: Tokens) {
        self.unsampled.refunded.fetch_add(tokens.0, Ordering::Relaxed);
    }

    /// The tokens admitted and denied since the entry was created.
    pub fn totals(&self) -> (Tokens, Tokens) {
        (
            Tokens(self.admitted_total.load(Ordering::Relaxed)),
            Tokens(self.denied_total.load(Ordering::Relaxed)),
        )
    }

    /// Counts a request as waiting until the guard drops. Returns `None` if the cost that waits in this
    /// daemon would exceed `max`. Requests that wait in replicas do not count, since their reports are too
    /// old to deny a request.
    pub fn wait(self: &Arc<Self>, cost: Tokens, max: Tokens) -> Option<WaitGuard> {
        let with_cost = |queued: i64| queued.checked_add(cost.0).filter(|sum| *sum <= max.0);
        self.queued(Queue::Here).fetch_update(Ordering::Relaxed, Ordering::Relaxed, with_cost).ok()?;
        self.latecomers.note_wait();
        // `count` has recorded the request as denied.
        self.unsampled.denied.fetch_sub(cost.0, Ordering::Relaxed);
        Some(WaitGuard { demand: self.clone(), queue: Queue::Here, cost })
    }

    /// Counts a request that has waited in vain as denied, because its caller is likely to retry.
    pub fn count_denial(&self, cost: Tokens) {
        self.unsampled.denied.fetch_add(cost.0, Ordering::Relaxed);
    }

    /// The cost of all waiting requests.
    pub fn waiting(&self) -> Tokens {
        self.waiting_in(Queue::Here) + self.waiting_in(Queue::Reported)
    }

    pub fn waiting_in(&self, queue: Queue) -> Tokens {
        Tokens(self.queued(queue).load(Ordering::Relaxed))
    }

    /// The tokens that the region could get, as last read.
    pub fn pool_level(&self) -> Tokens {
        Tokens(self.pool_level.load(Ordering::Relaxed))
    }

    /// See [`Self::pool_level`].
    pub fn set_pool_level(&self, tokens: Tokens) {
        self.set_pool_copy(PoolCopy { level: tokens, with_lease: None });
    }

    /// Caches the pool's level, for requests that the store admits at once.
    pub fn set_pool_copy(&self, copy: PoolCopy) {
        self.with_lease.store(copy.with_lease.map_or(UNKNOWN, |tokens| tokens.0), Ordering::Relaxed);
        self.pool_level.store(copy.level.0, Ordering::Relaxed);
        self.pool_level_at.store(clock::now().0, Ordering::Relaxed);
    }

    /// The largest lease of a quota that the region could hold, as the lease loop last read it. Unlike the
    /// pool's level, it stays the same while tokens move between the pool and the store.
    pub(crate) fn allottable(&self) -> Option<Tokens> {
        *lock(&self.allottable)
    }

    /// Caches the parts of the `reach` that requests need while they cannot read the pool.
    pub fn set_reach(&self, reach: Reach) {
        self.set_pool_copy(PoolCopy::of(reach.level(), Some(reach)));
        *lock(&self.allottable) = Some(reach.with_lease());
    }

    /// The cached level of the pool, if it is at most `age` old. `None` also if the pool's `capacity` has
    /// changed, because the level may belong to the former limit.
    pub fn pool_copy_within(&self, age: Micros, capacity: Tokens) -> Option<PoolCopy> {
        if self.pool_capacity.load(Ordering::Relaxed) != capacity.0 {
            self.pool_level_at.store(0, Ordering::Relaxed);
            self.pool_capacity.store(capacity.0, Ordering::Relaxed);
        }
        let at = Micros(self.pool_level_at.load(Ordering::Relaxed));
        let with_lease = Some(self.with_lease.load(Ordering::Relaxed)).filter(|tokens| *tokens != UNKNOWN);
        let copy = PoolCopy { level: self.pool_level(), with_lease: with_lease.map(Tokens) };
        (at != Micros::ZERO && clock::now() - at <= age).then_some(copy)
    }

    /// Tokens that the pool has granted but the store has not installed.
    pub fn incoming(&self) -> Tokens {
        Tokens(self.incoming.load(Ordering::Relaxed))
    }

    /// See [`Self::incoming`].
    pub fn set_incoming(&self, tokens: Tokens) {
        self.incoming.store(tokens.0, Ordering::Relaxed);
    }

    /// The bucket's last lease request.
    pub fn last_request(&self) -> LastRequest {
        *lock(&self.last_request)
    }

    /// See [`Self::last_request`].
    pub fn set_last_request(&self, request: LastRequest) {
        *lock(&self.last_request) = request;
    }

    /// Whether the bucket gets no lease even while the pool is reachable: its last lease request failed, or
    /// the pool has no memory left to record its leases.
    pub fn is_blocked(&self) -> bool {
        let until = Micros(self.blocked_until.load(Ordering::Relaxed));
        until.is_positive() && clock::now() < until
    }

    /// See [`Self::is_blocked`].
    pub fn set_blocked(&self, is_blocked: bool) {
        self.set_blocked_until(is_blocked.then_some(Micros::MAX));
    }

    /// Blocks the bucket until this time, or unblocks it. The time is needed because a replica is not told
    /// when a block is over.
    pub fn set_blocked_until(&self, until: Option<Micros>) {
        self.blocked_until.store(until.unwrap_or_default().0, Ordering::Relaxed);
    }

    /// Whether the bucket belongs to a concurrency limit. A policy that changes to or from such a limit gets
    /// new buckets.
    pub fn is_permits(&self) -> bool {
        self.permits.load(Ordering::Acquire)
    }

    /// Marks the bucket as belonging to a concurrency limit. Call this before the bucket is first flagged.
    pub fn mark_permits(&self) {
        self.permits.store(true, Ordering::Release);
    }

    /// Sets the level below which the limiter flags the bucket, and the fewest tokens that are worth claiming
    /// from other regions.
    pub fn set_thresholds(&self, low_water: Tokens, least_claim: Tokens) {
        self.low_water.store(low_water.0, Ordering::Relaxed);
        self.least_claim.store(least_claim.0, Ordering::Relaxed);
    }

    /// Resets the low-water mark if the region's `overdraft` has changed with the bucket's limit, so that the
    /// next request flags the bucket.
    pub(crate) fn note_overdraft(&self, overdraft: Tokens) {
        if self.overdraft.load(Ordering::Relaxed) != overdraft.0 {
            self.overdraft.store(overdraft.0, Ordering::Relaxed);
            self.low_water.store(i64::MAX, Ordering::Relaxed);
        }
    }

    /// The lease loop asks other regions to return tokens only if they can spare at least this many.
    pub fn least_claim(&self) -> Tokens {
        Tokens(self.least_claim.load(Ordering::Relaxed))
    }

    /// Whether `level` is below the low-water mark.
    pub fn is_low(&self, level: Tokens) -> bool {
        level.0 < self.low_water.load(Ordering::Relaxed)
    }

    /// The state of the bucket's lease request.
    pub fn request_state(&self) -> RequestState {
        match self.request_state.load(Ordering::Acquire) {
            0 => RequestState::Idle,
            1 => RequestState::Flagged,
            _ => RequestState::InFlight,
        }
    }

    /// Sets the state. [`RequestState::Idle`] wakes the waiting requests.
    pub fn set_request_state(&self, request_state: RequestState) {
        if request_state == RequestState::Idle {
            self.latecomers.note_idle();
        }
        let was_idle = self.request_state.swap(request_state as u8, Ordering::AcqRel) == 0;
        if request_state == RequestState::Idle {
            self.changed.notify_waiters();
        } else if was_idle {
            self.begin_awaiting();
        }
    }

    /// Whether a request began to wait after the lease loop's last sample. If the loop has decided to ask for
    /// no lease, it did so without knowing of that request.
    pub(crate) fn has_latecomers(&self) -> bool {
        self.latecomers.has_any()
    }

    fn begin_awaiting(&self) {
        self.awaited_since.store(clock::now().0, Ordering::Relaxed);
    }

    /// An upper bound on how long the bucket's lease has been on its way. Zero if none is.
    pub fn awaited_for(&self) -> Micros {
        match self.request_state() {
            RequestState::Idle => Micros::ZERO,
            _ => clock::now() - Micros(self.awaited_since.load(Ordering::Relaxed)),
        }
    }

    /// Attaches the next lease request to a request's trace. The first request wins.
    pub fn set_cause(&self, cause: SpanLink) {
        lock(&self.cause).get_or_insert_with(|| Box::new(cause));
    }

    /// Takes the trace that the next lease request belongs to.
    pub fn take_cause(&self) -> Option<SpanLink> {
        lock(&self.cause).take().map(|cause| *cause)
    }

    /// Wakes the waiting requests to try again, usually because the store has gained tokens.
    pub fn notify_installed(&self) {
        self.installs.fetch_add(1, Ordering::Release);
        self.changed.notify_waiters();
    }

    /// How often this bucket's waiting requests were woken. A waiting request compares this count, so that
    /// it misses no lease.
    pub fn installs(&self) -> u64 {
        self.installs.load(Ordering::Acquire)
    }
}

/// Counts a request as waiting for a lease until dropped.
#[derive(Debug)]
pub struct WaitGuard {
    demand: Arc<BucketDemand>,
    queue: Queue,
    cost: Tokens,
}

impl Drop for WaitGuard {
    fn drop(&mut self) {
        self.demand.queued(self.queue).fetch_sub(self.cost.0, Ordering::Relaxed);
    }
}

/// The demand entries of a region, and the queue of flagged buckets.
#[derive(Debug)]
pub struct DemandTable {
    shards: Vec<Mutex<BucketMap<Arc<BucketDemand>>>>,
    flagged: Mutex<Vec<Arc<BucketDemand>>>,
    wake: Notify,
    len: AtomicUsize,
    capacity: usize,
    /// Divides the entries beyond `capacity` fairly among customers. It applies to buckets that other keys
    /// select in addition to the customer's.
    beyond_capacity: KeyRoom,
    has_refused: AtomicBool,
    wait_slots: Semaphore,
}

impl DemandTable {
    /// A table for at most `capacity` buckets.
    pub fn new(capacity: usize) -> Self {
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        let (flagged, wake, len, beyond_capacity, has_refused) = Default::default();
        Self {
            shards,
            flagged,
            wake,
            len,
            capacity,
            beyond_capacity,
            has_refused,
            wait_slots: Semaphore::new(WAITING_MAX),
        }
    }

    /// Reserves a place among the waiting requests. `None` if too many wait already.
    pub(crate) fn reserve_wait(&self) -> Option<SemaphorePermit<'_>> {
        self.wait_slots.try_acquire().ok()
    }

    /// The number of requests that are waiting for a lease.
    pub fn waiting(&self) -> usize {
        WAITING_MAX - self.wait_slots.available_permits()
    }

    /// The most buckets that the table tracks. Only registered customers' buckets may exceed this.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// The bucket's entry under this policy. A policy that is removed and added again has a new id but the
    /// same bucket ids.
    pub fn get(&self, policy: u32, bucket: &BucketId) -> Option<Arc<BucketDemand>> {
        self.shard(bucket).get(bucket).filter(|demand| demand.policy == policy).cloned()
    }

    /// Returns the bucket's entry, creating it if needed. Returns `None` if the table is full.
    pub fn get_or_insert(
        &self,
        policy: u32,
        bucket: BucketId,
        window: Option<Window>,
        pool_level: Tokens,
    ) -> Option<Arc<BucketDemand>> {
        self.insert_within(self.capacity, (policy, bucket), window, pool_level)
    }

    /// Like [`Self::get_or_insert`], for a full table. Buckets that only a customer's key selects may fill it
    /// to twice its capacity. Customers' buckets with additional keys may fill it to one and a half times.
    pub(crate) fn insert_beyond_capacity(
        &self,
        tenant: Tenant,
        (policy, bucket): (u32, BucketId),
        window: Option<Window>,
        pool_level: Tokens,
    ) -> Option<Arc<BucketDemand>> {
        let more = match tenant {
            Tenant::Stranger => return None,
            Tenant::Customer => self.capacity,
            Tenant::FurtherKey(customer) => {
                let room = self.capacity / 2;
                self.beyond_capacity.take((customer, policy), room, EVICTED_WITHIN, clock::now()).ok()?;
                room
            }
        };
        self.insert_within(self.capacity + more, (policy, bucket), window, pool_level)
    }

    fn insert_within(
        &self,
        most: usize,
        (policy, bucket): (u32, BucketId),
        window: Option<Window>,
        pool_level: Tokens,
    ) -> Option<Arc<BucketDemand>> {
        let mut shard = self.shard(&bucket);
        let known = shard.get(&bucket);
        if let Some(demand) = known.filter(|demand| demand.policy == policy) {
            return Some(demand.clone());
        }
        if known.is_none() {
            let one_more = |len: usize| (len < most).then_some(len + 1);
            if self.len.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_more).is_err() {
                self.has_refused.store(true, Ordering::Relaxed);
                return None;
            }
        }
        let demand = Arc::new(BucketDemand::new(policy, bucket, window, pool_level));
        shard.insert(bucket, demand.clone());
        Some(demand)
    }

    /// Whether the table has turned a bucket away for lack of room since the last call.
    pub fn take_refusal(&self) -> bool {
        self.has_refused.swap(false, Ordering::Relaxed)
    }

    /// Removes an entry unless a request is using it. Returns whether it did.
    pub fn remove_unused(&self, bucket: &BucketId) -> bool {
        let mut shard = self.shard(bucket);
        // The map holds one reference, and the lease loop the other.
        let unused = shard.get(bucket).is_some_and(|demand| Arc::strong_count(demand) <= 2);
        if unused {
            shard.remove(bucket);
            self.len.fetch_sub(1, Ordering::Relaxed);
        }
        unused
    }

    /// Asks the lease loop to consider a bucket, unless it is already flagged or has a lease request in
    /// flight.
    pub fn flag(&self, demand: &Arc<BucketDemand>) {
        if demand.request_state.compare_exchange(0, 1, Ordering::AcqRel, Ordering::Acquire).is_ok() {
            demand.begin_awaiting();
            lock(&self.flagged).push(demand.clone());
            self.wake.notify_one();
        }
    }

    /// Tells the lease loop that more requests wait than the lease request in flight provides for.
    pub fn flag_again(&self, demand: &Arc<BucketDemand>) {
        if demand.request_state() == RequestState::InFlight {
            lock(&self.flagged).push(demand.clone());
            self.wake.notify_one();
        }
    }

    /// Up to `max` buckets with the most demand, and whether there are more.
    pub fn busiest(&self, max: usize) -> (Vec<Arc<BucketDemand>>, bool) {
        let mut all: Vec<Arc<BucketDemand>> = Vec::new();
        for shard in &self.shards {
            all.extend(lock(shard).values().cloned());
        }
        let more = all.len() > max;
        let busy = |demand: &Arc<BucketDemand>| {
            let (admitted, denied) = demand.totals();
            std::cmp::Reverse((admitted + denied, demand.bucket))
        };
        if more {
            all.select_nth_unstable_by_key(max, busy);
            all.truncate(max);
        }
        all.sort_unstable_by_key(busy);
        (all, more)
    }

    /// The entries of one shard, for incremental scans. Returns `None` past the last shard.
    pub fn shard_entries(&self, number: usize) -> Option<Vec<Arc<BucketDemand>>> {
        self.shards.get(number).map(|shard| lock(shard).values().cloned().collect())
    }

    /// Empties the queue of flagged buckets.
    pub fn take_flagged(&self) -> Vec<Arc<BucketDemand>> {
        std::mem::take(&mut *lock(&self.flagged))
    }

    /// Wakes the lease loop for work other than a flagged bucket.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Resolves once a bucket has been flagged since the previous call.
    pub async fn flagged(&self) {
        self.wake.notified().await;
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.len.load(Ordering::Relaxed)
    }

    /// Whether the table has no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn shard(&self, bucket: &BucketId) -> MutexGuard<'_, BucketMap<Arc<BucketDemand>>> {
        let at = usize::from(bucket.0.first().copied().unwrap_or(0)) % SHARDS;
        lock(self.shards.get(at).unwrap_or(&self.shards[0]))
    }
}

#[cfg(test)]
mod tests;
