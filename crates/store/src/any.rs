//! Dispatches each call to the store of buckets that a region is configured with: memory or Redis.

use super::accounts::Accounts;
use super::interface::{RegionStore, Store, StoreError};
use super::lease::{Install, Prepare, Prepared};
use super::lifetimes;
use super::memory::{BUCKET_BYTES, MemoryStore};
use super::redis::RedisStore;
use super::resend::Answers;
use super::session::{Session, SessionState, StoreHealth};
use super::take::{Take, Taken};
use super::usage::{CountPage, CountStatus, KeyCursor, LabelFilter, Listing, StoredCount, Unreported};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{BucketId, DatasetOrigin, Liveness, Slowdowns};
use quorate_telemetry::metrics::StoreMetrics;
use std::path::Path;
use std::time::Duration;
use tokio::sync::watch;

/// A region's store of buckets: memory or Redis.
#[derive(Clone)]
pub enum AnyStore {
    /// Buckets in this process.
    Memory(MemoryStore),
    /// Buckets in the region's Redis.
    Redis(RedisStore),
}

impl AnyStore {
    /// A handle for the calling worker thread, with its own connection on that thread's runtime.
    #[must_use]
    pub fn worker(&self) -> Self {
        match self {
            Self::Memory(store) => Self::Memory(store.clone()),
            Self::Redis(store) => Self::Redis(store.worker()),
        }
    }

    /// The smoothed round-trip time to the store.
    #[must_use]
    pub fn rtt(&self) -> Duration {
        match self {
            Self::Memory(_) => Duration::ZERO,
            Self::Redis(store) => store.rtt(),
        }
    }

    /// Estimates how long it takes until a store with `stored` keys has fewer than `most`. `Micros::MAX`
    /// means never. A window's usage counts can be dropped about `final_after` after its end.
    pub async fn time_for_room(&self, (stored, most): (u64, u64), final_after: Micros) -> Option<Micros> {
        let sample = match self {
            Self::Memory(store) => store.sample_lifetimes(),
            Self::Redis(store) => store.sample_lifetimes().await,
        };
        lifetimes::time_for_room(&sample, (stored, most), final_after)
    }

    pub fn set_metrics(&self, metrics: &StoreMetrics) {
        if let Self::Redis(store) = self {
            store.set_metrics(metrics.clone());
        }
    }

    /// Starts keeping [accounts](super::accounts) in `dir`. They let `split` quotas survive a loss of the
    /// store's data.
    pub fn open_accounts(&self, dir: &Path) {
        let accounts = Accounts::open(dir);
        match self {
            Self::Memory(store) => store.set_accounts(accounts),
            Self::Redis(store) => store.set_accounts(accounts),
        }
    }

    /// Updates the size gauges of the memory store. The Redis store's control task samples its own.
    pub fn report_size(&self, metrics: &StoreMetrics) {
        if let Self::Memory(store) = self {
            let buckets = store.buckets();
            metrics.keys.set(Some(buckets as f64));
            metrics.memory.set(Some(buckets.saturating_mul(BUCKET_BYTES) as f64));
        }
    }

    /// The store's condition, as `/readyz` reports it.
    #[must_use]
    pub fn health(&self) -> StoreHealth {
        match self {
            Self::Memory(_) => StoreHealth::default(),
            Self::Redis(store) => store.health(),
        }
    }

    /// Closes the accounts, and the Redis connections and tasks of this handle and its workers. See
    /// [`RedisStore::close`] for `within`.
    pub async fn close(&self, within: Duration) {
        let accounts = match self {
            Self::Memory(store) => store.accounts().cloned(),
            Self::Redis(store) => {
                store.close(within).await;
                store.accounts().cloned()
            }
        };
        if let Some(accounts) = accounts {
            // Closing blocks on the disk.
            let _ = tokio::task::spawn_blocking(move || accounts.close()).await;
        }
    }
}

impl RegionStore for AnyStore {
    fn session(&self) -> watch::Receiver<SessionState> {
        match self {
            Self::Memory(store) => store.session(),
            Self::Redis(store) => store.session(),
        }
    }

    fn only_in(&self, session: Session) -> Self {
        match self {
            // The memory store only ever has one session.
            Self::Memory(store) => Self::Memory(store.clone()),
            Self::Redis(store) => Self::Redis(store.only_in(session)),
        }
    }

    fn dataset_origin(&self) -> DatasetOrigin {
        match self {
            Self::Memory(store) => store.dataset_origin(),
            Self::Redis(store) => store.dataset_origin(),
        }
    }

    async fn mark_full(&self, session: Session) -> Result<(), StoreError> {
        match self {
            Self::Memory(store) => store.mark_full(session),
            Self::Redis(store) => store.mark_full(session).await,
        }
    }

