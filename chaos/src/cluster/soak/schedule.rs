//! Draws the faults of a soak from its seed.
//!
//! Faults are dealt from a shuffled deck, so every kind, or every pair, comes within about 40 minutes.

use super::pairs::Pair;
use crate::cluster::kinds::{Kind, Timing};
use crate::cluster::scenario::Event;
use clap::ValueEnum as _;
use quorate_checks::judge::AGREE_WITHIN;
use quorate_checks::rng::SimRng;
use quorate_quota::policy::RegionName;
use std::fmt::Write as _;
use std::time::Duration;

/// The region whose daemon is never restarted. Its Redis keeps its data, unless a named fault needs a
/// Cluster, which it then is.
pub const SPARED: usize = 1;
/// The region with Sentinel.
pub const WATCHED: usize = 2;

/// The time before a round's fault.
const LEAD: Duration = Duration::from_secs(6);
/// By this time after a fault, demand must be served again.
pub const RECOVERY: Duration = Duration::from_secs(20);
/// The time after a fault. `recovery` needs 12 s to judge.
const CALM: Duration = Duration::from_secs(32);
/// `allow_and_count` admits more for a minute after data loss, which must not count against the next fault.
const CALM_AFTER_LOSS: Duration = Duration::from_secs(60);
/// The shortest and the longest fault, in seconds. The longest outlasts a region's liveness and its leases.
const LASTS: (i64, i64) = (10, 35);
/// No round is shorter.
pub const ROUND_MIN: Duration = Duration::from_secs(LEAD.as_secs() + LASTS.0.unsigned_abs() + CALM.as_secs());

impl Kind {
    fn cards(self) -> usize {
        usize::from(self <= Self::RedisFrozen) + usize::from(self < Self::RedisLost)
    }

