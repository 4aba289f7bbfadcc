//! The running cluster under test: its processes, network and disks.

mod builder;

use super::addresses::Addresses;
use super::admin::Admin;
use super::clock::ClockLibrary;
use super::daemon::Daemon;
use super::disk::SmallDisk;
use super::folder::Folder;
use super::masters;
use super::network::Network;
use super::options::Options;
use super::process::Process;
use super::redis::Redis;
use super::scenario::Scenario;
use super::sentinel::Sentinels;
use super::sync::lock;
use crate::workload::Target;
use anyhow::{Context as _, bail, ensure};
use builder::{Equipment, SiteBuilder};
use quorate_wan::Link;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Generous, because a first election across a WAN takes seconds.
const READY_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running cluster. Dropping it kills its processes.
#[derive(Debug)]
pub struct Testbed {
    /// By region. Regions that join later are not started at first.
    pub sites: Vec<Site>,
    pub network: Network,
    pub admin: Admin,
    /// Remarks for the report, such as skipped faults.
    pub notes: std::sync::Mutex<Vec<String>>,
    members: std::sync::Mutex<BTreeSet<usize>>,
    /// Declared last, so that the folder is removed after the processes and disks.
    _folder: Arc<Folder>,
}

/// The processes and local links of one region.
#[derive(Debug)]
pub struct Site {
    pub name: String,
    pub is_witness: bool,
    pub addresses: Addresses,
    pub daemon: Mutex<Daemon>,
    /// A second daemon that decides, and its HTTP listener.
    pub replica: Option<(Mutex<Daemon>, SocketAddr)>,
    pub stores: Mutex<Stores>,
    /// The proxy between the daemon and its Redis.
    pub store_link: Link,
    /// The proxy between the replica and its primary.
    pub replication: Option<Link>,
    /// With them, the daemon and the replica reach the primary without a proxy.
    pub sentinels: Option<Sentinels>,
    /// The disk under `data_dir`, if the scenario fills it.
    pub disk: Option<SmallDisk>,
    /// Whether the daemon is started and not paused, as far as the harness knows.
    pub running: AtomicBool,
}

/// A region's Redis, and the replica that may take its place.
#[derive(Debug)]
pub struct Stores {
    pub main: Redis,
    pub replica: Option<Redis>,
    /// In a Redis Cluster, those beside `main`.
    pub other_masters: Vec<Redis>,
    /// Whether slots of `main` have moved to the first of those.
    pub is_resharded: bool,
    /// The running Sentinels.
    watchers: Vec<Process>,
}

impl Site {
    /// The HTTP listener of the member, and then that of its replica.
    pub fn listeners(&self) -> Vec<SocketAddr> {
        [self.addresses.http.address].into_iter().chain(self.replica.iter().map(|(_, http)| *http)).collect()
    }

    pub fn daemons(&self) -> impl Iterator<Item = &Mutex<Daemon>> {
        [&self.daemon].into_iter().chain(self.replica.iter().map(|(daemon, _)| daemon))
    }

