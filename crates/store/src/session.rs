//! A store's session and health.
//!
//! A *dataset* is the store's data since it was last empty, and a *session* is one daemon's exclusive use of
//! it. A daemon is *attached* while it has a session.

/// One daemon's exclusive use of one dataset in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Session {
    /// The session's id: random, non-zero and below 2^52. It changes whenever the daemon starts or the store
    /// loses data.
    ///
    /// The region sends it to the pool in its `Join`, so the pool can tell each session's leases apart (by an
    /// *epoch*). See also [`Contender`](super::Contender).
    pub nonce: u64,
    /// The store kept the buckets of an earlier session: only the daemon restarted.
    pub kept: bool,
    /// Identifies the dataset. It changes whenever the store loses data.
    pub dataset_id: u64,
}

/// A random id that Lua's doubles represent exactly.
pub(super) fn new_nonce() -> u64 {
    rand::random_range(1..1_u64 << 52)
}

/// Whether the store is usable, and under which [`Session`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionState {
    Detached {
        /// The reason, for operators. Contains no secrets.
        why: String,
    },
    Attached(Session),
}

impl SessionState {
    #[must_use]
    pub fn session(&self) -> Option<Session> {
        match self {
            Self::Attached(session) => Some(*session),
            Self::Detached { .. } => None,
        }
    }
}

/// A store's condition, for `/readyz` and operators. Contains no secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreHealth {
    /// Why the store is down, if it is.
    pub down: Option<String>,
    /// The shards of a Redis Cluster that are down or migrating while others serve, each with the reason.
    pub away: Vec<String>,
    /// Why the store may evict buckets early, if it may. Strict policies are then not ready.
    pub evicts: Option<String>,
    /// The addresses of the servers that the daemon last used, separated by commas.
    pub address: Option<String>,
    /// The server's product and version.
    pub version: Option<String>,
    /// Warnings for operators about what a working server does not report or allow, each with its
    /// consequence.
    pub limitations: Vec<String>,
    /// How buckets are assigned to the shards of a Redis Cluster. `None` on a single server, or without a
    /// session.
    pub placement: Option<super::redis::Placement>,
}
