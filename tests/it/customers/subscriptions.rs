//! A subscription's life: restarts, top-ups taken back, starting credit, and what support sees.

use super::fixture::*;
use crate::support::client::Api;
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use reqwest::Method;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const RESTART: &str = "/v1/customers/acme/restart";
const ADD: &str = "/v1/buckets/credit/add?customer=acme";

async fn post(admin: &Api, path: &str, body: Value) -> Value {
    let answer = send(admin, Method::POST, path, &body, &[]).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    answer.json()
}

/// Waits until acme has this limit, remainder and debt.
async fn balance(admin: &Api, policy: &str, expected: Value) {
    eventually(&format!("{policy} has the balance {expected}"), hang_or(DEADLINE), || async {
        let shown = admin.get("/v1/customers/acme").await?.json();
        let of = shown["balances"].as_array().unwrap().iter().find(|of| of["policy"] == policy).unwrap();
        hold(json!([of["limit"], of["remaining"], of["debt"]]) == expected, || of.to_string())
    })
    .await;
}

/// Waits until a name has these numbers of denials, by policy, reason and region.
async fn denials(admin: &Api, name: &str, expected: Value) {
    eventually(&format!("{name} has the denials {expected}"), hang_or(DEADLINE), || async {
        let shown = admin.get(&format!("/v1/customers/{name}/activity")).await?.json();
        let mut sums = BTreeMap::<_, u64>::new();
        for row in shown["denials"].as_array().unwrap() {
            let key = ["policy", "reason", "region"].map(|field| row[field].as_str().unwrap()).join(" ");
            *sums.entry(key).or_default() += row["count"].as_u64().unwrap();
        }
        hold(json!(sums) == expected && shown["incomplete"] == json!([]), || shown.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_restart_gives_one_new_quota_in_every_mode_and_region() {
    let cluster = three_regions().await;
    let replica = Daemon::start(cluster.daemons[2].replica_settings()).await;
    let (apis, admin) = ([cluster.apis(), vec![replica.api()]].concat(), cluster.daemons[1].admin());
    let modes = [("strict", 0), ("split", 0), ("loose", 90)];
    put(&admin, "acme", json!({})).await;
    for (policy, _) in modes {
        spend(&apis[0], (policy, "acme"), 200).await;
    }
    let anchor = post(&admin, RESTART, json!({"id": "sub-81"})).await["anchor"].clone();
    for (policy, overshoot) in modes {
        let bucket = (policy, "acme");
        answers(&apis, bucket, "used", 0).await;
        let first = exhaust(&apis, bucket, &[100]).await;
        assert_eq!(
            post(&cluster.daemons[0].admin(), RESTART, json!({"id": "sub-81"})).await["anchor"],
            anchor
        );
        let all = first + exhaust(&apis, bucket, &[10, 1]).await;
        assert!((900..=900 + overshoot).contains(&all), "{policy}: {all}");
        let rows = usage(&admin, bucket, &[200, all]).await;
        assert_eq!([&rows[0]["end"], &rows[1]["start"]], [&anchor; 2]);
    }
}

#[tokio::test]
async fn an_estimate_from_before_restarts_is_settled_in_its_own_window() {
    let (_redis, daemon) = alone().await;
    let (api, admin, bucket) = (daemon.api(), daemon.admin(), ("strict", "acme"));
    put(&admin, "acme", json!({})).await;
    spend(&api, bucket, 1).await;
    let estimate = json!({"domain": "strict", "attributes": {"customer": "acme"}, "cost": 800, "id": "r1"});
    let receipt = post(&api, "/v1/check", estimate).await["receipt"].clone();
    for id in ["first", "in the same second"] {
        post(&admin, RESTART, json!({"id": id})).await;
        assert_eq!(check(&api, bucket, 700).await.status, 200);
    }
    assert_eq!(post(&api, "/v1/settle", json!({"receipt": receipt, "cost": 30})).await["settled"], true);
    let rows = usage(&admin, bucket, &[31, 700, 700]).await;
    assert!(rows.windows(2).all(|pair| pair[0]["end"] == pair[1]["start"]), "{rows:?}");
    balance(&admin, "strict", json!([900, 200, 0])).await;
}

#[tokio::test]
async fn an_estimate_that_also_meets_a_sliding_limit_is_settled_in_its_own_window() {
    let sliding = "{ name: burst, domain: strict, match: [{ key: customer }], mode: strict, wait: 5s, \
                   limit: { quota: 9000, per: 15m, algorithm: sliding_window } }";
    let (redis, policies) = (Redis::start().await, format!("{POLICIES}  - {sliding}"));
    let daemon =
        Daemon::start(Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), &policies) }).await;
    let (api, admin) = (daemon.api(), daemon.admin());
    // Most restarts come in the second of their request.
    for (name, cost) in [("a", 100), ("b", 800), ("c", 0), ("d", 900)] {
        put(&admin, name, json!({})).await;
        spend(&api, ("strict", name), 1).await;
        let estimate = json!({"domain": "strict", "attributes": {"customer": name}, "cost": 500, "id": name});
        let receipt = post(&api, "/v1/check", estimate).await["receipt"].clone();
        post(&admin, &RESTART.replace("acme", name), json!({"id": name})).await;
        spend(&api, ("strict", name), 7).await;
        post(&api, "/v1/settle", json!({"receipt": receipt, "cost": cost})).await;
        usage(&admin, ("strict", name), &[1 + cost, 7]).await;
        answers(&[daemon.api()], ("strict", name), "remaining", 893).await;
    }
}

#[tokio::test]
async fn what_was_spent_of_a_top_up_that_is_taken_back_is_a_debt() {
    let (_redis, daemon) = alone().await;
    let (api, admin) = (daemon.api(), daemon.admin());
    put(&admin, "acme", json!({})).await;
    for (policy, base) in [("credit", 0), ("strict", 900), ("split", 900)] {
        let (path, bucket) = (ADD.replace("credit", policy), (policy, "acme"));
        post(&admin, &path, json!({"amount": 1_000, "id": "invoice-7"})).await;
        spend(&api, bucket, base + 300).await;
        for _ in 0..2 {
            assert_eq!(
                post(&admin, &path, json!({"amount": -1_000, "id": "chargeback-7"})).await["limit"],
                base
            );
        }
        balance(&admin, policy, json!([base, 0, 300])).await;
        answers(&[daemon.api()], bucket, "remaining", 0).await;
        assert_eq!(check(&api, bucket, 1).await.reason(), "over_limit", "{policy}");
        post(&admin, &path, json!({"amount": 500, "id": "invoice-8"})).await;
        balance(&admin, policy, json!([base + 500, 200, 0])).await;
        spend(&api, bucket, 200).await;
        assert_eq!(check(&api, bucket, 1).await.status, 429, "{policy}");
    }
}

#[tokio::test]
async fn a_bad_request_names_its_field_and_changes_nothing() {
    let (_redis, daemon) = alone().await;
    let admin = daemon.admin();
    put(&admin, "acme", json!({})).await;
    assert_eq!(post(&admin, ADD, json!({"amount": 70, "id": "a"})).await.get("warnings"), None);
    for (path, body, status, says) in [
        (RESTART, json!({}), 400, "`id`"),
        (RESTART, json!({"id": ""}), 400, "#/id"),
        (RESTART, json!({"id": 81}), 400, "#/id"),
        (RESTART, json!({"id": "b", "plan": "pro"}), 400, "#/plan"),
        (RESTART, json!({"id": "b", "reason": "x".repeat(401)}), 400, "reason"),
        (&format!("{RESTART}?dryrun=1"), json!({"id": "b"}), 400, "dry_run"),
        (&format!("{RESTART}?dry_run=1"), json!({"id": "b"}), 200, r#""anchor":null"#),
        ("/v1/customers/amce/restart", json!({"id": "b"}), 404, "customers set"),
        (ADD, json!({"amount": 0, "id": "b"}), 400, "#/amount"),
        (ADD, json!({"amount": -1.5, "id": "b"}), 400, "#/amount"),
        (ADD, json!({"amount": i64::MIN, "id": "b"}), 400, "#/amount"),
        (ADD, json!({"amount": -71, "id": "b"}), 409, "amount: the running window has top-ups of 70"),
        (ADD, json!({"amount": -70, "id": "a"}), 409, "an id of its own"),
        (&format!("{ADD}&dry_run=1"), json!({"amount": 5, "id": "b"}), 400, "dry_run"),
    ] {
        let answer = send(&admin, Method::POST, path, &body, &[]).await;
        assert!(answer.status == status && answer.text.contains(says), "{path} {body}: {answer:?}");
    }
    let shown = admin.get("/v1/customers/acme").await.unwrap().json();
    assert_eq!(shown["history"].as_array().unwrap().len(), 2, "{shown}");
    put(&admin, "acme", shown).await;
    assert!(
        top_up(&admin, ("strict", "amce"), 5, "a").await.json()["warnings"][0]
            .to_string()
            .contains("misspelt")
    );
}

#[tokio::test]
#[ignore = "long"]
async fn a_lower_starting_credit_concerns_only_later_customers() {
    let (_redis, daemon) = alone().await;
    let (admin, bucket) = (daemon.admin(), ("credit", "acme"));
    let generous = POLICIES.replace("quota: 0,", "quota: 500,");
    assert_eq!(admin.put_yaml("/v1/policies", &generous).await.unwrap().status, 200);
    put(&admin, "acme", json!({})).await;
    spend(&daemon.api(), bucket, 500).await;
    top_up(&admin, bucket, 1_000, "invoice-7").await;
    assert_eq!(admin.put_yaml("/v1/policies", POLICIES).await.unwrap().status, 200);
    let replica = Daemon::start(daemon.replica_settings()).await;
    for name in ["acme", "later"] {
        put(&admin, name, json!({"plan": "pro"})).await;
    }
    let apis = [daemon.api(), replica.api()];
    answers(&apis, ("strict", "later"), "limit", 9_000).await;
    answers(&apis, ("credit", "later"), "limit", 0).await;
    balance(&admin, "credit", json!([1_500, 1_000, 0])).await;
    assert_eq!(spend(&apis[1], bucket, 1_000).await.limit()["limit"], 1_500);
    assert_eq!(exhaust(&apis, bucket, &[1]).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn support_sees_balances_and_the_denials_of_all_regions_and_replicas() {
    let cluster = three_regions().await;
    let replica = Daemon::start(cluster.daemons[2].replica_settings()).await;
    let (apis, admin) = ([cluster.apis(), vec![replica.api()]].concat(), cluster.daemons[0].admin());
    let [_, second, third] = crate::support::cluster::REGIONS;
    put(&admin, "acme", json!({"plan": "pro"})).await;
    answers(&apis, ("strict", "acme"), "limit", 9_000).await;
    for (policy, api) in ["strict", "loose", "split", "rate"].into_iter().zip(&apis) {
        report(api, (policy, "acme"), 200).await;
    }
    for policy in ["strict", "loose", "split"] {
        balance(&admin, policy, json!([9_000, 8_800, 0])).await;
    }
    balance(&admin, "rate", json!([300, 100, null])).await;
    balance(&admin, "streams", json!([3, 3, null])).await;

    for api in &apis[1..] {
        check(api, ("strict", "acme"), 9_001).await;
    }
    check(&apis[3], ("rate", "free"), 31).await;
    put(&cluster.daemons[1].admin(), "acme", json!({"plan": "pro", "suspended": true})).await;
    check(&apis[1], ("rate", "acme"), 1).await;
    let expected = json!({
        format!("strict over_limit {second}"): 1,
        format!("strict over_limit {third}"): 2,
        format!("rate suspended {second}"): 1,
    });
    denials(&admin, "acme", expected).await;
    denials(&admin, "free", json!({ format!("rate over_limit {third}"): 1 })).await;

    cluster.cut_off(2);
    let said =
        String::from_utf8(quorate(&["customers", "show", "acme", "--admin", &admin.url()]).await.stdout)
            .unwrap();
    for part in ["8800", "unknown", "over_limit", &format!("denials in {third} may be missing")] {
        assert!(said.contains(part), "{part} in {said}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_balance_has_the_tokens_that_travel_between_regions() {
    let cluster = three_regions().await;
    let (apis, admin, bucket) = (cluster.apis(), cluster.daemons[0].admin(), ("strict", "acme"));
    put(&admin, "acme", json!({})).await;
    spend(&apis[0], bucket, 800).await;
    balance(&admin, "strict", json!([900, 100, 0])).await;
    for api in apis.iter().cycle().take(30) {
        // The region asks for the last tokens, which are of no use to it.
        assert_eq!(check(api, bucket, 150).await.status, 429);
        let shown = admin.get("/v1/customers/acme").await.unwrap().json();
        assert_eq!(shown["balances"][0]["remaining"], 100, "{shown}");
    }
}

#[tokio::test]
#[ignore = "long"]
async fn the_month_before_a_subscription_keeps_its_limit_and_has_no_plan() {
    let (_redis, daemon) = alone().await;
    let (api, admin, bucket) = (daemon.api(), daemon.admin(), ("strict", "acme"));
    report(&api, bucket, 1_400).await;
    usage(&admin, bucket, &[1_400]).await;
    put(&admin, "acme", json!({"plan": "pro"})).await;
    post(&admin, RESTART, json!({"id": "sub-81"})).await;
    spend(&api, bucket, 2_000).await;
    let terms = |rows: Vec<Value>| Vec::from_iter(rows.iter().map(|row| json!([row["limit"], row["plan"]])));
    let expected = [json!([900, null]), json!([9_000, "pro"])];
    assert_eq!(terms(usage(&admin, bucket, &[1_400, 2_000]).await), expected);
    let near = admin.get("/v1/usage?above=80%").await.unwrap().json();
    assert_eq!(near["usage"], json!([]), "the window above its limit has ended");
    let ever = admin.get("/v1/usage?above=80%&from=2020-01-01").await.unwrap().json();
    assert_eq!(ever["usage"][0]["used"], 1_400);

    post(&admin, RESTART, json!({"id": "cancel-81"})).await;
    let free = quorate(&["customers", "set", "acme", "--plan", "free", "--admin", &admin.url()]).await;
    assert!(String::from_utf8_lossy(&free.stdout).contains("plan none"), "{free:?}");
    assert_eq!(terms(usage(&admin, bucket, &[1_400, 2_000]).await), expected);
    assert_eq!(admin.get("/v1/customers?plan=free").await.unwrap().json()["customers"][0]["name"], "acme");
}
