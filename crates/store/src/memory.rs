//! The embedded store: buckets in this process, behind sharded locks.
//!
//! Nothing outlives the process, so each start begins without data. Besides token buckets, the store holds
//! the *counts* of *counted limits*: sliding-window counters and logs, and concurrency limits (*permits*).

use super::accounts::{self, AccountedStore, Accounts, Dataset};
use super::interface::{Store, StoreError};
use super::lease::{Install, Prepare, Prepared};
use super::lifetimes::KeyLifetime;
use super::maps::BucketMap;
use super::receipt::Receipts;
use super::session::{Session, SessionState, new_nonce};
use super::take::{Charge, ChargedCount, Take, Taken, TakenCharge};
use super::usage::{CountStatus, KeyCursor, StoredCount, UsageCounts};
use arc_swap::ArcSwapOption;
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{
    self, AbsentBucket, Bucket, BucketCharge, BucketId, ClockInterval, DatasetOrigin, Liveness, ReserveShape,
    Slowdowns, take_unconditional, write_off,
};
use quorate_quota::counted::leased;
use quorate_quota::counted::{self, Allowance, CountKind, CountState, LeasedPermits};
use quorate_quota::matching::CHARGES_MAX;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use tokio::sync::watch;

const SHARDS: usize = 64;
/// The approximate memory use of one bucket.
pub const BUCKET_BYTES: usize = 160;
/// The most buckets in the store. Requests for further ones find it unavailable, because evicting a bucket in
/// use would hand out its tokens twice.
pub const BUCKETS_MAX: usize = 1 << 22;
/// This many entries of sliding-window logs or concurrency limits take about as much memory as one bucket.
const ENTRIES_PER_BUCKET: usize = 4;
/// How many buckets a shard checks for expiry before each use of one.
const SWEEP_STEP: usize = 2;
/// How many buckets a shard checks for expiry in each call of [`MemoryStore::expire`].
const EXPIRE_STEP: usize = 1_024;

/// Buckets in memory. Clones share them.
#[derive(Clone)]
pub struct MemoryStore {
    inner: Arc<MemoryState>,
}

struct MemoryState {
    clock: Box<dyn Fn() -> Micros + Send + Sync>,
    shards: Vec<Mutex<MemoryShard>>,
    session: Session,
    state: watch::Sender<SessionState>,
    start: Micros,
    full: AtomicBool,
    liveness: ArcSwapOption<Liveness>,
    accounts: OnceLock<Arc<Accounts>>,
    receipts: Mutex<Receipts>,
    usage: Mutex<UsageCounts>,
}

#[derive(Default)]
struct MemoryShard {
    buckets: BucketMap<Bucket>,
    /// The state of each counted limit, with the length of its window, from which its expiry follows.
    counts: BucketMap<(CountState, Micros)>,
    /// The total number of sliding-window log entries and permit handles in `buckets` and `counts`, to
    /// estimate their memory.
    entries: usize,
    /// The ids to check for expiry, in turn: one for each stored bucket and count, and for some that have
    /// been removed.
    sweep_queue: VecDeque<BucketId>,
}

