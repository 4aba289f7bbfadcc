//! The faults that a timeline can inject.

use super::model::Event;
use quorate_quota::policy::Policy;
use std::num::NonZeroU64;
use std::time::Duration;

/// How long a starved daemon is stopped and how long it runs, by default.
pub const STARVED: (Duration, Duration) = (Duration::from_millis(700), Duration::from_millis(20));

/// A fault. It lasts as long as its event, unless it [ends by itself](Self::ends_by_itself).
#[derive(Clone, Debug)]
pub enum Fault {
    /// Partitions regions.
    Cut(Links, PartitionKind),
    /// Repeatedly partitions regions for `down` and heals them for `up`.
    Flap { links: Links, how: PartitionKind, down: Duration, up: Duration },
    /// Slows links between regions.
    Slow(Links, LinkSpeed),
    /// Partitions daemons from their Redis.
    RedisCut(Selector, PartitionKind),
    /// Slows the links from daemons to their Redis.
    RedisSlow(Selector, LinkSpeed),
    /// Kills daemons with SIGKILL, and restarts them at the end.
    Kill(Selector),
    /// Pauses daemons with SIGSTOP, and resumes them at the end.
    Pause(Selector),
    /// Repeatedly pauses daemons for `stopped` and resumes them for `running`, like a host without CPU.
    Starve { who: Selector, stopped: Duration, running: Duration },
    /// Pauses Redis servers, and resumes them at the end.
    RedisPause(Selector),
    /// A rolling restart with SIGTERM. Waits until each daemon is ready, and then for `pause`.
    Restart { who: Selector, pause: Duration },
    /// Sends FLUSHALL.
    Flush(Selector),
    /// Kills Redis servers, and restarts them at the end.
    RedisKill(Selector, RestartWith),
    /// Saves a snapshot for [`RestartWith::Saved`].
    RedisSave(Selector),
    /// Stops replication for the rest of the run, so that the replica goes stale.
    RedisDetach(Selector),
    /// Kills Redis servers and promotes their replicas.
    RedisFailover(Selector),
    /// Stops Redis servers in order, and starts them with their data at the end.
    RedisRestart(Selector),
    /// A failover that the daemons outlive, or a reshard. Ends when it is done.
    Maintenance(Selector, Maintenance),
    /// Steps wall clocks, and steps them back if the event has an end.
    ClockStep { who: Selector, by_ms: i64, of: Clocks },
    /// Fills the disk under `data_dir`, and frees it at the end.
    DiskFull(Selector),
    /// Replaces all policies through one region's admin listener. Ends when the change has settled.
    Apply { through: Selector, policies: Vec<Policy> },
    /// Starts regions of `topology.later` and adds them. Ends when the change has settled.
    RegionAdd(Selector),
    /// Removes regions. Ends when the change has settled and their daemons have stopped.
    RegionRemove(Selector),
    /// Runs a drill on one region after another. Ends when they are ready again.
    Drill(Selector, Drill),
    /// Begins a change of members and kills the leader. Ends when the region is out of the cluster.
    Abandoned(Selector, MemberChange),
    /// One event after another. The time of each counts from the end of the one before it.
    Series(Vec<Event>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Maintenance {
    /// `FAILOVER`, after which the daemon's address leads to the new primary.
    Switchover,
    /// The same to a replica that is a second behind, because the primary is killed.
    LaggingFailover,
    /// The replica stays so much further behind, until that failover. In a Redis Cluster it stalls instead.
    Lag(Duration),
    /// Redis is killed, and starts at once from the snapshot that was saved earlier.
    Rollback,
    /// `SENTINEL FAILOVER`, until all Sentinels agree.
    SentinelFailover,
    /// `CLUSTER FAILOVER` of the first master.
    ClusterFailover,
    /// Slots move from the first master to the second, and the next time back.
    Reshard,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberChange {
    Add,
    Remove,
}

/// Several steps of an operator: a routine, or a way to get stuck and its remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Drill {
    /// The daemon restarts on a read-only disk, which later becomes writable.
    ReadOnlyDisk,
    /// The daemon restarts with an old copy of its `data_dir`, and then with the current one.
    OldDataDir,
    /// The leader dies while it takes a follower's vote.
    InterruptedDemotion,
    /// The daemon restarts with an empty `data_dir`, and then with its own.
    EmptyDataDir,
    /// A daemon of another installation starts on the region's Redis.
    SecondInstallation,
    /// The daemon's replica restarts in order.
    ReplicaRestart,
    /// The daemons stop, then Redis, and all start again.
    Reboot(Stop),
    /// A snapshot is saved, the daemons of all regions stop, and it is restored.
    Restore(Stop),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    InOrder,
    Killed,
}

impl Fault {
    /// The fault's key in a scenario file.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Cut(..) => "cut",
            Self::Flap { .. } => "flap",
            Self::Slow(..) => "slow",
            Self::RedisCut(..) => "redis_cut",
            Self::RedisSlow(..) => "redis_slow",
            Self::Kill(_) => "kill",
            Self::Pause(_) => "pause",
            Self::Starve { .. } => "starve",
            Self::RedisRestart(_) => "redis_restart",
            Self::Maintenance(_, Maintenance::Switchover) => "redis_switchover",
            Self::Maintenance(_, Maintenance::LaggingFailover) => "lagging_failover",
            Self::Maintenance(_, Maintenance::SentinelFailover) => "sentinel_failover",
            Self::Maintenance(_, Maintenance::ClusterFailover) => "cluster_failover",
            Self::Maintenance(_, Maintenance::Reshard) => "reshard",
            Self::Maintenance(_, Maintenance::Lag(_)) => "redis_lag",
            Self::Maintenance(_, Maintenance::Rollback) => "redis_rollback",
            Self::RedisPause(_) => "redis_pause",
            Self::Restart { .. } => "restart",
            Self::Flush(_) => "flush",
            Self::RedisKill(..) => "redis_kill",
            Self::RedisSave(_) => "redis_save",
            Self::RedisDetach(_) => "redis_detach",
            Self::RedisFailover(_) => "redis_failover",
            Self::ClockStep { .. } => "clock_step",
            Self::DiskFull(_) => "disk_full",
            Self::Apply { .. } => "apply",
            Self::RegionAdd(_) => "region_add",
            Self::RegionRemove(_) => "region_remove",
            Self::Drill(_, Drill::ReadOnlyDisk) => "read_only_disk",
            Self::Drill(_, Drill::OldDataDir) => "old_data_dir",
            Self::Drill(_, Drill::InterruptedDemotion) => "interrupted_demotion",
            Self::Drill(_, Drill::EmptyDataDir) => "empty_data_dir",
            Self::Drill(_, Drill::SecondInstallation) => "second_installation",
            Self::Drill(_, Drill::ReplicaRestart) => "replica_restart",
            Self::Drill(_, Drill::Reboot(_)) => "reboot",
            Self::Drill(_, Drill::Restore(_)) => "restore",
            Self::Series(_) => "series",
            Self::Abandoned(_, MemberChange::Add) => "abandoned_addition",
            Self::Abandoned(_, MemberChange::Remove) => "abandoned_removal",
        }
    }

