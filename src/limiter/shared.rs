//! The state that the limiter shares between threads and with the lease loop.

use super::active::{ActivePolicies, ActivePolicy};
use super::cluster_time::ClusterTime;
use super::debts::RemoteDebts;
use super::demand::{BucketDemand, DemandTable};
use super::denials::DenialCache;
use super::fallback::Fallback;
use super::meter::Meter;
use super::new_buckets::{NewBucketConfig, NewBucketLimit};
use super::remote_pool::RemotePool;
use super::replica_state::ReplicaState;
use crate::pool::Reach;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::BucketId;
use crate::quota::calendar::Window;
use crate::quota::policy::RegionName;
use crate::quota::redaction::Redaction;
use crate::store::memory::MemoryStore;
use crate::store::{Store, StoreError};
use crate::telemetry::Metrics;
use arc_swap::ArcSwap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};

/// The assumed latency of a lease request until the lease loop has measured one.
const INITIAL_LEASE_LATENCY: Micros = Micros::millis(250);

/// The most that one lease adds to the time that a lease is expected to take at least.
const QUICKEST_LEASE_STEP: Micros = Micros::millis(25);

/// How old a demand entry's copy of the pool's level may be.
const POOL_LEVEL_AGE_MAX: Micros = Micros::millis(100);

/// The memory of a bucket's demand entry and borrower, with their maps and queues.
const TRACKED_BUCKET_BYTES: usize = 1_024;

/// Reads the tokens that the region could get of a bucket, by policy id and bucket: see
/// [`Pool::obtainable`](crate::pool::Pool::obtainable). Returns `None` if the pool is busy.
pub type PeekPool = dyn Fn(u32, BucketId) -> Option<Tokens> + Send + Sync;

/// Like [`PeekPool`], for all the tokens that the named region could get.
type PeekReach = dyn Fn(u32, BucketId, &str) -> Option<Reach> + Send + Sync;

/// State that the worker threads and the lease loop of a daemon share.
pub struct Core {
    /// The policies in force.
    pub active: ArcSwap<ActivePolicies>,
    /// Demand per bucket, for the lease loop.
    pub demand: DemandTable,
    /// The region opens no new ledger while the pool's ledgers take this much memory.
    pub ledger_bytes_max: usize,
    /// Cluster time, which selects the window of a quota.
    pub time: ClusterTime,
    /// The daemon's metrics.
    pub metrics: Arc<Metrics>,
    /// Admitted and denied tokens, per policy and for the busiest buckets.
    pub meter: Meter,
    /// Limits how fast callers create buckets.
    pub new_buckets: NewBucketLimit,
    /// Recent denials of the store.
    pub denials: DenialCache,
    /// Debts of other regions.
    pub debts: RemoteDebts,
    /// Descriptor values that are never stored, logged or shown.
    pub redaction: Redaction,
    /// The region's replicas.
    pub replicas: ReplicaState,
    /// Set on a replica.
    pub remote_pool: Option<Arc<RemotePool>>,
    pub(super) region: RegionName,
    pub(super) fallback: Fallback,
    pub(super) peek: Box<PeekPool>,
    pub(super) waiting: AtomicUsize,
    reach: Box<PeekReach>,
    lease_latency: AtomicI64,
    /// Zero until a lease has arrived.
    quickest_lease: AtomicI64,
    partitioned: AtomicBool,
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core").field("fallback", &self.fallback).finish_non_exhaustive()
    }
}

impl Core {
    /// While the store is down, `local` serves policies with `on_store_failure: local`.
    #[must_use]
    pub fn new(
        active: ActivePolicies,
        metrics: Arc<Metrics>,
        local: MemoryStore,
        peek: Box<PeekPool>,
    ) -> Self {
        Self {
            active: ArcSwap::from_pointee(active),
            demand: DemandTable::default(),
            ledger_bytes_max: usize::MAX,
            time: ClusterTime::default(),
            metrics,
            meter: Meter::default(),
            new_buckets: NewBucketLimit::new(NewBucketConfig::default()),
            denials: DenialCache::default(),
            debts: RemoteDebts::default(),
            redaction: Redaction::default(),
            replicas: ReplicaState::default(),
            remote_pool: None,
            region: RegionName::default(),
            fallback: Fallback::new(local),
            peek,
            waiting: AtomicUsize::new(0),
            reach: Box::new(|_, _, _| None),
            lease_latency: AtomicI64::new(INITIAL_LEASE_LATENCY.0),
            quickest_lease: AtomicI64::new(0),
            partitioned: AtomicBool::new(false),
        }
    }

    /// Makes this the core of a replica, which asks its member about the pool.
    #[must_use]
    pub fn for_replica(self) -> Self {
        self.expect_replicas(true);
        let pool = Arc::<RemotePool>::default();
        Self {
            remote_pool: Some(Arc::clone(&pool)),
            peek: Box::new(move |policy, bucket| pool.level(policy, bucket)),
            ..self
        }
    }

    pub(super) fn is_replica(&self) -> bool {
        self.remote_pool.is_some()
    }

