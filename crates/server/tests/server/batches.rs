//! Batches over HTTP.

use crate::limiter::{Limiter, policy};
use crate::permits::{Region, permits};
use crate::{Answer, Fixture};
use quorate_quota::limit::Unit;
use quorate_quota::policy::Policy;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use serde_json::{Map, Value, json};

/// Limits that hardly refill: two for each tenant, and one that all of them share.
fn policies() -> Vec<Policy> {
    let of = |name, key, size| policy(name, &[key], 1, Unit::Day, size);
    let tokens = Policy { cost: Some("tokens".into()), ..of("tokens", "tenant", 60) };
    vec![of("requests", "tenant", 30), tokens, of("shared", "op", 40)]
}

fn check(tenant: u32) -> Value {
    json!({"domain": "api", "attributes": {"tenant": tenant.to_string()}})
}

/// Any of: a charge, a refund, a repeated id, a conflicting id and a bad request.
fn random_call(random: &mut StdRng) -> Value {
    let mut call = check(random.random_range(0..3));
    call["cost"] = random.random_range(-2..9).into();
    for (field, value) in [
        ("id", json!(random.random_range(0..200).to_string())),
        ("costs", json!({"tokens": random.random_range(0..25)})),
    ] {
        if random.random_bool(0.4) {
            call[field] = value;
        }
    }
    match random.random_range(0..12) {
        0 => call["cots"] = 1.into(),
        1 => call = json!([call]),
        2..6 => call["attributes"]["op"] = "export".into(),
        _ => {}
    }
    call
}

/// A single call's answer, in the form that a batch gives it.
fn as_in_batch(answer: &Answer) -> Value {
    let is_limit = |name: &str| name.contains("ratelimit") || name == "retry-after";
    let headers = answer.headers.iter().filter(|(name, _)| is_limit(name.as_str()));
    let headers: Map<_, _> =
        headers.map(|(name, value)| (name.to_string(), value.to_str().unwrap().into())).collect();
    let mut body = answer.body.clone();
    (body["status"], body["headers"]) = (answer.status.into(), headers.into());
    body
}

/// A receipt without an id is random.
fn without_receipt(mut answer: Value) -> Value {
    answer["receipt"] = answer["receipt"].is_string().into();
    answer
}

fn answers(batch: &Answer) -> Vec<Value> {
    assert_eq!(batch.status, 200, "{batch:?}");
    batch.body["answers"].as_array().unwrap().clone()
}

fn statuses(batch: &Answer) -> Vec<u64> {
    answers(batch).iter().map(|answer| answer["status"].as_u64().unwrap()).collect()
}

#[tokio::test]
async fn a_batch_gets_the_answers_of_its_calls_made_one_by_one() {
    let mut seen = std::collections::BTreeSet::new();
    for seed in 0..6 {
        let (batched, single) = (Region::new(policies()).await, Region::new(policies()).await);
        let mut random = StdRng::seed_from_u64(seed);
        for (batch, path) in [("checks", "check"), ("reports", "report"), ("checks", "check")] {
            let calls: Vec<_> = (0..30).map(|_| random_call(&mut random)).collect();
            let together = answers(&batched.post(batch, &json!({ batch: calls })).await);
            assert_eq!(together.len(), calls.len());
            for (call, answer) in calls.iter().zip(together) {
                let alone = single.post(path, call).await;
                seen.insert(alone.status);
                assert_eq!(without_receipt(answer), without_receipt(as_in_batch(&alone)), "{seed}: {call}");
            }
        }
    }
    assert_eq!(Vec::from_iter(seen), [200, 400, 409, 429]);
}

