//! `Core`: the state that a daemon's worker threads share with each other and with the lease loop. Its
//! methods take ids, never a request.
//!
//! The *lease loop* is the background task that leases tokens from the pool. The *store* is the region's
//! Redis, or its in-memory substitute. The *member* is the region's Raft node, and *replicas* are the
//! region's other daemons. *Usage* is the count of tokens for billing, which the store keeps beside the
//! bucket and reports to the Raft log.
//!
//! | module | holds | written by |
//! | --- | --- | --- |
//! | [`pool_view`] | the tokens in reach, [`debts`] of other regions, the time of a lease | lease loop |
//! | [`faults`] | the [`link`] to the pool, past outages, losses, and operators' fail-open orders | lease loop |
//! | [`demand`] | demand and lease request state per bucket | both |
//! | [`shares`] | each class's and tenant's recent use of shared buckets | both |
//! | [`pauses`] | the buckets that callers have stopped | both |
//! | [`denials`] | recent denials of the store | both |
//! | [`resizes`] | overrides' quotas on their way to the pool | both |
//! | [`resolved`] | the limits and windows of recent buckets | limiter |
//! | [`new_buckets`] | each caller's budget for new buckets | limiter |
//! | [`room`] | customers' buckets beyond a cap | both |
//! | [`alone_buckets`] | the buckets that the region has decided alone | limiter |
//! | [`local_buckets`], [`last_use`] | in-memory buckets for store outages, and each bucket's last use | limiter |
//! | [`backlog`], [`recovery`] | costs that wait for the store, and what it may lack afterwards | limiter |
//! | [`settled`] | the receipts that were lately settled, in case the store loses them | limiter |
//! | [`unsent_permits`] | permits that were held or released without the store | limiter |
//! | [`plan_debts`] | quotas' debts that credit may have to take over | limiter |
//! | [`estimates`] | the open estimates that the log may not know yet | limiter |
//! | [`gaps`] | usage that may be lost | both |
//! | [`ids`] | the source of ids for permits and receipts | limiter |
//! | [`meter`], [`denial_log`], [`bucket_denials`] | counts for the console and for support | limiter |
//! | [`replica_state`] | on a member: the oldest policies that replicas may use | the task serving them |
//! | [`remote_pool`] | on a replica: the pool's levels | its follower |

pub mod alone_buckets;
pub mod backlog;
pub mod bucket_denials;
pub mod counter;
pub mod debts;
pub mod deferred_cost;
pub mod demand;
pub mod denial_log;
pub mod denials;
pub mod estimates;
pub mod faults;
pub mod gaps;
pub mod ids;
pub mod last_use;
pub mod link;
pub mod local_buckets;
pub mod meter;
pub mod new_buckets;
pub mod pauses;
pub mod plan_debts;
pub mod pool_view;
pub mod recovery;
pub mod remote_pool;
pub mod replica_state;
pub mod resizes;
pub mod resolved;
pub mod room;
pub mod settled;
pub mod shares;
pub mod unsent_permits;

use self::alone_buckets::AloneBuckets;
use self::backlog::SharedBacklog;
use self::bucket_denials::BucketDenials;
use self::demand::{BUCKETS_MAX, BucketDemand, DemandTable};
use self::denial_log::DenialLog;
use self::denials::DenialCache;
use self::faults::Faults;
use self::gaps::FoundGaps;
use self::ids::Ids;
use self::link::Link;
use self::local_buckets::LocalBuckets;
use self::meter::Meter;
use self::new_buckets::{NewBucketConfig, NewBucketLimit};
use self::pauses::KnownPauses;
use self::plan_debts::PlanDebts;
use self::pool_view::PoolView;
use self::recovery::StoreRecovery;
use self::replica_state::ReplicaState;
use self::resizes::Resizes;
use self::resolved::ResolvedCache;
use self::settled::SettledReceipts;
use self::shares::SharedBuckets;
use self::unsent_permits::UnsentPermits;
use super::policy::active::{ActivePolicies, ActivePolicy};
use super::policy::cluster_time::ClusterTime;
use arc_swap::ArcSwap;
use quorate_clock as clock;
use quorate_pool::{PoolReader, USAGE_ROWS_MAX};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::policy::RegionName;
use quorate_quota::redaction::Redaction;
use quorate_store::memory::MemoryStore;
use quorate_store::{
    ReceiptAction, ReceiptCustomer, ReceiptId, ReceiptLimits, ReceiptRetention, ReceiptStep, Store,
    StoreError, TakenCharge,
};
use quorate_telemetry::Metrics;
use std::sync::Arc;

