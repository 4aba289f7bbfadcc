//! A row is marked if it can lack something, and only then.

use super::fixture::*;
use crate::customers::fixture::{DEADLINE, check, put, spend, usage};
use crate::members::region;
use crate::outages::invoices::is_on_disk;
use crate::support::client::Api;
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::daemon::{Daemon, Settings};
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::{eventually, free_address, hold};
use crate::trouble::observe::command;
use crate::trouble::prometheus::Prometheus;
use quorate_wan::Link;
use serde_json::{Value, json};
use std::time::Duration;

const STRICT: &str =
    "  - { name: strict, domain: strict, match: [{ key: customer }], limit: { quota: 1000, per: year },
      mode: strict, usage: { keep: 1d } }\n";

async fn open(redis: &Redis) -> Shop {
    let shop = Shop::start(Settings::alone(&redis.url(), &format!("{POLICIES}{STRICT}"))).await;
    spend(&shop.daemon.api(), ("strict", "acme"), 1).await;
    shop
}

/// Waits until just these rows are marked, and returns the gaps.
async fn marks(shop: &Shop, rows: usize, marked: &[&str]) -> Value {
    eventually(&format!("{marked:?} are marked"), hang_or(DEADLINE), || async {
        let page = shop.daemon.admin().get("/v1/usage").await?.json();
        let all = page["usage"].as_array().cloned().unwrap_or_default();
        let name = |row: &Value| format!("{} {}", row["policy"], row["values"]["customer"]).replace('"', "");
        let found: Vec<String> = all.iter().filter(|row| row["lost"] != json!([])).map(name).collect();
        hold(all.len() == rows && found == marked, || page.to_string()).map(|()| page["gaps"].clone())
    })
    .await
}

