//! A quota with `then: credit`, on real daemons.

use super::fixture::{DEADLINE, answers, put, top_up, usage};
use crate::support::client::{Answer, Api, Grpc, descriptor, rls_request};
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings};
use crate::support::masters::Masters;
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use futures::future::join_all;
use serde_json::{Value, json};

pub(super) const POLICIES: &str = "
x-sold: &sold { domain: llm, match: [{ key: customer }], customer_key: customer, cost: tokens, wait: 5s }
policies:
  - { <<: *sold, name: plan, limit: { quota: 1000, per: year }, plans: { pro: { quota: 3000 } }, then: credit,
      usage: { keep: 40d }, mode: approximate, on_fault: serve }
  - { <<: *sold, name: credit, limit: { quota: 0, per: never }, usage: { keep: 40d }, mode: strict }
  - { name: keys, domain: llm, match: [{ key: key }], limit: { quota: 1, per: year }, mode: strict, wait: 5s }
";

pub(super) async fn start(url: &str) -> Daemon {
    Daemon::start(Settings { env: Plan::patient(), ..Settings::alone(url, POLICIES) }).await
}

/// Registers a customer with this much credit, and waits until the `apis` know of it.
pub(super) async fn buy(member: &Daemon, apis: &[Api], customer: &str, credit: u64) {
    put(&member.admin(), customer, json!({})).await;
    assert_eq!(top_up(&member.admin(), ("credit", customer), credit, customer).await.status, 200);
    for api in apis {
        eventually("the credit is known", hang_or(DEADLINE), || async {
            let answer = send(api, "check", customer, 0, None).await;
            hold(answer.json()["limits"][1]["remaining"] == credit, || answer.text)
        })
        .await;
    }
}

pub(super) async fn send(api: &Api, what: &str, customer: &str, tokens: i64, id: Option<&str>) -> Answer {
    let mut body =
        json!({ "domain": "llm", "attributes": { "customer": customer }, "costs": { "tokens": tokens } });
    id.inspect(|id| body["id"] = json!(format!("{customer}-{id}")));
    api.post(&format!("/v1/{what}"), &body).await.expect("an answer")
}

/// Waits until one check of these `tokens` passes, after which nothing does.
pub(super) async fn has_exactly(api: &Api, customer: &str, tokens: i64) {
    eventually(&format!("{customer} can spend {tokens}"), hang_or(DEADLINE), || async {
        let answer = send(api, "check", customer, tokens, None).await;
        hold(answer.status == 200, || answer.text)
    })
    .await;
    assert_eq!(send(api, "check", customer, 1, None).await.status, 429);
}

/// Eight estimates of 320 at once, all of which must pass. One whose lease is late is sent again.
pub(super) async fn open_estimates(api: &Api) -> Vec<Answer> {
    let estimate = async |id: u8| {
        let answer = eventually("a lease arrives", hang_or(DEADLINE), || async {
            let answer = send(api, "check", "acme", 320, Some(&id.to_string())).await;
            hold(answer.status == 200 || !answer.text.contains("no_lease"), || answer.text.clone())
                .map(|()| answer)
        })
        .await;
        assert_eq!(answer.status, 200, "{answer:?}");
        answer
    };
    join_all((0..8).map(estimate)).await
}

pub(super) async fn settle(api: &Api, admitted: &Answer, tokens: i64) -> Answer {
    let body = json!({ "receipt": admitted.json()["receipt"], "costs": { "tokens": tokens } });
    let answer = api.post("/v1/settle", &body).await.expect("an answer");
    assert_eq!(answer.json()["settled"], true, "{answer:?}");
    answer
}

/// The status, and what the plan and the credit have paid.
#[track_caller]
pub(super) fn assert_paid(answer: &Answer, status: u16, paid: [i64; 2]) {
    let found = [0, 1].map(|at| answer.json()["limits"][at]["paid"].clone());
    assert_eq!((answer.status, found), (status, paid.map(Value::from)), "{answer:?}");
}

