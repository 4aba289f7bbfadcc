//! Counts each policy's decisions in the last minute, and how many of them waited for a lease. Waits are
//! rare, so a shorter span would mostly show none.

use quorate_limiter::meter::Decisions;
use quorate_quota::amount::Micros;
use std::collections::{HashMap, VecDeque};

const SPAN: Micros = Micros::seconds(60);

#[derive(Debug, Default)]
pub(super) struct RecentDecisions {
    /// The total time that all readings of the traffic meter have covered so far.
    elapsed: Micros,
    /// Each reading's decisions by policy id, with the value of `elapsed` at its end. Oldest first.
    readings: VecDeque<(Micros, HashMap<u32, Decisions>)>,
}

impl RecentDecisions {
    /// Adds the decisions, by policy id, of the `time` since the last call.
    pub(super) fn add(&mut self, counts: HashMap<u32, Decisions>, time: Micros) {
        self.elapsed += time;
        self.readings.retain(|(end, _)| *end + SPAN > self.elapsed);
        self.readings.push_back((self.elapsed, counts));
    }

    /// The last minute's decisions, by policy id.
    pub(super) fn totals(&self) -> HashMap<u32, Decisions> {
        let mut totals: HashMap<u32, Decisions> = HashMap::new();
        for (policy, counts) in self.readings.iter().flat_map(|(_, counts)| counts) {
            *totals.entry(*policy).or_default() += *counts;
        }
        totals
    }
}
