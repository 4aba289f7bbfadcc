//! The kinds of fault that `soak` and `ready` know by name.

use super::scenario::{
    Drill, Event, Fault, LinkSpeed, Links, Maintenance, PartitionKind, Persistence, RestartWith, Role,
    STARVED, Selector, Stop, Topology,
};
use anyhow::ensure;
use clap::ValueEnum;
use std::time::Duration;

/// How long Redis is away in a restart.
const RESTART: Duration = Duration::from_secs(2);
const SECOND: Duration = Duration::from_secs(1);
const FLAP: Duration = Duration::from_secs(3);
const SLOW: LinkSpeed = LinkSpeed {
    rtt: Some(Duration::from_millis(600)),
    jitter: Some(Duration::from_millis(200)),
    bandwidth: None,
};

/// In a soak, those up to `redis-frozen` come twice as often as the others. Those from `redis-lost` on come
/// only if they are named, except that one region gets those from `reboot` on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Kind {
    /// Nothing fails
    None,
    /// A rolling restart
    #[value(alias = "daemon-restart")]
    Deploy,
    /// `kill -9` of a daemon
    #[value(alias = "daemon-killed")]
    MemberKilled,
    /// A Redis is killed, and comes back with its append-only file
    RedisRestart,
    /// `SENTINEL FAILOVER` while the primary is well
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
    /// A region is cut off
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
    #[value(alias = "killed-in-outage")]
    OutageAndKill,
    /// A Redis is killed, and comes back empty after 2 s
    #[value(alias = "redis-crash")]
    RedisLost,
    /// A Redis is stopped in order, and comes back with its data after 2 s
    RedisUpgrade,
    /// `FAILOVER` to a replica of Redis
    Switchover,
    /// The primary is killed, and its replica is a second behind
    LaggingFailover,
    /// `CLUSTER FAILOVER` of one of three masters
    ClusterFailover,
    /// 700 slots of a Redis Cluster move to another master
    Reshard,
    /// One of three masters is stopped in order, and comes back with its data
    MasterAway,
    /// A daemon's replica is restarted in order
    ReplicaDeploy,
    /// A Redis is killed, and comes back with a dump that is some seconds old
    RedisRollback,
    /// All daemons stop in order, and a snapshot of 2 s earlier is restored
    Restore,
    /// The same after `kill -9`
    RestoreAfterKill,
    /// A region's daemons stop in order, then its Redis, and all start again
    Reboot,
    /// The same with `kill -9`
    AllCrash,
    /// A member starts with an empty folder, which it must refuse
    EmptyFolder,
    /// A member starts with an old copy of its folder, which it must refuse
    OldFolder,
    /// Another installation starts on a region's Redis, which it must refuse
    SecondInstallation,
}

/// When a fault begins, and how long it lasts unless it is brief.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    pub lead: Duration,
    pub lasts: Duration,
}

impl Kind {
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// Its line in `--help`.
    pub fn about(self) -> String {
        self.to_possible_value()
            .and_then(|value| value.get_help().map(ToString::to_string))
            .unwrap_or_default()
    }

    pub fn needs_other_regions(self) -> bool {
        use Kind::{CutAndFlush, FlappingLink, LeaderCutOff, NoMajority, OneWayCut, RegionCutOff, SlowLink};
        matches!(
            self,
            SlowLink | FlappingLink | RegionCutOff | LeaderCutOff | OneWayCut | NoMajority | CutAndFlush
        )
    }

    pub fn check_regions(self, regions: usize) -> anyhow::Result<()> {
        ensure!(regions > 1 || !self.needs_other_regions(), "--fault {} needs several regions", self.name());
        Ok(())
    }

    pub fn needs_sentinel(self) -> bool {
        matches!(self, Self::PlannedFailover | Self::PrimaryKilled)
    }

    pub fn needs_cluster(self) -> bool {
        matches!(self, Self::ClusterFailover | Self::Reshard | Self::MasterAway)
    }

    /// The texts of the errors that a daemon may log.
    pub fn errors(self) -> Vec<String> {
        Vec::from_iter(matches!(self, Self::EmptyFolder | Self::OldFolder).then(|| "data_dir".into()))
    }

    /// Gives a region the Redis that this fault needs.
    pub fn equip(self, topology: &mut Topology, region: usize) {
        match self {
            _ if self.needs_sentinel() => topology.sentinel = vec![region],
            _ if self.needs_cluster() => topology.cluster = vec![region],
            Self::Switchover | Self::LaggingFailover => topology.redis.replica = true,
            Self::RedisRestart => topology.redis.persistence = Persistence::Aof,
            Self::RedisRollback => topology.redis.persistence = Persistence::None,
            Self::ReplicaDeploy => topology.replicas.push(region),
            _ => {}
        }
    }

