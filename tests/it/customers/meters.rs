//! Meters: usage without a limit.

use super::fixture::{DEADLINE, put};
use crate::room::fixture::has_used;
use crate::support::client::{Answer, Api};
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use crate::trouble::observe::command;
use serde_json::{Value, json};

const POLICIES: &str = "
x-sold: &sold { match: [{ key: customer }], customer_key: customer, cost: tokens }
x-meter: &meter { <<: *sold, match: [{ key: customer }, { key: model }], unlimited: true }
policies:
  - { <<: *sold, name: plan, domain: llm, limit: { quota: 1000, per: year }, mode: strict, wait: 5s }
  - { <<: *meter, name: by-model, domain: llm, usage: { per: year, keep: 40d } }
  - { <<: *meter, name: alone, domain: alone, usage: { per: year, time_zone: Asia/Tokyo, keep: 40d } }
";

async fn start(redis: &Redis, more: &str) -> Daemon {
    let (more, env) = (more.to_owned(), Plan::patient());
    Daemon::start(Settings { more, env, ..Settings::alone(&redis.url(), POLICIES) }).await
}

async fn check(api: &Api, domain: &str, (customer, model): (&str, &str), tokens: i64) -> Answer {
    let attributes = json!({ "customer": customer, "model": model });
    let body = json!({ "domain": domain, "attributes": attributes, "costs": { "tokens": tokens } });
    api.post("/v1/check", &body).await.expect("an answer")
}

async fn settle(api: &Api, admitted: &Answer, tokens: i64) {
    let body = json!({ "receipt": admitted.json()["receipt"], "costs": { "tokens": tokens } });
    let answer = api.post("/v1/settle", &body).await.expect("an answer");
    assert_eq!(answer.json()["settled"], true, "{answer:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_meter_counts_what_is_admitted_and_settled_and_is_no_limit_anywhere() {
    let redis = Redis::start().await;
    let member = start(&redis, "").await;
    let (api, admin) = (member.api(), member.admin());
    put(&admin, "acme", json!({})).await;
    let estimated = check(&api, "llm", ("acme", "large"), 600).await;
    assert_eq!((estimated.status, estimated.must_have("x-ratelimit-limit")), (200, "1000"));
    assert_eq!(check(&api, "llm", ("acme", "small"), 600).await.status, 429);
    settle(&api, &estimated, 250).await;
    assert_eq!(check(&api, "llm", ("acme", "small"), 40).await.status, 200);
    assert_eq!(check(&api, "llm", ("acme", "small"), -10).await.status, 200);

    has_used(&admin, "policy=by-model&model=large", 250).await;
    assert_eq!(has_used(&admin, "policy=by-model", 280).await["limit"], Value::Null);
    let (_, csv) =
        command(&member, &["usage", "--policy", "by-model", "--sum-by", "customer", "--csv"]).await;
    assert!(csv.contains(",280,,false,"), "{csv}");
    for near in ["above=0.01%25", "left_below=5000"] {
        assert_eq!(admin.get(&format!("/v1/usage?{near}")).await.unwrap().json()["usage"], json!([]));
    }
    let balances = admin.get("/v1/customers/acme/activity").await.unwrap().json()["balances"].clone();
    assert_eq!(Vec::from_iter(balances.as_array().unwrap().iter().map(|of| &of["policy"])), ["plan"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_meter_alone_counts_on_a_replica_and_through_an_outage() {
    let redis = Redis::start().await;
    let member = start(&redis, "").await;
    let replica = Daemon::start(member.replica_settings()).await;
    put(&member.admin(), "acme", json!({ "suspended": true })).await;
    let before = check(&replica.api(), "alone", ("acme", "large"), 100).await;
    assert!(before.status == 200 && before.header("ratelimit").is_none(), "{before:?}");
    assert_eq!(member.api().check("alone", &[("customer", "acme"), ("model", "large")], 3).await.status, 200);
    redis.freeze();
    let during = check(&member.api(), "alone", ("acme", "large"), 50).await;
    settle(&member.api(), &during, 20).await;
    settle(&replica.api(), &before, 70).await;
    redis.thaw();
    let sum = has_used(&member.admin(), "policy=alone", 93).await;
    assert!(
        sum["lost"] == json!([]) && sum["start"].as_str().unwrap().ends_with("-12-31T15:00:00Z"),
        "{sum}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_settlement_lowers_a_meter_after_another_has_settled_a_lost_receipt() {
    let mut redis = Redis::start().await;
    let member = start(&redis, "").await;
    let (api, admin) = (member.api(), member.admin());
    let lost = check(&api, "alone", ("acme", "large"), 1_000).await;
    has_used(&admin, "policy=alone", 1_000).await;
    redis.kill();
    redis.up().await;
    settle(&api, &lost, 10).await;
    has_used(&admin, "policy=alone", 10).await;
    let later = check(&api, "alone", ("acme", "large"), 500).await;
    settle(&api, &later, 100).await;
    has_used(&admin, "policy=alone", 110).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn values_beyond_the_cap_on_buckets_are_counted_together() {
    let redis = Redis::start().await;
    let member = start(&redis, "caller_limits: { new_buckets_per_second: 1 }\n").await;
    for model in (0..100).map(|number| number.to_string()) {
        assert_eq!(check(&member.api(), "alone", ("stranger", &model), 1).await.status, 200);
    }
    has_used(&member.admin(), "policy=alone", 100).await;
    eventually("one row has the rest", DEADLINE, || async {
        let answer = member.admin().get("/v1/usage?policy=alone&customer=(other)").await?;
        hold(answer.json()["usage"][0]["used"].as_i64() > Some(20), || answer.text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn adjacent_times_add_up_unless_they_select_windows_that_overlap() {
    let redis = Redis::start().await;
    let member = start(&redis, "").await;
    check(&member.api(), "alone", ("acme", "large"), 1_000).await;
    let row = has_used(&member.admin(), "policy=alone", 1_000).await;
    // A year in Tokyo begins nine hours before one in UTC, and so overlaps two.
    let year: u32 = row["start"].as_str().unwrap()[..4].parse().unwrap();
    for (rule, expected) in [("overlap", [true, true]), ("start", [true, false]), ("end", [false, true])] {
        for (year, expected) in (year..).zip(expected) {
            let [from, to] = [year, year + 1].map(|year| format!("{year}-01-01T00:00:00Z"));
            let args =
                ["usage", "--policy", "alone", "--json", "--from", &from, "--to", &to, "--select-by", rule];
            let (code, rows) = command(&member, &args).await;
            assert_eq!((code, rows.contains("\"used\":1000")), (Some(0), expected), "{args:?}: {rows}");
        }
    }
    assert_eq!(member.admin().get("/v1/usage?select_by=middle").await.unwrap().status, 400);
}
