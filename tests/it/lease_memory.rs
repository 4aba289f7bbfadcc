//! More buckets that need a lease than the daemon may keep in memory.

use crate::support::client::Api;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use futures::StreamExt as _;
use std::time::Duration;

/// One MiB tracks this many buckets.
const TRACKED_MAX: usize = 204;
const WITHIN: Duration = Duration::from_secs(60);
const POLICIES: &str = "
policies:
  - { name: slow, domain: api, match: [{ key: slow }], limit: { rate: 1/d, burst: 100 }, mode: strict }
  - { name: daily, domain: api, match: [{ key: daily }], limit: { rate: 100/d, burst: 100 }, mode: strict }
  - { name: fast, domain: api, match: [{ key: fast }], limit: { rate: 100/s, burst: 100 }, mode: strict }
  - { name: quota, domain: api, match: [{ key: quota }], limit: { quota: 100, per: year }, mode: strict }
";

/// Spends 40 tokens, far more than a reserve holds.
async fn spend(api: &Api, key: &str, tenant: usize) {
    eventually("a tenant within its limit passes", WITHIN, || async {
        let answer = api.check("api", &[(key, &tenant.to_string())], 40).await;
        hold(answer.status == 200, || format!("{key}={tenant}: {}", answer.text))
    })
    .await;
}

async fn tracked(daemon: &Daemon) -> usize {
    let metrics = daemon.admin().get("/metrics").await.expect("metrics").text;
    let line = metrics.lines().find(|line| line.starts_with("quorate_buckets{")).expect("the gauge");
    line.rsplit(' ').next().and_then(|value| value.parse().ok()).expect("a count")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_flood_of_tenants_in_one_region_leaves_room_in_the_others() {
    let plan = Plan { policies: POLICIES.into(), rtt: Duration::from_millis(10), ..Plan::default() };
    let cluster = Cluster::start_with(plan, "caller_limits: { lease_memory_mib: 1 }\n").await;
    let (apis, idle) = (cluster.apis(), &cluster.daemons[1]);
    futures::stream::iter(0..3 * TRACKED_MAX).for_each_concurrent(16, |n| spend(&apis[0], "daily", n)).await;
    assert_eq!(tracked(idle).await, 0);
    spend(&apis[1], "fast", 0).await;
    assert!(!idle.log().contains("the memory for leases is full"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn full_ledgers_leave_new_tenants_their_reserve_and_known_ones_everything() {
    let redis = Redis::start().await;
    let mut daemon = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    let api = daemon.api();
    // One MiB holds 3,264 ledgers of quotas.
    futures::stream::iter(0..3_300).for_each_concurrent(64, |n| spend(&api, "quota", n)).await;
    daemon.reload("caller_limits: { lease_memory_mib: 1 }\n");
    daemon.upgrade().await;
    eventually("the log and /readyz name the setting", WITHIN, || async {
        hold(daemon.log().contains("lease_memory_mib full=\"ledgers\""), || "no warning".into())?;
        let ready = daemon.admin().get("/readyz").await?.text;
        hold(ready.contains("\"capacity\"") && ready.contains("lease_memory_mib"), || ready)
    })
    .await;
    let api = api.fresh();
    spend(&api, "quota", 0).await;
    let denied = api.check("api", &[("quota", "new")], 40).await;
    assert_eq!((denied.status, &*denied.reason()), (429, "no_lease"), "{}", denied.text);
    assert_eq!(api.check("api", &[("quota", "new")], 1).await.status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn evicted_buckets_neither_gain_nor_lose_tokens() {
    let plan = Plan { policies: POLICIES.into(), rtt: Duration::from_millis(10), ..Plan::default() };
    let cluster = Cluster::start_with(plan, "caller_limits: { lease_memory_mib: 1 }\n").await;
    let apis = cluster.apis();
    // These entries never cause a lease request, and must not clog the table.
    for tenant in 0..TRACKED_MAX {
        assert_ne!(apis[0].check("api", &[("slow", &format!("greedy-{tenant}"))], 101).await.status, 200);
    }
    let buckets =
        || futures::stream::iter((0..150).flat_map(|n| ["slow", "fast", "quota"].map(|key| (key, n))));
    buckets().for_each_concurrent(16, |(key, n)| spend(&apis[0], key, n)).await;
    buckets().for_each_concurrent(16, |(key, n)| spend(&apis[n % 2], key, n)).await;

    let tracked = tracked(&cluster.daemons[0]).await;
    assert!((1..=TRACKED_MAX).contains(&tracked), "{tracked}");

    let third =
        (0..30).flat_map(|n| ["slow", "quota"].map(|key| (key, n))).map(async |(key, n): (&str, usize)| {
            let answer = apis[n % 3].check("api", &[(key, &n.to_string())], 40).await;
            assert_ne!(answer.status, 200, "{key}={n} has spent 80 of 100");
        });
    futures::future::join_all(third).await;
}
