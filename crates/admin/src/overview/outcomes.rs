//! Counts each policy's recent denials of requests that were within their limit, such as for lack of a lease.
//! JSON and metrics call these denials *lawful*.

use quorate_quota::amount::Micros;
use quorate_server::state::RateState;
use quorate_telemetry::metrics::Outcomes;
use std::collections::{BTreeMap, VecDeque};

/// How far back denials are counted. It equals the span of the [decision counts](super::decisions), beside
/// which the denials are shown.
const DENIALS_COUNTED_FOR: Micros = Micros::seconds(60);
/// The share of denied requests is measured over this span, so that it soon follows the start and the end of
/// a fault.
const RECENT: Micros = Micros::seconds(10);
/// The time within which a region has its leases again after a partition has healed.
const LEASES_BACK_WITHIN: Micros = Micros::seconds(5);

#[derive(Debug, Default)]
pub(super) struct RecentOutcomes {
    /// The total time that all readings of the traffic meter have covered so far.
    elapsed: Micros,
    /// Each reading's outcomes by policy id, with the value of `elapsed` at its end. Oldest first.
    readings: VecDeque<(Micros, Vec<(u32, Outcomes)>)>,
    /// The region's [number of reachable peers and leader](crate::status::region::contact_count) at the last
    /// reading. It grows when a partition heals.
    pub contact_count: Option<usize>,
    /// The value of `elapsed` when `contact_count` last grew.
    healed_at: Option<Micros>,
}

impl RecentOutcomes {
    /// Adds the outcomes, by policy id, of the `time` since the last call.
    pub(super) fn add(&mut self, counts: Vec<(u32, Outcomes)>, time: Micros, contact_count: usize) {
        self.elapsed += time;
        if self.contact_count.replace(contact_count).is_some_and(|before| before < contact_count) {
            self.healed_at = Some(self.elapsed);
        }
        self.readings.retain(|(end, _)| *end + DENIALS_COUNTED_FOR > self.elapsed);
        self.readings.push_back((self.elapsed, counts));
    }

    /// Writes into `policies` each policy's recent denials of requests that were within their limit. Skips
    /// policies that had none. `name` finds a policy's name by its id.
    pub(super) fn fill(
        &self,
        policies: &mut BTreeMap<String, RateState>,
        name: impl Fn(u32) -> Option<String>,
    ) {
        let mut sums = BTreeMap::<u32, (u64, Outcomes)>::new();
        // Denials during a partition say nothing about the leases that the region has got since it healed.
        let healed_at = self.healed_at.map(|at| at + LEASES_BACK_WITHIN);
        for (end, counts) in &self.readings {
            for (policy, outcomes) in counts {
                let (denied, recent) = sums.entry(*policy).or_default();
                *denied = denied.saturating_add(outcomes.denied_within_limit());
                if *end + RECENT > self.elapsed {
                    let no_lease = if healed_at.is_some_and(|at| *end <= at) { 0 } else { outcomes.no_lease };
                    *recent = recent.plus(Outcomes { no_lease, ..*outcomes });
                }
            }
        }
        for (id, (denied, recent)) in sums.into_iter().filter(|(_, (denied, _))| *denied > 0) {
            let Some(name) = name(id) else { continue };
            let state = policies.entry(name).or_default();
            (state.lawful_denied, state.recent) =
                (denied, Some(recent).filter(|of| of.denied_within_limit() > 0));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_share_ends_soon_after_a_fault_and_the_count_after_a_minute() {
        let mut outcomes = RecentOutcomes::default();
        let mut after = |seconds, no_lease| {
            let counts = Outcomes { admitted: 1, over_limit: 7, no_lease, ..Outcomes::default() };
            outcomes.add(vec![(1, counts)], Micros::seconds(seconds), 3);
            let mut policies = BTreeMap::new();
            outcomes.fill(&mut policies, |_| Some("p".into()));
            policies
                .get("p")
                .map(|state| (state.lawful_denied, state.recent.map(|recent| recent.within_limit())))
        };
        let seen = [after(1, 0), after(1, 5), after(10, 0), after(50, 0)];
        assert_eq!(seen, [None, Some((5, Some(7))), Some((5, None)), None]);
    }

    #[test]
    fn the_denials_of_a_partition_have_no_share_once_it_has_healed() {
        let mut outcomes = RecentOutcomes::default();
        let mut after = |seconds, contact_count| {
            let counts = Outcomes { no_lease: 5, ..Outcomes::default() };
            outcomes.add(vec![(1, counts)], Micros::seconds(seconds), contact_count);
            let mut policies = BTreeMap::new();
            outcomes.fill(&mut policies, |_| Some("p".into()));
            (policies["p"].lawful_denied, policies["p"].recent.map(|recent| recent.no_lease))
        };
        assert_eq!([after(1, 0), after(1, 2), after(6, 2)], [(5, Some(5)), (10, None), (15, Some(5))]);
    }
}
