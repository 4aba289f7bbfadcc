//! Sliding limits over three regions: Redis, a Redis Cluster, and a replica.

use crate::replicas::fixture::{answers, check, decided, metric, post, replica_of};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::patience::{hang_or, with_lease};
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, free_ports, hold};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(30);
/// $20,000 in millionths is more than `split` can count.
const POLICIES: &str = "
policies:
  - { name: logins, domain: logins, match: [{ key: k }], mode: strict, wait: 5s,
      limit: { quota: 5, per: 15m, algorithm: sliding_log } }
  - { name: brief, domain: brief, match: [{ key: k }], mode: strict, wait: 5s,
      limit: { quota: 10, per: 12s, algorithm: sliding_log } }
  - { name: money, domain: money, match: [{ key: k }], mode: strict, wait: 5s, reserve: 0%,
      limit: { quota: 20000000, per: 5h, algorithm: sliding_window },
      customer_key: k, plans: { max: { quota: 20000000000 } } }
";

/// The last region's store is a Redis Cluster.
async fn start() -> (Cluster, Redis) {
    let bus = free_ports(1).to_string();
    let args = ["--cluster-enabled", "yes", "--cluster-port", &bus, "--cluster-announce-ip", "127.0.0.1"];
    let sharded = Redis::start_as(&args).await;
    sharded.cli(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]).await;
    let stores = [None, None, Some(format!("redis-cluster://{}", sharded.address()))];
    let (policies, rtt) = (POLICIES.into(), Duration::from_millis(20));
    (Cluster::start(Plan { policies, rtt, stores, env: Plan::patient(), ..Plan::default() }).await, sharded)
}

