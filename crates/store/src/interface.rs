//! The traits that a store implements, and their error.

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

    /// When the buckets start to refill after the last loss of data, on the daemon's clock. It may lie ahead.
    fn emptied_at(&self) -> Option<Micros> {
        None
    }

    /// The usage totals that the store returned to this daemon for a dataset, within `span` before its last
    /// call there. `None` on a Redis Cluster, or if the daemon does not remember its calls on that dataset.
    fn last_answers(&self, _dataset_id: u64, _span: Micros) -> Option<Answers> {
        None
    }

    /// Returns the number of keys in the store, excluding receipts, and whether it holds each of `buckets`.
    fn contains(
        &self,
        buckets: Vec<BucketId>,
    ) -> impl Future<Output = Result<(u64, Vec<bool>), StoreError>> + Send;

    /// Reads buckets and shrinks their leases. The returned store time precedes the lease requests, so leases
    /// may count from it.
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

    /// A handle that prepares and installs only while `session` is current. Otherwise it could install a
    /// lease that a later session has already returned.
    #[must_use]
    fn only_in(&self, session: Session) -> Self;

    /// What the store assumes about absent buckets.
    fn dataset_origin(&self) -> DatasetOrigin;

    /// Declares absent buckets full, because the region has joined the cluster for the first time and has
    /// spent nothing. The mark survives daemon restarts.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if `session` is not current or has kept earlier buckets. Otherwise see
    /// [`StoreError`].
    fn mark_full(&self, session: Session) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Checks that every available shard accepts writes and has every answered call. If `liveness` is given,
    /// it replaces the stored one, even a later one. The liveness is lost whenever the buckets are.
    ///
    /// Returns a store time that has passed, so the next liveness may count from it.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if `session` is not current. After any error, some shards may have the new
    /// liveness.
    fn renew(
        &self,
        session: Session,
        liveness: Option<Liveness>,
    ) -> impl Future<Output = Result<Micros, StoreError>> + Send;

    /// Whether the bucket's shard is down while others serve. A call that names it would fail as a whole.
    fn is_away(&self, _bucket: &BucketId) -> bool {
        false
    }

    /// Takes the unreported counts that were rescued from a lost dataset's healthy shards, with that
    /// dataset's id. Returns them only once.
    fn salvaged(&self) -> Option<(u64, Vec<StoredCount>)> {
        None
    }

    /// A counter that changes whenever the daemon finds the data on another Redis process, or on a process
    /// that had lost calls. Whatever [`Self::prolong`] has done may then be undone.
    fn generation(&self) -> u64 {
        0
    }

    /// Whether the store may fail over to older data without a change of the ids that the server reports.
    fn hides_failovers(&self) -> bool;

    /// Whether another server may take a primary's place.
    fn can_fail_over(&self) -> bool;

    /// The consent that the store needs to start a new dataset. `None` if no other daemon can use the store.
    fn consent(&self) -> Option<&Consent>;

    /// See [`Accounts::coverage`](super::accounts::Accounts::coverage). `None` without accounts.
    fn accounts_coverage(&self) -> Option<(Micros, bool)>;

    /// Replaces the note that the lease loop leaves for the region's later daemons. It is lost with the
    /// buckets.
    ///
    /// # Errors
    /// If the note may not have been written: see [`StoreError`].
    fn write_note(&self, note: Vec<u8>) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Returns what `write_note` last stored, or nothing.
    ///
    /// A member that has regained the store from another daemon charges no request until it calls this. By
    /// then it must have dropped its assumptions about absent buckets.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn read_note(&self) -> impl Future<Output = Result<Vec<u8>, StoreError>> + Send;

    /// Up to about `max` counts of usage that have changed since they were last reported, oldest first.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn unreported(
        &self,
        max: usize,
        listing: Listing,
    ) -> impl Future<Output = Result<Unreported, StoreError>> + Send;

    /// Searches for the counts of usage that earlier daemons have left, reported or not. By default there are
    /// none.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn find_counts(&self, _from: KeyCursor) -> impl Future<Output = Result<CountPage, StoreError>> + Send {
        async { Ok(CountPage::Found { counts: Vec::new(), next: None, dropped_until: Micros::ZERO }) }
    }

    /// Deletes the selected counts that earlier datasets have left. By default there are none.
    ///
    /// # Errors
    /// See [`StoreError`]. The server must allow `SCAN`.
    fn erase_former_counts(
        &self,
        _is_erased: &LabelFilter<'_>,
    ) -> impl Future<Output = Result<(), StoreError>> + Send {
        async { Ok(()) }
    }

    /// Runs one step of a scan that extends the lifetime of the token buckets that these `slowdowns` concern.
    /// Returns the cursor for the next step, if there is one.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn prolong(
        &self,
        slowdowns: &Slowdowns,
        from: KeyCursor,
    ) -> impl Future<Output = Result<Option<KeyCursor>, StoreError>> + Send;

    /// Sets the status of these `counts`, such as reported. Their labels may be empty.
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