    /// Says whether other daemons may use the region's buckets.
    pub fn expect_replicas(&self, expected: bool) {
        self.replicas.expected.store(expected, Ordering::SeqCst);
        self.fallback.disable(expected);
        self.denials.set_shared(expected);
    }

    /// Charges the store with everything that `on_store_failure: local` has admitted.
    ///
    /// # Errors
    /// Some of it remains.
    pub async fn repay_fallback(&self, store: &impl Store) -> Result<(), StoreError> {
        self.fallback.repay_all(store).await
    }

    /// See [`PeekPool`].
    pub fn peek_pool(&self, policy: u32, bucket: BucketId) -> Option<Tokens> {
        (self.peek)(policy, bucket)
    }

    /// Lets the limiter see what other regions hold. Without this it knows only the pool's level.
    #[must_use]
    pub fn with_reach(
        self,
        reach: impl Fn(u32, BucketId, &str) -> Option<Reach> + Send + Sync + 'static,
    ) -> Self {
        Self { reach: Box::new(reach), ..self }
    }

    pub(super) fn reach(&self, policy: u32, bucket: BucketId) -> Option<Reach> {
        (self.reach)(policy, bucket, &self.region)
    }

    /// Replaces the meter.
    #[must_use]
    pub fn with_meter(self, meter: Meter) -> Self {
        Self { meter, ..self }
    }

    /// Sets the limits on new buckets.
    #[must_use]
    pub fn with_new_buckets(self, limits: NewBucketConfig) -> Self {
        Self { new_buckets: NewBucketLimit::new(limits), ..self }
    }

    /// Limits the memory for buckets that need a lease. Beside ledgers, tracked buckets get only a fifth,
    /// because they can be evicted and ledgers cannot.
    #[must_use]
    pub fn with_lease_memory(self, mib: u32, has_ledgers: bool) -> Self {
        let bytes = usize::try_from(u64::from(mib) << 20).unwrap_or(usize::MAX);
        let tracked = if has_ledgers { bytes / 5 } else { bytes };
        Self {
            demand: DemandTable::new(tracked / TRACKED_BUCKET_BYTES),
            ledger_bytes_max: bytes - tracked,
            ..self
        }
    }

    /// Sets the values to redact.
    #[must_use]
    pub fn with_redaction(self, redaction: Redaction) -> Self {
        Self { redaction, ..self }
    }

    /// Sets the region's name. Permit handles carry it, so that another region can name the issuer.
    #[must_use]
    pub fn with_region(self, region: RegionName) -> Self {
        Self { region, ..self }
    }

    /// The number of requests that are waiting for a lease.
    pub fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    /// Sets the measured time from a lease request to its lease. Retry hints use it.
    pub fn set_lease_latency(&self, time: Micros) {
        self.lease_latency.store(time.0, Ordering::Relaxed);
    }

    pub fn lease_latency(&self) -> Micros {
        Micros(self.lease_latency.load(Ordering::Relaxed))
    }

    /// Records how long one lease took. [`Self::quickest_lease`] falls at once and rises slowly, so that one
    /// slow lease keeps no request from waiting.
    pub fn note_lease(&self, took: Micros) {
        let before = Micros(self.quickest_lease.load(Ordering::Relaxed));
        self.set_quickest_lease(took.min(before + QUICKEST_LEASE_STEP));
    }

    pub fn set_quickest_lease(&self, time: Micros) {
        self.quickest_lease.store(time.0, Ordering::Relaxed);
    }

    /// The least time that a lease can be expected to take. Zero while it is unknown.
    pub fn quickest_lease(&self) -> Micros {
        Micros(self.quickest_lease.load(Ordering::Relaxed)).min(self.lease_latency())
    }

    /// In a partition the local pool is stale, so verdicts report only the region's own tokens.
    pub fn set_partitioned(&self, partitioned: bool) {
        self.partitioned.store(partitioned, Ordering::Relaxed);
    }

    /// See [`Self::set_partitioned`].
    pub fn is_partitioned(&self) -> bool {
        self.partitioned.load(Ordering::Relaxed)
    }

    /// The free tokens in a bucket's pool. Other regions may have spent some even if this one has no demand.
    pub fn pool_level(&self, policy: &ActivePolicy, bucket: BucketId) -> Tokens {
        self.peek_pool(policy.id, bucket).unwrap_or(policy.pool_capacity)
    }

    /// Like [`Self::pool_level`], but reads the pool only if the entry's copy is old. The lease loop does not
    /// look at a bucket that has enough.
    pub(super) fn recent_pool_level(&self, demand: &BucketDemand) -> Tokens {
        if !self.is_replica()
            && demand.pool_level_age() > POOL_LEVEL_AGE_MAX
            && let Some(level) = self.peek_pool(demand.policy, demand.bucket)
        {
            demand.set_pool_level(level);
        }
        demand.pool_level()
    }

    /// Starts to record a bucket's demand. Returns `None` if the table is full.
    pub fn track_demand(
        &self,
        policy: &ActivePolicy,
        bucket: BucketId,
        window: Option<Window>,
    ) -> Option<Arc<BucketDemand>> {
        self.demand.get_or_insert(policy.id, bucket, window, self.pool_level(policy, bucket))
    }
}
