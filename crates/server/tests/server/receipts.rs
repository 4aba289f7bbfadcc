//! Named costs, ids and receipts over HTTP, with the real limiter and a memory store on a manual clock.

use crate::Answer;
use crate::limiter::policy;
use crate::permits::{Region, permits};
use quorate_quota::amount::Micros;
use quorate_quota::limit::Unit;
use quorate_quota::policy::{OnStoreFailure, Policy};
use serde_json::{Value, json};

/// Ten requests, 10,000 `tokens` and 500 `usd`, which hardly refill.
fn policies() -> Vec<Policy> {
    let of = |name, size| policy(name, &["tenant"], 1, Unit::Day, size);
    let named = |name, size| Policy { cost: Some(std::sync::Arc::from(name)), ..of(name, size) };
    vec![of("requests", 10), named("tokens", 10_000), named("usd", 500)]
}

fn request(more: Value) -> Value {
    let mut body = json!({"domain": "api", "attributes": {"tenant": "7", "op": "export"}});
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    body
}

async fn left(region: &Region) -> Vec<i64> {
    let answer = region.post("check", &request(json!({"cost": 0}))).await;
    answer.body["limits"]
        .as_array()
        .unwrap()
        .iter()
        .map(|limit| limit["remaining"].as_i64().unwrap())
        .collect()
}

async fn settle(region: &Region, check: &Answer, mut body: Value) -> Answer {
    body["receipt"] = check.body["receipt"].clone();
    region.post("settle", &body).await
}

#[track_caller]
fn assert_problem(answer: &Answer, status: u16, text: &str) {
    assert!(answer.status == status && answer.body["detail"].as_str().unwrap().contains(text), "{answer:?}");
}

#[tokio::test]
async fn each_limit_gets_its_own_cost_or_none_gets_any() {
    let region = Region::new(policies()).await;
    for (operation, more, status, after) in [
        ("check", json!({"costs": {"tokens": 4_000, "usd": 100}}), 200, [9, 6_000, 400]),
        ("check", json!({"costs": {"tokens": 4_000, "usd": 401}}), 429, [9, 6_000, 400]),
        ("check", json!({"costs": {"tokens": 1_000}, "cost": 2}), 200, [7, 5_000, 400]),
        ("report", json!({"costs": {"usd": 50}}), 200, [7, 5_000, 350]),
        ("check", json!({"cost": 3}), 200, [4, 4_997, 347]),
        ("check", json!({"costs": {"usd": -47}, "cost": 0}), 200, [4, 4_997, 394]),
    ] {
        let answer = region.post(operation, &request(more.clone())).await;
        assert_eq!((answer.status, left(&region).await), (status, after.to_vec()), "{more}");
        assert_eq!(
            answer.body.get("receipt").is_some(),
            status == 200 && operation == "check" && more.get("costs").is_some()
        );
    }
    let misspelt = region.post("check", &request(json!({"costs": {"tokns": 1, "usd": 1}}))).await;
    assert_problem(&misspelt, 400, "tokns");
    let further = region.post("check", &request(json!({"costs": {"gpu": 1, "tokens": 0, "usd": 1}}))).await;
    assert_eq!((further.status, &further.body["unknown_costs"]), (200, &json!(["gpu"])));
}

#[tokio::test]
async fn an_id_repeats_an_admission_for_a_minute() {
    let region = Region::new(policies()).await;
    let check = request(json!({"id": "a", "costs": {"tokens": 10_000, "usd": 1}}));
    let first = region.post("check", &check).await;
    assert_eq!((first.status, &first.body["remembered"]), (200, &json!(true)));
    region.advance(Micros::seconds(59));
    let reordered = r#"{"costs": {"usd": 1, "tokens": 10000}, "attributes": {"op": "export", "tenant": "7"}, "domain": "api", "id": "a"}"#;
    let retry = region.post("check", &serde_json::from_str(reordered).unwrap()).await;
    assert_eq!((retry.status, &retry.body["receipt"]), (200, &first.body["receipt"]));
    for other in [json!({"costs": {"tokens": 1}}), json!({"cost": 2}), json!({"attributes": {"tenant": "8"}})]
    {
        let mut changed = check.clone();
        changed.as_object_mut().unwrap().extend(other.as_object().unwrap().clone());
        assert_problem(&region.post("check", &changed).await, 409, "other values or costs");
    }
    region.advance(Micros::seconds(2));
    assert_problem(&region.post("check", &check).await, 409, "over 60 s ago");
    assert_eq!(left(&region).await, [9, 0, 499]);
}

#[tokio::test]
async fn a_denied_id_can_be_admitted_later() {
    let region = Region::new(policies()).await;
    region.post("check", &request(json!({"costs": {"usd": 500}}))).await;
    let check = request(json!({"id": "a", "costs": {"usd": 5}}));
    let denied = region.post("check", &check).await;
    assert_eq!((denied.status, denied.body.get("remembered")), (429, None));
    region.post("report", &request(json!({"costs": {"usd": -5}}))).await;
    assert_eq!(region.post("check", &check).await.status, 200);
    assert_eq!(left(&region).await, [8, 10_000, 0]);
}

#[tokio::test]
async fn a_report_with_an_id_counts_once() {
    let region = Region::new(policies()).await;
    assert_eq!(region.post("check", &request(json!({"id": "a", "costs": {}}))).await.status, 200);
    for (id, tokens, allowed, after) in [("a", 6_000, true, 4_000), ("b", 5_000, false, 0)] {
        for _ in 0..3 {
            let answer =
                region.post("report", &request(json!({"id": id, "costs": {"tokens": tokens}}))).await;
            assert_eq!((answer.status, &answer.body["allowed"]), (200, &json!(allowed)), "{answer:?}");
            assert_eq!(left(&region).await, [9, after, 500]);
            region.advance(Micros::seconds(100));
        }
    }
    region.post("report", &request(json!({"costs": {"tokens": -1_500}}))).await;
    assert_eq!(left(&region).await, [9, 500, 500]);
}

