//! One interface to the two Raft implementations that a run can use.

use super::openraft::checker::RaftCounts;
use super::openraft::cluster::OpenraftCluster;
use super::raft::cluster::SmallRaft;
use super::raft::log::SimLog;
use quorate_pool::{Applied, Op, Stamp};
use quorate_quota::amount::Micros;
use quorate_raft::{AppliedAt, ChangeFeed, LocalPool, Log, ProposeError, Raft, SharedPool};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A Raft implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogKind {
    /// The simulation's small, fast Raft.
    Small,
    /// The daemon's openraft, with its batching, forwarding, snapshots and wire format. About five times
    /// slower.
    Openraft,
}

impl std::str::FromStr for LogKind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name {
            "small" => Ok(Self::Small),
            "openraft" => Ok(Self::Openraft),
            _ => Err(format!("there is no log `{name}`; there are small, openraft")),
        }
    }
}

/// The Raft nodes of all regions. Cheap to clone.
#[derive(Clone, Debug)]
pub enum Consensus {
    Small(Arc<SmallRaft>),
    Openraft(Arc<OpenraftCluster>),
}

impl Consensus {
    /// Starts a region's node under the id `node`. Calls `ready` with its log, unless the daemon crashes
    /// first.
    pub fn start(&self, region: usize, node: u64, ready: impl FnOnce(AnyLog) + Send + 'static) {
        match self {
            Self::Small(cluster) => {
                cluster.start(region);
                ready(AnyLog::Small(SimLog::new(Arc::clone(cluster), region, node)));
            }
            Self::Openraft(cluster) => {
                let cluster = Arc::clone(cluster);
                tokio::spawn(async move {
                    match cluster.start(region).await {
                        Ok(Some(raft)) => ready(AnyLog::Openraft(raft)),
                        Ok(None) => (),
                        Err(error) => cluster.report(format!("r{region} does not start: {error:#}")),
                    }
                });
            }
        }
    }

    /// Stops a region's node. Call `Machine::crash` first.
    pub fn crash(&self, region: usize, graceful: bool) {
        match self {
            Self::Small(cluster) => cluster.crash(region),
            Self::Openraft(cluster) => cluster.crash(region, !graceful && cluster.power_fails()),
        }
    }

    /// A region's handle to the log under the id `node`; `None` if its openraft node is down.
    #[must_use]
    pub fn log(&self, region: usize, node: u64) -> Option<AnyLog> {
        match self {
            Self::Small(cluster) => Some(AnyLog::Small(SimLog::new(Arc::clone(cluster), region, node))),
            Self::Openraft(cluster) => cluster.raft(region).map(AnyLog::Openraft),
        }
    }

    /// Proposes through a region's node, as long as that runs. The proposal may fail: the checkers follow the
    /// committed log.
    pub fn propose_in_background(&self, region: usize, ops: Vec<Op>) {
        let Some(log) = self.log(region, 0) else { return };
        let proposal = async move { drop(log.propose(ops, Instant::now() + Duration::from_secs(3)).await) };
        match self {
            // Its log moves to the machine by itself.
            Self::Small(_) => drop(tokio::spawn(proposal)),
            Self::Openraft(cluster) => drop(tokio::spawn(cluster.machine(region).run(proposal))),
        }
    }

    /// With openraft, joining and leaving need a whole daemon, which the simulation does not run.
    #[must_use]
    pub fn supports_member_changes(&self) -> bool {
        matches!(self, Self::Small(_))
    }

    /// Wipes the disk of a region, which must not be a voter.
    pub fn lose_disk(&self, region: usize) {
        if let Self::Small(cluster) = self {
            cluster.lose_disk(region);
        }
    }

    /// The committed voters; `None` where members cannot change.
    #[must_use]
    pub fn voters(&self) -> Option<Vec<usize>> {
        match self {
            Self::Small(cluster) => Some(cluster.voters()),
            Self::Openraft(_) => None,
        }
    }

    /// Tries to change the voters, which must differ by exactly one region.
    pub fn set_voters(&self, voters: Vec<usize>) {
        if let Self::Small(cluster) = self {
            cluster.set_voters(voters);
        }
    }

