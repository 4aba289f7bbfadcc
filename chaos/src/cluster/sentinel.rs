//! Three real Sentinels that watch a region's Redis and its replica.

use super::addresses::free_address;
use super::process::Process;
use super::redis::{ask, patiently};
use anyhow::{Context as _, ensure};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

const SENTINELS: usize = 3;
const SERVICE: &str = "main";
/// Longer than the pauses of a busy machine.
const DOWN_AFTER_MS: u32 = 4_000;
const FAILOVER_TIMEOUT_MS: u32 = 5_000;

#[derive(Debug)]
pub struct Sentinels {
    addresses: Vec<SocketAddr>,
}

impl Sentinels {
    /// Chooses their addresses without starting them.
    pub fn new() -> anyhow::Result<Self> {
        Ok(Self { addresses: (0..SENTINELS).map(|_| free_address()).collect::<anyhow::Result<_>>()? })
    }

    /// The daemon's `store.redis.url`.
    #[must_use]
    pub fn url(&self) -> String {
        let hosts = Vec::from_iter(self.addresses.iter().map(ToString::to_string));
        format!("redis-sentinel://{}?sentinelServiceName={SERVICE}", hosts.join(","))
    }

    /// Starts them, and waits until they know each other and the replica.
    pub async fn start(&self, primary: SocketAddr, folder: &Path) -> anyhow::Result<Vec<Process>> {
        let mut processes = Vec::new();
        for (number, address) in self.addresses.iter().enumerate() {
            let (name, file) = (format!("sentinel-{number}"), folder.join(format!("sentinel-{number}.conf")));
            let lines = [
                format!("bind {}\nport {}", address.ip(), address.port()),
                format!("sentinel monitor {SERVICE} {} {} 2", primary.ip(), primary.port()),
                format!("sentinel down-after-milliseconds {SERVICE} {DOWN_AFTER_MS}"),
                format!("sentinel failover-timeout {SERVICE} {FAILOVER_TIMEOUT_MS}\n"),
            ];
            std::fs::write(&file, lines.join("\n"))?;
            let mut command = Command::new("redis-server");
            command.arg(file).arg("--sentinel");
            processes.push(Process::start(&name, folder, command)?);
        }
        let all = format!("slaves=1,sentinels={SENTINELS}");
        patiently(|| async {
            for address in &self.addresses {
                let info = ask(*address, &["INFO", "sentinel"]).await?;
                ensure!(info.contains(&all), "{info}");
            }
            Ok(())
        })
        .await
        .context("the Sentinels do not find each other")?;
        Ok(processes)
    }

    /// Waits until all name the same primary.
    pub async fn primary(&self) -> anyhow::Result<SocketAddr> {
        patiently(|| self.agreed()).await
    }

    /// Asks for a failover while the primary is well, and waits until all name the new one.
    pub async fn fail_over(&self) -> anyhow::Result<()> {
        let old = self.primary().await?;
        let begin = || ask(self.addresses[0], &["SENTINEL", "FAILOVER", SERVICE]);
        patiently(begin).await.context("Sentinel refuses a failover")?;
        patiently(|| async {
            ensure!(self.agreed().await? != old, "the Sentinels still name the former primary");
            Ok(())
        })
        .await
    }

    async fn agreed(&self) -> anyhow::Result<SocketAddr> {
        let mut named = Vec::<SocketAddr>::new();
        for address in &self.addresses {
            let info = ask(*address, &["INFO", "sentinel"]).await?;
            let primary = info.split(',').find_map(|field| field.strip_prefix("address="));
            named.push(primary.context("a Sentinel names no primary")?.parse()?);
        }
        ensure!(named.iter().all(|primary| *primary == named[0]), "the Sentinels name {named:?}");
        Ok(named[0])
    }
}