    /// It hits the `target`, or else a follower. A deploy restarts the `deployed` regions. The main event
    /// comes first.
    pub fn timeline(
        self,
        target: Option<usize>,
        deployed: impl Iterator<Item = usize>,
        Timing { lead, lasts }: Timing,
    ) -> Vec<Event> {
        let one = |role| Selector(vec![role]);
        let (hit, leader) = (one(target.map_or(Role::Follower, Role::Region)), one(Role::Leader));
        let around = Links { from: hit.clone(), to: one(Role::Others), both_ways: true };
        let silently = PartitionKind::Blackhole;
        let drill = |drill| Fault::Drill(hit.clone(), drill);
        let fault = match self {
            Self::None => return Vec::new(),
            Self::Deploy => {
                let who = Selector(deployed.map(Role::Region).collect());
                Fault::Restart { who, pause: SECOND }
            }
            Self::MemberKilled => Fault::Kill(hit.clone()),
            Self::RedisRestart | Self::PrimaryKilled => Fault::RedisKill(hit.clone(), RestartWith::Kept),
            Self::PlannedFailover => Fault::Maintenance(hit.clone(), Maintenance::SentinelFailover),
            Self::Switchover => Fault::Maintenance(hit.clone(), Maintenance::Switchover),
            Self::LaggingFailover => Fault::Maintenance(hit.clone(), Maintenance::LaggingFailover),
            Self::ClusterFailover => Fault::Maintenance(hit.clone(), Maintenance::ClusterFailover),
            Self::Reshard => Fault::Maintenance(hit.clone(), Maintenance::Reshard),
            Self::RedisUpgrade | Self::MasterAway => Fault::RedisRestart(hit.clone()),
            Self::RedisLost => Fault::RedisKill(hit.clone(), RestartWith::Empty),
            Self::SlowLeader => Fault::Starve { who: leader, stopped: STARVED.0, running: STARVED.1 },
            Self::SlowLink => Fault::Slow(around, SLOW),
            Self::FlappingLink => Fault::Flap { links: around, how: silently, down: FLAP, up: FLAP },
            Self::RedisFrozen | Self::OutageAndDeploy | Self::OutageAndKill => Fault::RedisPause(hit.clone()),
            Self::LeaderFrozen => Fault::Pause(leader),
            Self::RegionCutOff | Self::CutAndFlush => Fault::Cut(around, silently),
            Self::LeaderCutOff => Fault::Cut(Links { from: leader, ..around }, PartitionKind::Reset),
            Self::OneWayCut => Fault::Cut(Links { both_ways: false, ..around }, silently),
            Self::NoMajority => {
                Fault::Cut(Links { from: one(Role::All), to: one(Role::All), ..around }, silently)
            }
            Self::Flush => Fault::Flush(hit.clone()),
            Self::RedisRollback => Fault::Maintenance(hit.clone(), Maintenance::Rollback),
            Self::ReplicaDeploy => drill(Drill::ReplicaRestart),
            Self::Restore => drill(Drill::Restore(Stop::InOrder)),
            Self::RestoreAfterKill => drill(Drill::Restore(Stop::Killed)),
            Self::Reboot => drill(Drill::Reboot(Stop::InOrder)),
            Self::AllCrash => drill(Drill::Reboot(Stop::Killed)),
            Self::EmptyFolder => drill(Drill::EmptyDataDir),
            Self::OldFolder => drill(Drill::OldDataDir),
            Self::SecondInstallation => drill(Drill::SecondInstallation),
        };
        let midway = lead + lasts / 2;
        let other = match self {
            Self::CutAndFlush => Some((midway, Fault::Flush(hit))),
            Self::OutageAndDeploy => Some((midway, Fault::Restart { who: hit, pause: Duration::ZERO })),
            Self::OutageAndKill => Some((midway, Fault::Kill(hit))),
            Self::RedisRollback => Some((lead / 2, Fault::RedisSave(hit))),
            _ => None,
        };
        let lasts = if matches!(self, Self::RedisLost | Self::RedisUpgrade) { RESTART } else { lasts };
        let event =
            |at, lasts, fault: Fault| Event { at, lasts: (!fault.ends_by_itself()).then_some(lasts), fault };
        let other = other.map(|(at, fault)| event(at, SECOND, fault));
        std::iter::once(event(lead, lasts, fault)).chain(other).collect()
    }
}
