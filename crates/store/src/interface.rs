//! The traits that a region's store of buckets implements, and their error.
//!
//! A *dataset* is the store's data since it was last empty, and a *session* is one daemon's exclusive use of
//! it. A *usage count* is the total that one bucket has been charged in one window, for billing. The *lease
//! loop* is the task that gets the region's leases from the pool. The region's *liveness* is the shared
//! deadline of those leases. On a Redis Cluster, a *shard* is one of the hash slots that hold the buckets.

use super::consent::Consent;
use super::lease::{Install, Prepare, Prepared};
use super::resend::Answers;
use super::session::{Session, SessionState};
use super::take::{Take, Taken};
use super::usage::{CountPage, CountStatus, KeyCursor, LabelFilter, Listing, StoredCount, Unreported};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{BucketId, DatasetOrigin, Liveness, Slowdowns};
use tokio::sync::watch;

/// Operations on a region's buckets. A handle is cheap to clone; each worker thread has its own.
pub trait Store: Clone + Send + Sync + 'static {
    /// Checks all charges of a request, then takes all or none.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn take(&self, take: Take) -> impl Future<Output = Result<Taken, StoreError>> + Send;

    /// When the buckets start to refill after the last loss of data, on the daemon's clock. This time may be
    /// in the future.
    fn emptied_at(&self) -> Option<Micros> {
        None
    }

    /// The usage totals that the store has returned to this daemon for a dataset, within `span` before the
    /// daemon's last call on it. They help to recover usage after a loss of data.
    ///
    /// `None` on a Redis Cluster, or if the daemon does not remember its calls on that dataset.
    fn last_usage_totals(&self, _dataset_id: u64, _span: Micros) -> Option<Answers> {
        None
    }

    /// Returns the number of keys in the store, excluding those for idempotency ids, and whether it holds
    /// each of `buckets`.
    fn contains(
        &self,
        buckets: Vec<BucketId>,
    ) -> impl Future<Output = Result<(u64, Vec<bool>), StoreError>> + Send;

    /// Reads buckets and shrinks their leases, before the region asks the pool for new leases. Also returns
    /// the store's time, from which the new leases may count, since it precedes the request for them.
    fn prepare(
        &self,
        prepares: Vec<Prepare>,
    ) -> impl Future<Output = Result<(Micros, Vec<Prepared>), StoreError>> + Send;

    /// Installs leases, and returns the new levels of their buckets.
    fn install(&self, installs: Vec<Install>)
    -> impl Future<Output = Result<Vec<Tokens>, StoreError>> + Send;
}

/// The operations on sessions, liveness and usage that the lease loop needs beyond [`Store`].
pub trait RegionStore: Store {
    /// The current session, or the reason why there is none.
    fn session(&self) -> watch::Receiver<SessionState>;

    /// A handle whose `prepare` and `install` work only while `session` is current. An unrestricted handle
    /// could install a lease that a later session has already returned.
    #[must_use]
    fn only_in(&self, session: Session) -> Self;

    /// When the store's data began, and whether absent buckets count as full.
    fn dataset_origin(&self) -> DatasetOrigin;

    /// Declares absent buckets full, because the region has joined the cluster for the first time and has
    /// spent nothing. The mark survives daemon restarts.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if `session` is not current or has kept earlier buckets. Otherwise see
    /// [`StoreError`].
    fn mark_full(&self, session: Session) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Renews the region's liveness (the deadline of its leases), and checks that every available shard
    /// accepts writes and has lost no answered call.
    ///
    /// If `liveness` is given, it replaces the stored one, even a later one. The liveness is lost whenever
    /// the buckets are. Returns a store time that has passed, from which the next liveness may count.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if `session` is not current. After any error, some shards may have the new
    /// liveness.
    fn renew(
        &self,
        session: Session,
        liveness: Option<Liveness>,
    ) -> impl Future<Output = Result<Micros, StoreError>> + Send;

