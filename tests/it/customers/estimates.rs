//! Open estimates, late reports and statements, on real daemons.

use super::credit::{POLICIES, assert_paid, buy, has_exactly, send, settle};
use super::expiry::promote;
use super::fixture::{self, DEADLINE, put, top_up};
use super::support::{alone_at, lists, offset, printed};
use crate::support::client::{Answer, Api};
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings};
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use reqwest::Method;
use serde_json::{Value, json};

const SOLD: &str = "x-sold: &sold { domain: llm, match: [{ key: customer }], customer_key: customer, cost: tokens, wait: 5s }";

/// A daemon at noon of 1 March 2041, on which `acme` has so much `credit`.
pub async fn start(credit: u64) -> (Redis, Daemon) {
    let (redis, member) = alone_at("2041-03-01T12:00Z", POLICIES).await;
    buy(&member, &[member.api()], "acme", credit).await;
    (redis, member)
}

async fn start_with(policy: &str) -> (Redis, Daemon) {
    alone_at("2041-03-01T12:00Z", &format!("{SOLD}\npolicies:\n  - {{ <<: *sold, {policy} }}")).await
}

fn body(tokens: i64) -> Value {
    json!({ "domain": "llm", "attributes": { "customer": "acme" }, "costs": { "tokens": tokens } })
}

async fn estimate(api: &Api, tokens: i64, id: &str) -> Answer {
    let mut body = body(tokens);
    (body["estimate"], body["id"]) = (json!(true), json!(id));
    fixture::send(api, Method::POST, "/v1/check", &body, &[]).await
}

pub async fn open(api: &Api, tokens: i64, id: &str) -> Answer {
    let answer = estimate(api, tokens, id).await;
    assert!(answer.status == 200 && answer.json()["open_ms"] == 900_000, "{answer:?}");
    answer
}

/// Sends a sign of life or a settlement until the daemon takes it.
pub async fn tell(api: &Api, what: &str, admitted: &Answer, tokens: i64) -> Value {
    let body = json!({ "receipt": admitted.json()["receipt"], "costs": { "tokens": tokens } });
    fixture::send(api, Method::POST, &format!("/v1/{what}"), &body, &[]).await.json()
}

/// Waits until a policy's rows have these `used`, `held` and `abandoned`.
pub async fn has_rows(member: &Daemon, policy: &str, rows: &[[i64; 3]]) -> Value {
    let fields = ("usage", &["/used", "/held", "/abandoned"][..]);
    lists(&member.admin(), &format!("/v1/usage?policy={policy}"), fields, json!(rows)).await
}

