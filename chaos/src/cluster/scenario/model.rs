//! The parts of a scenario.

use super::fault::Fault;
use crate::workload::Load;
use quorate_quota::policy::{Policy, RegionName};
use std::num::NonZeroU64;
use std::time::Duration;

#[derive(Clone, Debug)]
pub struct Scenario {
    /// The file name without its extension.
    pub name: String,
    pub title: String,
    /// A sentence or two for the report.
    pub about: String,
    pub length: Duration,
    pub topology: Topology,
    /// The initial policies.
    pub policies: Vec<Policy>,
    /// As the admin API takes them.
    pub customers: Vec<serde_json::Value>,
    pub loads: Vec<Load>,
    /// In file order, not necessarily by time.
    pub timeline: Vec<Event>,
    pub expect: Expect,
}

impl Scenario {
    /// A cluster without customers, load or faults.
    #[must_use]
    pub fn idle(topology: Topology, policies: Vec<Policy>) -> Self {
        let (name, title, about, length, customers, loads, timeline, expect) = Default::default();
        Self { name, title, about, length, topology, policies, customers, loads, timeline, expect }
    }
}

#[derive(Clone, Debug)]
pub struct Topology {
    /// The founders sorted by name, then the regions that may join later.
    pub regions: Vec<RegionName>,
    /// How many of `regions` found the cluster.
    pub founders: usize,
    /// The round-trip time of each pair of regions.
    pub rtt: Vec<Vec<Duration>>,
    /// The largest random addition to each delay.
    pub jitter: Duration,
    /// Bytes per second, for each direction of each link between regions.
    pub bandwidth: Option<NonZeroU64>,
    pub redis: RedisSetup,
    /// The founders that only vote, as indices into `regions`.
    pub witnesses: Vec<usize>,
    /// The founders whose Redis has a replica and Sentinels.
    pub sentinel: Vec<usize>,
}

impl Topology {
    /// The founders that share the limits.
    #[must_use]
    pub fn serving_regions(&self) -> Vec<RegionName> {
        let serving = (0..self.founders).filter(|region| !self.witnesses.contains(region));
        serving.map(|region| self.regions[region].clone()).collect()
    }

    /// With the jitter of both directions.
    #[must_use]
    pub fn longest_rtt(&self) -> Duration {
        self.rtt.iter().flatten().max().copied().unwrap_or_default() + 2 * self.jitter
    }
}

/// The setup of every region's Redis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RedisSetup {
    pub persistence: Persistence,
    /// Whether there is a replica to fail over to.
    pub replica: bool,
    /// The daemon's `store.redis.timeout`.
    pub timeout: Duration,
    /// The round-trip time between a daemon and its Redis.
    pub rtt: Duration,
}

/// What a Redis keeps on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Persistence {
    /// Nothing: a restart loses all data.
    None,
    /// A snapshot every second or two while data changes.
    Rdb,
    /// An append-only file, synced every second.
    Aof,
}

/// One entry of the timeline.
#[derive(Clone, Debug)]
pub struct Event {
    pub at: Duration,
    /// `None` if the fault ends by itself or lasts until the run ends.
    pub lasts: Option<Duration>,
    pub fault: Fault,
}

#[derive(Clone, Debug, Default)]
pub struct Expect {
    /// Invariants that must apply and hold. The others must hold only where they apply.
    pub must: Vec<String>,
    /// Invariants that this scenario waives, each with the reason.
    pub not: Vec<(String, String)>,
    /// How soon after the last fault demand must be served again.
    pub recovery: Option<Duration>,
    /// Daemons may log ERROR lines that contain one of these texts.
    pub errors: Vec<String>,
}