/// The memory that one tracked bucket takes: its demand record and its lease state, with their places in maps
/// and queues.
const TRACKED_BUCKET_BYTES: usize = 1_024;

/// State that the worker threads and the lease loop of a daemon share. Each part guards its own.
pub struct Core {
    active: ArcSwap<ActivePolicies>,
    redaction: Redaction,
    region: RegionName,
    time: ClusterTime,
    pool: PoolView,
    alone_buckets: AloneBuckets,
    demand: DemandTable,
    shares: SharedBuckets,
    pauses: KnownPauses,
    resizes: Resizes,
    resolved: ResolvedCache,
    ledger_bytes_max: usize,
    usage_rows_max: u32,
    new_buckets: NewBucketLimit,
    receipt_limits: ReceiptLimits,
    denials: DenialCache,
    local_buckets: LocalBuckets,
    backlog: SharedBacklog,
    recovery: StoreRecovery,
    settled: SettledReceipts,
    unsent_permits: UnsentPermits,
    plan_debts: PlanDebts,
    estimates: estimates::RecentEstimates,
    gaps: FoundGaps,
    ids: Ids,
    replicas: ReplicaState,
    metrics: Arc<Metrics>,
    meter: Meter,
    denial_log: DenialLog,
    bucket_denials: BucketDenials,
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core").field("local_buckets", &self.local_buckets).finish_non_exhaustive()
    }
}

impl Core {
    /// A core without a pool. While the store is down, `local` serves policies with `on_store_failure:
    /// local`.
    #[must_use]
    pub fn new(active: ActivePolicies, metrics: Arc<Metrics>, local: MemoryStore) -> Self {
        Self {
            active: ArcSwap::from_pointee(active),
            redaction: Redaction::default(),
            region: RegionName::default(),
            time: ClusterTime::default(),
            pool: PoolView::absent(),
            alone_buckets: AloneBuckets::default(),
            demand: DemandTable::new(BUCKETS_MAX),
            shares: SharedBuckets::default(),
            pauses: KnownPauses::default(),
            resizes: Resizes::default(),
            resolved: ResolvedCache::default(),
            ledger_bytes_max: usize::MAX,
            usage_rows_max: u32::try_from(USAGE_ROWS_MAX).unwrap_or(u32::MAX),
            new_buckets: NewBucketLimit::new(NewBucketConfig::default()),
            receipt_limits: ReceiptLimits::new(ReceiptStep::BRIEF_LIFETIME, 0),
            denials: DenialCache::default(),
            local_buckets: LocalBuckets::new(local),
            backlog: SharedBacklog::new(Arc::clone(&metrics)),
            recovery: StoreRecovery::default(),
            settled: SettledReceipts::default(),
            unsent_permits: UnsentPermits::default(),
            plan_debts: PlanDebts::default(),
            estimates: estimates::RecentEstimates::default(),
            gaps: FoundGaps::default(),
            ids: Ids::default(),
            replicas: ReplicaState::default(),
            metrics,
            meter: Meter::default(),
            denial_log: DenialLog::default(),
            bucket_denials: BucketDenials::default(),
        }
    }

