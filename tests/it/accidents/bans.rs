//! A folder that was refused takes over only when it is asked to, and the right folder always gets back in.

use super::fixture::*;
use crate::customers::fixture::put;
use crate::support::daemon::{Daemon, Settings, binary, released_binary};
use crate::support::redis::Redis;
use crate::support::tools::run;
use serde_json::json;
use std::path::Path;
use std::process::Command;

const RUNNING: &str = "which is running";
const BANNED: &str = "was refused before";
const OLD_COPY: &str = "it is an old copy";
const RECORD: &str = "q2:test:solo:installation";

/// A daemon that has not started, to which this folder moves.
pub fn with_folder(settings: Settings, folder: &Path) -> Daemon {
    let daemon = Daemon::down(settings);
    std::fs::rename(folder, daemon.data_dir()).unwrap();
    daemon
}

/// The settings that a refusal has `told` for taking the other's place.
fn as_told(redis: &Redis, told: &str) -> Settings {
    let id = told.split("replace_installation: ").nth(1).unwrap().split('`').next().unwrap();
    let mut settings = patient(&redis.url());
    settings.env.push(("QUORATE_STORE__REDIS__REPLACE_INSTALLATION".into(), id.into()));
    settings
}

/// Copies one folder over another, and deletes nothing.
fn sync(from: &Daemon, to: &Daemon) {
    run(Command::new("cp").arg("-aT").args([from.data_dir(), to.data_dir()]));
}

async fn starts(daemon: &mut Daemon) {
    daemon.spawn();
    daemon.ready().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_drill_that_keeps_restarting_outlasts_production_only_if_it_is_told_to() {
    let (redis, mut production) = Shop::with_redis().await;
    let mut drill = Daemon::down(patient(&redis.url()));
    restore(&drill, &production.save().await).await;
    is_refused(&mut drill, &[RUNNING]).await;
    production.stop().await;
    is_refused(&mut drill, &[BANNED]).await;
    production.restart().await;
    production.sell(3).await;
    production.is_exact().await;

    let told = is_refused(&mut drill, &[BANNED, "stop that one"]).await;
    production.stop().await;
    production.daemon = with_folder(as_told(&redis, &told), &drill.data_dir());
    production.restart().await;
    production.sell(3).await;
    production.is_exact().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn no_refused_folder_takes_a_redis_that_comes_back_empty() {
    let ((redis, mut production), (_own, mut staging)) = tokio::join!(Shop::with_redis(), Shop::with_redis());
    staging.stop().await;
    let settings = || patient(&redis.url());
    let mut refused = [
        Daemon::down(settings()),
        with_folder(settings(), &staging.daemon.data_dir()),
        with_folder(settings(), &production.copy("copy")),
    ];
    for daemon in &mut refused {
        is_refused(daemon, &[RUNNING]).await;
    }
    production.stop().await;
    redis.cli(&["FLUSHALL"]).await;
    for daemon in &mut refused {
        is_refused(daemon, &[BANNED, "another database"]).await;
    }
    production.restart().await;
    for (database, daemon) in (1..).zip(&refused) {
        starts(&mut with_folder(patient(&format!("{}/{database}", redis.url())), &daemon.data_dir())).await;
    }
    production.sell(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_empty_folder_that_was_refused_can_be_filled_or_take_over() {
    let (redis, mut production) = Shop::with_redis().await;
    let [mut first, mut second] = [(); 2].map(|()| Daemon::down(patient(&redis.url())));
    let told = is_refused(&mut first, &[RUNNING]).await;
    is_refused(&mut second, &[RUNNING]).await;
    let snapshot = production.save().await;
    production.stop().await;
    let mut anew = with_folder(as_told(&redis, &told), &first.data_dir());
    starts(&mut anew).await;
    assert!(anew.stop().await.success());
    restore(&second, &snapshot).await;
    starts(&mut second).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_owner_returns_unasked_once_a_stranger_that_found_redis_empty_has_stopped() {
    let (redis, mut production) = Shop::with_redis().await;
    production.stop().await;
    redis.cli(&["FLUSHALL"]).await;
    let mut stranger = Daemon::start(patient(&redis.url())).await;
    is_refused(&mut production.daemon, &[RUNNING]).await;
    assert!(stranger.stop().await.success());
    production.restart().await;
    production.sell(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_moved_folder_that_was_started_too_early_starts_after_its_last_sync() {
    let (redis, mut shop) = Shop::with_redis().await;
    for refusal in [RUNNING, OLD_COPY] {
        let mut moved = with_folder(patient(&redis.url()), &shop.copy("first-sync"));
        shop.sell(3).await;
        shop.is_exact().await;
        if refusal == RUNNING {
            is_refused(&mut moved, &[RUNNING]).await;
        }
        shop.stop().await;
        is_refused(&mut moved, if refusal == RUNNING { &[] } else { &[OLD_COPY] }).await;
        sync(&shop.daemon, &moved);
        shop.daemon = moved;
        shop.restart().await;
        shop.sell(3).await;
        shop.is_exact().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_redis_of_a_drill_does_not_make_an_old_copy_of_the_original() {
    let ((redis, mut production), other) = tokio::join!(Shop::with_redis(), Redis::start());
    production.stop().await;
    let mut drill = with_folder(patient(&other.url()), &production.copy("copy"));
    starts(&mut drill).await;
    assert!(drill.stop().await.success());
    let mut misled = with_folder(patient(&other.url()), &production.daemon.data_dir());
    is_refused(&mut misled, &[OLD_COPY]).await;
    production.daemon = with_folder(patient(&redis.url()), &misled.data_dir());
    production.restart().await;
    production.sell(3).await;
    production.is_exact().await;
}

/// Serves from the folder as a release up to 0.5.0 does, which neither reads nor writes the record and the
/// folder's memo.
async fn serve_unguarded(redis: &Redis, shop: &mut Shop, release: std::ffi::OsString) {
    let memo = shop.daemon.data_dir().join("installation.json");
    let (record, noted) = (redis.cli(&["GETDEL", RECORD]).await, std::fs::read(&memo));
    let _ = std::fs::remove_file(&memo);
    shop.daemon.binary = release;
    shop.restart().await;
    shop.sell(3).await;
    shop.is_exact().await;
    shop.stop().await;
    shop.daemon.binary = binary();
    redis.cli(&["SET", RECORD, &record]).await;
    noted.into_iter().for_each(|noted| std::fs::write(&memo, noted).unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_upgrade_can_follow_a_return_to_an_earlier_release_from_a_snapshot() {
    let (redis, mut shop) = Shop::with_redis().await;
    let snapshot = shop.save().await;
    shop.stop().await;
    shop.unmount("upgraded");
    restore(&shop.daemon, &snapshot).await;
    // The release cannot read this build's snapshots.
    serve_unguarded(&redis, &mut shop, binary()).await;
    shop.restart().await;
    shop.sell(3).await;
    shop.is_exact().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_upgrade_can_follow_a_return_to_an_earlier_release_from_a_copy_of_the_disk() {
    let (redis, mut shop) = Shop::with_redis().await;
    let copy = shop.copy("disk");
    for number in 0..100 {
        put(&shop.daemon.admin(), &format!("c{number}"), json!({})).await;
    }
    shop.stop().await;
    shop.mount(&copy);
    is_refused(&mut shop.daemon, &[OLD_COPY]).await;
    serve_unguarded(&redis, &mut shop, released_binary()).await;
    shop.restart().await;
    shop.sell(3).await;
    shop.is_exact().await;
}
