//! An empty data folder, or an old copy, beside the region's Redis.

use super::fixture::*;
use crate::customers::fixture::{check, put};
use crate::outages::invoices::is_on_disk;
use crate::support::daemon::{Daemon, Settings, binary, released_binary};
use crate::support::redis::Redis;
use crate::trouble::observe::logs;
use crate::trouble::prometheus::Prometheus;
use rustix::process::Signal;
use serde_json::json;

const EMPTY: [&str; 4] =
    ["had customers or usage", "Mount that", "snapshot restore", "replace_installation: "];
const OLD_COPY: [&str; 2] = ["it is an old copy", "quorate snapshot restore COPY"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_folder_is_refused_until_the_operator_chooses() {
    let (redis, mut shop) = Shop::with_redis().await;
    shop.stop().await;
    let volume = shop.unmount("volume");
    let told = is_refused(&mut shop.daemon, &EMPTY).await;
    assert!(!shop.daemon.data_dir().exists(), "a restore needs it empty");
    shop.mount(&volume);
    shop.restart().await;
    shop.sell(3).await;
    shop.is_exact().await;
    shop.stop().await;

    let id: String = told.split(EMPTY[3]).nth(1).unwrap().chars().take_while(char::is_ascii_digit).collect();
    let replacing = |id: &str| {
        let mut settings = patient(&redis.url());
        settings.env.push(("QUORATE_STORE__REDIS__REPLACE_INSTALLATION".into(), id.into()));
        settings
    };
    is_refused(&mut Daemon::down(replacing("7")), &EMPTY).await;
    // Its invoice has nothing of the former counts.
    let mut anew = Shop::start(replacing(&id)).await;
    anew.stop().await;
    is_refused(&mut Daemon::down(replacing(&id)), &EMPTY).await;
    is_refused(&mut shop.daemon, &[&format!("it is installation {id}"), EMPTY[0]]).await;
    Shop::start(replacing("any")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_folder_whose_log_was_deleted_is_refused_even_if_redis_is_empty() {
    let (redis, mut shop) = Shop::with_redis().await;
    shop.stop().await;
    let (log, moved) = (shop.daemon.data_dir().join("log"), shop.daemon.data_dir().with_file_name("log"));
    std::fs::rename(&log, &moved).unwrap();
    redis.cli(&["FLUSHALL"]).await;
    is_refused(&mut shop.daemon, &["`log` has been emptied or deleted", "snapshot restore"]).await;
    std::fs::rename(&moved, &log).unwrap();
    shop.restart().await;
    shop.is_exact().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_folder_with_nothing_to_lose_is_thrown_away_until_it_has_a_customer() {
    let redis = Redis::start().await;
    let slow_to_stop = || Settings { more: "drain_wait: 2s\n".into(), ..patient(&redis.url()) };
    let mut first = Daemon::start(slow_to_stop()).await;
    first.kill();
    let second = Daemon::start(slow_to_stop()).await;
    logs(&second, "had no customers or usage").await;
    second.signal(Signal::TERM);
    logs(&second, "draining").await;
    let mut third = Daemon::start(patient(&redis.url())).await;
    assert!(!second.log().contains("detached from Redis"), "its successor has waited");

    put(&third.admin(), "acme", json!({ "plan": "pro" })).await;
    assert!(third.stop().await.success());
    is_refused(&mut Daemon::down(patient(&redis.url())), &EMPTY).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_copy_is_refused_and_restores_without_its_backlog() {
    let redis = Redis::start().await;
    let mut shop = Shop::start(settings(&redis.url())).await;
    redis.freeze();
    shop.sell(20).await;
    is_on_disk(&shop.daemon, "backlog").await;
    let copy = shop.copy("last-night");
    redis.thaw();
    shop.is_exact().await;
    shop.sell(30).await;
    shop.is_exact().await;
    shop.stop().await;

    shop.mount(&copy);
    is_refused(&mut shop.daemon, &OLD_COPY).await;
    restore(&shop.daemon, &shop.unmount("copy")).await;
    shop.restart().await;
    shop.sell(5).await;
    shop.is_exact().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_old_copy_does_not_catch_up_while_redis_is_away_or_after_it_forgets() {
    let redis = Redis::start().await;
    let mut shop = Shop::start(settings(&redis.url())).await;
    let copy = shop.copy("last-night");
    put(&shop.daemon.admin(), "late", json!({})).await;
    shop.stop().await;
    shop.mount(&copy);
    redis.freeze();
    shop.daemon.spawn();
    serves(&shop.daemon).await;
    for number in 0..50 {
        put(&shop.daemon.admin(), &format!("c{number}"), json!({})).await;
    }
    shop.daemon.kill();
    redis.thaw();
    is_refused(&mut shop.daemon, &OLD_COPY).await;
    redis.cli(&["FLUSHALL"]).await;
    is_refused(&mut shop.daemon, &OLD_COPY).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_empty_folder_is_unconfirmed_without_redis_and_what_it_admits_is_marked() {
    let redis = Redis::start().await;
    let paid_only = "  - { <<: *served, name: paid-only, domain: paid-only, customer_key: customer,
      limit: { quota: 0, per: year }, plans: { pro: { quota: 9 } } }";
    let mut shop = Shop::start(Settings::alone(&redis.url(), &format!("{POLICIES}{paid_only}"))).await;
    shop.stop().await;
    let volume = shop.unmount("volume");
    redis.freeze();
    shop.daemon.spawn();
    serves(&shop.daemon).await;
    let ready = shop.daemon.admin().get("/readyz").await.unwrap();
    assert!(ready.status == 503 && ready.text.contains("new and unconfirmed"), "{ready:?}");
    assert_eq!(check(&shop.daemon.api().fresh(), ACME, 1).await.status, 200);
    let paid_only = check(&shop.daemon.api().fresh(), ("paid-only", "acme"), 1).await;
    assert_eq!(paid_only.status, 503, "the free limit may not be acme's: {paid_only:?}");
    Prometheus::start(std::slice::from_ref(&shop.daemon)).await.fires(&["QuorateUnconfirmed"]).await;
    is_on_disk(&shop.daemon, "backlog").await;
    redis.thaw();
    has_ended(&mut shop.daemon, &EMPTY).await;
    shop.mount(&volume);
    shop.restart().await;
    shop.is_marked().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_last_release_is_noticed_even_without_a_record_and_can_be_upgraded_and_rolled_back() {
    let redis = Redis::start().await;
    let mut released = Daemon::down(patient(&redis.url()));
    released.binary = released_binary();
    released.spawn();
    released.ready().await;
    let mut shop = Shop::open(released).await;
    let mut empty = Daemon::down(patient(&redis.url()));
    is_refused(&mut empty, &["which is running"]).await;
    shop.stop().await;
    is_refused(&mut empty, &EMPTY).await;
    // Releases up to 0.5.0 leave none.
    assert_eq!(redis.cli(&["DEL", "q2:test:solo:installation"]).await, "1");
    is_refused(&mut empty, &EMPTY).await;
    for binary in [binary(), released_binary(), binary()] {
        shop.daemon.binary = binary;
        shop.restart().await;
        shop.sell(3).await;
        shop.is_exact().await;
        is_refused(&mut empty, &["which is running"]).await;
        shop.stop().await;
    }
}