async fn command(daemon: &Daemon, line: &str) -> String {
    let admin = daemon.admin().url();
    let output = quorate(&line.split(' ').chain(["--admin", &admin]).collect::<Vec<_>>()).await;
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

async fn all_have_left(daemons: &[&Daemon], (domain, key): (&str, &str), left: u64) {
    for daemon in daemons {
        eventually(&format!("{left} are left"), hang_or(DEADLINE), || async {
            let answer = check(daemon, domain, key, 0).await;
            hold(answer.remaining() == left, || answer.text)
        })
        .await;
    }
}

/// The logins that pass of twelve, which go round the `daemons`.
async fn logins(daemons: &[&Daemon], key: &str) -> usize {
    let mut passed = 0;
    for daemon in daemons.iter().cycle().take(12) {
        let answer = decided(daemon, "logins", key, 1).await;
        assert!(answer.status == 200 || answer.reason() == "over_limit", "{answer:?}");
        passed += usize::from(answer.status == 200);
    }
    passed
}

/// Charges an estimate twice under one id, and returns its receipt.
async fn estimate(daemon: &Daemon, domain: &str, cost: u64) -> Value {
    let body = json!({ "domain": domain, "attributes": { "k": "acme" }, "cost": cost, "id": "first" });
    let first = with_lease(|| async { daemon.api().post("/v1/check", &body).await.unwrap() }).await;
    assert_eq!(first.status, 200, "{first:?}");
    assert_eq!(
        daemon.api().post("/v1/check", &body).await.unwrap().json()["receipt"],
        first.json()["receipt"]
    );
    first.json()["receipt"].clone()
}

async fn settle(daemon: &Daemon, receipt: &Value, cost: u64) {
    let answer = daemon.api().post("/v1/settle", &json!({ "receipt": receipt, "cost": cost })).await.unwrap();
    assert_eq!(answer.json()["settled"], true, "{answer:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_regions_share_one_count() {
    let (cluster, _sharded) = start().await;
    let replica = replica_of(&cluster.daemons[1]).await;
    let daemons = [&cluster.daemons[0], &replica, &cluster.daemons[2]];
    tokio::join!(refunds_and_corrections(&daemons), plans_and_debts(&daemons));
}

async fn refunds_and_corrections(daemons: &[&Daemon]) {
    assert_eq!(logins(daemons, "ada").await, 5);
    eventually("each region's slots are shown", HANG, || async {
        let shown = command(daemons[0], "bucket show --policy logins k=ada").await;
        let parts =
            ["0 left in all regions", "counts for 900 s", "2 in use, the next is free in", "1 in use"];
        hold(parts.iter().all(|part| shown.contains(part)), || shown)
    })
    .await;
    assert_eq!(check(daemons[1], "logins", "ada", -5).await.limit()["not_refunded"], 3);
    for (correction, left) in [("show", 2), ("reset --reason test", 5), ("set --reason test --left 3", 3)] {
        command(daemons[0], &format!("bucket {correction} --policy logins k=ada")).await;
        all_have_left(daemons, ("logins", "ada"), left).await;
        assert_eq!(logins(daemons, "ada").await as u64, left, "{correction}");
    }
    command(daemons[2], "bucket set --reason test --left 1 --policy logins k=new").await;
    all_have_left(daemons, ("logins", "new"), 1).await;
}

async fn plans_and_debts(daemons: &[&Daemon]) {
    const BILLION: u64 = 1_000_000_000;
    command(daemons[0], "customers set acme --plan max").await;
    all_have_left(daemons, ("money", "acme"), 20 * BILLION).await;
    let began = Instant::now();
    for daemon in daemons {
        settle(daemon, &estimate(daemon, "money", 6 * BILLION).await, 5 * BILLION).await;
    }
    all_have_left(daemons, ("money", "acme"), 5 * BILLION).await;
    post(daemons[0], "/v1/report", "money", "acme", 6_000_000_000).await;
    for daemon in daemons {
        answers(daemon, ("money", "acme", 0), 429).await;
        // The retry is short as long as the estimates' lease requests leave tokens in doubt.
        eventually("the retry is at the end of the window", HANG, || async {
            let wait: u64 = check(daemon, "money", "acme", 1).await.must_have("retry-after").parse().unwrap();
            hold((18_000 - began.elapsed().as_secs()..18_200).contains(&wait), || wait.to_string())
        })
        .await;
    }
}

/// A settlement frees its own slots. Freeing the newest would let 10 more pass within their window.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn slots_free_in_time() {
    let (cluster, _sharded) = start().await;
    let replica = replica_of(&cluster.daemons[1]).await;
    let daemons = &[&cluster.daemons[0], &replica, &cluster.daemons[2]];
    let receipt = estimate(daemons[0], "brief", 6).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(check(daemons[0], "brief", "acme", 4).await.status, 200);
    settle(daemons[0], &receipt, 2).await;
    all_have_left(daemons, ("brief", "acme"), 4).await;
    let denied = check(daemons[1], "brief", "acme", 6).await;
    let wait = denied.limit()["retry_after_ms"].as_u64().expect("a time");
    assert!(wait < 8_000, "{denied:?}");
    tokio::time::sleep(Duration::from_millis(wait)).await;
    assert_eq!(check(daemons[1], "brief", "acme", 6).await.status, 200);
    assert_eq!(check(daemons[0], "brief", "acme", 1).await.status, 429);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_lost_lease_is_withheld_until_it_is_given_back() {
    let (cluster, _sharded) = start().await;
    let [near, far, _] = &cluster.daemons[..] else { panic!("three regions") };
    assert_eq!(check(near, "logins", "ada", 1).await.status, 200);
    all_have_left(&[far], ("logins", "ada"), 4).await;
    cluster.redis[0].cli(&["FLUSHALL"]).await;
    eventually("the loss can be given back", DEADLINE, || async {
        let list = far.admin().get("/v1/withheld").await?;
        hold(list.text.contains(r#""can_be_given_back":true"#), || list.text)
    })
    .await;
    for daemon in [near, far] {
        assert_eq!(check(daemon, "logins", "ada", 4).await.reason(), "withheld");
    }
    assert_eq!(logins(&[near], "new").await, 5);
    command(far, "withheld give-back --all --reason test").await;
    answers(far, ("logins", "ada", 4), 200).await;
    assert_eq!(command(far, "withheld list").await, "nothing is withheld\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn changes_keep_the_count_or_warn_that_they_do_not() {
    let (cluster, _sharded) = start().await;
    let daemons: Vec<_> = cluster.daemons.iter().collect();
    assert_eq!(logins(&daemons, "ada").await, 5);
    for (from, to, left, warns) in [("quota: 5,", "quota: 8,", 3, false), ("per: 15m", "per: 20m", 5, true)] {
        let answer = daemons[0].admin().put_yaml("/v1/policies", &POLICIES.replace(from, to)).await.unwrap();
        assert_eq!((answer.status, answer.text.contains("starts anew")), (200, warns), "{answer:?}");
        all_have_left(&daemons, ("logins", "ada"), left).await;
        assert_eq!(logins(&daemons, "ada").await as u64, left);
    }
    metric(daemons[0], "quorate_policies_settled", |settled| settled == 1.0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_window_s_key_does_not_grow_with_its_traffic() {
    let policies = "policies: [{ name: w, domain: w, match: [{ key: k }], mode: strict,
        limit: { quota: 1000000, per: 366d, algorithm: sliding_window } }]";
    let redis = Redis::start().await;
    let daemon =
        Daemon::start(Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), policies) }).await;
    answers(&daemon, ("w", "other", 1), 200).await;
    let others = redis.keys().await;
    answers(&daemon, ("w", "busy", 1), 200).await;
    let key = redis.keys().await.into_iter().find(|key| !others.contains(key)).expect("the bucket's key");
    let bytes = async || redis.cli(&["STRLEN", &key]).await.trim().parse::<u32>().unwrap();
    let first = bytes().await;
    for _ in 0..500 {
        assert_eq!(check(&daemon, "w", "busy", 1).await.status, 200);
    }
    assert!(first > 0);
    assert_eq!(bytes().await, first);
}
