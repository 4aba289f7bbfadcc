//! Runs the daemon's Raft nodes on simulated machines and links.

use super::checker::{LogChecker, OnCommit, RaftCounts};
use crate::lock::lock;
use crate::machine::{Machine, TrueTime, sleep};
use crate::network::SimNetwork;
use crate::rng::SimRng;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use quorate_pool::{Entry, FEATURE_LEVEL, Pool, Stamp};
use quorate_quota::amount::Micros;
use quorate_quota::policy::{Policy, RegionName};
use quorate_raft::sim::{NetworkModel, SimDisk, SimEnvironment, SimHost, SimTransport};
use quorate_raft::{LogLimits, Raft, RaftConfig, RaftRole, RaftStatus};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::Instant;

#[derive(Clone, Copy, Debug)]
pub struct OpenraftConfig {
    /// The longest round trip that the nodes are configured for.
    pub rtt_max: Micros,
    /// The longest disk sync.
    pub sync_max: Micros,
    /// When the log is compacted.
    pub log: LogLimits,
    /// The longest pause between a region's no-op proposals.
    pub propose_every: Micros,
}

/// The openraft nodes of all regions.
pub struct OpenraftCluster {
    rng: SimRng,
    config: OpenraftConfig,
    policies: Vec<Policy>,
    names: Vec<RegionName>,
    wires: Arc<SimTransport>,
    checker: Arc<LogChecker>,
    pub(super) dirs: TempDir,
    pub(super) nodes: Vec<Node>,
}

pub(super) struct Node {
    machine: Arc<Machine>,
    pub(super) disk: SimDisk,
    home: Arc<dyn SimHost>,
    raft: Mutex<Option<Raft>>,
}

impl std::fmt::Debug for OpenraftCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Openrafts").field("names", &self.names).finish_non_exhaustive()
    }
}

impl OpenraftCluster {
    /// Creates a stopped node for each machine. The nodes found the cluster with `policies`.
    ///
    /// # Errors
    /// If the temporary directory cannot be created.
    pub fn new(
        (time, rng): (TrueTime, SimRng),
        net: Arc<SimNetwork>,
        machines: Vec<Arc<Machine>>,
        config: OpenraftConfig,
        policies: Vec<Policy>,
        on_commit: OnCommit,
    ) -> anyhow::Result<Arc<Self>> {
        let names: Vec<RegionName> = (0..machines.len()).map(|i| RegionName::from(format!("r{i}"))).collect();
        let numbers = names.iter().cloned().zip(0..).collect();
        let checker = Arc::new(LogChecker { time, state: Mutex::default(), on_commit });
        let nodes = machines.into_iter().map(|machine| {
            let home = NodeHost {
                machine: Arc::clone(&machine),
                rng: rng.clone(),
                sync_max: config.sync_max,
                checker: Arc::clone(&checker),
            };
            Node { machine, disk: SimDisk::default(), home: Arc::new(home), raft: Mutex::default() }
        });
        Ok(Arc::new(Self {
            nodes: nodes.collect(),
            wires: SimTransport::new(Arc::new(NamedLinks { net, numbers })),
            rng,
            config,
            policies,
            names,
            checker,
            dirs: directory()?,
        }))
    }

    /// Starts a region's node from its disk. If the machine crashes meanwhile, this returns `None` or never
    /// completes.
    ///
    /// # Errors
    /// If the node refuses to start.
    pub async fn start(self: &Arc<Self>, region: usize) -> anyhow::Result<Option<Raft>> {
        let node = &self.nodes[region];
        let incarnation = node.machine.incarnation();
        let place = SimEnvironment {
            host: Arc::clone(&node.home),
            disk: node.disk.clone(),
            transport: Arc::clone(&self.wires),
        };
        let raft_config = RaftConfig {
            region: self.names[region].clone(),
            cluster: "sim".into(),
            regions: self.names.iter().map(|name| (name.clone(), format!("http://{name}.sim"))).collect(),
            data_dir: self.dirs.path().join(&*self.names[region]),
            may_found: true,
            node_id: None,
            tls: None,
            rtt_max: self.config.rtt_max.to_duration(),
            redaction: None,
            witnesses: Vec::new(),
            feature_level: FEATURE_LEVEL,
        };
        let started = Raft::start_simulated(raft_config, self.policies.clone(), self.config.log, place).await;
        if node.machine.incarnation() != incarnation {
            return Ok(None);
        }
        let raft = started?;
        *lock(&node.raft) = Some(raft.clone());
        tokio::spawn(node.machine.run(self.clone().propose(raft.clone())));
        Ok(Some(raft))
    }

    /// Proposes no-ops until the daemon ends, and checks each answer (R3).
    async fn propose(self: Arc<Self>, raft: Raft) {
        loop {
            sleep(self.rng.time(Micros::millis(5), self.config.propose_every)).await;
            let within = self.rng.time(Micros::millis(50), Micros::seconds(4)).to_duration();
            let (nonce, op) = self.checker.state().proposals.next();
            let outcome = raft.propose(vec![op], Instant::now() + within).await;
            let mut state = self.checker.state();
            let result = state.proposals.answered(nonce, outcome.map(drop));
            state.require(result);
        }
    }

