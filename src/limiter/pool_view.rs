//! What the limiter knows of the pool: the tokens in reach, other regions' debts, and how long a lease takes.

use super::active::ActivePolicy;
use super::charge::{PendingCharge, Usage};
use super::debts::RemoteDebts;
use super::demand::BucketDemand;
use super::faults::Faults;
use super::outlook::time_left;
use super::remote_pool::RemotePool;
use crate::pool::{self, Pool, PoolReader, Reach, RegionId, SlotProspect};
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::BucketId;
use crate::quota::calendar::Window;
use arc_swap::ArcSwap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use tokio::time::Instant;

/// The assumed latency of a lease request until the lease loop has measured one.
const INITIAL_LEASE_LATENCY: Micros = Micros::millis(250);
/// The most that one lease adds to the time that a lease is expected to take at least.
const QUICKEST_LEASE_STEP: Micros = Micros::millis(25);
/// A copy of a bucket's level serves for this long.
const LEVEL_AGE_MAX: Micros = Micros::millis(100);
/// A replica waits for a long quota's level only if its copy is this old.
const BUDGET_AGE_MAX: Micros = Micros::seconds(2);
/// Most elections are over this long after the region has noticed the silence.
const ELECTION_USUAL: Micros = Micros::seconds(2);
/// The longest wait for a local pool that is applying an entry.
const BUSY_WAIT_MAX: Micros = Micros::millis(20);

