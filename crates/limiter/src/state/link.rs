//! Whether a daemon can reach the pool, which Raft replicates.
//!
//! The *lease loop* is the background task that leases tokens from the pool. The *member* is the region's
//! Raft node, and *replicas* are the region's other daemons.

/// Whether the daemon can reach the pool. This combines two signals, which change at different times. Raft
/// knows whether it reaches a majority, and the lease loop knows whether its proposals are answered. A
/// replica gets both signals from its member, and is also cut off if the member falls silent.
///
/// A Raft log that is merely slow leaves the link up: see
/// [`Faults::note_slowness`](super::faults::Faults::note_slowness).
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

    /// Whether Raft reaches no majority. The daemon's copy of the pool then stands still, and anything that
    /// the region sends to the pool would be lost.
    #[must_use]
    pub fn is_pool_stale(self) -> bool {
        matches!(self, Self::Stale | Self::Partitioned)
    }
}
