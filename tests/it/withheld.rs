//! What limits withhold after data loss, how it is shown and given back, and what is not spent twice.

mod by_itself;

use crate::support::client::{Api, check_body};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings};
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::{SOON, command, logs};
use crate::trouble::prometheus::Prometheus;
use serde_json::Value;
use std::time::{Duration, Instant};

/// Each region has a reserve of 100, or a share of 300.
const POLICIES: &str = "
policies:
  - { name: plain, domain: plain, match: [{ key: k }], limit: { quota: 1000, per: year }, mode: strict, reserve: 30% }
  - { name: billed, domain: billed, match: [{ key: k }], limit: { quota: 1000, per: year }, mode: strict, reserve: 30%,
      usage: { keep: 30d }, wait: 5s }
  - { name: rate, domain: rate, match: [{ key: k }], limit: { rate: 10/s }, mode: strict }
";

fn one_policy(limit: &str, rest: &str) -> String {
    format!("policies: [{{ name: p, domain: d, match: [{{ key: k }}], limit: {limit}, {rest} }}]\n")
}

/// Spends in steps of 10 until no region has any left. Returns how much passed.
async fn exhaust(apis: &[Api], domain: &str, key: &str) -> u32 {
    let (mut admitted, end) = (0, Instant::now() + hang_or(SOON));
    for api in apis {
        loop {
            let answer = api.check(domain, &[("k", key)], 10).await;
            assert!(Instant::now() < end, "{admitted} admitted, then {}", answer.text);
            if ["over_limit", "withheld"].contains(&&*answer.reason()) {
                break;
            }
            admitted += 10 * u32::from(answer.status == 200);
        }
    }
    admitted
}

/// Waits until a daemon lists quotas that `accepts` takes.
async fn withheld(daemon: &Daemon, accepts: impl Fn(&[Value]) -> bool) -> Vec<Value> {
    eventually("the withheld quotas are listed", hang_or(SOON), || async {
        let answer = daemon.admin().get("/v1/withheld").await?;
        let list = answer.json()["withheld"].as_array().cloned().unwrap_or_default();
        hold(accepts(&list), || answer.text).map(|()| list)
    })
    .await
}

fn is_due(part: &Value, tokens: u32) -> bool {
    part["tokens"] == tokens && part["can_be_given_back"] == true
}