impl MemoryStore {
    /// An empty store that reads its time from `clock`, which must not step.
    pub fn new(clock: impl Fn() -> Micros + Send + Sync + 'static) -> Self {
        let nonce = new_nonce();
        let session = Session { nonce, kept: false, dataset_id: nonce };
        let inner = MemoryState {
            start: clock(),
            clock: Box::new(clock),
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            session,
            state: watch::Sender::new(SessionState::Attached(session)),
            full: AtomicBool::new(false),
            liveness: ArcSwapOption::empty(),
            accounts: OnceLock::new(),
            receipts: Mutex::default(),
            usage: Mutex::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// An empty store whose clock starts at `epoch` and follows the monotonic clock.
    #[must_use]
    pub fn monotonic(epoch: Micros) -> Self {
        let origin = clock::now();
        Self::new(move || epoch + (clock::now() - origin))
    }

    /// The store's session, which never changes and is always usable.
    #[must_use]
    pub fn session(&self) -> watch::Receiver<SessionState> {
        self.inner.state.subscribe()
    }

    /// The number of stored token buckets.
    #[must_use]
    pub fn buckets(&self) -> usize {
        self.inner.shards.iter().map(|shard| lock_shard(shard).buckets.len()).sum()
    }

    /// Samples one key from each shard, and returns how long each has until it expires.
    pub(super) fn sample_lifetimes(&self) -> Vec<KeyLifetime> {
        let now = self.now();
        let next = |shard: MutexGuard<'_, MemoryShard>| {
            let id = shard.sweep_queue.front()?;
            let of_count = || shard.counts.get(id).map(|(count, span)| count.keep_until(*span));
            let until = shard.buckets.get(id).map(Bucket::keep_until).or_else(of_count)?;
            Some(KeyLifetime { left: (until - now).or_zero(), is_count: false })
        };
        self.inner.shards.iter().map(lock_shard).filter_map(next).collect()
    }

    /// Drops some expired buckets. Call this regularly: requests also drop some, but not if a full store
    /// refuses them.
    pub fn expire(&self) {
        let now = self.now();
        self.inner.shards.iter().for_each(|shard| lock_shard(shard).sweep(now, EXPIRE_STEP));
    }

    /// See [`RegionStore::dataset_origin`](super::RegionStore::dataset_origin).
    #[must_use]
    pub fn dataset_origin(&self) -> DatasetOrigin {
        DatasetOrigin { start: self.inner.start, full: self.inner.full.load(Ordering::SeqCst) }
    }

    /// Sets the accounts on disk, which carry the spending of `split` quotas over a restart.
    pub fn set_accounts(&self, accounts: Arc<Accounts>) {
        // The first call wins.
        let _ = self.inner.accounts.set(accounts);
    }

    #[must_use]
    pub fn accounts(&self) -> Option<&Arc<Accounts>> {
        self.inner.accounts.get()
    }

    /// See [`RegionStore::mark_full`](super::RegionStore::mark_full).
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if `session` is not its own.
    pub fn mark_full(&self, session: Session) -> Result<(), StoreError> {
        if session != self.inner.session {
            return Err(StoreError::Fenced);
        }
        self.presume_full();
        Ok(())
    }

    /// Makes absent buckets count as full, like `mark_full` but without checking the session. For a store
    /// that has no other user.
    pub fn presume_full(&self) {
        self.inner.full.store(true, Ordering::SeqCst);
        self.accounts().inspect(|accounts| accounts.mark_nothing_spent());
    }

    /// See [`RegionStore::renew`](super::RegionStore::renew).
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if `session` is not its own.
    pub fn renew(&self, session: Session, liveness: Option<Liveness>) -> Result<Micros, StoreError> {
        if session != self.inner.session {
            return Err(StoreError::Fenced);
        }
        if let Some(liveness) = liveness {
            self.inner.liveness.store(Some(Arc::new(liveness)));
        }
        Ok(self.now())
    }

    /// Reads the store's clock.
    #[must_use]
    pub fn now(&self) -> Micros {
        (self.inner.clock)()
    }

    /// The store's usage counts, for billing.
    pub fn usage(&self) -> MutexGuard<'_, UsageCounts> {
        self.inner.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`RegionStore::prolong`](super::RegionStore::prolong).
    pub(super) fn prolong(&self, slowdowns: &Slowdowns, from: KeyCursor) -> Option<KeyCursor> {
        let (mut shard, now) = (lock_shard(self.inner.shards.get(from.shard)?), self.now());
        shard.buckets.values_mut().for_each(|bucket| bucket.prolong(slowdowns, now));
        from.next(0, SHARDS)
    }

    /// See [`RegionStore::mark_counts`](super::RegionStore::mark_counts).
    pub(super) fn mark_counts(&self, counts: &[StoredCount], mark: CountStatus) {
        let ended = self.usage().mark(counts, mark, self.now());
        for id in ended {
            let mut shard = self.shard(&id);
            shard.buckets.remove(&id).inspect(|bucket| shard.entries -= bucket.entries());
        }
    }

    fn take_now(&self, take: &Take) -> Result<Taken, StoreError> {
        let mut taken = self.take_once(take)?;
        if !take.usage.is_empty() {
            self.usage().add(take, &mut taken);
        }
        Ok(taken)
    }

    /// Charges a request, unless its idempotency id shows that it is a retry.
    fn take_once(&self, take: &Take) -> Result<Taken, StoreError> {
        if take.receipt.is_none() {
            return self.charge(take);
        }
        self.inner.receipts.lock().unwrap_or_else(PoisonError::into_inner).charge_once(
            take,
            self.now(),
            |take| self.charge(take),
        )
    }