type Peek = dyn Fn(&mut PoolReader<'_>) + Send + Sync;

enum Source {
    /// Reads the local pool, unless an entry is being applied.
    Local(Box<Peek>),
    Member(Arc<RemotePool>),
    /// The daemon is in no cluster.
    Absent,
}

/// A daemon's view of the pool. It shapes waits and verdicts. Only `on_partition: local` admits by it.
pub struct PoolView {
    source: Source,
    debts: RemoteDebts,
    faults: Faults,
    lease_latency: AtomicI64,
    /// Zero until a lease has arrived.
    quickest_lease: AtomicI64,
    partitioned: AtomicBool,
    /// On a member: the pool's usage, and the region with the dataset of its store.
    usage: ArcSwap<(pool::Usage, Option<(pool::RegionId, u64)>)>,
}

impl PoolView {
    pub(super) fn local(peek: impl Fn(&mut PoolReader<'_>) + Send + Sync + 'static) -> Self {
        Self::of(Source::Local(Box::new(peek)))
    }

    pub(super) fn through_member() -> Self {
        Self::of(Source::Member(Arc::default()))
    }

    pub(super) fn absent() -> Self {
        Self::of(Source::Absent)
    }

    fn of(source: Source) -> Self {
        let (debts, quickest_lease, partitioned, usage) = Default::default();
        Self {
            source,
            debts,
            faults: Faults::default(),
            lease_latency: INITIAL_LEASE_LATENCY.0.into(),
            quickest_lease,
            partitioned,
            usage,
        }
    }

    /// On a replica: what its member has told it.
    pub fn remote(&self) -> Option<&Arc<RemotePool>> {
        if let Source::Member(pool) = &self.source { Some(pool) } else { None }
    }

    pub(super) fn is_replica(&self) -> bool {
        self.remote().is_some()
    }

    /// What waiting could bring a bucket with this `demand`. `None` while the local pool is busy, or a
    /// replica has no recent word of it.
    pub fn reach(&self, policy: u32, bucket: BucketId, demand: Option<&BucketDemand>) -> Option<Reach> {
        if let Some(pool) = self.remote() {
            return pool.reach(&bucket);
        }
        // The view stands still in an outage, or the end of the region's leases would look like spending.
        let at = |pool: &Pool, now: Micros| (now - self.faults.cut_off_for()).max(pool.raft_time());
        let reach = self.read(|pool, raft_time, me| pool.reach(policy, bucket, at(pool, raft_time), me))?;
        Some(reach.claiming(demand.map_or(Tokens::ZERO, BucketDemand::least_claim)))
    }

    /// The last reach that is known, and its age.
    pub(super) fn known(&self, policy: u32, bucket: BucketId) -> Option<(Reach, Micros)> {
        match self.remote() {
            Some(pool) => pool.known(&bucket),
            None => Some((self.reach(policy, bucket, None)?, Micros::ZERO)),
        }
    }

    /// On a replica, waits briefly until [`Self::known`] has what the member knows.
    pub(super) async fn await_known(&self, policy: u32, bucket: BucketId) {
        if let Some(pool) = self.remote() {
            pool.refresh(policy, bucket, BUDGET_AGE_MAX).await;
        }
    }

    /// The [level](Reach::level) after this call has begun. `None` if it cannot be had soon.
    pub(super) async fn current_level(&self, policy: u32, bucket: BucketId) -> Option<Tokens> {
        if let Some(pool) = self.remote() {
            pool.refresh(policy, bucket, Micros::ZERO).await;
        }
        let until = Instant::now() + BUSY_WAIT_MAX.to_duration();
        self.once_idle(until, || self.reach(policy, bucket, None)).await.map(Reach::level)
    }

    /// Gives each charge without a cost its [`PendingCharge::reach`].
    pub(super) async fn read_balances(&self, charges: &mut [PendingCharge<'_>], deadline: Option<Instant>) {
        // The answer needs the other half of the caller's time.
        let until =
            Instant::now() + time_left(BUSY_WAIT_MAX + BUSY_WAIT_MAX, deadline).percent(50).to_duration();
        for pending in charges.iter_mut().filter(|pending| pending.reads_balance()) {
            let (policy, bucket) = (pending.policy.id, pending.bucket());
            pending.reach = self.once_idle(until, || self.reach(policy, bucket, None)).await.map(Box::new);
        }
    }

    /// When a sliding limit's slots free. `None` for other limits, and while the local pool is busy.
    pub fn prospect(&self, policy: u32, bucket: BucketId) -> Option<SlotProspect> {
        self.read(|pool, raft_time, me| pool.slot_prospect(policy, bucket, raft_time, me))?
    }

    /// Gives a charge its [`PendingCharge::prospect`], and waits briefly for that.
    pub(super) async fn read_prospect(&self, pending: &mut PendingCharge<'_>) {
        let (policy, bucket) = (pending.policy.id, pending.bucket());
        let read = match self.remote() {
            Some(pool) => {
                pool.refresh(policy, bucket, LEVEL_AGE_MAX).await;
                pool.prospect(&bucket)
            }
            None => {
                let until = Instant::now() + BUSY_WAIT_MAX.to_duration();
                self.once_idle(until, || Some((self.prospect(policy, bucket)?, Micros::ZERO))).await
            }
        };
        pending.prospect = read.map(Box::new);
    }

    /// Repeats a `read` while the local pool is busy, but only `until` then.
    async fn once_idle<T>(&self, until: Instant, read: impl Fn() -> Option<T>) -> Option<T> {
        loop {
            let answer = read();
            if answer.is_some() || !matches!(self.source, Source::Local(_)) || Instant::now() >= until {
                return answer;
            }
            tokio::time::sleep(Micros::millis(1).to_duration()).await;
        }
    }

    pub(super) fn faults(&self) -> &Faults {
        &self.faults
    }

    /// Whether the region has been cut off for so long that a `wait` would not see the end of it.
    pub(super) fn is_beyond(&self, wait: Micros) -> bool {
        self.faults.cut_off_for() > wait.max(ELECTION_USUAL)
    }

    /// The region's standing allotment in the charge's window. A replica has its member install that.
    pub(super) fn standing(&self, pending: &PendingCharge<'_>) -> Tokens {
        let Some(window) = pending.short_window() else { return Tokens::ZERO };
        let (name, bucket) = ((pending.policy.id, Some(pending.name)), (pending.bucket(), window));
        self.read(|pool, _, me| pool.standing(name, bucket, me, pending.policy.pool_capacity).usable)
            .unwrap_or_default()
    }

    fn read<T>(&self, read: impl Fn(&Pool, Micros, RegionId) -> T) -> Option<T> {
        let mut answer = None;
        if let Source::Local(peek) = &self.source {
            peek(&mut |pool, raft_time, me| answer = Some(read(pool, raft_time, me)));
        }
        answer
    }

    /// The newest [level](Reach::level), unless it must be guessed. It renews the copy in the bucket's
    /// `demand` entry.
    pub(super) fn read_level(
        &self,
        policy: u32,
        bucket: BucketId,
        demand: Option<&BucketDemand>,
    ) -> Option<Tokens> {
        let level = match &self.source {
            Source::Local(_) => self.reach(policy, bucket, None)?.level(),
            Source::Member(pool) => pool.level(policy, bucket)?,
            Source::Absent => return None,
        };
        if let Some(demand) = demand {
            demand.set_pool_level(level);
        }
        Some(level)
    }

    /// Like [`Self::read_level`], but a young copy will do. That keeps a busy bucket off the pool's lock.
    pub(super) fn read_recent_level(
        &self,
        pending: &PendingCharge<'_>,
        demand: Option<&BucketDemand>,
    ) -> Option<Tokens> {
        let copy = demand.and_then(|demand| demand.pool_level_within(LEVEL_AGE_MAX));
        copy.or_else(|| self.read_level(pending.policy.id, pending.bucket(), demand))
    }

    /// [`Self::read_level`], or a guess.
    pub(super) fn level(
        &self,
        policy: &ActivePolicy,
        bucket: BucketId,
        demand: Option<&BucketDemand>,
    ) -> Tokens {
        self.read_level(policy.id, bucket, demand).unwrap_or_else(|| guessed_level(policy, demand))
    }

    /// [`Self::read_recent_level`], or a guess.
    pub(super) fn recent_level(&self, pending: &PendingCharge<'_>, demand: Option<&BucketDemand>) -> Tokens {
        self.read_recent_level(pending, demand).unwrap_or_else(|| guessed_level(&pending.policy, demand))
    }

    /// On a replica, waits briefly for young copies of the levels that decide whether a bucket in debt
    /// denies, or that callers budget by.
    pub(super) async fn await_levels(&self, charges: &[PendingCharge<'_>]) {
        let Some(pool) = self.remote() else { return };
        let mut all = Vec::new();
        for pending in charges.iter().filter(|pending| pending.is_pooled() || pending.counter.is_some()) {
            let is_budget = pending.window().is_some_and(Window::is_budget);
            let minds_debt = pending.charge.cost <= Tokens::ZERO || pending.usage != Usage::Fitting;
            let age_max = if minds_debt { Some(LEVEL_AGE_MAX) } else { is_budget.then_some(BUDGET_AGE_MAX) };
            all.extend(age_max.map(|age_max| pool.refresh(pending.policy.id, pending.bucket(), age_max)));
        }
        if !all.is_empty() {
            Box::pin(futures::future::join_all(all)).await;
        }
    }

    /// What the log has of a bucket's usage, apart from the count in the region's store. `None` on a replica
    /// that has not heard of it.
    pub fn used_elsewhere(&self, bucket: BucketId) -> Option<i64> {
        let Some(pool) = self.remote() else {
            let (usage, dataset) = &**self.usage.load();
            return Some(usage.elsewhere(bucket, *dataset));
        };
        pool.used_elsewhere(&bucket)
    }

    /// Keeps a copy of the pool's `usage`. The region's store has this `dataset`.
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

    /// Records what one lease `took`, and the `usual` time. The quickest falls at once and rises slowly, so
    /// that one slow lease keeps no request from waiting.
    pub fn note_lease(&self, took: Micros, usual: Micros) {
        let before = Micros(self.quickest_lease.load(Relaxed));
        self.set_lease_times(usual, took.min(before + QUICKEST_LEASE_STEP));
    }

    /// In a partition the local pool is stale, so verdicts report only the region's own tokens.
    pub fn is_partitioned(&self) -> bool {
        self.partitioned.load(Relaxed)
    }

    pub fn set_partitioned(&self, partitioned: bool) {
        self.partitioned.store(partitioned, Relaxed);
    }

    /// Whether the region cannot reach the pool for this charge, or has a stale view of it.
    pub(super) fn is_cut_off(&self, pending: &PendingCharge<'_>) -> bool {
        self.is_partitioned()
            || self.faults.is_cut_off()
            || pending.demand.as_ref().is_some_and(|demand| demand.is_partitioned())
    }
}

/// An old copy of a bucket's level, or else a full pool, so that in doubt a request waits for a lease.
pub(super) fn guessed_level(policy: &ActivePolicy, demand: Option<&BucketDemand>) -> Tokens {
    demand.map_or(policy.pool_capacity, BucketDemand::pool_level)
}
