//! Credit pays for what has passed beyond a plan while Redis was away, on real daemons.

use super::credit::{buy, has_exactly, send};
use super::estimates::{go_to, has_rows, open, start, tell};
use super::expiry::promote;
use super::fixture::{self, put};
use super::support::{alone_at, offset, printed};
use crate::support::client::Api;
use crate::support::daemon::Daemon;
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use reqwest::Method;
use serde_json::json;

const TWO_QUOTAS: &str = "
x-sold: &sold
  { domain: llm, match: [{ key: customer }], customer_key: customer, cost: tokens, wait: 5s, usage: { keep: 40d } }
x-plan: &plan { <<: *sold, then: credit, mode: approximate, on_fault: serve }
policies:
  - { <<: *plan, name: hour, limit: { quota: 1000, per: hour }, plans: { pro: { quota: 4000 } } }
  - { <<: *plan, name: month, limit: { quota: 9000, per: month } }
  - { <<: *sold, name: credit, limit: { quota: 0, per: never }, mode: strict }
";

/// A daemon five minutes before the end of an hour, of which `acme` has used 600.
async fn near_the_end_of_an_hour() -> (Redis, Daemon) {
    let (redis, member) = alone_at("2041-03-01T12:00Z", TWO_QUOTAS).await;
    go_to(&member, "2041-03-01T12:55Z").await;
    put(&member.admin(), "acme", json!({})).await;
    assert_eq!(fixture::top_up(&member.admin(), ("credit", "acme"), 50_000, "order").await.status, 200);
    knows_credit(&member.api()).await;
    report(&member.api(), &[600]).await;
    has_rows(&member, "hour", &[[600, 0, 0]]).await;
    (redis, member)
}

async fn knows_credit(api: &Api) {
    eventually("the credit is known", HANG, || async {
        let answer = send(api, "check", "acme", 0, None).await;
        hold(answer.json()["limits"][2]["remaining"] == 50_000, || answer.text)
    })
    .await;
}

async fn report(api: &Api, costs: &[i64]) {
    for tokens in costs {
        assert_eq!(send(api, "report", "acme", *tokens, None).await.status, 200);
    }
}

/// Stops it with its data.
async fn stop(redis: &mut Redis) {
    // It closes the connection without an answer.
    _ = redis.try_cli(&["SHUTDOWN", "SAVE"]).await;
    redis.kill();
}

