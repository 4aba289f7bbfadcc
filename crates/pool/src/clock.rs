//! Raft time: the monotonic time that the leader writes into each log entry, as its *stamp*.
//!
//! The pool times a lease from its entry's stamp, on a clock that never runs fast. Leases need clocks of
//! bounded *speed*, not synchronized clocks (Gray and Cheriton, 1989). The clock stands still between two
//! leaders, so it can fall behind real time but never gets ahead.

use super::entry::Stamp;
use quorate_quota::amount::{DRIFT_PPM, Micros};

/// The Raft clock of one term: `base + (1 - drift) * (the leader's monotonic time since the term began)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftClock {
    term: u64,
    /// The Raft time at which the term began.
    base: Micros,
    /// The leader's monotonic time at which the term began.
    anchor: Micros,
    /// The Raft time of the latest stamp.
    last: Micros,
}

impl RaftClock {
    /// Starts the clock of `term` at the leader's monotonic time `now`. `base` is the pool's Raft time *after
    /// all entries of earlier terms are applied*, that is, after the leader's first entry.
    #[must_use]
    pub fn begin(term: u64, base: Micros, now: Micros) -> Self {
        Self { term, base, anchor: now, last: base }
    }

    /// Stamps an entry at the leader's monotonic time `now`. The leader must add no operation to the entry
    /// afterwards. Stamps never decrease, even if `now` does.
    pub fn stamp(&mut self, now: Micros) -> Stamp {
        let elapsed = (now - self.anchor).or_zero();
        self.last = self.last.max(self.base + elapsed.discount(DRIFT_PPM));
        Stamp { term: self.term, raft_time: self.last }
    }

    #[must_use]
    pub fn term(&self) -> u64 {
        self.term
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_time_runs_slow_and_never_decreases() {
        let mut clock = RaftClock::begin(3, Micros::seconds(7), Micros::seconds(100));
        assert_eq!(clock.stamp(Micros::seconds(100)).raft_time, Micros::seconds(7));
        assert_eq!(clock.stamp(Micros::seconds(200)), Stamp { term: 3, raft_time: Micros::seconds(106) });
        assert_eq!(clock.stamp(Micros::seconds(150)).raft_time, Micros::seconds(106));
        assert_eq!(clock.stamp(Micros::seconds(-5)).raft_time, Micros::seconds(106));
    }
}
