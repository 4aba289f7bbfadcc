//! What `on_store_failure: local` has admitted is repaid or forgotten without further requests.

use super::line::{Fault, Line};
use crate::replicas::fixture::{answers, check};
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use std::time::Duration;
use tokio::time::sleep;

const POLICIES: &str = "
x-all: &all { match: [{ key: k }], mode: split, on_store_failure: local }
policies:
  - { <<: *all, name: slow, domain: slow, limit: { rate: 10/s, burst: 1000000 } }
  - { <<: *all, name: logins, domain: logins, limit: { quota: 2, per: 4s, algorithm: sliding_log } }
  - { name: probe, domain: probe, match: [{ key: k }], mode: split, limit: { rate: 1000/s, burst: 1000 } }
";
/// Every command has a line break.
const OUTAGE: Fault = Fault::HangsUpOn("\r\n");
const PROBE: (&str, &str, i64) = ("probe", "a", 1);
/// The most buckets that the fallback serves.
const DEBTS_MAX: usize = 100_000;

/// A region whose Redis has just become unreachable, and keeps its data.
async fn in_outage() -> (Redis, Line, Daemon) {
    let redis = Redis::start().await;
    let line = Line::to(redis.address()).await;
    let mut settings = Settings::alone(&format!("redis://{}", line.address), POLICIES);
    settings.env.push(("QUORATE_STORE__REDIS__TIMEOUT".into(), "5s".into()));
    let daemon = Daemon::start(settings).await;
    answers(&daemon, PROBE, 200).await;
    line.set(OUTAGE);
    answers(&daemon, PROBE, 503).await;
    (redis, line, daemon)
}

async fn await_keys(redis: &Redis, count: usize) {
    eventually("the debts are in Redis", Duration::from_secs(60), || async {
        let keys = redis.cli(&["DBSIZE"]).await;
        hold(keys.trim().parse::<usize>().is_ok_and(|keys| keys >= count), || keys)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_that_has_rested_for_a_window_owes_nothing() {
    let (_redis, line, daemon) = in_outage().await;
    answers(&daemon, ("logins", "a", 2), 200).await;
    sleep(Duration::from_secs(5)).await;
    line.set(Fault::None);
    answers(&daemon, PROBE, 200).await;
    let rested = check(&daemon, "logins", "a", 2).await;
    assert_eq!(rested.status, 200, "{}", rested.text);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_tenants_of_one_outage_leave_room_for_those_of_the_next() {
    let (redis, line, daemon) = in_outage().await;
    answers(&daemon, ("slow", "first", 1), 200).await;
    let names: Vec<String> = (1..DEBTS_MAX).map(|n| n.to_string()).collect();
    for names in names.chunks(64) {
        let entries: Vec<_> = names.iter().map(|name| [("k", name.as_str())]).collect();
        let descriptors: Vec<_> = entries.iter().map(|entry| &entry[..]).collect();
        let answer = daemon.api().check_descriptors("slow", &descriptors, 1).await;
        assert_eq!(answer.status, 200, "{}", answer.text);
    }
    assert_eq!(check(&daemon, "slow", "one too many", 1).await.status, 503);
    assert_eq!(check(&daemon, "slow", "first", 1).await.status, 200, "it needs no further room");

    line.set(Fault::None);
    answers(&daemon, PROBE, 200).await;
    await_keys(&redis, 1_000).await;
    line.set(OUTAGE);
    answers(&daemon, PROBE, 503).await;
    answers(&daemon, ("slow", "new", 1), 200).await;
}
