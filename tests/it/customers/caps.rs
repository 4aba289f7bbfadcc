//! Several quotas that name one credit in `then`, on real daemons.

use super::credit::{open_estimates, send, settle};
use super::fixture::{put, top_up, usage};
use super::support::{alone_at, offset};
use crate::support::client::{Answer, Api};
use crate::support::daemon::Daemon;
use crate::support::{HANG, eventually, hold};
use futures::future::join_all;
use serde_json::{Value, json};

/// An answer has the quotas first, and then their credit.
const POLICIES: &str = "
x-sold: &sold { domain: llm, match: [{ key: customer }], customer_key: customer, cost: tokens, wait: 5s,
                usage: { keep: 40d }, mode: strict }
policies:
  - { <<: *sold, name: short, limit: { quota: 400, per: 5h }, then: credit }
  - { <<: *sold, name: credit, limit: { quota: 0, per: never } }
  - { <<: *sold, name: month, limit: { quota: 1000, per: month }, then: credit }
";
/// One in each of the first short windows. At the second, the first window's rows are not final yet.
const TIMES: [&str; 3] = ["2041-03-02T12:00Z", "2041-03-02T13:01Z", "2041-03-02T22:00Z"];

async fn buy(member: &Daemon, apis: &[Api], credit: u64) {
    put(&member.admin(), "acme", json!({})).await;
    assert_eq!(top_up(&member.admin(), ("credit", "acme"), credit, "order").await.status, 200);
    for api in apis {
        has(api, 2, credit).await;
    }
}

/// Waits until the limit with this index has so much `remaining`.
async fn has(api: &Api, index: usize, remaining: u64) {
    eventually(&format!("limit {index} has {remaining}"), HANG, || async {
        let answer = send(api, "check", "acme", 0, None).await;
        hold(answer.json()["limits"][index]["remaining"] == remaining, || answer.text)
    })
    .await;
}

async fn go_to_window(member: &Daemon, number: usize) {
    member.set_clock(offset(TIMES[number]));
    has(&member.api(), 0, 400).await;
}

/// The status, and what the short quota, the month and the credit have paid.
#[track_caller]
fn assert_paid(answer: &Answer, status: u16, paid: &[i64]) {
    let limits = answer.json()["limits"].as_array().cloned().unwrap_or_default();
    let found = Vec::from_iter(limits.iter().map(|limit| limit["paid"].clone()));
    assert_eq!(
        (answer.status, found),
        (status, Vec::from_iter(paid.iter().copied().map(Value::from))),
        "{answer:?}"
    );
}

async fn billed(member: &Daemon, short: &[i64], month: i64, credit: i64) {
    for (policy, used) in [("short", short), ("month", &[month]), ("credit", &[credit])] {
        usage(&member.admin(), (policy, "acme"), used).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credit_pays_past_whichever_quota_is_used_up_and_that_counts_against_neither() {
    let (_redis, member) = alone_at(TIMES[0], POLICIES).await;
    let api = member.api();
    buy(&member, &[member.api()], 600).await;
    let divided = send(&api, "check", "acme", 500, Some("1")).await;
    assert_paid(&divided, 200, &[400, 400, 100]);
    assert!(divided.must_have("ratelimit").starts_with("\"credit\";r=500"), "{divided:?}");
    assert_paid(&send(&api, "check", "acme", 500, Some("1")).await, 200, &[400, 400, 100]);
    // The member also reads buckets in the background, so some counts are too high.
    let (mut fewest, mut unspent) = (usize::MAX, 50);
    while fewest > 1 && unspent > 1 {
        let before = crate::placement::scripts(&member).await;
        assert_paid(&send(&api, "check", "acme", 1, None).await, 200, &[0, 0, 1]);
        (fewest, unspent) = (crate::placement::scripts(&member).await - before, unspent - 1);
    }
    assert_eq!(fewest, 1);
    assert_paid(&send(&api, "check", "acme", unspent, None).await, 200, &[0, 0, unspent]);
    assert_paid(&send(&api, "report", "acme", 30, None).await, 200, &[0, 0, 30]);
    assert_paid(&send(&api, "check", "acme", -200, None).await, 200, &[-20, -20, -180]);

    go_to_window(&member, 1).await;
    assert_paid(&send(&api, "check", "acme", 400, None).await, 200, &[400, 400, 0]);
    // The month lacks 580 and the short quota 800, so the next short window will do.
    let denied = send(&api, "check", "acme", 800, None).await;
    assert_paid(&denied, 429, &[0, 0, 0]);
    assert!(denied.must_have("ratelimit").starts_with("\"short\""), "{denied:?}");
    assert!(denied.must_have("retry-after").parse::<u32>().unwrap() <= 5 * 3_600, "{denied:?}");

    go_to_window(&member, 2).await;
    assert_paid(&send(&api, "check", "acme", 800, None).await, 200, &[220, 220, 580]);
    assert_paid(&send(&api, "check", "acme", 21, None).await, 429, &[0, 0, 0]);
    billed(&member, &[380, 400, 220], 1_000, 580).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn open_estimates_that_fill_one_quota_cost_no_credit_in_the_end() {
    let (_redis, member) = alone_at(TIMES[0], POLICIES).await;
    let api = member.api();
    buy(&member, &[member.api()], 5_000).await;
    let open = open_estimates(&api).await;
    billed(&member, &[400], 400, 2_160).await;

    join_all(open.iter().map(|admitted| settle(&api, admitted, 10))).await;

    billed(&member, &[80], 80, 0).await;
    has(&api, 2, 5_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_settlement_after_the_short_window_corrects_that_window() {
    let (_redis, member) = alone_at(TIMES[0], POLICIES).await;
    let api = member.api();
    buy(&member, &[member.api()], 5_000).await;
    let in_plan = send(&api, "check", "acme", 300, Some("1")).await;
    let divided = send(&api, "check", "acme", 300, Some("2")).await;
    let on_credit = send(&api, "check", "acme", 300, Some("3")).await;
    go_to_window(&member, 1).await;

    assert_paid(&settle(&api, &divided, 60).await, 200, &[-40, -200]);
    assert_paid(&settle(&api, &on_credit, 320).await, 200, &[0, 20]);
    assert_paid(&settle(&api, &in_plan, 10).await, 200, &[-290, 0]);

    // The first window has had room for all, which shows once it is final.
    go_to_window(&member, 2).await;
    billed(&member, &[390], 390, 0).await;
}