    /// Starts its replica, if it has one, and waits until that is ready.
    pub async fn start_replica(&self) -> anyhow::Result<()> {
        let Some((replica, _)) = &self.replica else { return Ok(()) };
        let (mut replica, deadline) = (replica.lock().await, Instant::now() + READY_TIMEOUT);
        let admin = Admin::new(vec![format!("http://{}", replica.settings.admin)], None)?;
        replica.start()?;
        while let Err(why) = admin.ready(0).await {
            if Instant::now() >= deadline {
                let log = replica.settings.log_file();
                return Err(why.context(format!("a replica is not ready; its log is {}", log.display())));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Makes `main` the server that the Sentinels name as the primary, if there are any.
    pub async fn follow_sentinels(&self) -> anyhow::Result<()> {
        let Some(sentinels) = &self.sentinels else { return Ok(()) };
        let primary = sentinels.primary().await?;
        let Stores { main, replica, .. } = &mut *self.stores.lock().await;
        if let Some(replica) = replica.as_mut().filter(|replica| replica.endpoint.address == primary) {
            std::mem::swap(main, replica);
            (main.master, replica.master) = (None, Some(primary));
        }
        Ok(())
    }
}

impl Testbed {
    /// Starts the founding regions, and waits until all are ready and agree on a leader.
    pub async fn start(
        scenario: &Scenario,
        options: &Options,
        run_folder: &Arc<Folder>,
    ) -> anyhow::Result<Self> {
        let folder = run_folder.path();
        let topology = &scenario.topology;
        ensure!(
            !options.namespaces
                || [&topology.sentinel, &topology.cluster, &topology.replicas].iter().all(|of| of.is_empty()),
            "Sentinels, a Redis Cluster and replicas run only on loopback; leave out --netns"
        );
        let network = Network::new(topology, options.namespaces, folder).await?;
        let equipment = Equipment::of(scenario);
        let library = if equipment.clocks { Some(ClockLibrary::compile(folder)?) } else { None };
        let addresses =
            (0..topology.regions.len()).map(|i| network.addresses(i)).collect::<anyhow::Result<Vec<_>>>()?;
        let mut builder = SiteBuilder {
            scenario,
            options,
            folder,
            network: &network,
            library,
            equipment,
            notes: Vec::new(),
        };
        let mut sites = Vec::new();
        for (number, addresses) in addresses.iter().enumerate() {
            sites.push(builder.site(number, addresses).await?);
        }
        let urls = addresses.iter().map(|a| format!("http://{}", a.admin)).collect();
        let admin = Admin::new(urls, network.security_config(0).1)?;
        let notes = std::sync::Mutex::new(builder.notes);
        let members = std::sync::Mutex::new((0..topology.founders).collect());
        let testbed = Self { sites, network, admin, notes, members, _folder: Arc::clone(run_folder) };
        for number in 0..topology.founders {
            testbed.start_site(number).await?;
        }
        for number in 0..topology.founders {
            testbed.ready(number).await?;
        }
        testbed.agreed_leader().await?;
        for site in &testbed.sites {
            site.start_replica().await?;
        }
        Ok(testbed)
    }

    /// Starts a region's stores and its daemon, without waiting for the daemon.
    pub async fn start_site(&self, number: usize) -> anyhow::Result<()> {
        let site = self.site(number)?;
        let mut stores = site.stores.lock().await;
        if site.daemon.lock().await.settings.redis.is_some() {
            stores.main.start().await?;
        }
        if let Some(replica) = &mut stores.replica {
            replica.start().await?;
        }
        for master in &mut stores.other_masters {
            master.start().await?;
        }
        if let Some(replica) = stores.replica.as_ref().filter(|_| !stores.other_masters.is_empty()) {
            masters::form(&Vec::from_iter([&stores.main].into_iter().chain(&stores.other_masters)), replica)
                .await?;
        }
        if let Some(sentinels) = &site.sentinels {
            stores.watchers = sentinels.start(stores.main.endpoint.address, &stores.main.folder).await?;
        }
        site.daemon.lock().await.start()?;
        site.running.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Waits until a region is ready. Fails early if its daemon exits.
    pub async fn ready(&self, number: usize) -> anyhow::Result<()> {
        let site = self.site(number)?;
        let end = Instant::now() + READY_TIMEOUT;
        loop {
            let why = match self.admin.ready(number).await {
                Ok(()) => return Ok(()),
                Err(why) => why,
            };
            if let Some(status) = site.daemon.lock().await.try_wait() {
                let log = site.daemon.lock().await.settings.folder.display().to_string();
                bail!("{}: `quorate serve` ended with {status}; its log is in {log}", site.name);
            }
            if Instant::now() >= end {
                return Err(why.context(format!("{} is not ready within {READY_TIMEOUT:?}", site.name)));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until all members name the same leader.
    pub async fn agreed_leader(&self) -> anyhow::Result<usize> {
        let end = Instant::now() + READY_TIMEOUT;
        loop {
            let states = self.admin.states().await;
            let members = self.members();
            let named = members.iter().map(|m| states.get(*m)?.as_ref().ok()?.raft.leader.clone());
            let named: Option<Vec<String>> = named.collect();
            if let Some([first, rest @ ..]) = named.as_deref()
                && rest.iter().all(|name| name == first)
                && let Some(leader) = self.sites.iter().position(|site| site.name == *first)
            {
                return Ok(leader);
            }
            if Instant::now() >= end {
                bail!("the regions do not agree on a leader within {READY_TIMEOUT:?}: they name {named:?}");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub fn site(&self, number: usize) -> anyhow::Result<&Site> {
        self.sites.get(number).with_context(|| format!("there is no region number {number}"))
    }

    #[must_use]
    pub fn members(&self) -> BTreeSet<usize> {
        lock(&self.members).clone()
    }

    /// The members that are no witnesses.
    #[must_use]
    pub fn serving(&self) -> Vec<usize> {
        self.members().into_iter().filter(|member| !self.sites[*member].is_witness).collect()
    }

    pub fn set_member(&self, number: usize, is_member: bool) {
        let mut members = lock(&self.members);
        if is_member {
            members.insert(number)
        } else {
            members.remove(&number)
        };
    }

    /// The leader. Waits for an election if there is none.
    pub async fn leader(&self) -> anyhow::Result<usize> {
        const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
        const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(100);
        let end = Instant::now() + ELECTION_TIMEOUT;
        loop {
            match self.admin.leader().await {
                Some(leader) => return Ok(leader),
                None if Instant::now() >= end => {
                    bail!("no region leads within {ELECTION_TIMEOUT:?}, and a fault is for the leader")
                }
                None => tokio::time::sleep(ELECTION_POLL_INTERVAL).await,
            }
        }
    }

    pub fn name(&self, region: usize) -> &str {
        self.sites.get(region).map(|site| site.name.as_str()).unwrap_or_default()
    }

    pub fn names(&self, regions: &[usize]) -> String {
        let names: Vec<&str> = regions.iter().map(|r| self.name(*r)).collect();
        names.join(", ")
    }

    /// Adds a remark for the report.
    pub fn note(&self, note: impl Into<String>) {
        lock(&self.notes).push(note.into());
    }

    /// The running members that cannot reach a majority, counting themselves.
    #[must_use]
    pub fn isolated(&self) -> Vec<usize> {
        let members = self.members();
        let runs = |m: &usize| self.sites.get(*m).is_some_and(|site| site.running.load(Ordering::Relaxed));
        let both_ways =
            |a: usize, b: usize| a == b || self.network.is_open(a, b) && self.network.is_open(b, a);
        let reach = |m: usize| members.iter().filter(|o| runs(o) && both_ways(m, **o)).count();
        members.iter().copied().filter(|m| runs(m) && reach(*m) * 2 <= members.len()).collect()
    }

    /// The URLs for callers, by region.
    #[must_use]
    pub fn targets(&self) -> Vec<Target> {
        let target = |site: &Site| Target {
            http: format!("http://{}", site.addresses.http.address),
            grpc: Some(format!("http://{}", site.addresses.grpc)),
        };
        self.sites.iter().map(target).collect()
    }
}