    /// Makes this the core of the region's Raft node, which reads its own copy of the pool through `peek`.
    #[must_use]
    pub fn with_pool(self, peek: impl Fn(&mut PoolReader<'_>) + Send + Sync + 'static) -> Self {
        Self { pool: PoolView::local(peek), ..self }
    }

    /// Makes this the core of a replica, which asks its member about the pool.
    #[must_use]
    pub fn for_replica(self) -> Self {
        self.expect_replicas(true);
        Self { pool: PoolView::through_member(), ..self }
    }

    /// Sets the limits on new buckets.
    #[must_use]
    pub fn with_new_buckets(self, limits: NewBucketConfig) -> Self {
        Self { new_buckets: NewBucketLimit::new(limits), ..self }
    }

    /// Lets the store keep receipts.
    #[must_use]
    pub fn with_receipts(self, receipt_limits: ReceiptLimits) -> Self {
        Self { receipt_limits, ..self }
    }

    /// Limits the memory for buckets that need a lease. If the daemon `has_ledgers` (the pool's record of
    /// each bucket's leases), those get four fifths and the demand table one fifth. Demand records can be
    /// evicted, and ledgers cannot.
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

    /// Sets the most usage rows (one for each bucket and window) that the region's reports may create in the
    /// pool.
    #[must_use]
    pub fn with_usage_rows(self, usage_rows_max: u32) -> Self {
        Self { usage_rows_max, ..self }
    }

    /// Sets the descriptor values that are never stored, logged or shown.
    #[must_use]
    pub fn with_redaction(self, redaction: Redaction) -> Self {
        Self { meter: Meter::new(redaction.clone()), redaction, ..self }
    }

    /// Sets the region's name. Permit handles and receipts carry it, so that another region can name their
    /// issuer.
    #[must_use]
    pub fn with_region(self, region: RegionName) -> Self {
        Self { region, ..self }
    }

    /// Whether costs that were admitted during a store outage have yet to be sent to the store.
    #[must_use]
    pub fn has_backlog(&self) -> bool {
        self.backlog.update(|backlog| backlog.len()) > 0
    }

    /// The earliest end, in cluster time, of a quota window whose debt prepaid credit may yet have to pay.
    #[must_use]
    pub fn first_window_in_debt(&self) -> Option<Micros> {
        self.plan_debts.first_end()
    }

    /// Whether the last attempt to write the backlog to the member's disk has failed.
    pub fn has_unsaved_backlog(&self) -> bool {
        self.backlog().is_unsaved.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Whether the daemon may have admitted something that the pool, or the store, has yet to hear of.
    #[must_use]
    pub fn has_decided_alone(&self) -> bool {
        self.alone_buckets.has_any() || self.unsent_permits.has_any()
    }

    /// The occasions on which this region may have lost billable usage.
    #[must_use]
    pub fn gaps(&self) -> &FoundGaps {
        &self.gaps
    }

    /// The unsettled estimates that this daemon has admitted in the last seconds.
    pub fn estimates(&self) -> &estimates::RecentEstimates {
        &self.estimates
    }

    /// The cache of each recent bucket's limit and window.
    pub(super) fn resolved(&self) -> &ResolvedCache {
        &self.resolved
    }

    /// The policies in force.
    pub fn active(&self) -> Arc<ActivePolicies> {
        self.active.load_full()
    }

    /// Puts `policies` in force. They derive bucket ids from the redacted form of values.
    pub fn activate(&self, mut policies: ActivePolicies) {
        policies.note_changes(&self.active(), clock::now());
        self.local_buckets.last_use.follow(&policies);
        self.active.store(Arc::new(policies.redacting(&self.redaction)));
    }

    /// Lets `change` edit the customers of the policies in force, without recompiling the policies. `change`
    /// returns whether it has changed anything.
    pub fn change_customers(&self, change: impl FnOnce(&mut ActivePolicies) -> bool) {
        let before = self.active();
        let mut next = ActivePolicies::clone(&before);
        if change(&mut next) {
            next.note_changes(&before, clock::now());
            self.active.store(Arc::new(next));
        }
    }

    /// Records whether other daemons may use the region's buckets.
    pub fn expect_replicas(&self, expected: bool) {
        self.replicas.expect(expected);
        self.local_buckets.disable(expected);
        self.denials.set_shared(expected);
    }

    /// Records that nothing was ever charged to the region's store.
    pub fn store_is_new(&self) {
        self.local_buckets.last_use.store_is_new();
    }

    /// Charges the store with everything that `on_store_failure: local` has admitted.
    ///
    /// # Errors
    /// Some of it remains.
    pub async fn repay_local_buckets(&self, store: &impl Store) -> Result<(), StoreError> {
        self.local_buckets.repay_all(store).await
    }

    /// Starts to record a bucket's demand. Returns `None` if the table has no room for it.
    pub fn track_demand(
        &self,
        policy: &ActivePolicy,
        bucket: BucketId,
        window: Option<Window>,
    ) -> Option<Arc<BucketDemand>> {
        let (table, level) = (&self.demand, policy.pool_capacity);
        let demand = table.get_or_insert(policy.id, bucket, window, level).or_else(|| {
            self.faults().note_lack_of_memory();
            let tenant = self.active.load().customers.customer_map.tenant(&policy.policy, bucket);
            table.insert_beyond_capacity(tenant, (policy.id, bucket), window, level)
        })?;
        self.pool.read_level(policy, bucket, window, Some(&demand));
        Some(demand)
    }

    /// Asks for a lease if a bucket needs one after a read that no request has caused. `found` is the store's
    /// answer, at store time `now`. Such a read may have applied a [move of
    /// capacity](quorate_quota::bucket::CapacityMoves) to a token bucket, which drops its lease. Without a
    /// new lease the bucket would refill only at the reserve's rate until its tenant calls again.
    pub fn note_reading(&self, policy: u32, bucket: BucketId, found: &TakenCharge, now: Micros) {
        let active = self.active();
        let shared = active.policy(policy).filter(|of| of.pooled && of.policy.is_token_bucket());
        let policy = shared.and_then(|_| active.policy_of(policy, bucket, None));
        let policy = policy.filter(|policy| policy.needs_whole_rate(found.cap - found.level, found.rate));
        if let Some(demand) = policy.and_then(|policy| self.track_demand(&policy, bucket, None)) {
            demand.set_level(found.level, now);
            self.demand.flag(&demand);
        }
    }

    /// `bytes` as a percentage of the memory for ledgers, the pool's records of each bucket's leases. From
    /// 100 on, only customers get new ledgers.
    pub fn ledger_percent(&self, bytes: usize) -> usize {
        bytes / (self.ledger_bytes_max / 100).max(1)
    }

    pub fn ledger_bytes_max(&self) -> usize {
        self.ledger_bytes_max
    }

    pub fn usage_rows_max(&self) -> u32 {
        self.usage_rows_max
    }

    pub fn time(&self) -> &ClusterTime {
        &self.time
    }

    pub fn pool(&self) -> &PoolView {
        &self.pool
    }

    pub fn faults(&self) -> &Faults {
        self.pool.faults()
    }

    pub fn link(&self) -> Link {
        self.faults().link()
    }

    /// The buckets that this daemon has decided without leases, and whose use the pool has yet to hear of.
    pub(super) fn alone_buckets(&self) -> &AloneBuckets {
        &self.alone_buckets
    }

    pub fn demand(&self) -> &DemandTable {
        &self.demand
    }

    /// The recent use of the buckets with `yield` or `fair_by`.
    pub fn shares(&self) -> &SharedBuckets {
        &self.shares
    }

    pub fn pauses(&self) -> &KnownPauses {
        &self.pauses
    }

    /// The quotas from Envoy's limit overrides that have yet to be proposed to the pool.
    pub fn resizes(&self) -> &Resizes {
        &self.resizes
    }

    pub fn new_buckets(&self) -> &NewBucketLimit {
        &self.new_buckets
    }

    /// The cache that answers repeated denials without a store call.
    pub fn denials(&self) -> &DenialCache {
        &self.denials
    }

    pub fn replicas(&self) -> &ReplicaState {
        &self.replicas
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// The counts of admitted and denied tokens, for operators.
    pub fn meter(&self) -> &Meter {
        &self.meter
    }

    pub fn denial_log(&self) -> &DenialLog {
        &self.denial_log
    }

    /// The denials of each bucket that have yet to be collected for operators.
    #[must_use]
    pub fn bucket_denials(&self) -> &BucketDenials {
        &self.bucket_denials
    }

    pub fn redaction(&self) -> &Redaction {
        &self.redaction
    }

    pub(super) fn region(&self) -> &RegionName {
        &self.region
    }

    pub fn receipt_limits(&self) -> ReceiptLimits {
        self.receipt_limits
    }

    pub fn ids(&self) -> &Ids {
        &self.ids
    }

    /// The store operation that issues a receipt with a random id, so that a charge which the daemon makes by
    /// itself counts only once.
    pub(super) fn new_receipt(&self) -> ReceiptStep {
        let id = ReceiptId(self.ids.draw());
        ReceiptStep {
            id,
            home: ReceiptCustomer::None,
            action: ReceiptAction::Issue,
            digest: id.0,
            windows_at: Micros::ZERO,
            kept: ReceiptRetention::AsUsual,
            limits: self.receipt_limits,
        }
    }

    pub(super) fn backlog(&self) -> &SharedBacklog {
        &self.backlog
    }

    pub(super) fn recovery(&self) -> &StoreRecovery {
        &self.recovery
    }

    /// The receipts that this daemon has settled recently.
    pub(super) fn settled(&self) -> &SettledReceipts {
        &self.settled
    }

    pub(super) fn unsent_permits(&self) -> &UnsentPermits {
        &self.unsent_permits
    }

    /// The quotas' debts that prepaid credit may have to pay.
    pub(super) fn plan_debts(&self) -> &PlanDebts {
        &self.plan_debts
    }

    /// The in-memory buckets of `on_store_failure: local`.
    pub(super) fn local_buckets(&self) -> &LocalBuckets {
        &self.local_buckets
    }
}
