//! Two routine events in one region, seconds apart.

use super::schedule::SPARED;
use crate::cluster::kinds::{Kind, Timing};
use crate::cluster::scenario::{Event, Fault, Maintenance, Role, Selector};
use quorate_checks::rng::SimRng;
use std::time::Duration;

pub const ROUTINE: [Kind; 7] = [
    Kind::Deploy,
    Kind::ReplicaDeploy,
    Kind::LaggingFailover,
    Kind::RedisUpgrade,
    Kind::RedisRollback,
    Kind::Reshard,
    Kind::Restore,
];

/// The least and the most of [`Pair::behind`] and of [`Pair::gap`], in tenths of a second. Redis is
/// behind by more than the gap, so that it lacks some of the first event.
const BEHIND: (i64, i64) = (40, 70);
const GAP: (i64, i64) = (5, 30);
/// Callers begin this long before anything happens, and go on for as long afterwards.
const CALM: Duration = Duration::from_secs(3);
/// A member finds a slot's new master within this time. Nothing tells an earlier copy of that master from one
/// that was made during the move, so it counts as data loss.
const MOVE_NOTICED_WITHIN: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pair {
    kinds: [Kind; 2],
    pub region: usize,
    /// Otherwise the region has one Redis, with a replica.
    pub is_on_cluster: bool,
    /// How far that replica lags, and how old a dump is at the first event.
    behind: Duration,
    /// From the end of the first event to the start of the second.
    pub gap: Duration,
}

impl Pair {
    /// Of several regions, [`SPARED`] has the Redis Cluster. A single one has it for the pairs that need it.
    pub fn draw(kinds: [Kind; 2], regions: usize, rng: &SimRng) -> Self {
        let reshards = kinds.contains(&Kind::Reshard);
        let region = if reshards { SPARED.min(regions - 1) } else { rng.index(regions) };
        let time = |(least, most)| Duration::from_millis(100 * rng.int(least, most).unsigned_abs());
        Self {
            kinds,
            region,
            is_on_cluster: reshards || region == SPARED,
            behind: time(BEHIND),
            gap: time(GAP),
        }
    }

    pub fn name(self) -> String {
        self.kinds.map(Kind::name).join("+")
    }

    /// With the time that its events usually take.
    pub fn length(self) -> Duration {
        let takes = self.kinds.map(|kind| match kind {
            Kind::Restore => Duration::from_secs(14),
            Kind::Deploy | Kind::Reshard => Duration::from_secs(8),
            _ => Duration::from_secs(4),
        });
        CALM + self.behind + takes[0] + self.gap + takes[1] + CALM
    }

    pub fn timeline(self) -> Vec<Event> {
        let [first, second] = self.kinds;
        let mut events = Vec::from_iter(self.falls_behind(first));
        events.push(self.event(first, self.behind));
        let at = if self.second_goes_back_before_first() { 0 } else { events.len() };
        let waits = if first == Kind::Reshard { MOVE_NOTICED_WITHIN } else { Duration::ZERO };
        events.splice(at..at, self.falls_behind(second).map(|event| Event { at: waits, ..event }));
        events.push(self.event(second, self.gap));
        vec![Event { at: CALM, lasts: None, fault: Fault::Series(events) }]
    }

    /// Whether the copy or the dump of the second event may lack what came before the first.
    fn second_goes_back_before_first(self) -> bool {
        match self.kinds {
            // A new primary has a new replica, and its own dumps. No daemon has the keys that have moved.
            [Kind::LaggingFailover | Kind::Reshard, _] => false,
            // No daemon and no folder of that time is left.
            [Kind::Restore, Kind::RedisRollback] => false,
            // There the replica stalls, so a daemon that stops would wait for it in vain.
            [_, Kind::LaggingFailover] => !self.is_on_cluster,
            _ => true,
        }
    }

    /// What makes the copy or the dump to which this kind goes back.
    fn falls_behind(self, kind: Kind) -> Option<Event> {
        let hit = Selector(vec![Role::Region(self.region)]);
        let fault = match kind {
            Kind::LaggingFailover => Fault::Maintenance(hit, Maintenance::Lag(self.behind)),
            Kind::RedisRollback => Fault::RedisSave(hit),
            _ => return None,
        };
        Some(Event { at: Duration::ZERO, lasts: None, fault })
    }

    fn event(self, kind: Kind, lead: Duration) -> Event {
        let timing = Timing { lead, lasts: Duration::ZERO };
        kind.timeline(Some(self.region), std::iter::once(self.region), timing).swap_remove(0)
    }
}

#[cfg(test)]
mod tests {
    use super::super::schedule::{Round, Schedule};
    use super::*;
    use std::collections::BTreeSet;

    fn deck(seed: u64, regions: usize) -> Vec<Pair> {
        let rounds = Schedule::of_pairs(seed, &ROUTINE, regions).take(ROUTINE.len().pow(2));
        rounds.filter_map(|round: Round| round.pair).collect()
    }

    fn events(pair: Pair) -> Vec<Event> {
        match pair.timeline().remove(0).fault {
            Fault::Series(events) => events,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_seed_repeats_its_pairs_and_one_deck_has_each_in_both_orders() {
        assert_eq!(deck(7, 3), deck(7, 3));
        assert_ne!(deck(7, 3), deck(8, 3));
        assert_eq!(BTreeSet::from_iter(deck(7, 1).iter().map(|pair| pair.kinds)).len(), 49);
    }

    #[test]
    fn pairs_are_routine_and_reach_every_region_and_slots_move_only_on_a_cluster() {
        for regions in [1, 3] {
            let pairs = deck(1, regions);
            assert!(BTreeSet::from_iter(pairs.iter().map(|pair| pair.region)).into_iter().eq(0..regions));
            for pair in pairs {
                assert!(events(pair).iter().all(|event| event.fault.is_routine()), "{pair:?}");
                assert!(pair.behind > pair.gap, "{pair:?}");
                assert!(pair.is_on_cluster || !pair.kinds.contains(&Kind::Reshard), "{pair:?}");
                assert!(regions == 1 || pair.is_on_cluster == (pair.region == SPARED), "{pair:?}");
            }
        }
    }

    #[test]
    fn redis_falls_behind_before_the_first_event_unless_nobody_could_make_up_for_that() {
        use Kind::{Deploy, LaggingFailover, RedisRollback, Reshard, Restore};
        for (kinds, expected) in [
            ([Deploy, LaggingFailover], "redis_lag restart lagging_failover"),
            ([LaggingFailover, LaggingFailover], "redis_lag lagging_failover redis_lag lagging_failover"),
            ([RedisRollback, RedisRollback], "redis_save redis_save redis_rollback redis_rollback"),
            ([Reshard, RedisRollback], "reshard redis_save redis_rollback"),
            ([Restore, RedisRollback], "restore redis_save redis_rollback"),
        ] {
            let events = events(Pair::draw(kinds, 1, &SimRng::new(1)));
            assert_eq!(Vec::from_iter(events.iter().map(|event| event.fault.kind())).join(" "), expected);
        }
    }
}
