//! A plan's permits are served like its other limits, and through changes of their policy.

use crate::support::client::{Answer, Api, check_body};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings};
use crate::support::patience::with_lease;
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use serde_json::{Value, json};
use std::time::Duration;

/// No permit expires while a test waits.
const PLAN: &str = "
x-paid: &paid
  { domain: api, match: [{ key: customer }], customer_key: customer, mode: approximate, on_fault: serve, wait: 5s }
policies:
  - { <<: *paid, name: month, limit: { quota: 1000000, per: year }, usage: { keep: 1d } }
  - { <<: *paid, name: streams, limit: { concurrent: 3, ttl: 300s } }
  - { <<: *paid, name: jobs, domain: jobs, limit: { concurrent: 30, ttl: 300s } }
";

async fn acquire(api: &Api, domain: &str) -> Answer {
    api.post("/v1/acquire", &check_body(domain, &[("customer", "a")], 1)).await.unwrap()
}

/// Acquires permits until the limit denies one.
async fn hold_all(api: &Api, domain: &str) -> Vec<Value> {
    let mut held = Vec::new();
    loop {
        let answer = with_lease(|| acquire(api, domain)).await;
        if answer.status != 200 {
            assert!(answer.status == 429 && answer.text.contains("over_limit"), "{answer:?}");
            return held;
        }
        held.push(answer.json()["lease"].clone());
        assert!(held.len() < 100);
    }
}

async fn act(api: &Api, path: &str, lease: &Value) {
    let answer = api.post(path, &json!({ "lease": lease })).await.unwrap();
    assert_eq!(answer.status, 200, "{path}: {answer:?}");
    assert!(answer.json()["expires_ms"].as_i64().is_none_or(|left| left > 250_000), "{answer:?}");
}

async fn has_redis(api: &Api) {
    eventually("Redis answers", HANG, || async {
        let answer = api.check("api", &[("customer", "other")], 0).await;
        hold(!answer.text.contains("store_unavailable"), || answer.text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_pass_a_frozen_redis_and_one_that_has_lost_its_data() {
    let mut redis = Redis::start().await;
    let member = Daemon::start(Settings::alone(&redis.url(), PLAN)).await;
    let replica = Daemon::start(member.replica_settings()).await;
    let (api, other) = (member.api(), replica.api());
    let mut held = hold_all(&api, "api").await;
    assert_eq!(held.len(), 3);

    redis.freeze();
    act(&other, "/v1/renew", &held[0]).await;
    for lease in held.split_off(1) {
        act(&api, "/v1/release", &lease).await;
    }
    let unseen = acquire(&other, "api").await;
    assert_eq!(unseen.status, 200, "{unseen:?}");
    held.push(unseen.json()["lease"].clone());
    redis.thaw();
    has_redis(&api).await;
    has_redis(&other).await;
    act(&api, "/v1/renew", &held[1]).await;
    let freed = eventually("the releases reach Redis", HANG, || async {
        let freed = hold_all(&api, "api").await;
        hold(!freed.is_empty(), String::new).map(|()| freed)
    });
    held.extend(freed.await);
    assert_eq!(held.len(), 3);

    act(&api, "/v1/release", &held.pop().unwrap()).await;
    redis.kill();
    redis.up().await;
    has_redis(&api).await;
    for lease in &held {
        act(&api, "/v1/renew", lease).await;
    }
    assert_eq!(hold_all(&api, "api").await.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_three_regions_gets_the_limit_and_so_does_one_that_is_cut_off() {
    let plan = Plan {
        policies: PLAN.into(),
        rtt: Duration::from_millis(20),
        env: Plan::patient(),
        ..Plan::default()
    };
    let cluster = Cluster::start(plan).await;
    let apis = cluster.apis();
    assert_eq!(hold_all(&apis[1], "jobs").await.len(), 30);
    eventually("another region has no permit", HANG, || async {
        let answer = acquire(&apis[2], "jobs").await;
        // A stall makes it decide alone for a moment.
        if answer.status == 200 {
            act(&apis[2], "/v1/release", &answer.json()["lease"]).await;
        }
        hold(answer.status == 429, || answer.text)
    })
    .await;
    cluster.cut_off(2);
    let first = eventually("the region decides alone", HANG, || async {
        let answer = acquire(&apis[2], "jobs").await;
        hold(answer.status == 200, || answer.text.clone()).map(|()| answer.json()["lease"].clone())
    })
    .await;
    assert_eq!(hold_all(&apis[2], "jobs").await.len(), 29);
    act(&apis[2], "/v1/renew", &first).await;
}

#[tokio::test]
async fn in_one_region_a_change_of_mode_withholds_no_permit() {
    let policy = |mode: &str| {
        let all = "domain: api, match: [{ key: customer }], limit: { concurrent: 2, ttl: 300s }";
        format!("policies: [{{ name: jobs, {all}, mode: {mode} }}]")
    };
    let redis = Redis::start().await;
    let daemon =
        Daemon::start(Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), &policy("strict")) })
            .await;
    let api = daemon.api();
    let kept = with_lease(|| acquire(&api, "api")).await.json()["lease"].clone();
    for (mode, keys) in [("split", ""), ("approximate", ", wait: 5s"), ("strict", ", wait: 5s, reserve: 50%")]
    {
        let applied =
            daemon.admin().put_yaml("/v1/policies", &policy(&format!("{mode}{keys}"))).await.unwrap();
        assert_eq!(applied.status, 200, "{applied:?}");
        eventually(mode, HANG, || async {
            let answer = api.check("api", &[("customer", "other")], 0).await;
            hold(answer.limit()["mode"] == mode, || answer.text)
        })
        .await;
        act(&api, "/v1/renew", &kept).await;
        let more = hold_all(&api, "api").await;
        assert_eq!(more.len(), 1, "{mode}");
        act(&api, "/v1/release", &more[0]).await;
    }
}
