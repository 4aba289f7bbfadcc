//! Identifies the daemons that compete for a region's store, and describes the one that owns it.
//!
//! A *session* is one daemon's exclusive use of the store. The region's main daemon (its *member*) opens
//! sessions, and so does the *standby* that takes over when the member fails.

use quorate_quota::amount::Micros;
use quorate_quota::bucket::SESSIONS_PER_NODE;

/// The silence after which a standby takes over: three missed heartbeats. A lease has at least 5 s left when
/// its daemon dies. Safety does not depend on this time, because the store fences the previous daemon.
pub const TAKEOVER_AFTER: Micros = Micros::seconds(3);

/// How many session numbers a member can choose from: the lower half of its Raft node's range. Its standby
/// has the upper half.
const SESSIONS_PER_ROLE: u64 = SESSIONS_PER_NODE / 2;

/// A member or standby that opens sessions. Each session's number encodes which daemon opened it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contender {
    /// The Raft node id of the region's member. A session inherits the leases of earlier sessions of the same
    /// node, unless this is 0.
    pub node: u64,
    pub standby: bool,
}

impl Contender {
    /// The daemon that opened the session `nonce`.
    #[must_use]
    pub fn of(nonce: u64) -> Self {
        Self { node: nonce / SESSIONS_PER_NODE, standby: nonce % SESSIONS_PER_NODE >= SESSIONS_PER_ROLE }
    }

    /// Turns a `random` number into a non-zero session number that identifies this daemon.
    #[must_use]
    pub fn nonce(self, random: u64) -> u64 {
        let first = self.node * SESSIONS_PER_NODE + u64::from(self.standby) * SESSIONS_PER_ROLE;
        first + (random % SESSIONS_PER_ROLE).max(1)
    }

    /// Whether this daemon may end the session `nonce` even though its owner is alive. Only a member may do
    /// so, to its own standby.
    #[must_use]
    pub fn outranks(self, nonce: u64) -> bool {
        !self.standby && Self::of(nonce) == Self { standby: true, ..self }
    }
}

/// What a standby sees of the daemon that last owned a store whose data is still valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionOwner {
    /// See [`Session::dataset_id`](super::Session::dataset_id).
    pub dataset_id: u64,
    /// The time since the session's last heartbeat.
    pub silent_for: Micros,
    /// How much longer the region's other daemons (replicas) may spend without the session's daemon. `None`
    /// if the region has none.
    pub replica_gate_open_for: Option<Micros>,
}
