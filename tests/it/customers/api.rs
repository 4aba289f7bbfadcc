//! The admin API for customers: conditions, faults, the audit trail and the back office's token.

use super::fixture::*;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use reqwest::Method;
use serde_json::json;

const ACME: &str = "/v1/customers/acme";

#[tokio::test]
async fn put_replaces_patch_merges_and_both_take_a_condition() {
    let (_redis, daemon) = alone().await;
    let admin = daemon.admin();
    assert_eq!(send(&admin, Method::PATCH, ACME, &json!({}), &[]).await.status, 404);
    let terms = json!({"plan": "pro", "anchor": "2026-03-17T00:00:00Z", "limits": {"strict": {"quota": 70}}});
    let first =
        send(&admin, Method::PUT, &format!("{ACME}?reason=order+7"), &terms, &[("if-none-match", "*")]).await;
    assert_eq!(first.json()["in_force"]["split"], json!({"quota": 9_000}), "{first:?}");
    assert_eq!(send(&admin, Method::PUT, ACME, &terms, &[("if-none-match", "*")]).await.status, 412);

    let condition = [("if-match", first.must_have("etag"))];
    let patched = send(&admin, Method::PATCH, ACME, &json!({"suspended": true}), &condition).await.json();
    assert_eq!((&patched["limits"], &patched["suspended"]), (&terms["limits"], &json!(true)));
    assert_eq!(patched["history"][1]["reason"], "order 7");
    assert_eq!(send(&admin, Method::PUT, ACME, &json!({}), &condition).await.status, 412);
    assert_eq!(
        send(&admin, Method::PUT, ACME, &patched, &[]).await.json(),
        patched,
        "an answer may be sent back"
    );

    for (terms, pointer) in [(json!({"plan": "gold"}), "#/plan"), (json!({"limits": {"x": 1}}), "#/limits/x")]
    {
        let refused = send(&admin, Method::PUT, ACME, &terms, &[]).await;
        assert_eq!((refused.status, &refused.json()["errors"][0]["pointer"]), (400, &json!(pointer)));
    }
    let without_plan = POLICIES.replace("pro:", "gold:");
    let refused = admin.put_yaml("/v1/policies", &without_plan).await.unwrap();
    assert!(refused.status == 409 && refused.text.contains("`pro`"), "{refused:?}");
    let replaced = send(&admin, Method::PUT, ACME, &json!({}), &[]).await.json();
    assert_eq!((&replaced["plan"], &replaced["limits"]), (&json!(null), &json!({})));
    assert_eq!(admin.put_yaml("/v1/policies", &without_plan).await.unwrap().status, 200);
    eventually("the changes are logged", HANG, || async {
        hold(daemon.log().matches("audit: customer change").count() == 3, || daemon.log())
    })
    .await;
    assert!(!daemon.state().await.unwrap().to_string().contains("acme"), "the state needs no token");
}

#[tokio::test]
async fn the_back_office_s_token_is_good_for_customers_and_usage_alone() {
    let (redis, folder) = (Redis::start().await, tempfile::tempdir().unwrap());
    let mut more = String::new();
    for name in ["admin", "back_office"] {
        std::fs::write(folder.path().join(name), format!("the-token-of-the-{name}")).unwrap();
        more += &format!("{name}_token_file: {}/{name}\n", folder.path().display());
    }
    let daemon = Daemon::start(Settings { more, ..Settings::alone(&redis.url(), POLICIES) }).await;
    for (method, path, body, for_office) in [
        (Method::PUT, ACME, json!({}), 200),
        (Method::GET, ACME, json!(null), 200),
        (Method::GET, "/v1/customers", json!(null), 200),
        (Method::GET, "/v1/usage", json!(null), 200),
        (Method::GET, "/v1/audit", json!(null), 200),
        (Method::POST, "/v1/buckets/strict/add?customer=acme", json!({"amount": 1, "id": "a"}), 200),
        (Method::POST, "/v1/buckets/strict/reset?customer=acme", json!({"reason": "why"}), 403),
        (Method::PUT, "/v1/policies?dry_run=1", json!({"policies": []}), 403),
    ] {
        for (token, status) in [("", 401), ("back_office", for_office), ("admin", 200)] {
            let bearer = format!("Bearer the-token-of-the-{token}");
            let answer =
                send(&daemon.admin(), method.clone(), path, &body, &[("authorization", &bearer)]).await;
            assert_eq!(answer.status, status, "{path} with {token}: {answer:?}");
        }
    }
}

#[tokio::test]
async fn a_plan_that_is_spelt_in_two_ways_is_refused() {
    let (_redis, daemon) = alone().await;
    let misspelt = POLICIES.replace("pro: { concurrent", "Pro: { concurrent");
    let answer = daemon.admin().put_yaml("/v1/policies?dry_run=1", &misspelt).await.unwrap();
    assert!(answer.status == 400 && answer.text.contains("spell it the same"), "{answer:?}");
}