    /// Stops a region's node, after [`Machine::crash`]. With `power_lost`, unsynced writes may be lost.
    pub fn crash(&self, region: usize, power_lost: bool) {
        let node = &self.nodes[region];
        self.wires.disconnect(&self.names[region]);
        let lost =
            node.disk.crash(|unsynced| if power_lost { self.rng.index(unsynced + 1) } else { unsynced });
        self.checker.state().lost += lost as u64;
        *lock(&node.raft) = None;
    }

    #[must_use]
    pub fn machine(&self, region: usize) -> &Arc<Machine> {
        &self.nodes[region].machine
    }

    /// The region's node, if it runs.
    #[must_use]
    pub fn raft(&self, region: usize) -> Option<Raft> {
        lock(&self.nodes[region].raft).clone()
    }

    /// The status of each running node.
    #[must_use]
    pub fn statuses(&self) -> Vec<(usize, RaftStatus)> {
        (0..self.nodes.len()).filter_map(|i| Some((i, self.raft(i)?.status()))).collect()
    }

    /// Asks the leader to transfer leadership to `region`.
    pub fn hand_over_to(&self, region: usize) {
        let Some(leader) = self.leader().filter(|leader| *leader != region) else { return };
        let (Some(raft), to) = (self.raft(leader), self.names[region].clone()) else { return };
        let transfer = async move {
            // The transfer may fail under faults.
            let _ = raft.transfer_leader(&to).await;
        };
        tokio::spawn(self.nodes[leader].machine.run(transfer));
    }

    /// Draws whether a crash is also a power failure.
    #[must_use]
    pub fn power_fails(&self) -> bool {
        self.rng.percent(50)
    }

    /// Records a violation.
    pub fn report(&self, message: String) {
        self.checker.state().report(message);
    }

    /// The leader of the newest term.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        let leads = |(_, status): &(usize, RaftStatus)| status.role == RaftRole::Leader;
        self.statuses().into_iter().filter(leads).max_by_key(|(_, s)| s.term).map(|(i, _)| i)
    }

    /// The first failed check, or the reason why a node stopped by itself.
    #[must_use]
    pub fn violation(&self) -> Option<String> {
        let stopped = || {
            let stopped =
                |(i, status): (usize, RaftStatus)| Some(format!("r{i} has stopped: {}", status.fatal_error?));
            self.statuses().into_iter().find_map(stopped)
        };
        self.checker.state().violation.clone().or_else(stopped)
    }

    /// Dumps the nodes' states, for failure messages.
    #[must_use]
    pub fn describe(&self) -> String {
        let describe = |(i, s): (usize, RaftStatus)| {
            let (role, term, last) = (s.role, s.term, s.last_log.unwrap_or(0));
            let (committed, applied) = (s.committed.unwrap_or(0), s.applied.unwrap_or(0));
            format!("r{i} {role:?} in term {term}, log {last}, committed {committed}, applied {applied}")
        };
        self.statuses().into_iter().map(describe).collect::<Vec<_>>().join("; ")
    }

    #[must_use]
    pub fn counts(&self) -> RaftCounts {
        self.checker.counts()
    }
}

/// A directory for snapshots and node identities, in memory where possible so that syncs cost nothing.
fn directory() -> std::io::Result<TempDir> {
    let memory = Path::new("/dev/shm");
    let named = tempfile::Builder::new().prefix("quorate-sim-").to_owned();
    if memory.is_dir() { named.tempdir_in(memory).or_else(|_| named.tempdir()) } else { named.tempdir() }
}

/// Adapts a [`Machine`] to the daemon's Raft.
struct NodeHost {
    machine: Arc<Machine>,
    rng: SimRng,
    sync_max: Micros,
    checker: Arc<LogChecker>,
}

impl SimHost for NodeHost {
    fn run(&self, task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        self.machine.run(task).map(drop).boxed()
    }

    fn random(&self) -> u64 {
        self.rng.int(0, i64::MAX - 1).unsigned_abs()
    }

    fn sync_latency(&self) -> Duration {
        self.rng.time(Micros::ZERO, self.sync_max).to_duration()
    }

    fn stamped(&self, stamp: Stamp) {
        self.checker.stamped(stamp);
    }

    fn applied(&self, index: u64, term: u64, entry: Option<&Entry>, pool: &Pool) {
        self.checker.applied(index, term, entry, pool);
    }

    fn restored(&self, index: u64, pool: &Pool) {
        self.checker.restored(index, pool);
    }
}

/// Adapts the network to the daemon's Raft, which addresses regions by name.
struct NamedLinks {
    net: Arc<SimNetwork>,
    numbers: BTreeMap<RegionName, usize>,
}

impl NetworkModel for NamedLinks {
    fn delivery_delays(&self, from: &RegionName, to: &RegionName) -> [Option<Duration>; 2] {
        let number = |region| self.numbers.get(region).copied();
        let Some((from, to)) = number(from).zip(number(to)) else { return [None, None] };
        self.net.delivery_delays(from, to).map(|time| time.map(Micros::to_duration))
    }
}
