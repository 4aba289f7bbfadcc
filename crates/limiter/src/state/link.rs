//! The state of a daemon's link to the pool.

/// Whether the daemon can reach the pool. Two observers set this, each at its own pace. Raft knows whether it
/// reaches a majority, and the lease loop whether its proposals are answered. A replica has both from its
/// member, and adds the member's silence.
///
/// A slow log leaves the link up: see [`Faults::note_slowness`](super::faults::Faults::note_slowness).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    Up,
    /// Raft reaches no majority, but the lease loop has not declared an outage.
    Stale,
    /// The lease loop has declared an outage, although Raft still seems to reach a majority.
    Silent,
    /// Raft reaches no majority, and the lease loop has declared an outage.
    Partitioned,
}

impl Link {
    pub(super) fn of(is_pool_stale: bool, is_cut_off: bool) -> Self {
        match (is_pool_stale, is_cut_off) {
            (false, false) => Self::Up,
            (true, false) => Self::Stale,
            (false, true) => Self::Silent,
            (true, true) => Self::Partitioned,
        }
    }

    /// Whether the region gets no answer from the pool, or a replica none from its member.
    #[must_use]
    pub fn is_cut_off(self) -> bool {
        matches!(self, Self::Silent | Self::Partitioned)
    }

    /// Whether the daemon's copy of the pool stands still, and what the region sends there would be lost.
    #[must_use]
    pub fn is_pool_stale(self) -> bool {
        matches!(self, Self::Stale | Self::Partitioned)
    }
}