    /// See [`SmallRaft::stall`]. On openraft nothing happens.
    pub async fn stall(&self, region: usize, silent: Micros, later: Micros) {
        if let Self::Small(cluster) = self {
            cluster.stall(region, silent, later).await;
        }
    }

    /// Makes the region campaign at once. With openraft, the leader transfers leadership to it.
    pub fn force_election(&self, region: usize) {
        match self {
            Self::Small(cluster) => cluster.force_election(region),
            Self::Openraft(cluster) => cluster.hand_over_to(region),
        }
    }

    /// The stamp that the leader would give an entry now, if known.
    #[must_use]
    pub fn stamp(&self) -> Option<Stamp> {
        match self {
            Self::Small(cluster) => cluster.stamp_now(),
            Self::Openraft(_) => None,
        }
    }

    #[must_use]
    pub fn counts(&self) -> Option<RaftCounts> {
        match self {
            Self::Small(_) => None,
            Self::Openraft(cluster) => Some(cluster.counts()),
        }
    }

    /// Dumps the nodes' states, for failure messages.
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            Self::Small(cluster) => cluster.describe(),
            Self::Openraft(cluster) => cluster.describe(),
        }
    }

    /// The first failed check of the log itself.
    #[must_use]
    pub fn violation(&self) -> Option<String> {
        match self {
            Self::Small(cluster) => cluster.violation(),
            Self::Openraft(cluster) => cluster.violation(),
        }
    }
}

/// A daemon's handle to either log.
#[derive(Clone, Debug)]
pub enum AnyLog {
    Small(SimLog),
    Openraft(Raft),
}

impl AnyLog {
    #[must_use]
    pub fn local_pool(&self) -> Arc<LocalPool> {
        match self {
            Self::Small(log) => log.local_pool(),
            Self::Openraft(log) => log.local_pool(),
        }
    }
}

impl Log for AnyLog {
    async fn propose(&self, ops: Vec<Op>, deadline: Instant) -> Result<Applied, ProposeError> {
        match self {
            Self::Small(log) => log.propose(ops, deadline).await,
            Self::Openraft(log) => log.propose(ops, deadline).await,
        }
    }

    fn pool(&self) -> SharedPool {
        match self {
            Self::Small(log) => log.pool(),
            Self::Openraft(log) => log.pool(),
        }
    }

    fn changes(&self) -> ChangeFeed {
        match self {
            Self::Small(log) => log.changes(),
            Self::Openraft(log) => log.changes(),
        }
    }

    fn applied_at(&self) -> AppliedAt {
        match self {
            Self::Small(log) => log.applied_at(),
            Self::Openraft(log) => log.applied_at(),
        }
    }

    fn node_id(&self) -> Option<u64> {
        match self {
            Self::Small(log) => log.node_id(),
            Self::Openraft(log) => Log::node_id(log),
        }
    }

    fn acknowledged_version(&self) -> u64 {
        match self {
            Self::Small(log) => log.acknowledged_version(),
            Self::Openraft(log) => log.acknowledged_version(),
        }
    }

    async fn acknowledge(&self, version: u64) -> std::io::Result<()> {
        match self {
            Self::Small(log) => log.acknowledge(version).await,
            Self::Openraft(log) => log.acknowledge(version).await,
        }
    }

    fn all_members_support(&self, level: u32) -> bool {
        match self {
            Self::Small(log) => log.all_members_support(level),
            Self::Openraft(log) => log.all_members_support(level),
        }
    }

    fn term(&self) -> u64 {
        match self {
            Self::Small(log) => log.term(),
            Self::Openraft(log) => log.term(),
        }
    }

    fn is_new_leader_without_entry(&self) -> bool {
        match self {
            Self::Small(log) => log.is_new_leader_without_entry(),
            Self::Openraft(log) => log.is_new_leader_without_entry(),
        }
    }

    fn is_leader(&self) -> bool {
        match self {
            Self::Small(log) => log.is_leader(),
            Self::Openraft(log) => log.is_leader(),
        }
    }
}
