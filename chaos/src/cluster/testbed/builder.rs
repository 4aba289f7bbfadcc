//! Configures the processes of each region, without starting them.

use super::{Site, Stores};
use crate::cluster::addresses::{Addresses, Endpoint, free_address};
use crate::cluster::clock::{ClockLibrary, WrongClock};
use crate::cluster::daemon::{self, Daemon};
use crate::cluster::disk::SmallDisk;
use crate::cluster::network::Network;
use crate::cluster::options::Options;
use crate::cluster::redis::Redis;
use crate::cluster::scenario::{Drill, Fault, Scenario, Topology};
use crate::cluster::sentinel::Sentinels;
use anyhow::Context as _;
use quorate_config::print;
use quorate_wan::Link;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::Mutex;

/// The lowest `cluster.rtt_max` that daemons are given.
const RTT_MAX_FLOOR: Duration = Duration::from_millis(250);

/// The equipment that a scenario's faults need from the start.
#[derive(Clone, Copy, Debug)]
pub(super) struct Equipment {
    pub clocks: bool,
    disks: bool,
}

impl Equipment {
    pub fn of(scenario: &Scenario) -> Self {
        let any = |matches: fn(&Fault) -> bool| scenario.timeline.iter().any(|event| matches(&event.fault));
        Self {
            clocks: any(|f| matches!(f, Fault::ClockStep { .. })),
            disks: any(|f| matches!(f, Fault::DiskFull(_) | Fault::Drill(_, Drill::ReadOnlyDisk))),
        }
    }
}

pub(super) struct SiteBuilder<'b> {
    pub scenario: &'b Scenario,
    pub options: &'b Options,
    pub folder: &'b Path,
    pub network: &'b Network,
    pub library: Option<ClockLibrary>,
    pub equipment: Equipment,
    pub notes: Vec<String>,
}

