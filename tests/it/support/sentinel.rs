//! A Redis that fails over under Sentinel.

use super::patience::patient_or;
use super::process::Process;
use super::redis::{Redis, cli};
use super::{HANG, eventually, free_address, hold};
use std::net::SocketAddr;
use std::process::Command;
use tempfile::TempDir;

/// A primary, a Redis replica, and three Sentinels that watch them.
pub struct Watched {
    pub primary: Redis,
    pub redis_replica: Redis,
    sentinels: Vec<(SocketAddr, Process, TempDir)>,
}

impl Watched {
    pub async fn start() -> Self {
        let primary = Redis::start().await;
        let port = primary.address().port().to_string();
        let follow = ["--replicaof", "127.0.0.1", &port, "--repl-diskless-sync-delay", "0"];
        let redis_replica = Redis::start_as(&follow).await;
        let sentinels = (0..3).map(|_| sentinel(&port)).collect();
        let watched = Self { primary, redis_replica, sentinels };
        eventually("the Sentinels agree, and know the replica", HANG, || async {
            for (address, ..) in &watched.sentinels {
                let quorum = cli(*address, &["SENTINEL", "CKQUORUM", "main"]).await?;
                hold(quorum.contains("3 usable"), || quorum)?;
                let replicas = cli(*address, &["SENTINEL", "REPLICAS", "main"]).await?;
                hold(replicas.contains("master-link-status\nok"), || replicas)?;
            }
            Ok(())
        })
        .await;
        watched
    }

    /// Freezes the primary and the first Sentinel, as if they shared a host that has lost power.
    #[allow(dead_code, reason = "for the benches")]
    pub fn silence_host(&self) {
        self.primary.freeze();
        self.sentinels[0].1.signal(rustix::process::Signal::STOP);
    }

    /// Asks for a failover while the primary is well.
    #[allow(dead_code, reason = "not for the benches")]
    pub async fn fail_over(&self) {
        eventually("a failover begins", HANG, || async {
            let answer = cli(self.sentinels[0].0, &["SENTINEL", "FAILOVER", "main"]).await?;
            hold(answer == "OK", || answer)
        })
        .await;
    }

    /// Waits until the last two Sentinels, a majority, name the replica as the primary.
    #[allow(dead_code, reason = "for the benches")]
    pub async fn failed_over(&self) {
        for (address, ..) in &self.sentinels[1..] {
            eventually("a Sentinel names the new primary", HANG, || async {
                let named = cli(*address, &["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main"]).await?;
                hold(named.ends_with(&self.redis_replica.address().port().to_string()), || named)
            })
            .await;
        }
    }

    /// How many connections the last Sentinel has accepted.
    #[allow(dead_code, reason = "not for the benches")]
    pub async fn sentinel_connections(&self) -> u64 {
        let stats = cli(self.sentinels[2].0, &["INFO", "stats"]).await.expect("an answer");
        let count = stats.lines().find_map(|line| line.strip_prefix("total_connections_received:"));
        count.and_then(|count| count.parse().ok()).expect("a number")
    }

    pub fn url(&self) -> String {
        let hosts: Vec<String> = self.sentinels.iter().map(|(address, ..)| address.to_string()).collect();
        format!("redis-sentinel://{}?sentinelServiceName=main", hosts.join(","))
    }
}

fn sentinel(primary: &str) -> (SocketAddr, Process, TempDir) {
    let (address, folder) = (free_address(), tempfile::tempdir().expect("a folder"));
    let file = folder.path().join("sentinel.conf");
    let (down_after, failover_timeout) = patient_or((5_000, 15_000), (2_000, 3_000));
    let lines = format!(
        "port {}\nbind 127.0.0.1\nsentinel monitor main 127.0.0.1 {primary} 2\n\
         sentinel down-after-milliseconds main {down_after}\n\
         sentinel failover-timeout main {failover_timeout}\n",
        address.port()
    );
    std::fs::write(&file, lines).expect("a file");
    let mut command = Command::new("redis-server");
    command.arg(&file).arg("--sentinel");
    let process = Process::start("sentinel", folder.path(), &mut command);
    (address, process, folder)
}