/// Waits for these rows of the hours, the month and the credit.
async fn is_billed(member: &Daemon, hours: &[i64], month: i64, credit: i64) {
    has_rows(member, "credit", &[[credit, 0, 0]]).await;
    has_rows(member, "hour", &Vec::from_iter(hours.iter().map(|used| [*used, 0, 0]))).await;
    has_rows(member, "month", &[[month, 0, 0]]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_pays_for_what_has_passed_beyond_the_plan_before_its_date() {
    let (mut redis, member) = near_the_end_of_an_hour().await;
    assert_eq!(promote(&member.admin(), "credit", 3_000, "2041-03-01T12:58Z").await.status, 200);
    stop(&mut redis).await;

    report(&member.api(), &[400, 1_000, 1_000]).await;
    go_to(&member, "2041-03-01T12:58:05Z").await;
    redis.up().await;

    has_rows(&member, "credit", &[[2_000, 0, 0]]).await;
    let activity = member.admin().get("/v1/customers/acme/activity").await.unwrap().json();
    let credit = activity["balances"].as_array().unwrap().iter().find(|of| of["policy"] == "credit");
    assert_eq!(credit.unwrap()["expired"], 1_000, "{activity}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credit_pays_for_what_has_passed_beyond_the_plan_while_redis_was_away() {
    let (mut redis, member) = start(50_000).await;
    report(&member.api(), &[1_000]).await;
    has_rows(&member, "plan", &[[1_000, 0, 0]]).await;
    stop(&mut redis).await;

    report(&member.api(), &[1_000; 5]).await;
    redis.up().await;

    has_rows(&member, "credit", &[[5_000, 0, 0]]).await;
    has_rows(&member, "plan", &[[1_000, 0, 0]]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_pays_for_each_window_that_has_ended_meanwhile() {
    let (mut redis, member) = near_the_end_of_an_hour().await;
    stop(&mut redis).await;

    report(&member.api(), &[1_000, 1_000]).await;
    go_to(&member, "2041-03-01T13:30Z").await;
    report(&member.api(), &[700]).await;
    go_to(&member, "2041-03-01T14:30Z").await;
    report(&member.api(), &[1_200]).await;
    redis.up().await;

    is_billed(&member, &[1_000, 700, 1_000], 2_700, 1_800).await;
    has_exactly(&member.api(), "acme", 48_200).await;
    assert!(printed(&member.admin(), "audit").await.contains("the books balance"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_pays_for_no_estimate_of_an_ended_window_but_for_its_settlement() {
    let (mut redis, member) = near_the_end_of_an_hour().await;
    let api = member.api();
    stop(&mut redis).await;
    let stream = open(&api, 8_000, "stream").await;
    report(&api, &[500]).await;
    go_to(&member, "2041-03-01T13:01Z").await;
    redis.up().await;

    has_rows(&member, "credit", &[[100, 0, 0]]).await;
    has_rows(&member, "hour", &[[9_000, 8_000, 0]]).await;
    assert_eq!(tell(&api, "settle", &stream, 30).await["settled"], true);

    is_billed(&member, &[1_000], 1_000, 130).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_pays_nothing_that_a_reset_or_a_larger_plan_has_made_room_for() {
    let (mut redis, member) = near_the_end_of_an_hour().await;
    let (api, admin) = (member.api(), member.admin());
    let (path, why) = ("/v1/buckets/hour/reset?customer=acme", json!({ "reason": "goodwill" }));
    let reset = fixture::send(&admin, Method::POST, path, &why, &[]).await;
    assert_eq!(reset.status, 200, "{reset:?}");
    stop(&mut redis).await;

    report(&api, &[900]).await;
    put(&admin, "acme", json!({ "plan": "pro" })).await;
    report(&api, &[3_300]).await;
    go_to(&member, "2041-03-01T13:01Z").await;
    redis.up().await;

    is_billed(&member, &[4_600], 4_600, 200).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_pays_although_the_plan_has_changed_in_a_running_window() {
    let (mut redis, member) = start(50_000).await;
    put(&member.admin(), "acme", json!({ "plan": "pro" })).await;
    report(&member.api(), &[2_000]).await;
    has_rows(&member, "plan", &[[2_000, 0, 0]]).await;
    stop(&mut redis).await;

    report(&member.api(), &[1_500]).await;
    put(&member.admin(), "acme", json!({ "plan": null })).await;
    redis.up().await;

    has_rows(&member, "credit", &[[500, 0, 0]]).await;
    has_rows(&member, "plan", &[[3_000, 0, 0]]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_stops_as_redis_returns_lets_credit_pay_first() {
    let (mut redis, mut member) = start(50_000).await;
    let mut replica = Daemon::start(member.replica_settings()).await;
    buy(&member, &[replica.api()], "acme", 50_000).await;
    stop(&mut redis).await;
    report(&replica.api(), &[1_000; 3]).await;
    redis.up().await;
    member.ready().await;

    assert!(replica.stop().await.success());

    has_rows(&member, "credit", &[[2_000, 0, 0]]).await;
    has_rows(&member, "plan", &[[1_000, 0, 0]]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_stops_leaves_its_debts_to_the_next() {
    let (mut redis, mut member) = near_the_end_of_an_hour().await;
    let api = member.api();
    stop(&mut redis).await;
    // Its receipt may refund it for 15 minutes.
    assert_eq!(send(&api, "check", "acme", 900, Some("unsettled")).await.status, 200);
    go_to(&member, "2041-03-01T13:01Z").await;
    redis.up().await;
    has_rows(&member, "hour", &[[1_500, 0, 0]]).await;

    assert!(member.stop().await.success());
    member.set_clock(offset("2041-03-01T13:40Z"));
    member.spawn();
    member.ready().await;

    is_billed(&member, &[1_000], 1_000, 500).await;
}
