//! What the daemons of one region exchange through their store. See the crate `replicas`.
//!
//! The *member* is the region's main daemon, which votes in Raft. A *replica* is a further daemon that uses
//! the same Redis.
//!
//! The member *publishes* an *edition* (a numbered version of the policies), a *bulletin* (news that changes
//! more often) and a *gate* (which editions replicas may use, and until when). The *unbilled list* shows when
//! each replica last had no *backlog*: usage that it has admitted but not yet charged to the store.

use super::accounts::AccountedStore;
use super::interface::{Store, StoreError};
use super::session::Session;
pub use bytes::Bytes;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;

/// How long replicas may keep spending after the member's last publication, if the store can fail over.
/// Measured on the store's clock.
pub const REPLICA_GATE_LIFETIME_MAX: Micros = Micros::seconds(30);
/// How long new data waits before it starts to refill, if replicas may still be spending on a replaced
/// server. It covers [`REPLICA_GATE_LIFETIME_MAX`], the drift of two clocks, and a publication in flight.
pub const FAILOVER_GRACE: Micros = Micros::seconds(32);
/// The most replicas in one answer of [`ReplicaLink::absent_since`].
pub const ABSENT_REPLICAS_MAX: usize = 64;
/// The special time on the unbilled list for a replica that has stopped with all its usage charged.
pub const REPLICA_STOPPED_CLEANLY: Micros = Micros::ZERO;

/// A store through which a region's daemons communicate. Everything written here is lost when the store loses
/// its data.
///
/// Every call may fail: see [`StoreError`].
pub trait ReplicaLink: Store + AccountedStore {
    /// Bounds on the clock that all daemons can read. `None` until the store's clock has been read.
    fn shared_clock(&self) -> Option<SharedClock>;

    /// Tells the store which other daemons of the region may use it.
    fn expect_daemons(&self, other_daemons: OtherDaemons);

    /// Reads the gate and the bulletin that the member has last published.
    fn read_publication(&self) -> impl Future<Output = Result<LastPublication, StoreError>> + Send;

    /// Reads the last published edition of the policies. Empty if there is none.
    fn read_edition(&self) -> impl Future<Output = Result<Bytes, StoreError>> + Send;

    /// Stores the publication and renews the replicas' gate, or removes the gate with `None`. The gate's
    /// edition numbers never fall. Fails unless `session` is current. Returns `false` if a shard of a Redis
    /// Cluster is down, and so keeps its former gate.
    fn publish(
        &self,
        session: Session,
        publication: Option<Publication>,
    ) -> impl Future<Output = Result<bool, StoreError>> + Send;

    /// Stores one part of the customer table for replicas; an empty `content` removes it. Fails unless
    /// `session` is current.
    fn write_customers_part(
        &self,
        session: Session,
        part: CustomersPart,
        content: Bytes,
    ) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Reads what [`Self::write_customers_part`] stored, perhaps before the last loss of data. Empty if there
    /// is nothing.
    fn read_customers_part(
        &self,
        part: CustomersPart,
    ) -> impl Future<Output = Result<Bytes, StoreError>> + Send;

    /// Tells replicas how many tokens of a `split` quota's bucket the member has released for spending.
    /// `opened` is the bucket's encoded account.
    fn write_opened_account(
        &self,
        bucket: BucketId,
        opened: Bytes,
        ttl: Micros,
    ) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Reads the bucket's encoded account, as [`Self::write_opened_account`] stored it. Empty if there is
    /// none.
    fn read_opened_account(&self, bucket: BucketId)
    -> impl Future<Output = Result<Bytes, StoreError>> + Send;

    /// Delivers a message at most once. The store drops messages that nobody collects.
    fn send(&self, to: Mailbox, message: Bytes) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Notes on the unbilled list that a replica had no uncharged usage `at` this time. `None` removes the
    /// replica from the list. A removal and [`REPLICA_STOPPED_CLEANLY`] survive a failover.
    fn update_unbilled_list(
        &self,
        replica: u64,
        at: Option<Micros>,
    ) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Lists up to [`ABSENT_REPLICAS_MAX`] replicas whose time on the unbilled list is no later than `time`,
    /// each with its time.
    fn absent_since(
        &self,
        time: Micros,
    ) -> impl Future<Output = Result<Vec<(u64, Micros)>, StoreError>> + Send;

    /// Waits for messages to this `mailbox`. Returns an empty list if none arrives within a few seconds.
    fn receive(&self, mailbox: Mailbox) -> impl Future<Output = Result<Vec<Bytes>, StoreError>> + Send;
}

/// Which other daemons of the region may use the store. After a failover that loses data, they may still be
/// spending on the replaced server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OtherDaemons {
    #[default]
    None,
    /// Replicas may be spending, so new data starts to refill [`FAILOVER_GRACE`] late.
    Replicas,
    /// A standby daemon may take over and keep replicas spending, so new data also needs
    /// [consent](super::Consent).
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

/// Says which editions of the policies a replica's [`Take`](super::Take) may follow, and until when. The gate
/// stays in the store when the member stops.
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
    /// The encoded policies of the edition `newest`. `None` if the store has them already.
    pub edition: Option<Bytes>,
    /// The news for replicas that changes more often than the edition. The store does not decode it.
    pub bulletin: Bytes,
    /// How long replicas may spend after this publication, if the store can fail over. At most
    /// [`REPLICA_GATE_LIFETIME_MAX`].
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