    /// The regions of which it hits one. None if it goes by roles, or hits all that it may.
    pub fn targets(self, regions: usize) -> Vec<usize> {
        let spared: &[usize] = match self {
            _ if regions == 1 => &[],
            _ if self.needs_sentinel() => return vec![WATCHED],
            _ if self.needs_cluster() => return vec![SPARED],
            Self::SlowLink | Self::FlappingLink => &[],
            Self::MemberKilled | Self::Flush | Self::CutAndFlush => &[SPARED],
            Self::RedisFrozen => &[WATCHED],
            Self::RedisRestart | Self::OutageAndDeploy | Self::OutageAndKill => &[SPARED, WATCHED],
            Self::RedisLost | Self::RedisUpgrade | Self::Switchover | Self::LaggingFailover => {
                &[SPARED, WATCHED]
            }
            _ if self >= Self::ReplicaDeploy => &[SPARED, WATCHED],
            _ => return Vec::new(),
        };
        (0..regions).filter(|region| !spared.contains(region)).collect()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Round {
    /// From 1.
    pub number: usize,
    pub kind: Kind,
    /// Chooses followers and paces requests.
    pub seed: u64,
    /// Set if `kind` is the first of two routine events.
    pub pair: Option<Pair>,
    lasts: Duration,
    target: Option<usize>,
    regions: usize,
}

impl Round {
    pub fn name(&self) -> String {
        self.pair.map_or_else(|| self.kind.name(), Pair::name)
    }

    /// For how long its callers send requests.
    pub fn length(&self) -> Duration {
        if let Some(pair) = self.pair {
            return pair.length();
        }
        let loses_data = matches!(
            self.kind,
            Kind::RedisRestart | Kind::Flush | Kind::PrimaryKilled | Kind::CutAndFlush | Kind::RedisLost
        );
        LEAD + self.lasts + if loses_data { CALM_AFTER_LOSS } else { CALM }
    }

    pub fn timeline(&self) -> Vec<Event> {
        if let Some(pair) = self.pair {
            return pair.timeline();
        }
        let deployed = (0..self.regions).filter(|region| *region != SPARED);
        self.kind.timeline(self.target, deployed, Timing { lead: LEAD, lasts: self.lasts })
    }
}

/// An endless sequence of rounds.
#[derive(Debug)]
pub struct Schedule {
    rng: SimRng,
    /// Each kind, with the second of its pair.
    kinds: Vec<(Kind, Option<Kind>)>,
    deck: Vec<(Kind, Option<Kind>)>,
    regions: usize,
    dealt: usize,
}

impl Schedule {
    /// With all kinds, unless `only` names some.
    pub fn new(seed: u64, only: &[Kind], regions: usize) -> Self {
        let cards = |kind: Kind| kind.cards() + usize::from(regions == 1 && kind >= Kind::Reboot);
        let all = Kind::value_variants().iter().flat_map(|kind| std::iter::repeat_n(*kind, cards(*kind)));
        // One region has a plain Redis, unless the named faults need another.
        let usual = all.filter(|kind| regions > 1 || !kind.needs_other_regions() && !kind.needs_sentinel());
        let kinds = if only.is_empty() { usual.collect() } else { only.to_vec() };
        let kinds = kinds.into_iter().map(|kind| (kind, None)).collect();
        Self { rng: SimRng::new(seed), kinds, deck: Vec::new(), regions, dealt: 0 }
    }

    /// With every pair of these kinds, in both orders.
    pub fn of_pairs(seed: u64, kinds: &[Kind], regions: usize) -> Self {
        let pairs = kinds.iter().flat_map(|first| kinds.iter().map(|second| (*first, Some(*second))));
        Self { kinds: pairs.collect(), ..Self::new(seed, kinds, regions) }
    }

    /// A line for each round that can begin within this time. A real run waits between them, and has fewer.
    pub fn text(self, duration: Duration, regions: &[RegionName]) -> String {
        let (mut out, mut start) = (String::new(), Duration::ZERO);
        for round in self {
            if start >= duration {
                break;
            }
            let place = round.target.map_or(String::new(), |region| format!(" in {}", regions[region]));
            let lasts = round.timeline().first().and_then(|event| event.lasts);
            let lasts = lasts.map_or(String::new(), |lasts| format!(" for {lasts:?}"));
            let lasts = round.pair.map_or(lasts, |pair| format!(", {:?} apart", pair.gap));
            let _ = writeln!(out, "round {}: {}{place}{lasts}", round.number, round.name());
            start += round.length() + AGREE_WITHIN.to_duration();
        }
        out
    }
}

impl Iterator for Schedule {
    type Item = Round;

    fn next(&mut self) -> Option<Round> {
        if self.deck.is_empty() {
            self.deck.clone_from(&self.kinds);
            self.rng.shuffle(&mut self.deck);
        }
        let (kind, second) = self.deck.pop()?;
        let pair = second.map(|second| Pair::draw([kind, second], self.regions, &self.rng));
        let is_brief = matches!(kind, Kind::None | Kind::Deploy | Kind::PlannedFailover | Kind::Flush)
            || kind >= Kind::RedisLost && kind != Kind::MasterAway;
        let lasts = if is_brief { LASTS.0 } else { self.rng.int(LASTS.0, LASTS.1) };
        let targets = pair.map_or_else(|| kind.targets(self.regions), |pair| vec![pair.region]);
        self.dealt += 1;
        Some(Round {
            number: self.dealt,
            kind,
            seed: self.rng.int(0, i64::MAX).unsigned_abs(),
            pair,
            lasts: Duration::from_secs(lasts.unsigned_abs()),
            target: (!targets.is_empty()).then(|| self.rng.pick(&targets)),
            regions: self.regions,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::scenario::{Fault, Role};
    use std::collections::BTreeSet;

    fn rounds(seed: u64, count: usize) -> Vec<Round> {
        Schedule::new(seed, &[], 3).take(count).collect()
    }

    #[test]
    #[ignore = "long"]
    fn a_seed_repeats_its_schedule_and_one_deck_has_every_kind() {
        assert_eq!(rounds(7, 100), rounds(7, 100));
        assert_ne!(rounds(7, 100), rounds(8, 100));
        let deck = Kind::value_variants().iter().map(|kind| kind.cards()).sum();
        let kinds = BTreeSet::from_iter(rounds(7, deck).iter().map(|round| round.kind));
        assert!(Kind::value_variants().iter().all(|kind| kinds.contains(kind) == (*kind < Kind::RedisLost)));
    }

    #[test]
    fn every_fault_heals_in_time_and_none_restarts_the_spared_region() {
        for round in rounds(1, 500) {
            assert!(round.length() >= ROUND_MIN);
            for Event { at, lasts, fault } in round.timeline() {
                assert!(lasts.is_some() || fault.ends_by_itself(), "{fault:?}");
                assert!(at + lasts.unwrap_or_default() + CALM <= round.length(), "{fault:?}");
                if let Fault::Kill(who)
                | Fault::Restart { who, .. }
                | Fault::Flush(who)
                | Fault::RedisKill(who, _) = fault
                {
                    assert!(who.0.iter().all(|role| matches!(role, Role::Region(at) if *at != SPARED)));
                }
            }
        }
    }
}
