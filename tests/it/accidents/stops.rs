//! An orderly stop loses nothing, and a kill nothing that is on disk.

use super::fixture::*;
use crate::customers::fixture::{DEADLINE, check, usage};
use crate::outages::invoices::is_on_disk;
use crate::support::daemon::Daemon;
use crate::support::redis::Redis;
use crate::support::{eventually, free_address, hold};
use quorate_wan::Link;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reboot_is_exact_and_marks_nothing_but_a_crash_does() {
    let (mut redis, mut shop) = Shop::with_redis().await;
    for is_redis_late in [false, true] {
        shop.sell(30).await;
        shop.stop().await;
        redis.kill();
        if is_redis_late {
            shop.daemon.spawn();
            serves(&shop.daemon).await;
            shop.stop().await;
        }
        redis.up().await;
        shop.restart().await;
        shop.sell(1).await;
        shop.is_exact().await;
    }
    shop.daemon.kill();
    redis.cli(&["FLUSHALL"]).await;
    shop.restart().await;
    shop.is_marked().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_may_go_back_to_a_dump_from_before_a_deploy() {
    let (mut redis, mut shop) = Shop::with_redis().await;
    let mut replica = Daemon::start(shop.daemon.replica_settings()).await;
    shop.admitted += sell(&replica, 1).await;
    redis.cli(&["SAVE"]).await;
    shop.admitted += sell(&replica, 5).await;
    shop.sell(5).await;
    assert!(replica.stop().await.success());
    shop.stop().await;
    shop.restart().await;
    shop.sell(5).await;
    redis.kill();
    redis.up().await;
    eventually("the data goes on", DEADLINE, || async {
        hold(shop.daemon.log().contains("Redis has all calls"), || shop.daemon.log())
    })
    .await;
    shop.sell(1).await;
    shop.is_exact().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_idle_customer_s_balance_is_whole_after_a_reboot() {
    let (mut redis, mut shop) = Shop::with_redis().await;
    assert_eq!(check(&shop.daemon.api(), ACME, 500_000).await.status, 200);
    shop.stop().await;
    redis.kill();
    redis.up().await;
    shop.restart().await;
    eventually("the balance is the limit less the usage", DEADLINE, || async {
        let activity = shop.daemon.admin().get("/v1/customers/acme/activity").await?.json();
        hold(activity["balances"][0]["remaining"] == 500_000 - shop.admitted, || activity.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_member_with_leases_reports_its_last_usage_if_redis_stops_first() {
    let (mut redis, mut shop) = Shop::with_redis().await;
    assert_eq!(check(&shop.daemon.api(), ("rate", "acme"), 300).await.status, 200);
    shop.sell(5).await;
    redis.kill();
    shop.stop().await;
    assert!(!shop.daemon.log().contains("not returned in time"), "{}", shop.daemon.log());
    redis.up().await;
    shop.restart().await;
    usage(&shop.daemon.admin(), ACME, &[shop.admitted]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_copy_of_a_stopped_member_does_not_vouch_for_later_usage() {
    let (redis, mut shop) = Shop::with_redis().await;
    shop.stop().await;
    let copy = shop.copy("last-night");
    shop.restart().await;
    shop.sell(5).await;
    shop.stop().await;
    shop.mount(&copy);
    redis.cli(&["FLUSHALL"]).await;
    shop.restart().await;
    shop.is_marked().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_member_does_not_vouch_for_replicas_that_outlive_it() {
    let (redis, mut shop) = Shop::with_redis().await;
    let replica = Daemon::start(shop.daemon.replica_settings()).await;
    shop.admitted += sell(&replica, 5).await;
    shop.stop().await;
    shop.admitted += sell(&replica, 1).await;
    redis.cli(&["FLUSHALL"]).await;
    shop.restart().await;
    shop.is_marked().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_backlog_is_billed_once_if_the_daemon_is_killed_as_it_sends_it() {
    const CALLERS: usize = 1_500;
    let redis = Redis::start().await;
    // The delay spreads the backlog's 24 rounds over seconds.
    let link = Link::listen(free_address(), redis.address(), Duration::from_millis(50)).await.unwrap();
    let mut daemon = Daemon::start(settings(&format!("redis://{}", link.addr()))).await;
    let (api, admin) = (daemon.api(), daemon.admin());
    redis.freeze();
    for caller in 0..CALLERS {
        assert_eq!(check(&api, ("plan", &caller.to_string()), 3).await.status, 200);
    }
    is_on_disk(&daemon, "backlog").await;
    redis.thaw();
    for below in [1_400, 1_000] {
        eventually("a part is sent", DEADLINE, || async {
            let metrics = admin.get("/metrics").await?.text;
            let line = metrics.lines().find(|line| line.starts_with("quorate_deferred_charges"));
            let waiting = line.and_then(|line| line.rsplit(' ').next()?.parse::<usize>().ok());
            hold(waiting.is_some_and(|waiting| waiting < below), || format!("{waiting:?}"))
        })
        .await;
        daemon.kill();
        daemon.spawn();
    }
    eventually("each caller is billed once", DEADLINE, || async {
        hold(!daemon.data_dir().join("backlog").exists(), || "the backlog is still there".into())?;
        let page = admin.get("/v1/usage?limit=10000").await?.json();
        let rows = page["usage"].as_array().cloned().unwrap_or_default();
        assert!(rows.iter().all(|row| row["used"] == 3), "{page}");
        hold(rows.len() == CALLERS, || format!("{} rows", rows.len()))
    })
    .await;
}
