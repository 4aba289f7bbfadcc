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
/// On the unbilled list, the time of a replica that has stopped with an empty backlog.
pub const SIGNED_OFF: Micros = Micros::ZERO;

/// A store that several daemons share. Everything here belongs to one dataset, and is lost with it.
///
/// Every call may fail: see [`StoreError`].
pub trait ReplicaLink: Store + AccountedStore {
    /// `None` until the store's clock has been read.
    fn shared_clock(&self) -> Option<SharedClock>;

    /// Says which other daemons may use the store.
    fn expect(&self, company: OtherDaemons);

    /// Reads the last publication, without its edition.
    fn read_board(&self) -> impl Future<Output = Result<LastPublication, StoreError>> + Send;

    /// Reads the last published edition. Empty if there is none.
    fn read_edition(&self) -> impl Future<Output = Result<Bytes, StoreError>> + Send;

    /// Moves and renews the gate, or removes it with `None`. Its numbers never fall. Fails unless `session`
    /// is current. Returns `false` if a shard is away, and keeps its former gate.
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

    /// Notes on the unbilled list that a replica's backlog was empty at this time, or with `None` takes it
    /// off. That and [`SIGNED_OFF`] outlast a failover.
    fn note_unbilled(
        &self,
        replica: u64,
        at: Option<Micros>,
    ) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Up to [`ABSENT_MAX`] replicas on the unbilled list whose times are no later than this, with those
    /// times.
    fn absent_since(
        &self,
        time: Micros,
    ) -> impl Future<Output = Result<Vec<(u64, Micros)>, StoreError>> + Send;

    /// Waits for messages. Returns none after a few seconds.
    fn receive(&self, mailbox: Mailbox) -> impl Future<Output = Result<Vec<Bytes>, StoreError>> + Send;
}

/// The other daemons of a region, as far as they matter on a store that can fail over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OtherDaemons {
    #[default]
    None,
    /// They may be spending, so a new dataset starts [`FAILOVER_GRACE`] late.
    Replicas,
    /// It may keep replicas spending, so a new dataset also needs [consent](super::Consent).
    Standby,
}

/// A part of the customers' [`Book`](quorate_quota::customers::Customers).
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
    /// [`Publication::lasts`] after it, or in the far future if no other server can take over.
    pub until: Micros,
}

impl ReplicaGate {
    /// The twin of the check in `core.lua`.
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
    pub bulletin: Bytes,
    /// How long a store that can fail over admits replicas; at most [`UNATTENDED_MAX`].
    pub lasts: Micros,
}

/// The answer of [`ReplicaLink::read_board`].
#[derive(Clone, Debug, Default)]
pub struct LastPublication {
    pub gate: Option<ReplicaGate>,
    /// Whether a message waits for the member. This is how it learns of its first replica.
    pub has_mail: bool,
    /// Empty without a gate.
    pub bulletin: Bytes,
}