pub async fn give_back(daemon: &Daemon, args: &[&str]) -> String {
    let (code, told) =
        command(daemon, &[&["withheld", "give-back", "--reason", "ticket 7"], args].concat()).await;
    assert_eq!(code, Some(0), "{told}");
    told
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn lost_reserves_are_shown_everywhere_and_given_back_once_less_their_usage() {
    let mut cluster =
        Cluster::start(Plan { policies: POLICIES.into(), env: Plan::patient(), ..Plan::default() }).await;
    let (apis, prometheus) = (cluster.apis(), Prometheus::start(&cluster.daemons).await);
    assert_eq!(command(&cluster.daemons[0], &["withheld", "list"]).await.1, "nothing is withheld\n");
    for (api, cost) in [(&apis[0], 60), (&apis[1], 190)] {
        assert_eq!(api.check("billed", &[("k", "busy")], cost).await.status, 200);
    }
    // This one is allotted a stock beyond the reserve.
    for _ in 0..60 {
        assert_eq!(apis[2].check("billed", &[("k", "steady")], 1).await.status, 200);
    }
    eventually("the usage is reported", SOON, || async {
        let usage = cluster.daemons[2].admin().get("/v1/usage").await?;
        let used = |row: usize| usage.json()["usage"][row]["used"].as_i64().unwrap_or(0);
        hold(used(0) + used(1) == 310, || usage.text.clone())
    })
    .await;

    // A member that outlives its Redis can prove that an idle row is complete, and the books then give back.
    cluster.daemons[2].kill();
    for redis in &mut cluster.redis {
        redis.kill();
        redis.up().await;
    }
    cluster.daemons[2].spawn();
    cluster.daemons[2].ready().await;
    let daemon = &cluster.daemons[0];
    // `billed` has lost allotments too, whose size depends on timing.
    let is_larger = |part: &Value| (301..=940).any(|tokens| is_due(part, tokens));
    let list = withheld(daemon, |list| list.len() == 2 && is_larger(&list[0]) && is_due(&list[1], 300)).await;
    assert_eq!(list[0]["causes"].as_array().map(Vec::len), Some(3), "{list:?}");
    let (code, status) = command(daemon, &["status"]).await;
    let line = "withheld `plain` withholds up to 300 of 1000 from every caller until 20";
    assert!(code == Some(0) && status.contains(line) && status.contains("withheld give-back"), "{status}");
    prometheus.fires(&["QuorateWithholds"]).await;
    let told = give_back(daemon, &["--all", "--dry-run"]).await;
    assert!(told.contains("up to 300 of each bucket's 1000 could pass twice"), "{told}");
    assert_eq!(exhaust(&apis, "plain", "early").await, 700);
    let lacks = 940 - exhaust(&apis, "billed", "steady").await;
    let stated = list[0]["tokens"].as_u64().expect("a number").next_multiple_of(10);
    assert!((301..=stated).contains(&lacks.into()), "{lacks} of up to {stated}");

    give_back(daemon, &["--policy", "plain"]).await;
    assert_eq!(withheld(daemon, |list| list.len() == 1).await[0]["policy"], "billed");
    let told = give_back(&cluster.daemons[1], &["--all"]).await;
    assert!(told.contains("since its last report may pass twice"), "{told}");
    for daemon in &cluster.daemons {
        withheld(daemon, <[Value]>::is_empty).await;
        logs(daemon, "ticket 7").await;
    }
    assert_eq!(give_back(daemon, &["--all"]).await, "nothing is withheld\n");
    prometheus.is_quiet(&["QuorateWithholds"]).await;
    assert_eq!(exhaust(&apis, "plain", "early").await, 300);
    assert_eq!(exhaust(&apis, "plain", "new").await, 1_000);
    assert_eq!(exhaust(&apis, "billed", "new").await, 1_000);
    assert_eq!(exhaust(&apis, "billed", "busy").await, 750);
    assert_eq!(exhaust(&apis, "billed", "steady").await, lacks);

    let (code, told) = command(daemon, &["withheld", "give-back", "--policy", "plan", "--reason", "x"]).await;
    assert!(code != Some(0) && told.contains("plan"), "{told}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_quota_that_has_lost_its_accounts_and_its_store_is_given_back() {
    let redis = Redis::start().await;
    let policies = one_policy("{ quota: 300, per: year }", "mode: split");
    let mut daemon = Daemon::start(Settings::alone(&redis.url(), &policies)).await;
    assert_eq!(daemon.api().check("d", &[("k", "a")], 100).await.status, 200);
    daemon.kill();
    std::fs::remove_file(daemon.data_dir().join("accounts")).expect("the accounts");
    redis.cli(&["FLUSHALL"]).await;
    daemon.spawn();
    withheld(&daemon, |list| list.iter().any(|part| is_due(part, 300))).await;
    assert_eq!(exhaust(&[daemon.api()], "d", "a").await, 0);

    give_back(&daemon, &["--all"]).await;
    eventually("the share is back", HANG, || async {
        let answer = daemon.api().check("d", &[("k", "a")], 0).await;
        hold(answer.remaining() == 300, || answer.text)
    })
    .await;
    assert_eq!(exhaust(&[daemon.api()], "d", "a").await, 300);
    // The accounts cover the window from then on.
    redis.cli(&["FLUSHALL"]).await;
    logs(&daemon, "detached from Redis").await;
    daemon.ready().await;
    assert_eq!(exhaust(&[daemon.api()], "d", "a").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_sliding_limit_is_shown_but_cannot_be_given_back() {
    let redis = Redis::start().await;
    let policies = one_policy("{ quota: 30, per: day, algorithm: sliding_log }", "mode: split");
    let daemon = Daemon::start(Settings::alone(&redis.url(), &policies)).await;
    redis.cli(&["FLUSHALL"]).await;
    withheld(&daemon, |list| list.iter().any(|part| part["tokens"] == 30)).await;
    let (code, told) = command(&daemon, &["withheld", "give-back", "--all", "--reason", "x"]).await;
    assert!(code == Some(1) && told.contains("cannot be given back for a sliding limit"), "{told}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn lost_permits_return_after_one_ttl_as_retry_after_says() {
    let redis = Redis::start().await;
    let policies = one_policy("{ concurrent: 2, ttl: 12s }", "mode: strict");
    let daemon = Daemon::start(Settings::alone(&redis.url(), &policies)).await;
    let acquire =
        async || daemon.api().post("/v1/acquire", &check_body("d", &[("k", "a")], 1)).await.unwrap();
    assert_eq!([acquire().await.status, acquire().await.status], [200, 200]);
    redis.cli(&["FLUSHALL"]).await;
    let seconds: u64 = eventually("the denial names the permits' end", SOON, || async {
        let answer = acquire().await;
        assert_ne!(answer.status, 200, "both permits may still be in use");
        let seconds = answer.header("retry-after").and_then(|text| text.parse().ok());
        seconds.filter(|seconds| *seconds > 1).ok_or(answer.text)
    })
    .await;
    assert!(seconds <= 14, "Retry-After: {seconds}");
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let answer = acquire().await;
    assert_eq!(answer.status, 200, "{}", answer.text);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_eviction_counts_as_data_loss() {
    let redis = Redis::start_as(&["--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru"]).await;
    let policies = one_policy("{ rate: 1/d, burst: 100 }", "mode: split, on_store_failure: deny");
    let daemon = Daemon::start(Settings::alone(&redis.url(), &policies)).await;
    assert_eq!(exhaust(&[daemon.api()], "d", "a").await, 100);
    // Redis picks its victims at random, so the bucket goes by hand, and only a stranger's key for real.
    for key in redis.keys().await.iter().filter(|key| key.len() > "q2:test:solo:".len() + 20) {
        redis.cli(&["DEL", key]).await;
    }
    redis.cli(&["CONFIG", "SET", "maxmemory-policy", "volatile-ttl"]).await;
    redis
        .cli(&["EVAL", "redis.call('SETRANGE', 'big', 8e6, 'x') redis.call('EXPIRE', 'big', 99)", "0"])
        .await;
    redis.cli(&["CONFIG", "SET", "maxmemory", "6mb"]).await;
    logs(&daemon, "Redis has evicted keys").await;
    assert_eq!(exhaust(&[daemon.api()], "d", "a").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_quota_that_is_removed_and_added_again_goes_on() {
    let redis = Redis::start().await;
    let policies = one_policy("{ quota: 300, per: year }", "mode: strict, reserve: 10%");
    let daemon = Daemon::start(Settings::alone(&redis.url(), &policies)).await;
    assert_eq!(daemon.api().check("d", &[("k", "a")], 200).await.status, 200);
    for text in ["policies: []\n", &policies] {
        assert_eq!(daemon.admin().put_yaml("/v1/policies", text).await.expect("an answer").status, 200);
        eventually("the change has settled", Duration::from_secs(120), || async {
            let state = daemon.state().await?;
            hold(state["policies_settled"] == true, || state.to_string())
        })
        .await;
    }
    assert_eq!(exhaust(&[daemon.api()], "d", "a").await, 100);
    assert_eq!(exhaust(&[daemon.api()], "d", "new").await, 300);
}
