//! The parts of a scenario.

use super::fault::Fault;
use crate::cluster::accounts::charged;
use crate::cluster::application::Business;
use crate::workload::Load;
use anyhow::bail;
use quorate_checks::invariants::PassMarks;
use quorate_quota::policy::{Policy, RegionName};
use std::num::NonZeroU64;
use std::time::Duration;

/// Between the regions of [`Topology::apart`].
pub const RTT: Duration = Duration::from_millis(80);
const JITTER: Duration = Duration::from_millis(4);
/// The daemon's default is too short for a machine that runs all regions at once.
pub const REDIS_TIMEOUT: Duration = Duration::from_millis(500);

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
    /// Set if an application calls, beside the loads.
    pub application: Option<Business>,
    /// In file order, not necessarily by time.
    pub timeline: Vec<Event>,
    pub expect: Expect,
}

impl Scenario {
    /// A cluster without customers, load or faults.
    #[must_use]
    pub fn idle(topology: Topology, policies: Vec<Policy>) -> Self {
        let (name, title, about, length, customers, loads, application, timeline, expect) =
            Default::default();
        Self {
            name,
            title,
            about,
            length,
            topology,
            policies,
            customers,
            loads,
            application,
            timeline,
            expect,
        }
    }

    /// Lets an application call beside the loads.
    ///
    /// # Errors
    /// Its ledger would lack something that the loads or the timeline do.
    pub fn add(&mut self, business: Business) -> anyhow::Result<()> {
        if let Some(event) = self.timeline.iter().find(|event| event.fault.reconfigures()) {
            bail!("an application's ledger does not follow `{}`", event.fault.kind());
        }
        let mut loaded =
            self.loads.iter().flat_map(|load| charged(&self.policies, &load.domain, &load.bucket));
        if let Some(both) = loaded.find(|policy| business.offer.shared().any(|own| own == *policy)) {
            bail!("a load and the application would share the bucket of `{}`", both.name);
        }
        self.application = Some(business);
        Ok(())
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
    /// The founders with a Redis Cluster.
    pub cluster: Vec<usize>,
    /// The founders whose daemon has a replica.
    pub replicas: Vec<usize>,
}

impl Topology {
    /// Regions on different continents, each with one daemon and a plain Redis.
    #[must_use]
    pub fn apart(names: &[RegionName]) -> Self {
        let mut regions = names.to_vec();
        regions.sort();
        Self {
            founders: regions.len(),
            rtt: vec![vec![RTT; regions.len()]; regions.len()],
            jitter: JITTER,
            bandwidth: None,
            redis: RedisSetup {
                persistence: Persistence::None,
                replica: false,
                timeout: REDIS_TIMEOUT,
                rtt: Duration::ZERO,
            },
            witnesses: Vec::new(),
            sentinel: Vec::new(),
            cluster: Vec::new(),
            replicas: Vec::new(),
            regions,
        }
    }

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
    pub pass_marks: PassMarks,
}