    fn charge(&self, take: &Take) -> Result<Taken, StoreError> {
        if take.charges.len() > CHARGES_MAX {
            return Err(StoreError::Unavailable);
        }
        let ((charged, charges), (charged_counts, count_charges)) = (take.indexed(), take.indexed_counts());
        let buckets = charged.iter().map(|(id, ..)| id).chain(charged_counts.iter().map(|(id, ..)| id));
        let mut shards = self.lock(buckets.clone().map(shard_of).collect());
        let when = ClockInterval::at(self.now());
        // The sweep must come first. The charges below take their counts out of the shard, and a later sweep
        // would remove the empty counts that stand in for them.
        for id in buckets {
            if let Some(shard) = find_locked(&mut shards, id) {
                shard.sweep(when.now, SWEEP_STEP);
            }
        }
        let lacks_space = |(id, ..): &ChargedCount| {
            find_locked(&mut shards, id).is_some_and(|shard| !shard.has_space_for(id))
        };
        if charged_counts.iter().any(lacks_space) {
            return Err(StoreError::Unavailable);
        }
        if !take.histories.is_empty() {
            self.catch_up(&mut shards, take, when);
        }
        let mut counts = self.take_counts(&mut shards, &charged_counts, when);
        let checked = counted::check(&counts, &count_charges, when);
        let mut advanced: Vec<Bucket> = charged
            .iter()
            .map(|(id, shape, initial)| {
                let stored = find_locked(&mut shards, id).and_then(|shard| shard.buckets.get(id).cloned());
                let shape = stored.as_ref().map_or(*shape, |stored| stored.shape_for_decision(*shape));
                self.advanced(stored, shape, *initial, when)
            })
            .collect();
        let before = advanced.clone();
        let (fitted, fits) = bucket::take(&mut advanced, &charges);
        let allowed = fitted && checked.allowed;
        if fitted && !allowed {
            advanced.clone_from(&before);
            take_unconditional(&mut advanced, &charges);
        }
        let (counted, changed) = checked.commit(allowed, &mut counts, &count_charges, when);
        for (((id, ..), (count, allowance)), changed) in charged_counts.iter().zip(counts).zip(changed) {
            if let Some(shard) = find_locked(&mut shards, id) {
                shard.put_count(*id, count, allowance.span, changed);
            }
        }
        let answer = TakenCharge::commit(&mut advanced, &charges, (allowed, &fits), when).into_iter();
        let outcomes = take.outcomes(answer, &counted);
        write_off(&mut advanced, &charges);
        for (index, ((id, ..), (old, new))) in charged.iter().zip(before.iter().zip(advanced)).enumerate() {
            let is_made = |(charge, fits): (&BucketCharge, &bool)| {
                let is_due = allowed && *fits || charge.debt.debt_max.is_some();
                charge.bucket == index && charge.cost != Tokens::ZERO && is_due
            };
            let is_stored = find_locked(&mut shards, id).is_some_and(|shard| shard.buckets.contains_key(id));
            let changed = *old != new || is_stored && charges.iter().zip(&fits).any(is_made);
            if let Some(shard) = find_locked(&mut shards, id) {
                shard.put(*id, new, changed)?;
            }
        }
        Ok(Taken { allowed, now: when.now, outcomes, receipt: None, used: Default::default() })
    }

