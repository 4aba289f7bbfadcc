//! Draws the faults of a soak from its seed.
//!
//! Faults are dealt from a shuffled deck, so every kind comes within about 40 minutes.

use crate::cluster::scenario::{
    Event, Fault, LinkSpeed, Links, PartitionKind, RestartWith, Role, STARVED, Selector,
};
use clap::ValueEnum;
use quorate_checks::judge::AGREE_WITHIN;
use quorate_checks::rng::SimRng;
use quorate_quota::policy::RegionName;
use std::fmt::Write as _;
use std::time::Duration;

/// The region whose processes are never restarted, and whose Redis keeps its data.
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
const SECOND: Duration = Duration::from_secs(1);
const FLAP: Duration = Duration::from_secs(3);
const SLOW: LinkSpeed = LinkSpeed {
    rtt: Some(Duration::from_millis(600)),
    jitter: Some(Duration::from_millis(200)),
    bandwidth: None,
};

/// Those up to `redis-frozen` are routine, and come twice as often as the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Kind {
    /// Nothing fails
    None,
    /// A rolling restart
    Deploy,
    /// `kill -9` of a daemon
    MemberKilled,
    /// A Redis is killed, and comes back with its append-only file
    RedisRestart,
    /// `SENTINEL FAILOVER`
    PlannedFailover,
    /// The leader is stopped for 0.7 s and runs for 20 ms, again and again
    SlowLeader,
    /// A region's round trips take 0.6 to 1 s
    SlowLink,
    /// A region is cut off for 3 s in every 6
    FlappingLink,
    /// A Redis is stopped, and resumes
    RedisFrozen,
    /// The leader is stopped, and resumes
    LeaderFrozen,
    /// A follower is cut off
    RegionCutOff,
    /// The leader's connections are reset and refused
    LeaderCutOff,
    /// The others do not hear a follower
    OneWayCut,
    /// Every region is cut off from every other
    NoMajority,
    /// `FLUSHALL`
    Flush,
    /// The primary dies under Sentinel
    PrimaryKilled,
    /// A region's Redis is flushed while it is cut off
    CutAndFlush,
    /// A daemon is restarted while its Redis is frozen
    OutageAndDeploy,
    /// A daemon is killed and started while its Redis is frozen
    OutageAndKill,
}

impl Kind {
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    fn cards(self) -> usize {
        if self <= Self::RedisFrozen { 2 } else { 1 }
    }

