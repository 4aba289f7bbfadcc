//! One region with its Redis counts like one plain counter, through changes of plans and policies.

use crate::customers::fixture::{self, answers, put};
use crate::support::client::{Answer, Api};
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings};
use crate::support::patience::with_lease;
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use futures::future::join_all;
use serde_json::json;
use std::time::Duration;

const SOLD: &str = "match: [{ key: customer }], customer_key: customer, wait: 5s";

/// A file whose policies each have a domain of their name.
fn file(policies: &[(&str, &str)]) -> String {
    let line =
        |(name, keys): &(&str, &str)| format!("  - {{ name: {name}, domain: {name}, {SOLD}, {keys} }}\n");
    format!("policies:\n{}", policies.iter().map(line).collect::<String>())
}

async fn start(policies: &[(&str, &str)]) -> (Redis, Daemon) {
    let redis = Redis::start().await;
    let settings = Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), &file(policies)) };
    (redis, Daemon::start(settings).await)
}

async fn check(api: &Api, bucket: (&str, &str), cost: i64) -> Answer {
    with_lease(|| fixture::check(api, bucket, cost)).await
}

/// Spends the tokens that are `left` one by one. Each answer must count down, and the next must deny.
async fn count_down(api: &Api, bucket: (&str, &str), left: u64) {
    for remaining in (0..left).rev() {
        let answer = check(api, bucket, 1).await;
        assert_eq!((answer.status, answer.remaining()), (200, remaining), "{bucket:?}: {answer:?}");
    }
    let answer = check(api, bucket, 1).await;
    assert_eq!((answer.status, &*answer.reason()), (429, "over_limit"), "{bucket:?}: {answer:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_approximate_limit_admits_the_limit_and_no_more() {
    let limits = [
        ("few", "mode: approximate, limit: { quota: 3, per: year }", 3),
        ("many", "mode: approximate, on_fault: serve, limit: { quota: 100, per: year }", 100),
        ("rate", "mode: approximate, max_overshoot: 50%, limit: { rate: 2/d, burst: 20 }", 20),
        ("log", "mode: approximate, limit: { quota: 5, per: 1h, algorithm: sliding_log }", 5),
    ];
    let (_redis, daemon) = start(&limits.map(|(name, keys, _)| (name, keys))).await;
    let api = daemon.api();
    for (name, _, limit) in limits {
        count_down(&api, (name, "in-turn"), limit).await;

        let at_once = join_all((0..limit + 10).map(|_| check(&api, (name, "at-once"), 1))).await;
        let admitted = at_once.iter().filter(|answer| answer.status == 200).count();
        assert_eq!(u64::try_from(admitted), Ok(limit), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_customer_who_upgrades_keeps_its_tokens() {
    let keys =
        "mode: approximate, limit: { rate: 50/d, burst: 50 }, plans: { pro: { rate: 1000/d, burst: 1000 } }";
    let (_redis, daemon) = start(&[("rate", keys)]).await;
    let (api, bucket) = (daemon.api(), ("rate", "acme"));
    assert_eq!(check(&api, bucket, 40).await.status, 200);
    put(&daemon.admin(), "acme", json!({"plan": "pro"})).await;
    answers(std::slice::from_ref(&api), bucket, "limit", 1000).await;
    let answer = check(&api, bucket, 10).await;
    assert_eq!(answer.status, 200, "{answer:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_bucket_refills_at_its_former_rate_until_a_change_of_plan() {
    let keys = "mode: strict, limit: { rate: 10/s, burst: 50 }, plans: { slow: { rate: 1/s, burst: 40 } }";
    let (_redis, daemon) = start(&[("rate", keys)]).await;
    let (api, bucket) = (daemon.api(), ("rate", "acme"));
    assert_eq!(check(&api, bucket, 50).await.status, 200);
    tokio::time::sleep(Duration::from_secs(2)).await;
    put(&daemon.admin(), "acme", json!({"plan": "slow"})).await;
    // Asking for this bucket would refill it under the former plan.
    put(&daemon.admin(), "other", json!({"plan": "slow"})).await;
    answers(std::slice::from_ref(&api), ("rate", "other"), "limit", 40).await;
    let answer = check(&api, bucket, 15).await;
    assert_eq!(answer.status, 200, "{answer:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_mode_or_reserve_leaves_each_bucket_what_it_had() {
    let with = |layout: &str| format!("mode: {layout}, limit: {{ rate: 1/d, burst: 100 }}");
    let (_redis, daemon) = start(&[("rate", &with("strict"))]).await;
    let (api, mut left) = (daemon.api(), 100);
    for (mode, keys) in [("split", ""), ("approximate", ", reserve: 50%"), ("strict", ", reserve: 0%")] {
        left -= 20;
        let answer = check(&api, ("rate", "acme"), 20).await;
        assert_eq!((answer.status, answer.remaining()), (200, left), "before {mode}: {answer:?}");

        let next = file(&[("rate", &with(&format!("{mode}{keys}")))]);
        let next = if mode == "split" { next.replace(", wait: 5s", "") } else { next };
        let applied = daemon.admin().put_yaml("/v1/policies", &next).await.unwrap();
        assert_eq!(applied.status, 200, "{applied:?}");
        eventually("the change is complete", HANG, || async {
            let state = daemon.state().await?;
            hold(state["policies_settled"] == true, || state.to_string())
        })
        .await;
        eventually(mode, HANG, || async {
            let answer = check(&api, ("rate", "other"), 0).await;
            hold(answer.limit()["mode"] == mode, || answer.text)
        })
        .await;
        let unused = check(&api, ("rate", mode), 100).await;
        assert_eq!(unused.status, 200, "{mode}: {unused:?}");
    }
    count_down(&api, ("rate", "acme"), left).await;
}

#[tokio::test]
async fn an_idle_bucket_goes_on_refilling_if_it_is_looked_at_after_another_reserve() {
    let with =
        |reserve: u8| format!("mode: strict, reserve: {reserve}%, limit: {{ rate: 1/s, burst: 1000 }}");
    let (_redis, daemon) = start(&[("rate", &with(30))]).await;
    assert_eq!(check(&daemon.api(), ("rate", "acme"), 500).await.status, 200);
    // By then the lease loop has stopped looking at the bucket.
    tokio::time::sleep(Duration::from_secs(8)).await;
    let applied = daemon.admin().put_yaml("/v1/policies", &file(&[("rate", &with(0))])).await.unwrap();
    assert_eq!(applied.status, 200, "{applied:?}");
    eventually("the pool's rate is leased again", HANG, || async {
        let view = daemon.admin().get("/v1/buckets/rate?customer=acme").await?.json();
        let region = &view["regions"][0];
        let is_leased = region["lease"].is_object() && region["rate"].as_i64() > Some(0);
        hold(region["reserve_cap"] == 0 && is_leased, || view.to_string())
    })
    .await;
}

#[tokio::test]
async fn a_split_sliding_limit_says_what_a_refund_could_not_undo() {
    let all = "domain: log, match: [{ key: customer }], mode: split";
    let policy =
        format!("policies: [{{ name: log, {all}, limit: {{ quota: 9, per: 1h, algorithm: sliding_log }} }}]");
    let redis = Redis::start().await;
    let daemon =
        Daemon::start(Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), &policy) }).await;
    let (api, bucket) = (daemon.api(), ("log", "acme"));
    assert_eq!(check(&api, bucket, 3).await.remaining(), 6);
    let refund = check(&api, bucket, -5).await;
    assert_eq!((refund.remaining(), &refund.limit()["not_refunded"]), (9, &json!(2)), "{refund:?}");
}
