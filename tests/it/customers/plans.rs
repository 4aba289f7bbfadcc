//! Each customer's limit holds over all regions, and changes without losing what was used.

use super::fixture::*;
use crate::support::client::{Grpc, check_body, descriptor, rls_request};
use crate::support::daemon::Daemon;
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::logs;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::Code;
use reqwest::Method;
use serde_json::json;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_change_of_plan_keeps_what_was_used_in_every_mode() {
    let cluster = three_regions().await;
    let (apis, admin) = (cluster.apis(), cluster.daemons[1].admin());
    let version = admin.get("/v1/policies").await.unwrap().must_have("etag").to_owned();
    for (policy, overshoot) in [("strict", 0), ("split", 0), ("loose", 900)] {
        let bucket = (policy, policy);
        let before = exhaust(&apis, bucket, &[100, 10, 1]).await;
        assert!((900..=900 + overshoot / 10).contains(&before), "{policy}: {before}");
        put(&admin, policy, json!({"plan": "pro"})).await;
        answers(&apis, bucket, "limit", 9_000).await;
        let all = before + exhaust(&apis, bucket, &[1_000, 100, 10, 1]).await;
        assert!((9_000..=9_000 + overshoot).contains(&all), "{policy}: {all}");

        // Neither removing the customer nor giving it its plan again frees anything.
        send(&admin, Method::DELETE, &format!("/v1/customers/{policy}"), &json!(null), &[]).await;
        answers(&apis, bucket, "limit", 900).await;
        put(&admin, policy, json!({"plan": "pro"})).await;
        answers(&apis, bucket, "limit", 9_000).await;
        let all = all + exhaust(&apis, bucket, &[1]).await;
        assert!(all <= 9_000 + overshoot, "{policy}: {all}");
        answers(&apis, bucket, "used", all).await;
        for daemon in &cluster.daemons {
            assert_eq!(usage(&daemon.admin(), bucket, &[all]).await[0]["limit"], 9_000);
        }
    }
    assert_eq!(admin.get("/v1/policies").await.unwrap().must_have("etag"), version);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_partitioned_region_has_the_reserve_of_the_customer_s_plan_and_its_usage_arrives_later() {
    let cluster = three_regions().await;
    let away = (cluster.agreed_leader(DEADLINE, &[0, 1, 2]).await + 1) % 3;
    let (apis, admin) = (cluster.apis(), cluster.daemons[(away + 1) % 3].admin());
    put(&admin, "large", json!({"limits": {"strict": 900_000}})).await;
    answers(&apis, ("strict", "large"), "limit", 900_000).await;
    cluster.cut_off(away);
    // That is more than the whole quota of the policy.
    spend(&apis[away], ("strict", "large"), 5_000).await;
    spend(&apis[(away + 1) % 3], ("strict", "large"), 70_000).await;
    usage(&admin, ("strict", "large"), &[70_000]).await;
    put(&admin, "large", json!({"limits": {"strict": 80_000}})).await;
    cluster.heal(away);
    answers(&apis, ("strict", "large"), "limit", 80_000).await;
    usage(&admin, ("strict", "large"), &[75_000]).await;
    let rest = exhaust(&apis, ("strict", "large"), &[1_000]).await;
    assert!(rest <= 5_000, "{rest}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_top_up_counts_once_wherever_it_is_sent_and_prepaid_credit_survives_a_lost_redis() {
    let cluster = three_regions().await;
    let (apis, credit) = (cluster.apis(), ("credit", "acme"));
    let admins: Vec<_> = cluster.daemons.iter().map(Daemon::admin).collect();
    assert!(top_up(&admins[0], credit, 500, "a").await.text.contains("register this one first"));
    put(&admins[0], "acme", json!({})).await;
    assert_eq!(check(&apis[0], credit, 1).await.status, 429);
    for admin in &admins {
        assert_eq!(top_up(admin, credit, 500, "a").await.json()["limit"], 500);
        assert_eq!(top_up(admin, ("split", "acme"), 300, "a").await.json()["limit"], 1_200);
    }
    assert_eq!(top_up(&admins[1], credit, 501, "a").await.status, 409);
    answers(&apis, ("split", "acme"), "limit", 1_200).await;
    assert_eq!(exhaust(&apis, ("split", "acme"), &[100]).await, 1_200);

    spend(&apis[1], credit, 500).await;
    usage(&admins[0], credit, &[500]).await;
    // An idle region takes no stock of the top-up. The next test loses one.
    tokio::time::sleep(Duration::from_secs(6)).await;
    top_up(&admins[2], credit, 70_000, "b").await;
    cluster.redis[1].cli(&["FLUSHALL"]).await;
    // A charge that is in flight when the region notices the loss would mark the row.
    logs(&cluster.daemons[1], "the data is gone").await;
    spend(&apis[1], credit, 60_000).await;
    assert_eq!(check(&apis[1], credit, 10_001).await.status, 429);
    eventually("the row is unmarked, since the region was idle", HANG, || async {
        let row = usage(&admins[0], credit, &[60_500]).await.remove(0);
        let found = (&row["end"], &row["limit"], &row["lost"]);
        hold(found == (&json!(null), &json!(70_500), &json!([])), || row.to_string())
    })
    .await;

    assert_eq!(send(&admins[1], Method::DELETE, "/v1/customers/acme", &json!({}), &[]).await.status, 200);
    answers(&apis, credit, "limit", 0).await;
    assert_eq!(exhaust(&apis, credit, &[1]).await, 0);
    put(&admins[1], "acme", json!({})).await;
    spend(&apis[2], credit, 9_000).await;
    assert_eq!(check(&apis[2], credit, 1_001).await.status, 429);
    assert_eq!(admins[0].get("/v1/customers?plan=gold").await.unwrap().status, 400);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_credit_that_a_lost_redis_held_comes_back_by_itself() {
    let cluster = three_regions().await;
    let (apis, admin, credit) = (cluster.apis(), cluster.daemons[0].admin(), ("credit", "acme"));
    put(&admin, "acme", json!({})).await;
    top_up(&admin, credit, 100_400, "a").await;
    spend(&apis[1], credit, 400).await;
    // The region says within two seconds what it has left.
    tokio::time::sleep(Duration::from_secs(4)).await;
    cluster.redis[1].cli(&["FLUSHALL"]).await;
    logs(&cluster.daemons[0], "the usage shows it to be unspent").await;
    spend(&apis[1], credit, 100_000).await;
    assert_eq!(exhaust(&apis, credit, &[1]).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_limit_and_every_way_to_ask_goes_by_the_customer_on_a_replica_too() {
    let (redis, member) = alone().await;
    put(&member.admin(), "acme", json!({"plan": "pro", "limits": {"strict": 5_000}})).await;
    let replica = Daemon::start(member.replica_settings()).await;
    let (api, apis) = (replica.api(), [member.api(), replica.api()]);
    for (policy, own, others) in [("strict", 5_000, 900), ("split", 9_000, 900), ("rate", 300, 30)] {
        spend(&api, (policy, "acme"), own - 1).await;
        assert_eq!(exhaust(&apis, (policy, "acme"), &[1]).await, 1, "{policy}");
        assert_eq!(check(&api, (policy, "other"), others + 1).await.status, 429, "{policy}");
    }
    for (customer, statuses) in [("acme", &[200, 200, 200, 429][..]), ("other", &[200, 429])] {
        for status in statuses {
            let answer = api.post("/v1/acquire", &check_body("streams", &[("customer", customer)], 1)).await;
            assert_eq!(answer.unwrap().status, *status, "{customer}");
        }
    }
    let mut grpc = Grpc::connect(&replica.grpc_url()).await;
    let request = rls_request("loose", vec![descriptor(&[("customer", "acme")])]);
    let answer = grpc.ask(request.clone()).await.unwrap();
    assert_eq!(answer.statuses[0].current_limit.as_ref().unwrap().requests_per_unit, 9_000);

    put(&member.admin(), "acme", json!({"plan": "pro", "suspended": true})).await;
    top_up(&member.admin(), ("loose", "acme"), 500, "a").await;
    answers(&apis, ("loose", "acme"), "reason", "suspended").await;
    assert_eq!(grpc.ask(request).await.unwrap().overall_code(), Code::OverLimit);
    report(&api, ("loose", "acme"), 20).await;
    usage(&member.admin(), ("loose", "acme"), &[21]).await;

    // Without its data, the store must not take a suspended customer for an unknown one.
    redis.cli(&["FLUSHALL"]).await;
    eventually("the replica has the customers again", HANG, || async {
        let answer = check(&api, ("loose", "acme"), 1).await;
        assert_ne!(answer.status, 200, "{answer:?}");
        hold(answer.status == 429 && answer.reason() == "suspended", || answer.text)
    })
    .await;
}