    /// Brings a request's stored buckets up to date with the changes of their limits that they have missed.
    /// See [`Take::histories`].
    fn catch_up(
        &self,
        shards: &mut [(usize, MutexGuard<'_, MemoryShard>)],
        take: &Take,
        when: ClockInterval,
    ) {
        for id in take.charges.iter().map(Charge::bucket) {
            let stored = find_locked(shards, &id).and_then(|shard| shard.buckets.get_mut(&id));
            let Some((stored, history)) = stored.zip(take.history_of(&id)) else { continue };
            let history = history.on_store_clock(when.now - clock::now());
            let mut bucket = stored.clone().extended(self.inner.liveness.load().as_deref().copied());
            if bucket.catch_up(&history, self.dataset_origin(), self.inner.session.nonce, when) {
                *stored = bucket;
            }
        }
    }

    /// Moves the counted limits' states out of their shards, and advances them to the present. Returns each
    /// with how much of its limit the region may use.
    fn take_counts(
        &self,
        shards: &mut [(usize, MutexGuard<'_, MemoryShard>)],
        charged: &[ChargedCount],
        when: ClockInterval,
    ) -> Vec<(CountState, Allowance)> {
        let dataset_origin = self.dataset_origin();
        let take_one = |(id, kind, allowance): &ChargedCount| {
            let shard = find_locked(shards, id);
            let lease = shard.as_ref().and_then(|shard| shard.buckets.get(id).cloned());
            let stored = shard.and_then(|shard| shard.take_count(id));
            let mut count = stored.unwrap_or_else(|| CountState::new(*kind));
            count.advance(allowance.span, when.now);
            let lease = lease
                .map(|lease| self.advanced(Some(lease), ReserveShape::default(), AbsentBucket::Full, when));
            let lease = lease.as_ref().map_or_else(LeasedPermits::default, LeasedPermits::of);
            (count, allowance.allowing_for_data_loss(dataset_origin, when.now).with_leased(lease))
        };
        charged.iter().map(take_one).collect()
    }

    fn prepare_one(&self, prepare: &Prepare, when: ClockInterval) -> Result<Prepared, StoreError> {
        let mut shard = self.shard(&prepare.bucket);
        shard.sweep(when.now, SWEEP_STEP);
        let stored = shard.buckets.get(&prepare.bucket).cloned();
        let (shape, initial) = prepare.reserve();
        let mut bucket = self.advanced(stored, shape, initial, when);
        let in_use =
            |allowance: &Allowance| shard.permits(&prepare.bucket, allowance, self.dataset_origin(), when);
        let prepared = prepare.apply_to(&mut bucket, in_use, self.inner.session.nonce, when);
        shard.put(prepare.bucket, bucket, true)?;
        Ok(prepared)
    }

    fn install_one(&self, install: &Install, when: ClockInterval) -> Result<Tokens, StoreError> {
        let mut shard = self.shard(&install.bucket);
        shard.sweep(when.now, SWEEP_STEP);
        let stored = shard.buckets.get(&install.bucket).cloned();
        let shape = if install.permits.is_some() { ReserveShape::default() } else { install.shape };
        let mut bucket = self.advanced(stored, shape, install.initial, when);
        let before = bucket.clone();
        bucket.install(&install.lease, self.inner.session.nonce, when);
        shard.put(install.bucket, bucket.clone(), bucket != before)?;
        let Some(allowance) = &install.permits else { return Ok(bucket.level()) };
        let (count, allowance) = shard.permits(&install.bucket, allowance, self.dataset_origin(), when);
        Ok(leased::available(&bucket, &count, &allowance, when.now))
    }

    /// The `stored` bucket, or a new one if it is absent, refilled up to `when`.
    fn advanced(
        &self,
        stored: Option<Bucket>,
        shape: ReserveShape,
        initial: AbsentBucket,
        when: ClockInterval,
    ) -> Bucket {
        let initial = initial.on_store_clock(when.now - clock::now());
        let stored = stored.map(|bucket| bucket.extended(self.inner.liveness.load().as_deref().copied()));
        Bucket::load(stored, shape, initial, self.dataset_origin(), self.inner.session.nonce, when)
    }

    /// Locks each of these shards once, in ascending order to avoid deadlock.
    fn lock(&self, mut numbers: Vec<usize>) -> Vec<(usize, MutexGuard<'_, MemoryShard>)> {
        numbers.sort_unstable();
        numbers.dedup();
        let shard = |n: usize| self.inner.shards.get(n).map(|shard| (n, lock_shard(shard)));
        numbers.into_iter().filter_map(shard).collect()
    }

    fn shard(&self, id: &BucketId) -> MutexGuard<'_, MemoryShard> {
        lock_shard(&self.inner.shards[shard_of(id)])
    }
}

impl AccountedStore for MemoryStore {
    fn dataset(&self) -> Option<Dataset> {
        let (id, clock_offset) = (self.inner.session.nonce, self.now() - clock::now());
        Some(Dataset { id, origin: self.dataset_origin(), clock_offset })
    }

    async fn take_direct(&self, take: Take) -> Result<Taken, StoreError> {
        self.take_now(&take)
    }
}

impl Store for MemoryStore {
    async fn take(&self, take: Take) -> Result<Taken, StoreError> {
        match self.accounts().filter(|_| !take.accounts.windows.is_empty()) {
            Some(accounts) => Box::pin(accounts::take(self, accounts, take)).await,
            None => self.take_now(&take),
        }
    }

    async fn contains(&self, buckets: Vec<BucketId>) -> Result<(u64, Vec<bool>), StoreError> {
        let keys = |shard: MutexGuard<'_, MemoryShard>| shard.buckets.len() + shard.counts.len();
        let stored: usize = self.inner.shards.iter().map(lock_shard).map(keys).sum();
        let contained = buckets.iter().map(|id| self.shard(id).contains(id)).collect();
        Ok((u64::try_from(stored).unwrap_or(u64::MAX), contained))
    }

    async fn prepare(&self, prepares: Vec<Prepare>) -> Result<(Micros, Vec<Prepared>), StoreError> {
        let when = ClockInterval::at(self.now());
        let prepared =
            prepares.iter().map(|prepare| self.prepare_one(prepare, when)).collect::<Result<_, _>>()?;
        Ok((when.now, prepared))
    }

    async fn install(&self, installs: Vec<Install>) -> Result<Vec<Tokens>, StoreError> {
        let when = ClockInterval::at(self.now());
        installs.iter().map(|install| self.install_one(install, when)).collect()
    }
}

impl MemoryShard {
    /// Writes a bucket back if it has `changed`, its reserve (the region's own part of the limit) differs, or
    /// its lease has shrunk. The Redis scripts write in the same cases, which matters because a write moves
    /// the lease's deadline.
    fn put(&mut self, id: BucketId, bucket: Bucket, changed: bool) -> Result<(), StoreError> {
        if let Some(stored) = self.buckets.get_mut(&id) {
            if changed || stored.shape() != bucket.shape() || stored.leased() != bucket.leased() {
                self.entries = self.entries + bucket.entries() - stored.entries();
                *stored = bucket;
            }
        } else if changed {
            if self.is_full() {
                return Err(StoreError::Unavailable);
            }
            self.entries += bucket.entries();
            self.buckets.insert(id, bucket);
            self.sweep_queue.push_back(id);
        }
        Ok(())
    }

    fn contains(&self, id: &BucketId) -> bool {
        self.buckets.contains_key(id) || self.counts.contains_key(id)
    }

    /// Whether the shard has room to insert or grow the counted limit `id`.
    fn has_space_for(&self, id: &BucketId) -> bool {
        let grows = self.counts.get(id).is_none_or(|(count, _)| !matches!(count, CountState::Counters(_)));
        !grows || !self.is_full()
    }

    fn take_count(&mut self, id: &BucketId) -> Option<CountState> {
        let (count, _) = self.counts.get_mut(id)?;
        self.entries = self.entries.saturating_sub(count.entries());
        Some(std::mem::replace(count, CountState::new(count.kind())))
    }

    /// A copy of a concurrency limit's permits in use, with how many the region may use.
    fn permits(
        &self,
        id: &BucketId,
        allowance: &Allowance,
        dataset_origin: DatasetOrigin,
        when: ClockInterval,
    ) -> (CountState, Allowance) {
        let stored = self.counts.get(id).map(|(count, _)| count.clone());
        let count = stored.unwrap_or_else(|| CountState::new(CountKind::Permits));
        (count, allowance.allowing_for_data_loss(dataset_origin, when.now))
    }

    /// Writes a counted limit's state back. A state that is not stored yet is inserted only if it `changed`.
    fn put_count(&mut self, id: BucketId, count: CountState, span: Micros, changed: bool) {
        self.entries += count.entries();
        if let Some(stored) = self.counts.get_mut(&id) {
            *stored = (count, span);
        } else if changed {
            self.counts.insert(id, (count, span));
            self.sweep_queue.push_back(id);
        }
    }

    fn is_full(&self) -> bool {
        let all = self.buckets.len() + self.counts.len() + self.entries / ENTRIES_PER_BUCKET;
        all >= BUCKETS_MAX / SHARDS
    }

    /// Checks the next `count` keys, and removes those that have expired.
    fn sweep(&mut self, now: Micros, count: usize) {
        for _ in 0..count.min(self.sweep_queue.len()) {
            let Some(id) = self.sweep_queue.pop_front() else { return };
            if self.buckets.get(&id).is_some_and(|bucket| bucket.keep_until() <= now) {
                self.buckets.remove(&id).inspect(|bucket| self.entries -= bucket.entries());
            } else if self.counts.get(&id).is_some_and(|(count, span)| count.keep_until(*span) <= now) {
                self.counts.remove(&id).inspect(|(count, _)| self.entries -= count.entries());
            } else if self.contains(&id) {
                self.sweep_queue.push_back(id);
            }
        }
    }
}

fn shard_of(id: &BucketId) -> usize {
    usize::from(id.0[0]) % SHARDS
}

/// Finds a bucket's shard among the locked ones.
fn find_locked<'a>(
    shards: &'a mut [(usize, MutexGuard<'_, MemoryShard>)],
    id: &BucketId,
) -> Option<&'a mut MemoryShard> {
    let number = shard_of(id);
    let at = shards.binary_search_by_key(&number, |(n, _)| *n).ok()?;
    shards.get_mut(at).map(|(_, shard)| &mut **shard)
}

/// Ignores poisoning: each write is a single step, so a panic leaves the shard consistent.
fn lock_shard(shard: &Mutex<MemoryShard>) -> MutexGuard<'_, MemoryShard> {
    shard.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