async fn replica_behind(link: &Link, shop: &Shop) -> Daemon {
    Daemon::start(Settings {
        redis: Some(format!("redis://{}", link.addr())),
        ..shop.daemon.replica_settings()
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_is_killed_marks_only_rows_that_its_backlog_could_have_had() {
    let redis = Redis::start().await;
    let mut shop = open(&redis).await;
    let link = Link::listen(free_address(), redis.address(), Duration::ZERO).await.unwrap();
    let mut idle = Daemon::start(shop.daemon.replica_settings()).await;
    let mut cut_off = replica_behind(&link, &shop).await;
    idle.kill();
    link.partition();
    shop.admitted += sell(&cut_off, 2).await;
    cut_off.kill();
    let gaps = marks(&shop, 2, &["plan acme"]).await;
    assert_eq!((&gaps[0]["policies"], &gaps[0]["open"]), (&json!(["plan"]), &json!(false)), "{gaps}");
    assert_eq!(shop.daemon.log().matches("usage may have gone with it").count(), 1, "the idle one is none");

    put(&shop.daemon.admin(), "later", json!({ "plan": "pro" })).await;
    spend(&shop.daemon.api(), ("plan", "later"), 1).await;
    marks(&shop, 3, &["plan acme"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_gap_of_a_silent_replica_has_no_end_until_it_is_back_or_an_operator_says_so() {
    let redis = Redis::start().await;
    let mut shop = open(&redis).await;
    let link = Link::listen(free_address(), redis.address(), Duration::ZERO).await.unwrap();
    let replica = replica_behind(&link, &shop).await;
    let prometheus = Prometheus::start(std::slice::from_ref(&shop.daemon)).await;
    link.partition();
    shop.admitted += sell(&replica, 2).await;
    assert_eq!(marks(&shop, 2, &["plan acme"]).await[0]["open"], true);
    prometheus.fires(&["QuorateUsageGapOpen"]).await;
    let told = command(&shop.daemon, &["gaps", "list"]).await.1;
    assert!(told.contains("in plan; a replica is still silent"), "{told}");

    // The replica would admit this customer too.
    put(&shop.daemon.admin(), "later", json!({ "plan": "pro" })).await;
    assert_eq!(check(&shop.daemon.api(), ("plan", "later"), 1).await.status, 200);
    marks(&shop, 3, &["plan acme", "plan later"]).await;
    assert_eq!(command(&shop.daemon, &["gaps", "end", "elsewhere", "--reason", "x"]).await.0, Some(2));
    let told = command(&shop.daemon, &["gaps", "end", "solo", "--reason", "its host is gone"]).await;
    assert_eq!(told, (Some(0), "the open gaps of solo end now\n".into()));
    assert_eq!(marks(&shop, 3, &["plan acme", "plan later"]).await[0]["open"], false);

    link.heal();
    assert_eq!(marks(&shop, 3, &[]).await, json!([]));
    shop.is_exact().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_backlog_in_a_lost_folder_is_marked_after_a_restore() {
    let redis = Redis::start().await;
    let mut shop = open(&redis).await;
    marks(&shop, 2, &[]).await;
    let snapshot = shop.save().await;
    redis.freeze();
    shop.sell(5).await;
    is_on_disk(&shop.daemon, "backlog").await;
    shop.stop().await;
    shop.unmount("lost");
    redis.thaw();
    restore(&shop.daemon, &snapshot).await;
    shop.restart().await;
    marks(&shop, 2, &["plan acme"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_member_that_is_stopped_after_its_redis_reports_from_memory() {
    let (mut redis, mut shop) = Shop::with_redis().await;
    shop.sell(30).await;
    redis.kill();
    shop.stop().await;
    redis.up().await;
    shop.restart().await;
    crate::customers::fixture::usage(&shop.daemon.admin(), ACME, &[shop.admitted]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn no_replica_serves_behind_a_member_that_has_vouched_for_all_usage() {
    let (_redis, mut shop) = Shop::with_redis().await;
    let mut replica = Daemon::start(shop.daemon.replica_settings()).await;
    assert!(replica.stop().await.success());
    shop.stop().await;
    replica.spawn();
    eventually("it waits for its member", DEADLINE, || async {
        let answer = replica.admin().get("/readyz").await?;
        hold(answer.text.contains("has not published its policies"), || answer.text)
    })
    .await;
    shop.restart().await;
    replica.ready().await;
    shop.admitted += sell(&replica, 1).await;
    shop.is_exact().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_change_that_takes_usage_from_invoices_warns() {
    let (_redis, shop) = Shop::with_redis().await;
    for (usage, says) in [
        (", usage: { keep: 2h }", "keeps usage for less time"),
        ("", "no longer counts usage"),
        (", usage: { keep: 1d }", "begins to count usage"),
    ] {
        let file = POLICIES.replace(", usage: { keep: 1d }", usage);
        let applied = shop.daemon.admin().put_yaml("/v1/policies?max_at_stake=any", &file).await.unwrap();
        assert!(applied.json()["warnings"].to_string().contains(&format!("`plan` {says}")), "{applied:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_region_that_leaves_in_order_has_reported_all_that_it_has_admitted() {
    let meter = "policies: [{ name: calls, domain: calls, match: [{ key: customer }], customer_key: customer,
        unlimited: true, usage: { keep: 1d, per: year } }]";
    let cluster =
        Cluster::start(Plan { policies: meter.into(), env: Plan::patient(), ..Plan::default() }).await;
    let (admin, calls) = (cluster.daemons[0].admin(), ("calls", "acme"));
    let replica = Daemon::start(cluster.daemons[2].replica_settings()).await;
    // These callers are never sent elsewhere.
    let call = async |api: Api| {
        let mut admitted = 0;
        while check(&api, calls, 1).await.status == 200 {
            admitted += 1;
        }
        admitted
    };
    let remove = async {
        eventually("there is usage", hang_or(DEADLINE), || async {
            let page = admin.get("/v1/usage").await?.json();
            hold(page["usage"][0]["used"].as_i64() > Some(0), || page.to_string())
        })
        .await;
        region(&admin, &["remove", REGIONS[2]]).await
    };
    let (by_member, by_replica, _) =
        tokio::join!(call(cluster.daemons[2].api()), call(replica.api()), remove);
    assert_eq!(admin.get("/v1/usage").await.unwrap().json()["gaps"], json!([]));
    assert_eq!(usage(&admin, calls, &[by_member + by_replica]).await[0]["lost"], json!([]));
}
