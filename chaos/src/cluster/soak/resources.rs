//! Samples what the daemons and Redis servers use.

use crate::cluster::process::Process;
use crate::cluster::redis::ask;
use crate::cluster::sync::lock;
use crate::cluster::testbed::{Site, Testbed};
use futures::future::join_all;
use quorate_checks::tally::{Resource, Tally};
use quorate_quota::amount::Micros;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, timeout};

const INTERVAL: Duration = Duration::from_secs(2);
/// A frozen Redis must not hold up the other samples.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
const KIB_PER_MIB: f64 = 1_024.0;
const BYTES_PER_MIB: f64 = 1_048_576.0;

/// The resource, the process, and the value unless the process is away.
type Sample = (Resource, String, Option<f64>);

/// Runs until the future is dropped. The `suffix` follows the name of each process.
pub async fn sample(testbed: Arc<Testbed>, suffix: &str, tally: Arc<Mutex<Tally>>, began: Instant) {
    let mut tick = tokio::time::interval(INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        let mut samples = join_all(testbed.sites.iter().map(of_stores)).await.concat();
        samples.extend(testbed.sites.iter().flat_map(of_daemon));
        let (now, mut tally) = (Micros::from_duration(began.elapsed()), lock(&tally));
        tally.own_memory = tally.own_memory.max(resident(std::process::id()).unwrap_or_default());
        for (resource, process, value) in samples {
            value
                .into_iter()
                .for_each(|value| tally.sample(resource, &format!("{process}{suffix}"), now, value));
        }
    }
}

/// A fault that is being injected holds the locks, and then the sample is left out.
fn of_daemon(site: &Site) -> Vec<Sample> {
    let Ok(daemon) = site.daemon.try_lock() else { return Vec::new() };
    let id = daemon.process.as_ref().map(Process::id);
    let files = id.and_then(|id| std::fs::read_dir(format!("/proc/{id}/fd")).ok());
    let values = [
        (Resource::Memory, id.and_then(resident)),
        (Resource::Disk, Some(bytes_in(&daemon.settings.data_dir) as f64 / BYTES_PER_MIB)),
        (Resource::Files, files.map(|files| files.count() as f64)),
    ];
    values.map(|(resource, value)| (resource, site.name.clone(), value)).into()
}

async fn of_stores(site: &Site) -> Vec<Sample> {
    let servers = site.stores.try_lock().map_or(Vec::new(), |stores| {
        let servers = std::iter::once(&stores.main).chain(&stores.replica);
        servers.map(|server| server.endpoint.address).collect()
    });
    let of_server = |address: SocketAddr| {
        let is_first = address == site.addresses.redis.address;
        of_redis(if is_first { site.name.clone() } else { format!("{} (2nd)", site.name) }, address)
    };
    join_all(servers.into_iter().map(of_server)).await.concat()
}

async fn of_redis(name: String, address: SocketAddr) -> Vec<Sample> {
    let both = async { tokio::join!(ask(address, &["DBSIZE"]), ask(address, &["INFO", "memory"])) };
    let Ok((Ok(keys), Ok(info))) = timeout(ANSWER_WITHIN, both).await else { return Vec::new() };
    let memory = field(&info, "used_memory:").map(|bytes| bytes / BYTES_PER_MIB);
    vec![(Resource::Keys, name.clone(), keys.parse().ok()), (Resource::StoreMemory, name, memory)]
}

/// A process's resident memory in MiB.
fn resident(id: u32) -> Option<f64> {
    Some(field(&std::fs::read_to_string(format!("/proc/{id}/status")).ok()?, "VmRSS:")? / KIB_PER_MIB)
}

/// The number after `name` at the start of a line.
fn field(text: &str, name: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

/// Files that vanish meanwhile count as empty.
fn bytes_in(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(about) if about.is_dir() => bytes_in(&entry.path()),
        about => about.map_or(0, |about| about.len()),
    };
    entries.map(size).sum()
}