    /// Whether the bucket's shard is down while other shards serve. A call that names this bucket would fail
    /// as a whole.
    fn is_away(&self, _bucket: &BucketId) -> bool {
        false
    }

    /// After a Redis Cluster has lost data: the unreported usage counts that were read from its healthy
    /// shards, with the lost dataset's id. Returns them only once.
    fn salvaged(&self) -> Option<(u64, Vec<StoredCount>)> {
        None
    }

    /// A counter that changes whenever the daemon finds its data on another Redis process, or on one that has
    /// lost writes. The longer key lifetimes that [`Self::prolong`] has set may then be lost.
    fn generation(&self) -> u64 {
        0
    }

    /// Whether the store may fail over to older data without a change of the ids that the server reports.
    fn hides_failovers(&self) -> bool;

    /// Whether another server may take a primary's place.
    fn can_fail_over(&self) -> bool;

    /// The permission for which the store waits before it starts over with empty data. `None` if no other
    /// daemon can use the store.
    fn consent(&self) -> Option<&Consent>;

    /// Which quota windows the accounts on disk cover: see
    /// [`Accounts::coverage`](super::accounts::Accounts::coverage). `None` without accounts.
    fn accounts_coverage(&self) -> Option<(Micros, bool)>;

    /// Stores the lease loop's note for the region's later daemons, replacing the last one. The note is lost
    /// with the buckets.
    ///
    /// # Errors
    /// If the note may not have been written: see [`StoreError`].
    fn write_note(&self, note: Vec<u8>) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Returns what `write_note` last stored, or nothing.
    ///
    /// A daemon that has taken the store back from another daemon charges no request until it calls this. It
    /// must first drop its assumptions about absent buckets.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn read_note(&self) -> impl Future<Output = Result<Vec<u8>, StoreError>> + Send;

    /// Up to about `max` usage counts that have changed since they were last reported to the Raft log, oldest
    /// first.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn unreported(
        &self,
        max: usize,
        listing: Listing,
    ) -> impl Future<Output = Result<Unreported, StoreError>> + Send;

    /// Runs one step of a scan for the usage counts that earlier daemons have left, reported or not. By
    /// default there are none.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn find_counts(&self, _from: KeyCursor) -> impl Future<Output = Result<CountPage, StoreError>> + Send {
        async { Ok(CountPage::Found { counts: Vec::new(), next: None, dropped_until: Micros::ZERO }) }
    }

    /// Deletes the usage counts of earlier datasets whose labels the filter selects. By default there are
    /// none.
    ///
    /// # Errors
    /// See [`StoreError`]. The server must allow `SCAN`.
    fn erase_former_counts(
        &self,
        _is_erased: &LabelFilter<'_>,
    ) -> impl Future<Output = Result<(), StoreError>> + Send {
        async { Ok(()) }
    }

    /// Runs one step of a scan that makes token buckets expire later, because these `slowdowns` have lowered
    /// their refill rates. Returns the cursor for the next step, if there is one.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn prolong(
        &self,
        slowdowns: &Slowdowns,
        from: KeyCursor,
    ) -> impl Future<Output = Result<Option<KeyCursor>, StoreError>> + Send;

    /// Sets the status of these usage `counts`, such as reported. Their labels may be empty.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn mark_counts(
        &self,
        counts: Vec<StoredCount>,
        mark: CountStatus,
    ) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// An estimate of the store's clock. Zero until the clock has been read once.
    fn now(&self) -> Micros;
}

/// Why a store gave no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The call was not sent, or the store refused all of it. Nothing changed.
    #[error("the store is not available")]
    Unavailable,
    /// The call was sent but not answered in time. It may have taken effect.
    #[error("the store did not answer in time")]
    Unknown,
    /// Another daemon has taken this region's buckets over, or the store lost its data.
    #[error("the store has been taken over or has lost its data")]
    Fenced,
}

impl StoreError {
    /// The label value in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unavailable => "unavailable",
            Self::Unknown => "timeout",
            Self::Fenced => "fenced",
        }
    }
}
