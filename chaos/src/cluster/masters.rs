//! A region's Redis Cluster: three masters, of which the first has a replica.

use super::redis::{Redis, patiently};
use super::scenario::RestartWith;
use anyhow::{Context as _, ensure};
use tokio::process::Command;

const SLOTS: usize = 16_384;
/// A reshard moves so many of a master's lowest slots. The first master's hold one of the daemon's shards.
const SLOTS_MOVED: &str = "700";

/// Joins servers that are running and empty.
pub async fn form(masters: &[&Redis], replica: &Redis) -> anyhow::Result<()> {
    let first = masters[0];
    let (ip, port) = (first.endpoint.address.ip().to_string(), first.endpoint.address.port().to_string());
    let bus = first.bus.context("a master has no bus")?.to_string();
    for (at, master) in masters.iter().enumerate() {
        let [from, to] =
            [at * SLOTS / masters.len(), (at + 1) * SLOTS / masters.len() - 1].map(|n| n.to_string());
        master.command(&["CLUSTER", "SET-CONFIG-EPOCH", &(at + 1).to_string()]).await?;
        master.command(&["CLUSTER", "ADDSLOTSRANGE", &from, &to]).await?;
    }
    for server in masters[1..].iter().chain([&replica]) {
        server.command(&["CLUSTER", "MEET", &ip, &port, &bus]).await?;
    }
    let replicate = ["CLUSTER", "REPLICATE", &id(first).await?];
    patiently(|| replica.command(&replicate)).await?;
    replica.await_its_master().await?;
    for server in masters.iter().chain([&replica]) {
        server.await_answer(&["CLUSTER", "INFO"], "cluster_state:ok").await?;
        server.await_answer(&["CLUSTER", "NODES"], "slave").await?;
    }
    Ok(())
}

/// `CLUSTER FAILOVER`: the replica takes over once it has all of its master's writes.
pub async fn fail_over(replica: &Redis) -> anyhow::Result<()> {
    replica.await_its_master().await?;
    replica.command(&["CLUSTER", "FAILOVER"]).await?;
    replica.await_answer(&["INFO", "replication"], "role:master").await
}

/// The replica gets no more writes, since its master refuses the password.
pub async fn stall(replica: &Redis) -> anyhow::Result<()> {
    replica.await_its_master().await?;
    replica.command(&["CONFIG", "SET", "masterauth", "wrong"]).await?;
    replica.command(&["CLIENT", "KILL", "TYPE", "master"]).await.map(drop)
}

/// The master is killed, the replica takes over with what it has, and the master comes back as its replica.
pub async fn take_over(master: &mut Redis, replica: &Redis) -> anyhow::Result<()> {
    master.kill();
    replica.command(&["CLUSTER", "FAILOVER", "TAKEOVER"]).await?;
    replica.command(&["CONFIG", "SET", "masterauth", ""]).await?;
    master.restart(RestartWith::Empty).await?;
    master.await_its_master().await
}

/// Moves slots with their keys, as `redis-cli --cluster reshard` does.
pub async fn reshard(from: &Redis, to: &Redis) -> anyhow::Result<()> {
    let (address, source, target) = (from.endpoint.address.to_string(), id(from).await?, id(to).await?);
    // It refuses to begin until all nodes agree, as they may not just after a failover or a restart.
    let check = ["check", &address];
    patiently(|| manage(&check)).await?;
    let between = ["--cluster-from", &source, "--cluster-to", &target];
    manage(&[["reshard", &address, "--cluster-slots", SLOTS_MOVED], between].concat()).await
}

async fn manage(args: &[&str]) -> anyhow::Result<()> {
    let mut command = Command::new("redis-cli");
    let output = command.arg("--cluster").args(args).arg("--cluster-yes").kill_on_drop(true).output().await;
    let output = output.context("`redis-cli` does not start; is it installed?")?;
    let printed = String::from_utf8_lossy(&output.stdout);
    let last = printed.lines().last().unwrap_or_default();
    ensure!(output.status.success(), "`redis-cli --cluster {}` has failed: {last}", args[0]);
    Ok(())
}

async fn id(server: &Redis) -> anyhow::Result<String> {
    server.command(&["CLUSTER", "MYID"]).await
}