#[tokio::test]
async fn acquisitions_settlements_and_releases_travel_in_batches() {
    let region = Region::new([policies(), vec![permits("jobs", 2, 60)]].concat()).await;
    let mut call = check(7);
    (call["attributes"]["op"], call["costs"]) = ("export".into(), json!({"tokens": 20}));
    let acquired = region.post("acquisitions", &json!({"acquisitions": [call, call, call]})).await;
    assert_eq!(statuses(&acquired), [200, 200, 429]);
    let acquired = answers(&acquired);
    let settle = |at: usize, tokens| json!({"receipt": acquired[at]["receipt"], "costs": {"tokens": tokens}});
    let calls = [settle(0, 5), json!({"receipt": "x"}), settle(0, 6), settle(1, 1), settle(0, 5)];
    let settled = region.post("settlements", &json!({"settlements": calls})).await;
    assert_eq!(statuses(&settled), [200, 400, 409, 200, 200]);
    let left = |answer: &Value| {
        let mut limits = answer["limits"].as_array().unwrap().iter();
        limits.find(|limit| limit["policy"] == "tokens").unwrap()["remaining"].clone()
    };
    assert_eq!([0, 3].map(|at| left(&answers(&settled)[at])), [35, 54]);
    let calls = [json!({"lease": acquired[1]["lease"]}), json!({"lease": "x"})];
    assert_eq!(statuses(&region.post("releases", &json!({"releases": calls})).await), [200, 404]);
    let again = region.post("acquisitions?receipt=never", &json!({"acquisitions": [call]})).await;
    assert_eq!((statuses(&again), answers(&again)[0].get("receipt")), (vec![200], None));
}

#[tokio::test]
async fn a_bad_envelope_charges_nothing_and_says_what_to_send() {
    let region = Region::new(policies()).await;
    let one = check(7);
    for (path, body, text) in [
        ("checks", one.clone(), r#"send {"checks": [...]}"#),
        ("checks", json!([one]), r#"send {"checks": [...]}"#),
        ("checks", json!({}), r#"#: is empty; send {"checks": [...]}"#),
        ("checks", json!({"checks": one}), "#/checks: invalid type"),
        ("checks", json!({"checks": [one], "reports": [one]}), "#/reports: is unexpected"),
        ("reports", json!({"checks": [one]}), r#"#/checks: is unexpected; send {"reports": [...]}"#),
        ("checks", json!({"checks": vec![&one; 1_001]}), "#/checks: has 1001 calls; send at most 1000"),
        ("checks?stall_ms=0", json!({"checks": [one]}), "from 1 to 10000"),
        ("checks?stall_ms=soon", json!({"checks": [one]}), "from 1 to 10000"),
    ] {
        let answer = region.post(path, &body).await;
        assert!(answer.status == 400 && answer.body["detail"].as_str().unwrap().contains(text), "{answer:?}");
    }
    assert_eq!(region.post("checks", &json!({"checks": ["x".repeat(1 << 20)]})).await.status, 413);
    assert_eq!(statuses(&region.post("checks", &json!({"checks": []})).await), [0; 0]);
    let mut full = vec![one; 1_000];
    full[0]["attributes"]["note"] = "x".repeat(64 * 1024).into();
    let expected = [vec![413], vec![200; 30], vec![429; 969]].concat();
    assert_eq!(statuses(&region.post("checks", &json!({"checks": full})).await), expected);
}

#[tokio::test]
async fn a_store_that_is_down_fails_each_call_as_it_would_alone() {
    let region = Region::new(policies()).await;
    region.set_store_down(true);
    let unlimited = json!({"domain": "api", "attributes": {"other": "x"}});
    let batch = region.post("checks", &json!({"checks": [check(1), unlimited]})).await;
    assert_eq!(statuses(&batch), [503, 200]);
    assert_eq!(answers(&batch)[0], as_in_batch(&region.post("check", &check(1)).await));
}

#[tokio::test]
async fn with_stall_ms_a_call_that_waits_is_handed_back() {
    let fixture = Fixture::new(Limiter::new(policies())).await;
    let waiting = json!({"domain": "gated", "attributes": {"tenant": "7"}});
    let url = format!("http://{}/v1/checks?stall_ms=5", fixture.server.http());
    let body = json!({"checks": [check(1), waiting, check(2)]}).to_string();
    let batch = Answer::of(fixture.client.post(url).body(body).send().await.unwrap()).await;
    assert_eq!(statuses(&batch), [200, 425, 200]);
    assert!(answers(&batch)[1]["detail"].as_str().unwrap().contains("send it again alone"), "{batch:?}");
}
