//! A second installation on the Redis of one that runs.

use super::fixture::*;
use crate::stores::Shards;
use crate::support::daemon::Daemon;
use crate::support::redis::Redis;
use crate::support::sentinel::Watched;
use crate::trouble::observe::logs;
use crate::trouble::prometheus::Prometheus;
use rustix::process::Signal;

const RUNNING: [&str; 3] = ["which is running", "another database", "`role: replica`"];

async fn has_noticed_nothing(shop: &mut Shop) {
    shop.sell(3).await;
    shop.is_exact().await;
    let log = shop.daemon.log();
    assert!(log.matches("a new session with the store").count() == 1 && !log.contains("detached"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn staging_is_refused_whatever_folder_it_has() {
    let ((redis, mut production), (_other, mut staging)) =
        tokio::join!(Shop::with_redis(), Shop::with_redis());
    let replica = Daemon::start(production.daemon.replica_settings()).await;
    staging.stop().await;
    let named = production.daemon.data_dir().display().to_string();
    for folder in ["empty", "its own", "a copy", "restored"] {
        let mut newcomer = Daemon::down(patient(&redis.url()));
        match folder {
            "its own" => std::fs::rename(staging.daemon.data_dir(), newcomer.data_dir()).unwrap(),
            "a copy" => std::fs::rename(production.copy("copy"), newcomer.data_dir()).unwrap(),
            "restored" => restore(&newcomer, &production.save().await).await,
            _ => {}
        }
        let told = is_refused(&mut newcomer, &RUNNING).await;
        assert!(told.contains(&named), "{folder}: {told}");
        production.admitted += sell(&replica, 2).await;
    }
    has_noticed_nothing(&mut production).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn sentinel_and_cluster_know_their_installation_too() {
    let (watched, shards) = tokio::join!(Watched::start(), Shards::start());
    for url in [watched.url(), shards.url()] {
        let (mut production, mut newcomer) = (Shop::start(patient(&url)).await, Daemon::down(patient(&url)));
        is_refused(&mut newcomer, &RUNNING).await;
        has_noticed_nothing(&mut production).await;
        production.daemon.kill();
        is_refused(&mut newcomer, &["had customers or usage"]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_stranger_that_finds_redis_empty_first_gives_way_to_the_running_member() {
    let mut redis = Redis::start().await;
    let mut production = Shop::start(patient(&redis.url())).await;
    production.daemon.signal(Signal::STOP);
    redis.kill();
    redis.up().await;
    let mut staging = Shop::start(patient(&redis.url())).await;
    production.daemon.signal(Signal::CONT);
    has_ended(&mut staging.daemon, &RUNNING).await;
    logs(&production.daemon, "takes its Redis back").await;
    production.daemon.ready().await;
    Prometheus::start(std::slice::from_ref(&production.daemon)).await.fires(&["QuorateRedisContested"]).await;
    production.sell(1).await;
    // Staging's counts have the same buckets.
    crate::customers::fixture::usage(&production.daemon.admin(), ACME, &[production.admitted]).await;

    production.stop().await;
    redis.cli(&["FLUSHALL"]).await;
    is_refused(&mut staging.daemon, &["was refused before"]).await;
}
