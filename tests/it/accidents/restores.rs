//! After a restore, `on_fault: serve` serves, and usage is recovered or marked.

use super::fixture::*;
use crate::customers::fixture::{DEADLINE, check};
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use crate::trouble::observe::command;

async fn admits_most_of_each_limit(daemon: &Daemon) {
    for bucket in [("rate", "acme"), ("rate", "new"), ("log", "acme"), ("log", "new")] {
        let answer = check(&daemon.api().fresh(), bucket, 700).await;
        assert_eq!(answer.status, 200, "{bucket:?}: {answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_denies_nobody_under_serve_and_recovers_what_redis_has() {
    // A restore settles only once the old cluster's permits have expired, which is after this test.
    let permits = "{ name: jobs, domain: jobs, match: [{ key: customer }], limit: { concurrent: 9, ttl: 5m },
      mode: strict }";
    let mut redis = Redis::start().await;
    let mut shop = Shop::start(Settings::alone(&redis.url(), &format!("{POLICIES}  - {permits}\n"))).await;
    for policy in ["rate", "log"] {
        assert_eq!(check(&shop.daemon.api(), (policy, "acme"), 100).await.status, 200);
    }
    let snapshot = shop.save().await;
    shop.sell(40).await;
    redis.cli(&["SAVE"]).await;
    shop.stop().await;
    shop.unmount("lost");
    restore(&shop.daemon, &snapshot).await;
    shop.restart().await;
    let (code, told) = command(&shop.daemon, &["withheld", "give-back", "--all", "--reason", "x"]).await;
    let is_early = told.contains("`kept`") && told.contains("the restore has not settled yet");
    assert!(code == Some(1) && is_early && !told.contains("sliding") && !told.contains("`plan`"), "{told}");
    assert_eq!(check(&shop.daemon.api().fresh(), ("kept", "acme"), 1).await.reason(), "withheld");
    shop.sell(40).await;
    admits_most_of_each_limit(&shop.daemon).await;
    shop.is_exact().await;
    let beyond = check(&shop.daemon.api(), ACME, 1_050_000 - shop.admitted + 1).await;
    assert_eq!(beyond.status, 429, "the limit still holds: {beyond:?}");

    // Redis' old dump names the former installation.
    shop.daemon.kill();
    redis.kill();
    redis.up().await;
    shop.restart().await;
    shop.sell(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_restore_without_redis_data_denies_nobody_and_marks_the_rows() {
    let (redis, mut shop) = Shop::with_redis().await;
    let snapshot = shop.save().await;
    shop.sell(40).await;
    shop.stop().await;
    shop.unmount("lost");
    redis.cli(&["FLUSHALL"]).await;
    restore(&shop.daemon, &snapshot).await;
    shop.restart().await;
    shop.sell(40).await;
    admits_most_of_each_limit(&shop.daemon).await;
    shop.is_marked().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_gap_that_came_after_the_snapshot_is_not_forgotten() {
    let (_redis, mut shop) = Shop::with_redis().await;
    let snapshot = shop.save().await;
    shop.stop().await;
    // A daemon leaves this file if it is killed with usage that only its memory has.
    std::fs::write(shop.daemon.data_dir().join("backlog"), "").unwrap();
    shop.restart().await;
    shop.is_marked().await;
    shop.stop().await;
    shop.unmount("lost");
    restore(&shop.daemon, &snapshot).await;
    shop.restart().await;
    shop.is_marked().await;
    eventually("only the policy without `serve` is withheld", DEADLINE, || async {
        let told = command(&shop.daemon, &["status"]).await.1;
        hold(told.contains("the running windows of kept admit nothing"), || told)
    })
    .await;
}