impl SiteBuilder<'_> {
    pub async fn site(&mut self, number: usize, addresses: &Addresses) -> anyhow::Result<Site> {
        let topology = &self.scenario.topology;
        let name = topology.regions.get(number).context("a region has no name")?.to_string();
        let folder = self.folder.join(&name);
        std::fs::create_dir_all(&folder)?;
        let plan = topology.redis;
        let store_line = self.network.proxy_to(addresses.redis.address, plan.rtt).await?;
        let is_witness = topology.witnesses.contains(&number);
        let sentinels = topology.sentinel.contains(&number).then(Sentinels::new).transpose()?;
        let is_cluster = topology.cluster.contains(&number);
        let others = (0..if is_cluster { 2 } else { 0 })
            .map(|_| free_address())
            .collect::<anyhow::Result<Vec<_>>>()?;
        let url = match (&sentinels, &others[..]) {
            (Some(sentinels), _) => sentinels.url(),
            (None, [second, third]) => {
                format!("redis-cluster://{},{second},{third}", addresses.redis.address)
            }
            (None, _) => format!("redis://{}", store_line.addr()),
        };
        let url = (!is_witness && !self.options.is_embedded).then_some(url);
        let replication = match plan.replica && !is_witness && sentinels.is_none() && !is_cluster {
            true => Some(self.network.proxy_to(addresses.redis.address, Duration::ZERO).await?),
            false => None,
        };
        let disk = if self.equipment.disks { self.disk(&name, folder.join("disk")) } else { None };
        let data_dir = disk.as_ref().map_or(folder.join("data"), |disk| disk.path().join("data"));
        let settings = self.settings(number, addresses, url, folder.clone(), data_dir)?;
        let second_daemon = topology.replicas.contains(&number).then(|| replica_of(&settings)).transpose()?;
        let daemon = Daemon::new(settings, self.clock(&folder, "quorate")?)?;
        let redis = |name: &str, endpoint, master| {
            anyhow::Ok(Redis {
                name: name.to_owned(),
                endpoint,
                folder: folder.join(name),
                persistence: plan.persistence,
                clock: self.clock(&folder, name)?,
                master,
                bus: is_cluster.then(free_address).transpose()?.map(|bus| bus.port()),
                process: None,
            })
        };
        let main = redis("redis", addresses.redis.clone(), None)?;
        let master =
            sentinels.as_ref().map(|_| addresses.redis.address).or(replication.as_ref().map(Link::addr));
        let replica =
            (master.is_some() || is_cluster).then(|| redis("replica", addresses.replica.clone(), master));
        let other_masters = (2..).zip(others).map(|(number, address)| {
            redis(&format!("master-{number}"), Endpoint { address, namespace: None }, None)
        });
        let stores = Stores {
            main,
            replica: replica.transpose()?,
            other_masters: other_masters.collect::<anyhow::Result<_>>()?,
            is_resharded: false,
            watchers: Vec::new(),
        };
        Ok(Site {
            name,
            is_witness,
            addresses: addresses.clone(),
            daemon: Mutex::new(daemon),
            replica: second_daemon,
            stores: Mutex::new(stores),
            store_link: store_line,
            replication,
            sentinels,
            disk,
            running: AtomicBool::new(false),
        })
    }

    fn settings(
        &self,
        number: usize,
        addresses: &Addresses,
        redis: Option<String>,
        folder: PathBuf,
        data_dir: PathBuf,
    ) -> anyhow::Result<daemon::Settings> {
        let topology = &self.scenario.topology;
        let region = topology.regions.get(number).context("a region has no name")?.to_string();
        let known = |other: &usize| *other < topology.founders || *other == number;
        let named = topology.regions.iter().enumerate().filter(|(other, _)| known(other));
        let url = |other: usize| match other == number {
            true => self.network.own_url(addresses.peer),
            false => self.network.peer_url(number, other),
        };
        Ok(daemon::Settings {
            binary: self.options.binary.clone(),
            plant: self.options.plant,
            folder,
            data_dir,
            regions: named.map(|(other, name)| (name.to_string(), url(other))).collect(),
            region,
            http: addresses.http.clone(),
            grpc: addresses.grpc,
            peer: addresses.peer,
            admin: addresses.admin,
            witnesses: topology.witnesses.iter().map(|at| topology.regions[*at].to_string()).collect(),
            redis,
            redis_timeout: topology.redis.timeout,
            rtt_max: rtt_max(topology),
            policies: print::policies(&self.scenario.policies),
            extra_yaml: self.network.security_config(number).0,
            log_filter: if self.options.logs_less { "info" } else { "info,quorate=debug" },
        })
    }

    /// Mounts a small disk, or notes in the report why that failed.
    fn disk(&mut self, region: &str, path: PathBuf) -> Option<SmallDisk> {
        match SmallDisk::mount(path) {
            Ok(disk) => Some(disk),
            Err(why) => {
                self.notes.push(format!("skipped: the disk of {region} is not filled: {why:#}"));
                None
            }
        }
    }

    fn clock(&self, folder: &Path, of: &str) -> anyhow::Result<Option<WrongClock>> {
        let Some(library) = &self.library else { return Ok(None) };
        WrongClock::new(library, folder.join(format!("{of}.clock"))).map(Some)
    }
}

/// A replica with the file of this member, and its HTTP listener.
fn replica_of(member: &daemon::Settings) -> anyhow::Result<(Mutex<Daemon>, SocketAddr)> {
    let settings =
        daemon::Settings { extra_yaml: "role: replica\n".into(), ..member.beside("quorate-replica")? };
    let address = settings.http.address;
    Ok((Mutex::new(Daemon::new(settings, None)?), address))
}

/// The daemons' `cluster.rtt_max`. It ignores `slow` events, which daemons must not be tuned for.
fn rtt_max(topology: &Topology) -> Duration {
    RTT_MAX_FLOOR.max(topology.longest_rtt())
}