    /// The regions whose Redis it concerns, if it is a fault of Redis alone.
    #[must_use]
    pub fn of_redis(&self) -> Option<&Selector> {
        match self {
            Self::RedisCut(who, _)
            | Self::RedisSlow(who, _)
            | Self::RedisKill(who, _)
            | Self::RedisPause(who)
            | Self::Flush(who)
            | Self::RedisSave(who)
            | Self::RedisDetach(who)
            | Self::RedisFailover(who)
            | Self::RedisRestart(who)
            | Self::Maintenance(who, _) => Some(who),
            _ => None,
        }
    }

    /// Whether it changes the limits or their shares, which an application's ledger does not follow.
    #[must_use]
    pub fn reconfigures(&self) -> bool {
        matches!(self, Self::Apply { .. } | Self::RegionAdd(_) | Self::RegionRemove(_) | Self::Abandoned(..))
    }

    /// Whether it is routine, and so must cost no more than the time for which a process is away.
    #[must_use]
    pub fn is_routine(&self) -> bool {
        use Drill::{Reboot, ReplicaRestart, Restore};
        matches!(
            self,
            Self::Restart { .. }
                | Self::RedisRestart(_)
                | Self::RedisSave(_)
                | Self::Maintenance(..)
                | Self::Drill(_, ReplicaRestart | Reboot(Stop::InOrder) | Restore(Stop::InOrder))
        )
    }

    /// Whether the fault is over once it has been injected.
    #[must_use]
    pub fn ends_by_itself(&self) -> bool {
        matches!(
            self,
            Self::Restart { .. }
                | Self::Flush(_)
                | Self::RedisSave(_)
                | Self::RedisDetach(_)
                | Self::RedisFailover(_)
                | Self::Maintenance(..)
                | Self::ClockStep { .. }
                | Self::Apply { .. }
                | Self::RegionAdd(_)
                | Self::RegionRemove(_)
                | Self::Drill(..)
                | Self::Abandoned(..)
                | Self::Series(_)
        )
    }
}

/// The links from one set of regions to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Links {
    pub from: Selector,
    pub to: Selector,
    pub both_ways: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionKind {
    /// Traffic is dropped silently.
    Blackhole,
    /// Connections are reset and refused.
    Reset,
}

/// The speed of a link. A field that is `None` is not slowed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkSpeed {
    pub rtt: Option<Duration>,
    /// The largest random addition to each delay.
    pub jitter: Option<Duration>,
    /// Bytes per second.
    pub bandwidth: Option<NonZeroU64>,
}

/// The data that a killed Redis restarts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartWith {
    Empty,
    /// Whatever its persistence kept.
    Kept,
    /// The snapshot saved earlier in the timeline.
    Saved,
}

/// Which of a region's wall clocks step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clocks {
    Daemon,
    Redis,
    Both,
}

impl Clocks {
    #[must_use]
    pub fn daemon(self) -> bool {
        self != Self::Redis
    }

    #[must_use]
    pub fn redis(self) -> bool {
        self != Self::Daemon
    }
}

/// Selects regions by name, or by their role when the fault begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selector(pub Vec<Role>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// An index into the topology's regions.
    Region(usize),
    Leader,
    /// One follower, chosen by the seed.
    Follower,
    /// Every member.
    All,
    /// Every member that the fault does not already name.
    Others,
}
