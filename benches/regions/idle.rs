//! What idle leases cost: a cluster that holds many, beside one that holds none.

use crate::cluster::Regions;
use crate::mib;
use crate::support::daemon::Daemon;
use crate::support::redis::Redis;
use std::time::{Duration, Instant};

const WATCHED: Duration = Duration::from_secs(30);
/// Regions return idle leases once their ledgers take half of this. The default has no room for a million.
const LEASE_MEMORY: &str = "caller_limits: { lease_memory_mib: 640 }\n";

pub async fn compare(tenants: u32) {
    let (empty, full) =
        tokio::join!(Regions::start("strict", LEASE_MEMORY), Regions::start("strict", LEASE_MEMORY));
    let took = full.take_leases(tenants).await;
    println!("{tenants} tenants took their leases in {took:.1?}.\n");
    full.await_idle().await;
    let (without, with) = tokio::join!(watch(&empty), watch(&full));
    println!(
        "| idle leases | log entries/s | operations/s | lease requests/s | % of a core, a daemon | a Redis \
         | memory of the daemon |\n{}|",
        "| --- ".repeat(7)
    );
    println!("| 0 | {without} |\n| {tenants} | {with} |");
    full.check_leases(tenants).await;
}

/// Watches a cluster without requests, and returns its cells of the table.
async fn watch(regions: &Regions) -> String {
    let (before, began) = (totals(regions).await, Instant::now());
    tokio::time::sleep(WATCHED).await;
    let (after, seconds) = (totals(regions).await, began.elapsed().as_secs_f64());
    let [entries, operations, requests, daemon, redis] =
        std::array::from_fn(|i| (after[i] - before[i]) / seconds);
    format!(
        "{entries:.1} | {operations:.1} | {requests:.1} | {:.1} | {:.1} | {:.0} MiB",
        100.0 * daemon,
        100.0 * redis,
        mib(regions.home().memory())
    )
}

/// Log entries, their operations, lease requests, and the mean CPU seconds of a daemon and of a Redis.
async fn totals(regions: &Regions) -> [f64; 5] {
    let cluster = regions.cluster();
    let mean = |sum: Duration| sum.as_secs_f64() / cluster.daemons.len() as f64;
    [
        regions.metric("quorate_raft_entry_operations_count").await,
        regions.metric("quorate_raft_entry_operations_sum").await,
        regions.metric("quorate_asks_total").await,
        mean(cluster.daemons.iter().map(Daemon::cpu).sum()),
        mean(cluster.redis.iter().map(Redis::cpu).sum()),
    ]
}