/// Sets the clock, and waits until the cluster's time has followed.
pub async fn go_to(member: &Daemon, time: &str) {
    member.set_clock(offset(time));
    let time = time.parse::<jiff::Timestamp>().unwrap().as_millisecond();
    eventually("the time has come", hang_or(DEADLINE), || async {
        let state = member.state().await?;
        hold(state["time_of_day_ms"].as_i64() >= Some(time), || state.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_estimates_of_a_dead_caller_are_given_back_down_to_what_it_has_confirmed() {
    let (_redis, member) = start(5_000).await;
    let (api, admin) = (member.api(), member.admin());
    let (silent, midway) = (open(&api, 900, "silent").await, open(&api, 2_000, "midway").await);
    assert_paid(&midway, 200, [100, 1_900]);
    assert_eq!(tell(&api, "progress", &midway, 70).await["open_ms"], 900_000);
    has_rows(&member, "plan", &[[1_000, 1_000, 0]]).await;
    has_rows(&member, "credit", &[[1_900, 1_900, 0]]).await;
    let balances = ("balances", &["/policy", "/held"][..]);
    lists(&admin, "/v1/customers/acme/activity", balances, json!([["plan", 1_000], ["credit", 1_900]])).await;

    go_to(&member, "2041-03-01T12:20Z").await;

    has_rows(&member, "plan", &[[70, 0, 930]]).await;
    has_rows(&member, "credit", &[[0, 0, 1_900]]).await;
    eventually("the lapse is told", hang_or(DEADLINE), || async {
        let (events, metrics) =
            (member.state().await?["events"].to_string(), admin.get("/metrics").await?.text);
        let is_named = |text: &str| ["acme", "midway", "1900"].iter().all(|part| text.contains(part));
        let is_counted =
            |line: &str| line.starts_with("quorate_estimates_lapsed_total") && line.ends_with(" 2");
        let is_told = is_named(&events) && member.log().lines().any(is_named);
        hold(is_told && metrics.lines().any(is_counted), || events)
    })
    .await;

    // A caller that was only away settles after all, and twice.
    for _ in 0..2 {
        assert_eq!(tell(&api, "settle", &silent, 1_200).await["settled"], true);
        has_rows(&member, "plan", &[[1_000, 0, 30]]).await;
        has_rows(&member, "credit", &[[270, 0, 1_900]]).await;
    }
    has_exactly(&api, "acme", 4_730).await;
    assert!(printed(&admin, "audit").await.contains("the books balance"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erasure_drops_only_its_own_customer_s_lapses() {
    let (_redis, member) =
        start_with("name: plan, limit: { quota: 1000, per: year }, usage: { keep: 40d }, mode: strict").await;
    let (api, admin, erased) = (member.api(), member.admin(), "initech-".repeat(20));
    open(&api, 10, "stays").await;
    let mut other = body(10);
    (other["attributes"]["customer"], other["estimate"]) = (json!(erased), json!(true));
    assert_eq!(fixture::send(&api, Method::POST, "/v1/check", &other, &[]).await.status, 200);
    has_rows(&member, "plan", &[[10, 10, 0]; 2]).await;
    let tell_of = async |names: [bool; 2]| {
        eventually("the events have these lapses", hang_or(DEADLINE), || async {
            let events = member.state().await?["events"].to_string();
            hold(["acme", "initech"].map(|name| events.contains(name)) == names, || events)
        })
        .await;
    };
    go_to(&member, "2041-03-01T12:20Z").await;
    tell_of([true, true]).await;

    printed(&admin, &format!("customers erase {erased} --yes")).await;

    tell_of([true, false]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_call_keeps_its_row_open_and_a_later_settlement_goes_into_the_running_one() {
    let hourly = "name: hour, limit: { quota: 1000, per: hour }, usage: { keep: 40d }, mode: strict";
    let (_redis, member) = start_with(hourly).await;
    let api = member.api();
    go_to(&member, "2041-03-01T12:55Z").await;
    let (long, lost) = (open(&api, 600, "long").await, open(&api, 300, "lost").await);
    for minute in ["05", "15", "25"] {
        go_to(&member, &format!("2041-03-01T13:{minute}Z")).await;
        assert_eq!(tell(&api, "progress", &long, 10).await["open_ms"], 900_000);
    }
    assert_eq!(has_rows(&member, "hour", &[[600, 600, 300]]).await["usage"][0]["final"], false);

    assert_eq!(tell(&api, "settle", &long, 40).await["settled"], true);
    let fields = ("usage", &["/used", "/held", "/final"][..]);
    lists(&member.admin(), "/v1/usage", fields, json!([[40, 0, true]])).await;
    assert_eq!(tell(&api, "settle", &lost, 25).await["settled"], true);

    has_rows(&member, "hour", &[[40, 0, 300], [25, 0, 0]]).await;
    has_exactly(&api, "acme", 975).await;
    go_to(&member, "2041-03-03T13:00Z").await;
    assert_eq!(tell(&api, "progress", &lost, 30).await["open_ms"], 0);
    assert_eq!(tell(&api, "settle", &lost, 30).await["settled"], false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_lapse_frees_a_split_budget_and_outlives_a_kill_and_a_loss_of_data() {
    let split = "policies:
  - { name: split, domain: llm, match: [{ key: customer }], customer_key: customer, cost: tokens, mode: split,
      limit: { quota: 1000, per: year }, usage: { keep: 40d } }";
    let (mut redis, mut member) = alone_at("2041-03-01T12:00Z", split).await;
    let api = member.api();
    open(&api, 800, "first").await;
    has_rows(&member, "split", &[[800, 800, 0]]).await;
    member.kill();
    member.spawn();
    member.ready().await;
    go_to(&member, "2041-03-01T12:20Z").await;
    has_rows(&member, "split", &[[0, 0, 800]]).await;
    let second = eventually("the budget is free", hang_or(DEADLINE), || async {
        let answer = estimate(&api, 1_000, "second").await;
        hold(answer.status == 200, || answer.text.clone()).map(|()| answer)
    })
    .await;
    has_rows(&member, "split", &[[1_000, 1_000, 800]]).await;

    redis.kill();
    redis.up().await;

    assert_eq!(tell(&api, "settle", &second, 30).await["settled"], true);
    has_rows(&member, "split", &[[30, 0, 800]]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_settlement_that_is_repeated_while_redis_loses_its_data_counts_once() {
    let (mut redis, mut member) = start(5_000).await;
    let api = member.api();
    let (repeated, late) = (open(&api, 260, "repeated").await, open(&api, 500, "late").await);
    tell(&api, "settle", &repeated, 325).await;
    has_rows(&member, "plan", &[[825, 500, 0]]).await;
    // The next daemon does not know what this one has settled.
    member.kill();
    member.spawn();
    member.ready().await;
    redis.kill();

    for (admitted, tokens) in [(&repeated, 325), (&late, 40)] {
        assert_eq!(tell(&api, "settle", admitted, tokens).await["settled"], true);
    }
    redis.up().await;

    has_rows(&member, "plan", &[[365, 0, 0]]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_held_brings_a_short_wait_and_no_notice() {
    let plan = "name: plan, limit: { quota: 1000, per: year }, usage: { keep: 40d }, mode: strict";
    let (_redis, member) = start_with(plan).await;
    let (api, admin) = (member.api(), member.admin());
    let streams = [open(&api, 450, "1").await, open(&api, 450, "2").await];
    let wait = async |tokens| {
        let answer = estimate(&api, tokens, &format!("{tokens}")).await;
        assert_eq!(answer.status, 429, "{answer:?}");
        answer.must_have("retry-after").parse::<u32>().unwrap()
    };
    assert_eq!(wait(300).await, 5);
    has_rows(&member, "plan", &[[900, 900, 0]]).await;
    assert_eq!(send(&api, "check", "acme", 300, None).await.must_have("retry-after"), "5");
    for notice in ["above=80%25", "left_below=200"] {
        assert_eq!(admin.get(&format!("/v1/usage?{notice}")).await.unwrap().json()["usage"], json!([]));
    }

    for stream in &streams {
        settle(&api, stream, 440).await;
    }

    has_rows(&member, "plan", &[[880, 0, 0]]).await;
    assert!(wait(301).await > 86_400);
    for notice in ["above=80%25", "left_below=200"] {
        lists(&admin, &format!("/v1/usage?{notice}"), ("usage", &["/used"]), json!([[880]])).await;
    }
}

const CREDIT: &str = "name: credit, limit: { quota: 0, per: never }, usage: { keep: 40d }, mode: strict";

/// Waits until a check of these `tokens` passes.
async fn spend(api: &Api, tokens: i64) {
    eventually("the credit is known", hang_or(DEADLINE), || async {
        let answer = send(api, "check", "acme", tokens, None).await;
        hold(answer.status == 200, || answer.text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refunded_estimate_does_not_undo_what_a_promotion_has_paid() {
    let (_redis, member) = start_with(CREDIT).await;
    let (api, admin) = (member.api(), member.admin());
    put(&admin, "acme", json!({})).await;
    top_up(&admin, ("credit", "acme"), 1_001, "order").await;
    spend(&api, 1).await;
    let refunded = open(&api, 1_000, "refunded").await;
    has_rows(&member, "credit", &[[1_001, 1_000, 0]]).await;
    assert_eq!(promote(&admin, "credit", 500, "2041-03-02").await.status, 200);
    spend(&api, 500).await;
    has_rows(&member, "credit", &[[1_501, 1_000, 0]]).await;
    settle(&api, &refunded, 0).await;
    has_rows(&member, "credit", &[[501, 0, 0]]).await;

    go_to(&member, "2041-03-02T01:00Z").await;

    let fields = ("balances", &["/remaining", "/expired", "/expiring"][..]);
    lists(&admin, "/v1/customers/acme/activity", fields, json!([[1_000, 0, []]])).await;
    has_exactly(&api, "acme", 1_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_statement_of_an_ended_month_adds_up_and_stays() {
    let (_redis, mut member) = start_with(CREDIT).await;
    let (api, admin) = (member.api(), member.admin());
    put(&admin, "acme", json!({})).await;
    top_up(&admin, ("credit", "acme"), 1_000, "order").await;
    spend(&api, 50).await;
    has_rows(&member, "credit", &[[50, 0, 0]]).await;
    assert_eq!(promote(&admin, "credit", 500, "2041-04-02").await.status, 200);
    spend(&api, 200).await;
    has_rows(&member, "credit", &[[250, 0, 0]]).await;
    go_to(&member, "2041-03-31T23:55Z").await;
    let across = open(&api, 900, "across").await;
    has_rows(&member, "credit", &[[1_150, 900, 0]]).await;
    go_to(&member, "2041-04-01T00:05Z").await;
    let columns = [
        "/month",
        "/opening",
        "/bought",
        "/granted",
        "/spent_dated",
        "/spent_bought",
        "/expired",
        "/closing",
        "/final",
    ];
    let months = async |admin: &Api, expected| {
        lists(admin, "/v1/customers/acme/statement", ("statements", &columns), expected).await;
    };
    let march = json!(["2041-03", 0, 1_000, 500, 200, 50, 0, 1_250, true]);
    months(&admin, json!([march, ["2041-04", 1_250, 0, 0, 0, 0, 0, 1_250, false]])).await;

    assert_eq!(tell(&api, "settle", &across, 120).await["settled"], true);
    has_rows(&member, "credit", &[[370, 0, 0]]).await;
    go_to(&member, "2041-04-02T01:00Z").await;
    lists(&admin, "/v1/customers/acme/activity", ("balances", &["/expired"]), json!([[180]])).await;
    assert!(member.stop().await.success());
    member.spawn();
    member.ready().await;

    months(&admin, json!([march, ["2041-04", 1_250, 0, 0, 120, 0, 180, 950, false]])).await;
    let csv = printed(&admin, "customers statement --month 2041-03 --csv").await;
    assert!(
        csv.lines().count() == 2 && csv.contains(",2041-03,0,1000,500,0,250,200,50,0,1250,true"),
        "{csv}"
    );
    for (line, says) in [("acme --month March", "2027-03"), ("amce", "amce")] {
        let said = printed(&admin, &format!("customers statement {line}")).await;
        assert!(said.starts_with("quorate:") && said.contains(says), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_report_is_billed_once_and_in_its_own_window() {
    let policies = format!(
        "{SOLD}\npolicies:
  - {{ <<: *sold, name: hour, limit: {{ quota: 1000, per: hour }}, usage: {{ keep: 40d }}, mode: strict }}
  - {{ <<: *sold, name: rate, limit: {{ rate: 600/m }}, mode: strict }}"
    );
    let (_redis, member) = alone_at("2041-03-01T12:55Z", &policies).await;
    let api = member.api();
    go_to(&member, "2041-03-01T13:04Z").await;
    let report = async |id: &str, age_ms: u64| {
        let mut body = body(500);
        (body["id"], body["age_ms"]) = (json!(id), json!(age_ms));
        fixture::send(&api, Method::POST, "/v1/report", &body, &[]).await
    };

    for age_ms in [300_000, 310_000] {
        assert_eq!(report("job", age_ms).await.status, 200);
    }

    assert_eq!(send(&api, "check", "acme", 590, None).await.status, 200);
    has_rows(&member, "hour", &[[500, 0, 0], [590, 0, 0]]).await;
    let refused = report("old", 3 * 86_400_000).await;
    assert!(refused.status == 400 && refused.text.contains("age_ms"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_id_of_a_report_outlasts_its_receipt() {
    let (redis, more) = (Redis::start().await, "receipts: { ttl: 1m }\n".to_owned());
    let settings = Settings { more, env: Plan::patient(), ..Settings::alone(&redis.url(), POLICIES) };
    let member = Daemon::start(settings).await;
    assert_eq!(send(&member.api(), "report", "acme", 90, Some("job")).await.status, 200);
    tokio::time::sleep(std::time::Duration::from_secs(65)).await;

    for (tokens, id, status) in [(90, "job", 200), (91, "job", 409), (1, "next", 200)] {
        assert_eq!(send(&member.api(), "report", "acme", tokens, Some(id)).await.status, status);
    }

    has_rows(&member, "plan", &[[91, 0, 0]]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_estimate_is_settled_once_although_there_is_no_room_for_its_receipt() {
    let (redis, more) = (Redis::start().await, "receipts: { memory_mib: 0 }\n".to_owned());
    let settings = Settings { more, env: Plan::patient(), ..Settings::alone(&redis.url(), POLICIES) };
    let member = Daemon::start(settings).await;
    let admitted = open(&member.api(), 700, "forgotten").await;
    assert_eq!(admitted.json()["remembered"], false);
    for _ in 0..2 {
        assert_eq!(tell(&member.api(), "settle", &admitted, 30).await["settled"], true);
        has_rows(&member, "plan", &[[30, 0, 0]]).await;
    }
    has_exactly(&member.api(), "acme", 970).await;
}

#[tokio::test]
async fn an_estimate_is_refused_where_it_means_nothing() {
    let (_redis, member) = start_with("name: rate, limit: { rate: 600/m }, mode: strict").await;
    let api = member.api();
    let of_rate = estimate(&api, 10, "rate").await;
    assert!(of_rate.json()["receipt"].is_string() && of_rate.json().get("open_ms").is_none(), "{of_rate:?}");
    assert_eq!(tell(&api, "progress", &of_rate, 5).await["open_ms"], 0);
    for (path, field, value) in [("report", "estimate", json!(true)), ("check", "age_ms", json!(1_000))] {
        let mut body = body(10);
        body[field] = value;
        let answer = api.post(&format!("/v1/{path}"), &body).await.unwrap();
        assert!(answer.status == 400 && answer.text.contains(field), "{answer:?}");
    }
    let answer = api.post("/v1/progress", &json!({ "receipt": "none" })).await.unwrap();
    assert!(answer.status == 400 && answer.text.contains("receipt"), "{answer:?}");
}