/// Checks go to the first of the `apis`, and their retries and settlements to the second.
async fn sell(member: &Daemon, apis: [Api; 2]) {
    buy(member, &apis, "acme", 500).await;
    let [one, other] = &apis;
    let first = send(one, "check", "acme", 900, Some("1")).await;
    assert_paid(&first, 200, [900, 0]);
    assert_eq!(first.must_have("x-ratelimit-remaining"), "100");

    let too_much = send(one, "check", "acme", 601, Some("2")).await;
    assert_paid(&too_much, 429, [0, 0]);
    assert!(
        too_much.must_have("ratelimit").starts_with("\"plan\"") && too_much.header("retry-after").is_some()
    );

    let divided = send(one, "check", "acme", 300, Some("3")).await;
    assert_paid(&divided, 200, [100, 200]);
    assert!(divided.must_have("ratelimit").starts_with("\"credit\";r=300"), "{divided:?}");
    let retried = send(other, "check", "acme", 300, Some("3")).await;
    assert_paid(&retried, 200, [100, 200]);
    assert_paid(&send(other, "check", "acme", 900, Some("1")).await, 200, [900, 0]);

    let on_credit = send(one, "check", "acme", 50, Some("4")).await;
    assert_paid(&on_credit, 200, [0, 50]);
    assert_paid(&settle(other, &on_credit, 70).await, 200, [0, 20]);
    assert_paid(&send(other, "check", "acme", -70, None).await, 200, [0, -70]);
    assert_paid(&settle(other, &retried, 60).await, 200, [-40, -200]);
    // The first daemon remembers a quota that was used up.
    assert_paid(&send(one, "check", "acme", 50, Some("5")).await, 200, [40, 10]);
    assert_paid(&send(other, "check", "acme", -100, None).await, 200, [-90, -10]);
    assert_paid(&settle(other, &first, 1_020).await, 200, [90, 30]);
    assert_paid(&send(one, "report", "acme", 5, Some("6")).await, 200, [0, 5]);
    usage(&member.admin(), ("plan", "acme"), &[1_000]).await;
    usage(&member.admin(), ("credit", "acme"), &[35]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_quota_pays_first_and_credit_gets_tokens_back_first() {
    let redis = Redis::start().await;
    let member = start(&redis.url()).await;
    let replica = Daemon::start(member.replica_settings()).await;
    sell(&member, [member.api(), replica.api()]).await;
    let denials = member.admin().get("/v1/customers/acme/activity").await.unwrap().json()["denials"].clone();
    let counts: Vec<_> = denials.as_array().unwrap().iter().map(|of| (&of["policy"], &of["count"])).collect();
    assert_eq!(counts, [(&json!("plan"), &json!(1))], "what credit pays for is no denial");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn on_a_cluster_too() {
    let masters = Masters::start(3).await;
    let member = start(&masters.url()).await;
    sell(&member, [member.api(), member.api()]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn other_limits_hold_and_a_new_plan_pays_before_credit() {
    let redis = Redis::start().await;
    let member = start(&redis.url()).await;
    let api = member.api();
    let free = send(&api, "check", "free", 1_001, None).await;
    assert_eq!((free.status, free.json()["limits"].as_array().map(Vec::len)), (429, Some(1)), "{free:?}");

    buy(&member, &[member.api()], "acme", 500).await;
    let with_key = json!({ "domain": "llm", "attributes": { "customer": "acme", "key": "k" }, "costs": { "tokens": 1_100 } });
    assert_paid(&api.post("/v1/check", &with_key).await.unwrap(), 200, [1_000, 100]);
    let with_key = json!({ "domain": "llm", "attributes": { "customer": "acme", "key": "k" }, "costs": { "tokens": 10 } });
    let denied = api.post("/v1/check", &with_key).await.unwrap();
    assert_paid(&denied, 429, [0, 0]);
    assert!(denied.must_have("ratelimit").starts_with("\"keys\""), "{denied:?}");

    let mut request = rls_request("llm", vec![descriptor(&[("customer", "acme")])]);
    request.hits_addend = 150;
    let answer = Grpc::connect(&member.grpc_url()).await.ask(request).await.unwrap();
    assert_eq!((answer.overall_code, answer.statuses[0].limit_remaining), (1, 250), "{answer:?}");

    put(&member.admin(), "acme", json!({ "plan": "pro" })).await;
    answers(&[member.api()], ("llm", "acme"), "limit", 3_000).await;
    assert_paid(&send(&api, "check", "acme", 2_010, None).await, 200, [2_000, 10]);
    put(&member.admin(), "acme", json!({ "plan": "pro", "suspended": true })).await;
    answers(&[member.api()], ("llm", "acme"), "reason", "suspended").await;
    assert_paid(&send(&api, "check", "acme", 1, None).await, 429, [0, 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_debt_of_credit_denies_a_check_without_a_cost_once_the_quota_is_used_up() {
    let redis = Redis::start().await;
    let member = start(&redis.url()).await;
    let api = member.api();
    buy(&member, &[member.api()], "acme", 500).await;
    send(&api, "report", "acme", 1_500, None).await;
    assert_paid(&send(&api, "check", "acme", 0, None).await, 200, [0, 0]);

    buy(&member, &[member.api()], "debtor", 500).await;
    send(&api, "report", "debtor", 1_700, None).await;
    let denied = send(&api, "check", "debtor", 0, None).await;
    assert_paid(&denied, 429, [0, 0]);
    assert_eq!(denied.json()["limits"][1]["reason"], "over_limit", "{denied:?}");

    put(&member.admin(), "debtor", json!({ "plan": "pro" })).await;
    answers(&[member.api()], ("llm", "debtor"), "limit", 3_000).await;
    assert_paid(&send(&api, "check", "debtor", 0, None).await, 200, [0, 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_request_just_after_an_upgrade_pays_by_one_of_the_two_plans() {
    let redis = Redis::start().await;
    let member = start(&redis.url()).await;
    let replica = Daemon::start(member.replica_settings()).await;
    for number in 0..12 {
        let (api, customer) =
            (if number % 3 == 0 { member.api() } else { replica.api() }, format!("c{number}"));
        buy(&member, std::slice::from_ref(&api), &customer, 5_000).await;
        assert_paid(&send(&api, "check", &customer, 400, None).await, 200, [400, 0]);
        put(&member.admin(), &customer, json!({ "plan": "pro" })).await;
        let answer = send(&api, "check", &customer, 1_500, None).await;
        let is_upgraded = answer.json()["limits"][0]["limit"] == 3_000;
        assert_paid(&answer, 200, if is_upgraded { [1_500, 0] } else { [600, 900] });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_crowd_gets_exactly_the_quota_and_the_credit() {
    let redis = Redis::start().await;
    let member = start(&redis.url()).await;
    let api = member.api();
    buy(&member, &[member.api()], "acme", 1_100).await;
    let crowd = join_all((0..30).map(|_| send(&api, "check", "acme", 70, None))).await;
    assert!(crowd.iter().all(|answer| answer.status == 200), "{crowd:?}");
    assert_eq!(send(&api, "check", "acme", 1, None).await.status, 429);
    usage(&member.admin(), ("plan", "acme"), &[1_000]).await;
    usage(&member.admin(), ("credit", "acme"), &[1_100]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn living_on_credit_takes_one_call_and_an_outage_is_paid_afterwards() {
    let redis = Redis::start().await;
    let member = start(&redis.url()).await;
    let api = member.api();
    buy(&member, &[member.api()], "acme", 100_000).await;
    assert_paid(&send(&api, "check", "acme", 1_001, None).await, 200, [1_000, 1]);
    // The member also reads buckets in the background, so some counts are too high.
    let mut fewest = usize::MAX;
    for id in (0..20).map(|id| id.to_string()) {
        let before = crate::placement::scripts(&member).await;
        assert_paid(&send(&api, "check", "acme", 1, Some(&id)).await, 200, [0, 1]);
        fewest = fewest.min(crate::placement::scripts(&member).await - before);
    }
    assert_eq!(fewest, 1);

    // Redis runs the first call once it thaws, so that one stays with the credit, which is strict.
    redis.freeze();
    assert_eq!(send(&api, "check", "acme", 5, Some("under way")).await.status, 503);
    assert_paid(&send(&api, "check", "acme", 7, Some("in the outage")).await, 200, [7, 0]);
    assert_eq!(send(&api, "check", "acme", -10, None).await.status, 503, "whose refund is it?");
    redis.thaw();
    // Credit takes over the 7 that passed beyond the plan.
    usage(&member.admin(), ("credit", "acme"), &[33]).await;
    usage(&member.admin(), ("plan", "acme"), &[1_000]).await;
    assert_paid(&send(&api, "check", "acme", 5, Some("under way")).await, 200, [0, 5]);
    assert_paid(&send(&api, "check", "acme", 1, None).await, 200, [0, 1]);
    usage(&member.admin(), ("credit", "acme"), &[34]).await;
}