#[tokio::test]
async fn a_receipt_replaces_its_estimate_once() {
    let region = Region::new(policies()).await;
    let check = request(json!({"id": "a", "costs": {"tokens": 4_000, "usd": 100}}));
    let admitted = region.post("check", &check).await;
    for _ in 0..3 {
        let settled =
            settle(&region, &admitted, json!({"costs": {"tokens": 2_650, "usd": 100, "gpu": 1}})).await;
        assert_eq!((settled.status, &settled.body["settled"]), (200, &json!(true)));
        assert_eq!(settled.body["unknown_costs"], json!(["gpu"]));
        assert_eq!(left(&region).await, [9, 7_350, 400]);
    }
    assert_problem(
        &settle(&region, &admitted, json!({"costs": {"tokens": 1}})).await,
        409,
        "settled already",
    );
    assert_problem(&region.post("check", &check).await, 409, "is settled");

    // The plain cost replaces only what the plain cost was charged to.
    let admitted = region.post("check", &request(json!({"costs": {"tokens": 350}}))).await;
    let settled = settle(&region, &admitted, json!({"cost": 0, "costs": {"usd": 450}})).await;
    assert_eq!((&settled.body["allowed"], left(&region).await), (&json!(false), vec![9, 7_000, 0]));
}

#[tokio::test]
async fn a_receipt_is_good_in_its_region_and_for_its_lifetime() {
    let (region, other) = (Region::new(policies()).await, Region::named("there", policies()).await);
    let admitted = region.post("check", &request(json!({"costs": {"tokens": 4_000}}))).await;
    let actual = json!({"costs": {"tokens": 0}});
    assert_problem(&settle(&other, &admitted, actual.clone()).await, 421, "region `here`");
    region.set_store_down(true);
    assert_problem(&settle(&region, &admitted, actual.clone()).await, 503, "send it again");
    region.set_store_down(false);
    region.advance(Micros::seconds(901));
    let late = settle(&region, &admitted, actual).await;
    assert_eq!((late.status, &late.body["settled"]), (200, &json!(false)));
    assert_eq!(left(&region).await, [9, 6_000, 500]);
}

#[tokio::test]
async fn a_request_that_passes_without_the_store_is_not_remembered() {
    let lenient = |policy| Policy { on_store_failure: OnStoreFailure::Allow, ..policy };
    let region = Region::new(policies().into_iter().map(lenient).collect()).await;
    region.set_store_down(true);
    let answer = region.post("check", &request(json!({"id": "a"}))).await;
    assert_eq!(
        (answer.status, &answer.body["remembered"], answer.body.get("receipt")),
        (200, &json!(false), None)
    );
}

#[tokio::test]
async fn one_call_takes_a_permit_and_tokens_and_its_retry_gets_the_same_permit() {
    let region = Region::new([policies(), vec![permits("streams", 1, 30)]].concat()).await;
    let acquire = |id| request(json!({"id": id, "costs": {"tokens": 4_000}}));
    let first = region.post("acquire", &acquire("a")).await;
    region.advance(Micros::seconds(20));
    let retry = region.post("acquire", &acquire("a")).await;
    assert_eq!((retry.status, &retry.body["lease"]), (200, &first.body["lease"]));
    region.advance(Micros::seconds(20));
    assert_eq!(region.post("acquire", &acquire("b")).await.status, 429, "the retry has renewed it");
    assert_eq!(region.release(retry.body["lease"].as_str().unwrap()).await, 200);
    assert_problem(&region.post("acquire", &acquire("a")).await, 409, "permits");
    assert_eq!(settle(&region, &retry, json!({"costs": {"tokens": 100}})).await.status, 200);
    assert_eq!(left(&region).await, [9, 9_900, 500, 1]);
}

#[tokio::test]
async fn mistakes_are_named_and_charge_nothing() {
    let region = Region::new(policies()).await;
    let many: serde_json::Map<_, _> = (0..65).map(|n| (n.to_string(), json!(1))).collect();
    for (operation, more, text) in [
        ("check", json!({"id": ""}), "#/id: is empty"),
        ("check", json!({"id": "x".repeat(256)}), "#/id: is empty or too long"),
        ("check", json!({"id": 7}), "#/id: invalid type"),
        ("check", json!({"costs": [1]}), "an object of whole numbers"),
        ("check", json!({"costs": {"usd": 0.5}}), "#/costs/usd: invalid type"),
        ("report", json!({"costs": {"a/b": 1_u64 << 50}}), "#/costs/a~1b: is out of range"),
        ("acquire", json!({"costs": {"usd": -1}}), "#/costs/usd: is out of range"),
        ("check", json!({"costs": many}), "at most 64"),
    ] {
        assert_problem(&region.post(operation, &request(more)).await, 400, text);
    }
    let admitted = region.post("check", &request(json!({"costs": {}, "cost": 0}))).await;
    let receipt = admitted.body["receipt"].as_str().unwrap();
    for broken in ["", "§", &receipt[..receipt.len() - 4], &format!("{receipt}AAAA")] {
        assert_problem(
            &region.post("settle", &json!({"receipt": broken})).await,
            400,
            "#/receipt: is no receipt",
        );
    }
    assert_problem(&settle(&region, &admitted, json!({"costs": {"usd": -1}})).await, 400, "from 0 to");
    assert_eq!(left(&region).await, [10, 10_000, 500]);
}
