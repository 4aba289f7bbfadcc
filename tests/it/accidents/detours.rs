//! A member that is started once on another Redis, and then finds its former data again.

use super::bans::with_folder;
use super::fixture::restore;
use crate::customers::fixture::{DEADLINE, check, put, spend, top_up, usage};
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use crate::trouble::observe::{command, logs};
use serde_json::json;

const POLICIES: &str = "
policies:
  - { name: credit, domain: credit, match: [{ key: customer }], customer_key: customer, mode: strict, wait: 5s,
      limit: { quota: 0, per: never }, usage: { keep: 40d } }
";
const CREDIT: (&str, &str) = ("credit", "acme");

fn settings(redis: &Redis) -> Settings {
    Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), POLICIES) }
}

async fn move_to(redis: &Redis, mut daemon: Daemon) -> Daemon {
    assert!(daemon.stop().await.success());
    let mut moved = with_folder(settings(redis), &daemon.data_dir());
    moved.spawn();
    moved.ready().await;
    moved
}

/// Spends 1,000 more, and checks that the rest of a million is there, and no more.
async fn has_whole_credit(daemon: &Daemon, used: i64) {
    let left = async |left: i64| {
        eventually(&format!("{left} are left"), DEADLINE, || async {
            command(daemon, &["withheld", "give-back", "--all", "--reason", "x"]).await;
            let answer = check(&daemon.api(), CREDIT, 0).await;
            hold(answer.json()["limits"][0]["remaining"] == left, || answer.text)
        })
        .await;
    };
    left(1_000_000 - used).await;
    spend(&daemon.api(), CREDIT, 1_000).await;
    usage(&daemon.admin(), CREDIT, &[used + 1_000]).await;
    left(999_000 - used).await;
}

/// Returns the first Redis, the other one, and a member on the other that has used 431,000 in all.
async fn detour() -> (Redis, Redis, Daemon) {
    let (first, other) = tokio::join!(Redis::start(), Redis::start());
    let daemon = Daemon::start(settings(&first)).await;
    put(&daemon.admin(), "acme", json!({})).await;
    assert_eq!(top_up(&daemon.admin(), CREDIT, 1_000_000, "order").await.status, 200);
    for _ in 0..43 {
        spend(&daemon.api(), CREDIT, 10_000).await;
    }
    let daemon = move_to(&other, daemon).await;
    has_whole_credit(&daemon, 430_000).await;
    (first, other, daemon)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn past_spending_is_not_taken_again() {
    let (first, _other, daemon) = detour().await;
    let daemon = move_to(&first, daemon).await;
    has_whole_credit(&daemon, 431_000).await;
    logs(&daemon, "older data than the log names").await;
    let daemon = move_to(&first, daemon).await;
    assert!(daemon.log().contains("kept=true"), "the new data goes on: {}", daemon.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn nor_by_a_restore_on_the_former_redis() {
    let (first, _other, mut daemon) = detour().await;
    let snapshot = daemon.data_dir().with_file_name("pool.save");
    let save = ["snapshot", "save", &snapshot.display().to_string(), "--admin", &daemon.admin().url()];
    assert!(quorate(&save).await.status.success() && daemon.stop().await.success());
    let mut restored = Daemon::down(settings(&first));
    restore(&restored, &snapshot).await;
    restored.spawn();
    restored.ready().await;
    has_whole_credit(&restored, 431_000).await;
    logs(&restored, "older data than the log names").await;
}
