//! What a region's member and its replicas exchange through their store. See the crate `replicas`.

use super::accounts::AccountedStore;
use super::interface::{Store, StoreError};
use super::session::Session;
pub use bytes::Bytes;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;

/// How long after a publication a store that can fail over admits replicas, on its own clock.
pub const UNATTENDED_MAX: Micros = Micros::seconds(30);
/// How much later a new dataset starts if replicas may still use another server: [`UNATTENDED_MAX`], the
/// drift of two clocks, and a publication in flight.
pub const FAILOVER_GRACE: Micros = Micros::seconds(32);
/// The most replicas in one answer of [`ReplicaLink::absent_since`].
pub const ABSENT_MAX: usize = 64;
/// The time that marks a replica on the unbilled list as stopped with an empty backlog.
pub const SIGNED_OFF: Micros = Micros::ZERO;

/// A store that several daemons share. Everything here belongs to one dataset, and is lost with it.
///
/// Every call may fail: see [`StoreError`].
pub trait ReplicaLink: Store + AccountedStore {
    /// Bounds on the clock that all daemons can read. `None` until the store's clock has been read.
    fn shared_clock(&self) -> Option<SharedClock>;

    /// Tells the store which other daemons of the region may use it.
    fn expect_daemons(&self, other_daemons: OtherDaemons);

    /// Reads the last publication, without its edition.
    fn read_publication(&self) -> impl Future<Output = Result<LastPublication, StoreError>> + Send;

    /// Reads the last published edition. Empty if there is none.
    fn read_edition(&self) -> impl Future<Output = Result<Bytes, StoreError>> + Send;

    /// Stores the publication and renews the replicas' gate, or removes the gate with `None`. The gate's
    /// edition numbers never fall. Fails unless `session` is current. Returns `false` if a shard is away, and
    /// so keeps its former gate.
    fn publish(
        &self,
        session: Session,
        publication: Option<Publication>,
    ) -> impl Future<Output = Result<bool, StoreError>> + Send;

    /// Stores a piece of the customers; an empty `content` removes it. Fails unless `session` is current.
    fn write_customers_part(
        &self,
        session: Session,
        part: CustomersPart,
        content: Bytes,
    ) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Reads what [`Self::write_customers_part`] stored, perhaps for an earlier dataset. Empty if there is
    /// nothing.
    fn read_customers_part(
        &self,
        part: CustomersPart,
    ) -> impl Future<Output = Result<Bytes, StoreError>> + Send;

    /// Stores how much of a `split` quota the member has opened.
    fn write_opened(
        &self,
        bucket: BucketId,
        opened: Bytes,
        ttl: Micros,
    ) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Reads what [`Self::write_opened`] stored. Empty if there is nothing.
    fn read_opened(&self, bucket: BucketId) -> impl Future<Output = Result<Bytes, StoreError>> + Send;

    /// Delivers a message at most once. The store drops messages that nobody collects.
    fn send(&self, to: Mailbox, message: Bytes) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Notes on the unbilled list that a replica's backlog was empty `at` this time. `None` removes the
    /// replica from the list. A removal and [`SIGNED_OFF`] survive a failover.
    fn note_unbilled(
        &self,
        replica: u64,
        at: Option<Micros>,
    ) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Lists up to [`ABSENT_MAX`] replicas whose entry on the unbilled list is no later than `time`, each
    /// with the time of its entry.
    fn absent_since(
        &self,
        time: Micros,
    ) -> impl Future<Output = Result<Vec<(u64, Micros)>, StoreError>> + Send;

    /// Waits for messages. Returns none after a few seconds.
    fn receive(&self, mailbox: Mailbox) -> impl Future<Output = Result<Vec<Bytes>, StoreError>> + Send;
}

/// Which other daemons may use the store. That matters when a new dataset starts on a store that can fail
/// over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OtherDaemons {
    #[default]
    None,
    /// Replicas may be spending, so a new dataset starts [`FAILOVER_GRACE`] late.
    Replicas,
    /// A standby may keep replicas spending, so a new dataset also needs [consent](super::Consent).
    Standby,
}

/// One stored part of the [`Customers`](quorate_quota::customers::Customers): their index, or a piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CustomersPart {
    Index,
    Piece(usize),
}

/// The recipient of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mailbox {
    Member,
    /// A replica, by the random id of its process.
    Replica(u64),
}

/// Bounds on how far the clock that all daemons can read is ahead of this daemon's clocks. Times in messages
/// are on that clock: Redis' own, or the first shard's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SharedClock {
    /// Relative to the daemon's monotonic clock.
    pub ahead_of_daemon: (Micros, Micros),
    /// Relative to store time. Zero for a single server.
    pub ahead_of_store: (Micros, Micros),
}

impl SharedClock {
    /// The earliest time that the clock can show now.
    #[must_use]
    pub fn now(self) -> Micros {
        quorate_clock::now() + self.ahead_of_daemon.0
    }
}

/// The condition under which the store runs a replica's [`Take`](super::Take). It outlives the member's
/// session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaGate {
    /// The number of the oldest edition that replicas may use.
    pub oldest: u64,
    /// The number of the last published edition.
    pub newest: u64,
    pub published_at: Micros,
    /// When the gate closes: [`Publication::lasts`] after `published_at`, or in the far future if no other
    /// server can take over.
    pub until: Micros,
}

impl ReplicaGate {
    /// Whether a replica may charge under this `edition` at `now`. Must match the check in `core.lua`.
    #[must_use]
    pub fn admits(&self, edition: u64, now: Micros) -> bool {
        (self.oldest..=self.newest).contains(&edition) && now <= self.until
    }
}

/// What the member writes for its replicas, once a second and after each change.
#[derive(Clone, Debug)]
pub struct Publication {
    /// See [`ReplicaGate::oldest`].
    pub oldest: u64,
    /// See [`ReplicaGate::newest`].
    pub newest: u64,
    /// The edition with the number `newest`, unless the store has it already.
    pub edition: Option<Bytes>,
    /// The news for replicas that changes more often than the edition. The store does not decode it.
    pub bulletin: Bytes,
    /// How long a store that can fail over admits replicas; at most [`UNATTENDED_MAX`].
    pub lasts: Micros,
}

/// The answer of [`ReplicaLink::read_publication`].
#[derive(Clone, Debug, Default)]
pub struct LastPublication {
    pub gate: Option<ReplicaGate>,
    /// Whether a message waits for the member. This is how the member learns of its first replica.
    pub has_mail: bool,
    /// The member's last bulletin. Empty if there is no gate.
    pub bulletin: Bytes,
}