    /// The regions of which it hits one. None if it goes by roles, or hits all that it may.
    fn targets(self, regions: usize) -> Vec<usize> {
        let spared: &[usize] = match self {
            Self::PlannedFailover | Self::PrimaryKilled => return vec![WATCHED],
            Self::SlowLink | Self::FlappingLink => &[],
            Self::MemberKilled | Self::Flush | Self::CutAndFlush => &[SPARED],
            Self::RedisFrozen => &[WATCHED],
            Self::RedisRestart | Self::OutageAndDeploy | Self::OutageAndKill => &[SPARED, WATCHED],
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
    lasts: Duration,
    target: Option<usize>,
    regions: usize,
}

impl Round {
    /// For how long its callers send requests.
    pub fn length(&self) -> Duration {
        let loses_data = matches!(
            self.kind,
            Kind::RedisRestart
                | Kind::PlannedFailover
                | Kind::Flush
                | Kind::PrimaryKilled
                | Kind::CutAndFlush
        );
        LEAD + self.lasts + if loses_data { CALM_AFTER_LOSS } else { CALM }
    }

    pub fn timeline(&self) -> Vec<Event> {
        let one = |role| Selector(vec![role]);
        let (hit, leader) = (one(self.target.map_or(Role::Follower, Role::Region)), one(Role::Leader));
        let around = Links { from: hit.clone(), to: one(Role::Others), both_ways: true };
        let silently = PartitionKind::Blackhole;
        let fault = match self.kind {
            Kind::None => return Vec::new(),
            Kind::Deploy => {
                let who = Selector((0..self.regions).filter(|r| *r != SPARED).map(Role::Region).collect());
                Fault::Restart { who, pause: SECOND }
            }
            Kind::MemberKilled => Fault::Kill(hit.clone()),
            Kind::RedisRestart | Kind::PrimaryKilled => Fault::RedisKill(hit.clone(), RestartWith::Kept),
            Kind::PlannedFailover => Fault::SentinelFailover(hit.clone()),
            Kind::SlowLeader => Fault::Starve { who: leader, stopped: STARVED.0, running: STARVED.1 },
            Kind::SlowLink => Fault::Slow(around, SLOW),
            Kind::FlappingLink => Fault::Flap { links: around, how: silently, down: FLAP, up: FLAP },
            Kind::RedisFrozen | Kind::OutageAndDeploy | Kind::OutageAndKill => Fault::RedisPause(hit.clone()),
            Kind::LeaderFrozen => Fault::Pause(leader),
            Kind::RegionCutOff | Kind::CutAndFlush => Fault::Cut(around, silently),
            Kind::LeaderCutOff => Fault::Cut(Links { from: leader, ..around }, PartitionKind::Reset),
            Kind::OneWayCut => Fault::Cut(Links { both_ways: false, ..around }, silently),
            Kind::NoMajority => {
                Fault::Cut(Links { from: one(Role::All), to: one(Role::All), ..around }, silently)
            }
            Kind::Flush => Fault::Flush(hit.clone()),
        };
        let midway = match self.kind {
            Kind::CutAndFlush => Some(Fault::Flush(hit)),
            Kind::OutageAndDeploy => Some(Fault::Restart { who: hit, pause: Duration::ZERO }),
            Kind::OutageAndKill => Some(Fault::Kill(hit)),
            _ => None,
        };
        let event =
            |at, lasts, fault: Fault| Event { at, lasts: (!fault.ends_by_itself()).then_some(lasts), fault };
        let midway = midway.map(|fault| event(LEAD + self.lasts / 2, SECOND, fault));
        std::iter::once(event(LEAD, self.lasts, fault)).chain(midway).collect()
    }
}

/// An endless sequence of rounds.
#[derive(Debug)]
pub struct Schedule {
    rng: SimRng,
    kinds: Vec<Kind>,
    deck: Vec<Kind>,
    regions: usize,
    dealt: usize,
}

impl Schedule {
    /// With all kinds, unless `only` names some.
    pub fn new(seed: u64, only: &[Kind], regions: usize) -> Self {
        let all = Kind::value_variants().iter().flat_map(|kind| std::iter::repeat_n(*kind, kind.cards()));
        let kinds = if only.is_empty() { all.collect() } else { only.to_vec() };
        Self { rng: SimRng::new(seed), kinds, deck: Vec::new(), regions, dealt: 0 }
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
            let _ = writeln!(out, "round {}: {}{place}{lasts}", round.number, round.kind.name());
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
        let kind = self.deck.pop()?;
        let is_brief = matches!(kind, Kind::None | Kind::Deploy | Kind::PlannedFailover | Kind::Flush);
        let lasts = if is_brief { LASTS.0 } else { self.rng.int(LASTS.0, LASTS.1) };
        let targets = kind.targets(self.regions);
        self.dealt += 1;
        Some(Round {
            number: self.dealt,
            kind,
            seed: self.rng.int(0, i64::MAX).unsigned_abs(),
            lasts: Duration::from_secs(lasts.unsigned_abs()),
            target: (!targets.is_empty()).then(|| self.rng.pick(&targets)),
            regions: self.regions,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn rounds(seed: u64, count: usize) -> Vec<Round> {
        Schedule::new(seed, &[], 3).take(count).collect()
    }

    #[test]
    fn a_seed_repeats_its_schedule_and_one_deck_has_every_kind() {
        assert_eq!(rounds(7, 100), rounds(7, 100));
        assert_ne!(rounds(7, 100), rounds(8, 100));
        let deck = Kind::value_variants().iter().map(|kind| kind.cards()).sum();
        let kinds = BTreeSet::from_iter(rounds(7, deck).iter().map(|round| round.kind));
        assert_eq!(kinds.len(), Kind::value_variants().len());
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
