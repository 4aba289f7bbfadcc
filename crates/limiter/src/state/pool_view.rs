//! What the limiter knows of the pool: the tokens in reach, other regions' debts, and how long a lease takes.
//!
//! The *reach* is the tokens that the region could get from the pool and from other regions. The *member* is
//! the region's Raft node, and *replicas* are the region's other daemons. The *lease loop* is the background
//! task that leases tokens from the pool.

use super::debts::RemoteDebts;
use super::demand::{BucketDemand, PoolCopy};
use super::faults::Faults;
use super::link::Link;
use super::remote_pool::{RemotePool, UsageElsewhere};
use crate::policy::active::ActivePolicy;
use arc_swap::ArcSwap;
use quorate_pool::{
    self as pool, KnownCapacity, Pool, PoolReader, Reach, ReachReading, RegionId, SlotProspect,
};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

/// The assumed latency of a lease request until the lease loop has measured one.
const INITIAL_LEASE_LATENCY: Micros = Micros::millis(250);
/// The most by which one slow lease raises the estimate of the quickest lease time.
const QUICKEST_LEASE_STEP: Micros = Micros::millis(25);
/// Most Raft elections are over this long after the region has noticed that the pool does not answer.
const ELECTION_USUAL: Micros = Micros::seconds(2);

