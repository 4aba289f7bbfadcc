//! Machines in paused time, with a simulated network and disks.

use futures::future::BoxFuture;
use quorate_quota::policy::RegionName;
use quorate_raft::sim::{NetworkModel, SimDisk, SimEnvironment, SimHost, SimTransport};
use quorate_raft::{LogLimits, Raft, RaftConfig, RaftError};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::watch;

/// The least time of a message or a sync. Without it, a loop of retries would stop the clock.
const TICK: Duration = Duration::from_millis(1);

pub struct Simulated {
    network: Arc<Network>,
    transport: Arc<SimTransport>,
    hosts: BTreeMap<RegionName, Arc<Host>>,
    /// By the content of `quorate.json`, so that a log moves and vanishes with its data directory.
    disks: BTreeMap<Vec<u8>, SimDisk>,
}

struct Network(Mutex<Conditions>);

pub struct Conditions {
    delay: Duration,
    pub jitter: Duration,
    pub isolated: BTreeSet<RegionName>,
    /// How many messages were sent to each region.
    pub sent_to: BTreeMap<RegionName, u32>,
    random: StdRng,
}

/// One run of a region's daemon.
struct Host {
    /// Each of its tasks holds a receiver.
    is_killed: watch::Sender<bool>,
    random: Mutex<StdRng>,
}

impl Simulated {
    pub fn new(delay: Duration) -> Self {
        quorate_testing::clock::follow_tokio();
        let (jitter, isolated, sent_to) = Default::default();
        let random = StdRng::seed_from_u64(1);
        let conditions = Conditions { delay: delay.max(TICK), jitter, isolated, sent_to, random };
        let network = Arc::new(Network(Mutex::new(conditions)));
        let transport = SimTransport::new(network.clone());
        Self { network, transport, hosts: BTreeMap::new(), disks: BTreeMap::new() }
    }

    pub fn network(&self) -> MutexGuard<'_, Conditions> {
        self.network.0.lock().unwrap()
    }

    pub async fn start(&mut self, config: RaftConfig, limits: LogLimits) -> Result<Raft, RaftError> {
        let (region, marker) = (config.region.clone(), config.data_dir.join("quorate.json"));
        let disk = std::fs::read(&marker).map(|marker| self.disks[&marker].clone()).unwrap_or_default();
        let random = Mutex::new(StdRng::from_rng(&mut self.network().random));
        let host = Arc::new(Host { is_killed: watch::Sender::new(false), random });
        self.hosts.insert(region.clone(), Arc::clone(&host));
        let (host, transport): (Arc<dyn SimHost>, _) = (host, Arc::clone(&self.transport));
        let environment = SimEnvironment { host: Arc::clone(&host), disk: disk.clone(), transport };
        let started = Raft::start_simulated(config, vec![], limits, environment).await;
        match &started {
            Ok(raft) => {
                raft.resolve_changes_on(&host);
                self.disks.insert(std::fs::read(&marker).unwrap(), disk);
            }
            Err(_) => self.kill(&region).await,
        }
        started
    }

    pub async fn kill(&mut self, region: &RegionName) {
        let host = self.hosts.remove(region).unwrap();
        host.is_killed.send_replace(true);
        self.transport.disconnect(region);
        host.is_killed.closed().await;
    }
}

impl NetworkModel for Network {
    fn delivery_delays(&self, from: &RegionName, to: &RegionName) -> [Option<Duration>; 2] {
        let Conditions { delay, jitter, isolated, sent_to, random } = &mut *self.0.lock().unwrap();
        *sent_to.entry(to.clone()).or_default() += 1;
        let is_lost = isolated.contains(from) || isolated.contains(to);
        [(!is_lost).then(|| *delay + jitter.mul_f64(random.random())), None]
    }
}

impl SimHost for Host {
    fn run(&self, task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        let mut is_killed = self.is_killed.subscribe();
        Box::pin(async move {
            tokio::select! {
                biased;
                _ = is_killed.wait_for(|is_killed| *is_killed) => (),
                () = task => (),
            }
        })
    }

    fn random(&self) -> u64 {
        self.random.lock().unwrap().random()
    }

    fn sync_latency(&self) -> Duration {
        TICK
    }
}
