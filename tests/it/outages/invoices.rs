//! Usage is exact, or its rows and the export say that it may not be.

use crate::customers::fixture::{DEADLINE, check, spend, usage};
use crate::support::client::Api;
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use crate::trouble::prometheus::Prometheus;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::sleep;

const POLICIES: &str = "
policies:
  - { name: plan, domain: plan, match: [{ key: customer }], limit: { quota: 9000000, per: year },
      mode: approximate, on_fault: serve, usage: { keep: 1d } }
";
const ACME: (&str, &str) = ("plan", "acme");

async fn alone() -> (Redis, Daemon) {
    let redis = Redis::start().await;
    let member = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    spend(&member.api(), ACME, 10_000).await;
    usage(&member.admin(), ACME, &[10_000]).await;
    (redis, member)
}

async fn admit(daemon: &Daemon, requests: usize, cost: i64) {
    for _ in 0..requests {
        let answer = check(&daemon.api(), ACME, cost).await;
        assert_eq!(answer.status, 200, "{answer:?}");
    }
}

/// Waits until a file of the member has content that has stayed the same for two seconds.
pub async fn is_on_disk(member: &Daemon, file: &str) {
    let read = || std::fs::read(member.data_dir().join(file)).unwrap_or_default();
    eventually(&format!("{file} is written"), hang_or(DEADLINE), || async {
        let before = read();
        sleep(Duration::from_secs(2)).await;
        hold(!before.is_empty() && before == read(), || format!("{} bytes", before.len()))
    })
    .await;
}

async fn gaps(admin: &Api, query: &str) -> Vec<Value> {
    let page = admin.get(&format!("/v1/usage{query}")).await.unwrap().json();
    page["gaps"].as_array().unwrap_or_else(|| panic!("{page}")).clone()
}

async fn has_gap(admin: &Api, region: &str) {
    eventually("the export names the gap", hang_or(DEADLINE), || async {
        let page = admin.get("/v1/usage").await?.json();
        hold(page["gaps"][0]["region"] == region && page["usage"][0]["lost"] == json!([region]), || {
            page.to_string()
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_member_that_is_deployed_during_an_outage_bills_exactly() {
    let (redis, mut member) = alone().await;
    redis.freeze();
    admit(&member, 60, 1_000).await;
    assert!(member.stop().await.success());
    member.spawn();
    eventually("it serves again", DEADLINE, || async {
        let answer = member.admin().get("/readyz?serving").await?;
        hold(answer.status == 200, || answer.text)
    })
    .await;
    redis.thaw();

    assert_eq!(usage(&member.admin(), ACME, &[70_000]).await[0]["lost"], json!([]));
    assert!(member.stop().await.success());
    assert!(!member.data_dir().join("backlog").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_killed_during_an_outage_bills_what_it_saved_and_says_so() {
    let (redis, mut member) = alone().await;
    let (admin, prometheus) = (member.admin(), Prometheus::start(std::slice::from_ref(&member)).await);
    member.kill();
    member.spawn();
    member.ready().await;
    spend(&member.api(), ACME, 1).await;
    assert_eq!(usage(&admin, ACME, &[10_001]).await[0]["lost"], json!([]), "Redis had everything");
    prometheus.is_quiet(&["QuorateUsageGap"]).await;

    redis.freeze();
    admit(&member, 60, 1_000).await;
    // The file is written whole, so it has all that came before this customer.
    assert_eq!(check(&member.api(), ("plan", "the-last"), 1).await.status, 200);
    eventually("the backlog is on the disk", HANG, || async {
        let saved = std::fs::read(member.data_dir().join("backlog")).unwrap_or_default();
        hold(String::from_utf8_lossy(&saved).contains("the-last"), || format!("{} bytes", saved.len()))
    })
    .await;
    // Redis may run the first call for half a second after its timeout. Only a daemon that lives refunds it.
    sleep(Duration::from_secs(2)).await;
    member.kill();
    member.spawn();
    redis.thaw();

    usage(&admin, ACME, &[70_001]).await;
    has_gap(&admin, "solo").await;
    prometheus.fires(&["QuorateUsageGap"]).await;
    assert_eq!(gaps(&admin, "?customer=nobody").await.len(), 1, "a customer of the gap may have no row");
    assert!(gaps(&admin, "?from=2999-01-01").await.is_empty());
    assert_eq!(admin.get("/v1/usage?format=csv").await.unwrap().must_have("usage-gaps"), "1");
    for format in ["--csv", "--json"] {
        let output = quorate(&["usage", format, "--admin", &admin.url()]).await;
        let warning = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && warning.contains("some usage of solo"), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn only_a_replica_that_vanishes_leaves_a_gap() {
    let (redis, member) = alone().await;
    let mut deployed = Daemon::start(member.replica_settings()).await;
    let mut killed = Daemon::start(member.replica_settings()).await;
    assert!(deployed.stop().await.success());
    // Each is longer than the silence that the member allows.
    redis.freeze();
    admit(&killed, 5, 100).await;
    sleep(Duration::from_secs(17)).await;
    redis.thaw();
    sleep(Duration::from_secs(20)).await;
    assert_eq!(usage(&member.admin(), ACME, &[10_500]).await[0]["lost"], json!([]));

    redis.freeze();
    admit(&killed, 5, 100).await;
    killed.kill();
    sleep(Duration::from_secs(2)).await;
    redis.thaw();
    has_gap(&member.admin(), "solo").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn usage_that_waits_out_a_partition_outlives_redis_and_the_member() {
    let mut cluster = Cluster::start(Plan { policies: POLICIES.into(), ..Plan::default() }).await;
    let admin = cluster.daemons[1].admin();
    spend(&cluster.daemons[0].api(), ACME, 100).await;
    usage(&admin, ACME, &[100]).await;

    cluster.cut_off(0);
    let mut used = 100;
    for is_killed in [false, true] {
        admit(&cluster.daemons[0], 20, 7).await;
        used += 140;
        is_on_disk(&cluster.daemons[0], "unreported").await;
        if is_killed {
            cluster.daemons[0].kill();
        }
        cluster.redis[0].cli(&["FLUSHALL"]).await;
    }
    cluster.daemons[0].spawn();
    cluster.heal(0);

    usage(&admin, ACME, &[used]).await;
    has_gap(&admin, REGIONS[0]).await;
    let copy = cluster.daemons[0].data_dir().join("unreported");
    eventually("the copy is removed", DEADLINE, || async { hold(!copy.exists(), String::new) }).await;
}