    async fn renew(&self, session: Session, liveness: Option<Liveness>) -> Result<Micros, StoreError> {
        match self {
            Self::Memory(store) => store.renew(session, liveness),
            Self::Redis(store) => store.renew(session, liveness).await,
        }
    }

    fn consent(&self) -> Option<&super::Consent> {
        match self {
            Self::Memory(_) => None,
            Self::Redis(store) => Some(store.consent()),
        }
    }

    fn accounts_coverage(&self) -> Option<(Micros, bool)> {
        let accounts = match self {
            Self::Memory(store) => store.accounts(),
            Self::Redis(store) => store.accounts(),
        };
        accounts.map(|accounts| accounts.coverage())
    }

    fn can_fail_over(&self) -> bool {
        matches!(self, Self::Redis(store) if store.can_fail_over())
    }

    fn is_away(&self, bucket: &BucketId) -> bool {
        matches!(self, Self::Redis(store) if store.is_away(bucket))
    }

    fn salvaged(&self) -> Option<(u64, Vec<StoredCount>)> {
        if let Self::Redis(store) = self { store.salvaged() } else { None }
    }

    fn generation(&self) -> u64 {
        if let Self::Redis(store) = self { store.generation() } else { 0 }
    }

    fn hides_failovers(&self) -> bool {
        match self {
            Self::Memory(_) => false,
            Self::Redis(store) => store.hides_failovers(),
        }
    }

    async fn write_note(&self, note: Vec<u8>) -> Result<(), StoreError> {
        match self {
            // A later daemon sees none of these buckets, so it needs no note.
            Self::Memory(_) => Ok(()),
            Self::Redis(store) => store.write_note(note).await,
        }
    }

    async fn read_note(&self) -> Result<Vec<u8>, StoreError> {
        match self {
            Self::Memory(_) => Ok(Vec::new()),
            Self::Redis(store) => store.read_note().await,
        }
    }

    async fn unreported(&self, max: usize, listing: Listing) -> Result<Unreported, StoreError> {
        match self {
            Self::Memory(store) => Ok(store.usage().unreported(max, listing, store.now())),
            Self::Redis(store) => store.unreported(max, listing).await,
        }
    }

    async fn find_counts(&self, from: KeyCursor) -> Result<CountPage, StoreError> {
        match self {
            Self::Memory(store) => Ok(store.usage().find(from)),
            Self::Redis(store) => store.find_counts(from).await,
        }
    }

    async fn erase_former_counts(&self, is_erased: &LabelFilter<'_>) -> Result<(), StoreError> {
        if let Self::Redis(store) = self { store.erase_former_counts(is_erased).await } else { Ok(()) }
    }

    async fn prolong(&self, slowdowns: &Slowdowns, from: KeyCursor) -> Result<Option<KeyCursor>, StoreError> {
        match self {
            Self::Memory(store) => Ok(store.prolong(slowdowns, from)),
            Self::Redis(store) => store.prolong(slowdowns, from).await,
        }
    }

    async fn mark_counts(&self, counts: Vec<StoredCount>, mark: CountStatus) -> Result<(), StoreError> {
        match self {
            Self::Memory(store) => store.mark_counts(&counts, mark),
            Self::Redis(store) => store.mark_counts(counts, mark).await?,
        }
        Ok(())
    }

    fn now(&self) -> Micros {
        match self {
            Self::Memory(store) => store.now(),
            Self::Redis(store) => store.now(),
        }
    }
}

impl Store for AnyStore {
    async fn take(&self, take: Take) -> Result<Taken, StoreError> {
        match self {
            Self::Memory(store) => store.take(take).await,
            Self::Redis(store) => store.take(take).await,
        }
    }

    fn emptied_at(&self) -> Option<Micros> {
        match self {
            Self::Memory(_) => None,
            Self::Redis(store) => store.emptied_at(),
        }
    }

    fn last_usage_totals(&self, dataset_id: u64, span: Micros) -> Option<Answers> {
        if let Self::Redis(store) = self { store.last_usage_totals(dataset_id, span) } else { None }
    }

    async fn contains(&self, buckets: Vec<BucketId>) -> Result<(u64, Vec<bool>), StoreError> {
        match self {
            Self::Memory(store) => store.contains(buckets).await,
            Self::Redis(store) => store.contains(buckets).await,
        }
    }

    async fn prepare(&self, prepares: Vec<Prepare>) -> Result<(Micros, Vec<Prepared>), StoreError> {
        match self {
            Self::Memory(store) => store.prepare(prepares).await,
            Self::Redis(store) => store.prepare(prepares).await,
        }
    }

    async fn install(&self, installs: Vec<Install>) -> Result<Vec<Tokens>, StoreError> {
        match self {
            Self::Memory(store) => store.install(installs).await,
            Self::Redis(store) => store.install(installs).await,
        }
    }
}