/// A function that calls its argument with the member's copy of the pool, unless that is busy.
type WithPool = dyn Fn(&mut PoolReader<'_>) + Send + Sync;

enum PoolSource {
    /// A member reads its own copy of the pool, except while a Raft entry is being applied to it.
    Local(Box<WithPool>),
    /// A replica asks its member, and caches the answers.
    Member(Arc<RemotePool>),
    /// The daemon is in no cluster.
    Absent,
}

/// A daemon's view of the pool. It shapes waits and verdicts, and says how much debt a request may leave.
pub struct PoolView {
    source: PoolSource,
    debts: RemoteDebts,
    faults: Faults,
    lease_latency: AtomicI64,
    /// The least time that a lease is expected to take, in microseconds. Zero until a lease has arrived.
    quickest_lease: AtomicI64,
    /// On a member: a copy of the pool's usage table, with the ids of this region and of its store's current
    /// data.
    usage: ArcSwap<(pool::Usage, Option<(pool::RegionId, u64)>)>,
}

impl PoolView {
    pub(crate) fn local(peek: impl Fn(&mut PoolReader<'_>) + Send + Sync + 'static) -> Self {
        Self::of(PoolSource::Local(Box::new(peek)))
    }

    pub(crate) fn through_member() -> Self {
        Self::of(PoolSource::Member(Arc::default()))
    }

    pub(crate) fn absent() -> Self {
        Self::of(PoolSource::Absent)
    }

    fn of(source: PoolSource) -> Self {
        let (debts, quickest_lease, usage) = Default::default();
        Self {
            source,
            debts,
            faults: Faults::default(),
            lease_latency: INITIAL_LEASE_LATENCY.0.into(),
            quickest_lease,
            usage,
        }
    }

    /// On a replica: its cache of what the member has reported about the pool.
    pub fn remote(&self) -> Option<&Arc<RemotePool>> {
        if let PoolSource::Member(pool) = &self.source { Some(pool) } else { None }
    }

    pub(crate) fn is_replica(&self) -> bool {
        self.remote().is_some()
    }

    /// Whether the daemon has its own copy of the pool. It can read that except while a Raft entry is being
    /// applied.
    pub(crate) fn is_local(&self) -> bool {
        matches!(self.source, PoolSource::Local(_))
    }

    /// On a member: the tokens that the region could get for a bucket by waiting for leases. `None` if the
    /// pool is busy or the limit is gone.
    pub fn reach(&self, policy: u32, bucket: BucketId, known: KnownCapacity<'_>) -> Option<Reach> {
        self.read(|pool, now, me| {
            pool.reach_with_known_capacity((policy, bucket, known), self.time_in(pool, now), me)
        })?
    }

    /// The Raft time at which to read the pool. It stands still while the region is cut off, since the expiry
    /// of the region's leases would otherwise look like spending.
    fn time_in(&self, pool: &Pool, now: Micros) -> Micros {
        (now - self.faults.cut_off_for()).max(pool.raft_time())
    }

    /// On a member: the version of the pool's policies. `None` while the pool is busy.
    pub(crate) fn version(&self) -> Option<u64> {
        self.read(|pool, _, _| pool.version())
    }

    /// On a member: how often the pool has seen a policy's capacity [move between reserve and
    /// pool](quorate_quota::policy::Policy::moves). `None` while the pool is busy.
    pub fn moves(&self, policy: u32) -> Option<u32> {
        self.read(|pool, _, _| pool.moves(policy))?
    }

    /// The last known reach of a bucket, with its age: from the local pool, or on a replica from its member.
    pub(crate) fn reach_reading(
        &self,
        policy: u32,
        bucket: BucketId,
        known: KnownCapacity<'_>,
    ) -> Option<ReachReading> {
        match self.remote() {
            Some(pool) => pool.reach_reading(&bucket),
            None => {
                Some(ReachReading { reach: self.reach(policy, bucket, known)?, ..ReachReading::default() })
            }
        }
    }

    /// On a member: the forecast of when a sliding limit's occupied slots become free. `None` for other
    /// limits, and while the pool is busy.
    pub fn prospect(&self, policy: u32, bucket: BucketId) -> Option<SlotProspect> {
        self.read(|pool, raft_time, me| pool.slot_prospect(policy, bucket, raft_time, me))?
    }

    /// On a member: up to `most` buckets of short-window quotas whose current window an operator has
    /// corrected. Each comes with its policy's id.
    pub fn corrected_short_windows(&self, most: usize) -> Vec<(u32, BucketId)> {
        self.read(|pool, now, _| pool.corrected_short_windows(now).take(most).collect()).unwrap_or_default()
    }

    /// On a replica, waits briefly for a reading of the bucket's pool that is at most `age_max` old.
    pub(crate) async fn refresh(&self, policy: u32, bucket: BucketId, age_max: Micros) {
        if let Some(pool) = self.remote() {
            pool.refresh(policy, bucket, age_max).await;
        }
    }

    pub(crate) fn faults(&self) -> &Faults {
        &self.faults
    }

    /// Whether the region has been cut off for so long that a `wait` would not see the end of it.
    pub(crate) fn outage_outlasts(&self, wait: Micros) -> bool {
        self.faults.cut_off_for() > wait.max(ELECTION_USUAL)
    }

    /// The lease that the region gets without asking in each window of a short quota. `name` is the bucket's
    /// id without its window, and `capacity` is that of its pool. Zero on a replica, whose member puts that
    /// lease into the store.
    pub(crate) fn standing(
        &self,
        (policy, name): (u32, BucketId),
        bucket: (BucketId, Window),
        capacity: Tokens,
    ) -> Tokens {
        self.read(|pool, _, me| pool.standing((policy, Some(name)), bucket, me, capacity).usable)
            .unwrap_or_default()
    }

    fn read<T>(&self, read: impl Fn(&Pool, Micros, RegionId) -> T) -> Option<T> {
        let mut answer = None;
        if let PoolSource::Local(peek) = &self.source {
            peek(&mut |pool, raft_time, me| answer = Some(read(pool, raft_time, me)));
        }
        answer
    }

    /// Reads the pool's current [level](Reach::level), and caches it in the bucket's `demand` record. `None`
    /// if the level cannot be read, and must be guessed.
    pub(crate) fn read_level(
        &self,
        policy: &ActivePolicy,
        bucket: BucketId,
        window: Option<Window>,
        demand: Option<&BucketDemand>,
    ) -> Option<PoolCopy> {
        let copy = match &self.source {
            PoolSource::Local(_) => {
                let reach = self.read(|pool, now, me| {
                    let has_moved = policy.differs_in_capacity_moves(|| pool.moves(policy.id));
                    let of = (policy.id, bucket, policy.known_capacity_in(window));
                    (!has_moved).then(|| pool.reach_with_known_capacity(of, self.time_in(pool, now), me))?
                })??;
                PoolCopy::of(reach.level(), Some(reach))
            }
            PoolSource::Member(pool) => PoolCopy::of(
                pool.level(policy.id, bucket)?,
                pool.reach_reading(&bucket).map(|reading| reading.reach),
            ),
            PoolSource::Absent => return None,
        };
        if let Some(demand) = demand {
            demand.set_pool_copy(copy);
        }
        Some(copy)
    }

    /// A bucket's usage in the Raft log, without the count in this region's store. `None` on a replica that
    /// has not heard of the bucket.
    pub fn used_elsewhere(&self, bucket: BucketId) -> Option<i64> {
        let Some(pool) = self.remote() else {
            let (usage, dataset) = &**self.usage.load();
            return Some(usage.elsewhere(bucket, *dataset));
        };
        Some(pool.usage(&bucket)?.used)
    }

    /// Like `used_elsewhere`, with a breakdown: how much of the usage was moved between quota and credit, how
    /// much is unsettled estimates, and how much is settled.
    pub fn usage_elsewhere(&self, bucket: BucketId) -> Option<UsageElsewhere> {
        let Some(pool) = self.remote() else {
            let (usage, dataset) = &**self.usage.load();
            return Some(UsageElsewhere {
                used: usage.elsewhere(bucket, *dataset),
                repaid: usage.repaid(bucket),
                held: usage.held(bucket),
                settled: usage.row(bucket).map_or(0, |row| row.used - row.held),
            });
        };
        pool.usage(&bucket)
    }

    /// Whether the bucket's usage row is final, so that its billed amount no longer changes. Always false on
    /// a replica.
    pub(crate) fn is_final(&self, bucket: BucketId) -> bool {
        self.usage.load().0.row(bucket).is_some_and(|row| row.is_final)
    }

    /// Keeps a copy of the pool's `usage` table. `dataset` identifies the region and its store's current
    /// data.
    pub fn set_usage(&self, usage: &pool::Usage, dataset: Option<(pool::RegionId, u64)>) {
        let (known, of) = &**self.usage.load();
        if (known.revision(), *of) != (usage.revision(), dataset) {
            self.usage.store(Arc::new((usage.clone(), dataset)));
        }
    }

    pub fn debts(&self) -> &RemoteDebts {
        &self.debts
    }

    /// The usual time from a lease request to its lease. Retry hints use it.
    pub fn lease_latency(&self) -> Micros {
        Micros(self.lease_latency.load(Relaxed))
    }

    /// The least time that a lease can be expected to take. Zero while it is unknown.
    pub fn quickest_lease(&self) -> Micros {
        Micros(self.quickest_lease.load(Relaxed)).min(self.lease_latency())
    }

    pub fn set_lease_times(&self, usual: Micros, quickest: Micros) {
        self.lease_latency.store(usual.0, Relaxed);
        self.quickest_lease.store(quickest.0, Relaxed);
    }

    /// Records the time that one lease `took`, and the `usual` time. The estimate of the quickest lease falls
    /// at once and rises slowly, so that one slow lease keeps no request from waiting.
    pub fn note_lease(&self, took: Micros, usual: Micros) {
        let before = Micros(self.quickest_lease.load(Relaxed));
        self.set_lease_times(usual, took.min(before + QUICKEST_LEASE_STEP));
    }

    /// Whether no lease can come for a bucket with this `demand`: the link is not up, or the bucket itself
    /// [is blocked](BucketDemand::is_blocked). Verdicts then report only the region's own tokens.
    pub(crate) fn is_blocked(&self, demand: Option<&BucketDemand>) -> bool {
        self.faults.link() != Link::Up || demand.is_some_and(BucketDemand::is_blocked)
    }
}
