//! Credit advances and the quota repays, on real daemons. A settlement after data loss is whole.

use super::credit::{POLICIES, assert_paid, buy, has_exactly, open_estimates, send, settle, start};
use super::fixture::{self, DEADLINE, put, top_up, usage};
use super::support::{alone_at, go_to};
use crate::support::client::{Answer, Api};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings};
use crate::support::masters::Masters;
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use crate::withheld::give_back;
use futures::future::join_all;
use reqwest::Method;
use serde_json::json;
use std::time::Duration;

/// Waits until the rows of the plan and the credit have `used` so much.
async fn billed(member: &Daemon, customer: &str, used: [i64; 2]) {
    for (policy, used) in ["plan", "credit"].into_iter().zip(used) {
        usage(&member.admin(), (policy, customer), &[used]).await;
    }
}

/// Waits until two `policies` have counted so many `tokens` together, and returns the rows of the first.
async fn billed_together(member: &Daemon, customer: &str, policies: [&str; 2], tokens: i64) -> Vec<i64> {
    eventually(&format!("{policies:?} have counted {tokens}"), DEADLINE, || async {
        let answer = member.admin().get(&format!("/v1/usage?customer={customer}")).await?;
        let rows = answer.json()["usage"].as_array().cloned().unwrap_or_default();
        let used = |policy| {
            Vec::from_iter(
                rows.iter().filter(|row| row["policy"] == policy).filter_map(|row| row["used"].as_i64()),
            )
        };
        let [first, second] = policies.map(used);
        hold(first.iter().chain(&second).sum::<i64>() == tokens, || answer.text).map(|()| first)
    })
    .await
}

fn strict() -> String {
    POLICIES.replace("mode: approximate, on_fault: serve", "mode: strict")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_estimates_that_fill_the_plan_cost_no_credit_in_the_end() {
    let redis = Redis::start().await;
    let member = start(&redis.url()).await;
    let api = member.api();
    buy(&member, &[member.api()], "acme", 5_000).await;
    let open = open_estimates(&api).await;
    billed(&member, "acme", [1_000, 1_560]).await;

    join_all(open.iter().map(|admitted| settle(&api, admitted, 10))).await;

    billed(&member, "acme", [80, 0]).await;
    has_exactly(&api, "acme", 5_920).await;
}

/// Stops the `stores` until the `calls` have begun, so that they all read the balances before one is charged.
async fn at_once<T>(stores: &[Redis], calls: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    stores.iter().for_each(Redis::freeze);
    let thaw = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        stores.iter().for_each(Redis::thaw);
    };
    tokio::join!(join_all(calls), thaw).0
}

/// Twelve reports of 300 and twelve settlements at 300, each lot at once and through all the `apis`.
async fn overlap_at_the_end_of_the_plan(stores: &[Redis], member: &Daemon, apis: &[Api]) {
    for customer in ["reports", "settles"] {
        buy(member, apis, customer, 5_000).await;
    }
    let (in_turn, mut open) = (|| apis.iter().cycle().take(12), Vec::new());
    for (id, api) in in_turn().enumerate() {
        open.push(send(api, "check", "settles", 10, Some(&id.to_string())).await);
    }

    at_once(stores, in_turn().map(|api| send(api, "report", "reports", 300, None))).await;
    at_once(stores, in_turn().zip(&open).map(|(api, admitted)| settle(api, admitted, 300))).await;

    for customer in ["reports", "settles"] {
        billed(member, customer, [1_000, 2_600]).await;
        has_exactly(&apis[0], customer, 2_400).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn credit_pays_the_excess_of_calls_that_overlap_on_a_member_and_its_replica() {
    let redis = Redis::start().await;
    let member = start(&redis.url()).await;
    let replica = Daemon::start(member.replica_settings()).await;
    overlap_at_the_end_of_the_plan(&[redis], &member, &[member.api(), replica.api()]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn credit_pays_the_excess_of_calls_that_overlap_in_three_regions() {
    let cluster = Cluster::start(Plan { policies: strict(), ..Plan::default() }).await;
    overlap_at_the_end_of_the_plan(&cluster.redis, &cluster.daemons[0], &cluster.apis()).await;
}

/// Checks of 300 under `charge: always`, twelve at once through all the `apis`.
async fn check_at_the_end_of_the_plan(stores: &[Redis], member: &Daemon, apis: &[Api]) {
    let ids = Vec::from_iter((0..12).map(|id| id.to_string()));
    let calls = |customer| {
        apis.iter().cycle().zip(&ids).map(move |(api, id)| send(api, "check", customer, 300, Some(id)))
    };
    buy(member, apis, "enough", 5_000).await;
    buy(member, apis, "little", 600).await;

    let answers = at_once(stores, calls("enough")).await;

    for (answer, retry) in answers.iter().zip(join_all(calls("enough")).await) {
        let paid = [0, 1].map(|at| answer.json()["limits"][at]["paid"].as_i64().unwrap_or_default());
        assert_eq!((answer.status, paid[0] + paid[1]), (200, 300), "{answer:?}");
        assert_paid(&retry, 200, paid);
    }
    billed(member, "enough", [1_000, 2_600]).await;
    usage(&member.admin(), ("admitted", "enough"), &[3_600]).await;
    join_all(apis.iter().cycle().zip(&answers).map(|(api, admitted)| settle(api, admitted, 100))).await;
    billed(member, "enough", [1_000, 200]).await;

    let admitted = at_once(stores, calls("little")).await.into_iter().filter(|answer| answer.status == 200);
    // Each is judged after all twelve may have been charged, so none needs to pass.
    assert!(admitted.count() <= 5);
    billed_together(member, "little", ["plan", "credit"], 3_600).await;
}

/// The plan and its credit charge always, and a further limit counts what is admitted.
fn charging_always() -> String {
    let sold =
        "name: admitted, domain: llm, match: [{ key: customer }], customer_key: customer, cost: tokens";
    let limit = "limit: { quota: 9000, per: year }, usage: { keep: 40d }, mode: strict, wait: 5s";
    format!("{}  - {{ {sold}, {limit} }}", strict().replace("cost: tokens,", "cost: tokens, charge: always,"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn credit_lets_checks_pass_that_are_always_charged_and_overlap_on_a_member_and_its_replica() {
    let redis = Redis::start().await;
    let settings = Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), &charging_always()) };
    let member = Daemon::start(settings).await;
    let replica = Daemon::start(member.replica_settings()).await;
    check_at_the_end_of_the_plan(&[redis], &member, &[member.api(), replica.api()]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn credit_lets_checks_pass_that_are_always_charged_and_overlap_in_three_regions() {
    let cluster = Cluster::start(Plan { policies: charging_always(), ..Plan::default() }).await;
    check_at_the_end_of_the_plan(&cluster.redis, &cluster.daemons[0], &cluster.apis()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn credit_lets_a_check_pass_that_is_always_charged_while_a_region_is_away_with_the_rest_of_the_plan() {
    let mut cluster = Cluster::start(Plan { policies: charging_always(), ..Plan::default() }).await;
    let (apis, leader) = (cluster.apis(), cluster.agreed_leader(DEADLINE, &[0, 1, 2]).await);
    buy(&cluster.daemons[leader], &apis, "acme", 5_000).await;
    let away = (leader + 1) % 3;
    cluster.daemons[away].kill();

    let answer = send(&apis[leader], "check", "acme", 1_000, None).await;

    assert!(answer.status == 200 && answer.json()["limits"][1]["paid"].as_i64() > Some(0), "{answer:?}");
    cluster.daemons[away].spawn();
    billed(&cluster.daemons[leader], "acme", [1_000, 0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_new_day_gets_nothing_from_the_debt_that_settlements_of_the_day_before_leave() {
    let daily =
        "name: day, limit: { quota: 9000, per: day }, then: credit, usage: { keep: 40d }, mode: strict";
    let (redis, member) =
        alone_at("2041-03-01T23:58Z", &format!("{}  - {{ <<: *sold, {daily} }}", strict())).await;
    let (api, admin, mut open) = (member.api(), member.admin(), Vec::new());
    for customer in ["acme", "later"] {
        put(&admin, customer, json!({})).await;
        top_up(&admin, ("credit", customer), 5_000, customer).await;
    }
    for id in 0..12 {
        open.push(send(&api, "check", "acme", 10, Some(&id.to_string())).await);
    }
    go_to(&member, "2041-03-02", "00:00").await;
    assert_eq!(send(&api, "check", "acme", 500, None).await.status, 200);

    let stores = [redis];
    at_once(&stores, open.iter().map(|admitted| settle(&api, admitted, 300))).await;

    // Once this debt has been moved, the earlier one has had its turn.
    at_once(&stores, (0..12).map(|_| send(&api, "report", "later", 300, None))).await;
    billed(&member, "later", [1_000, 2_600]).await;
    // A settlement that has come after another has found the plan fuller, and has gone to credit.
    let days = billed_together(&member, "acme", ["day", "credit"], 4_100).await;
    assert!(matches!(days[..], [earlier, 500] if earlier > 500), "{days:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_retry_of_a_check_that_redis_left_unanswered_is_paid_by_credit_too() {
    let redis = Redis::start().await;
    let policies = POLICIES.replacen("mode: strict", "mode: approximate, on_fault: serve", 1);
    let member =
        Daemon::start(Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), &policies) }).await;
    let api = member.api();
    buy(&member, &[member.api()], "acme", 500).await;
    assert_paid(&send(&api, "check", "acme", 1_001, None).await, 200, [1_000, 1]);
    assert_paid(&send(&api, "check", "acme", 1, None).await, 200, [0, 1]);

    redis.freeze();
    assert_paid(&send(&api, "check", "acme", 100, Some("under way")).await, 200, [0, 100]);
    let retry = send(&api, "check", "acme", 100, Some("under way")).await;
    assert_paid(&retry, 200, [0, 100]);
    assert_paid(&settle(&api, &retry, 30).await, 200, [0, -70]);
    redis.thaw();
    billed(&member, "acme", [1_000, 32]).await;
    has_exactly(&api, "acme", 468).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_plan_gets_the_rest_of_refunds_that_overlap() {
    let masters = Masters::start(3).await;
    let member = start(&masters.url()).await;
    let api = member.api();
    let ids = Vec::from_iter((0..12).map(|id| id.to_string()));
    for (customer, has_ids) in [("with-ids", true), ("without", false)] {
        buy(&member, &[member.api()], customer, 5_000).await;
        assert_paid(&send(&api, "check", customer, 1_500, None).await, 200, [1_000, 500]);

        let refund = |id| send(&api, "check", customer, -120, Some(id).filter(|_| has_ids));
        let answers = at_once(&masters.0, ids.iter().map(String::as_str).map(refund)).await;

        let sum = |at: usize, field: &str| -> i64 {
            answers.iter().filter_map(|answer| answer.json()["limits"][at][field].as_i64()).sum()
        };
        assert_eq!([0, 1].map(|at| (sum(at, "paid"), sum(at, "not_refunded"))), [(-940, 0), (-500, 0)]);
        for (id, answer) in ids.iter().zip(&answers).filter(|_| has_ids) {
            let paid = [0, 1].map(|at| answer.json()["limits"][at]["paid"].as_i64().unwrap_or_default());
            assert_paid(&refund(id).await, 200, paid);
        }
        billed(&member, customer, [60, 0]).await;
        has_exactly(&api, customer, 5_940).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn credit_pays_while_a_region_is_away_with_the_rest_of_the_plan_and_is_repaid_when_that_is_back() {
    let mut cluster = Cluster::start(Plan { policies: strict(), ..Plan::default() }).await;
    let apis = cluster.apis();
    buy(&cluster.daemons[0], &apis, "acme", 5_000).await;
    cluster.daemons[2].kill();
    // The plan has room for it, but only with the absent region's reserve.
    let admitted = eventually("it passes", DEADLINE, || async {
        let answer = send(&apis[0], "check", "acme", 1_000, None).await;
        hold(answer.status == 200, || answer.text.clone()).map(|()| answer)
    })
    .await;
    assert!(admitted.json()["limits"][1]["paid"].as_i64() > Some(0), "{admitted:?}");

    cluster.daemons[2].spawn();

    billed(&cluster.daemons[0], "acme", [1_000, 0]).await;
    has_exactly(&apis[1], "acme", 5_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn approximate_credit_gets_back_what_a_settlement_returns_after_data_loss() {
    let mut redis = Redis::start().await;
    let policies = POLICIES.replace("40d }, mode: strict", "40d }, mode: approximate");
    let member =
        Daemon::start(Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), &policies) }).await;
    let apis = [member.api()];
    buy(&member, &apis, "acme", 10_000).await;
    let admitted = send(&apis[0], "check", "acme", 5_000, Some("open")).await;
    billed(&member, "acme", [1_000, 4_000]).await;
    lose_data(&mut redis, &apis, ("acme", 6_000)).await;
    // This gives the region a record of the credit again.
    assert_paid(&send(&apis[0], "check", "acme", 100, None).await, 200, [0, 100]);

    settle(&apis[0], &admitted, 1_500).await;

    billed(&member, "acme", [1_000, 600]).await;
    has_exactly(&apis[0], "acme", 9_400).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_settlement_after_data_loss_returns_its_credit_or_is_billed() {
    let mut redis = Redis::start().await;
    let member = start(&redis.url()).await;
    let (api, mut open) = (member.api(), Vec::new());
    for (customer, estimate) in [("less", 4_000), ("more", 100)] {
        buy(&member, &[member.api()], customer, 10_000).await;
        assert_paid(&send(&api, "check", customer, 1_000, None).await, 200, [1_000, 0]);
        open.push(send(&api, "check", customer, estimate, Some("open")).await);
        billed(&member, customer, [1_000, estimate]).await;
    }
    lose_data(&mut redis, &[member.api()], ("more", 9_900)).await;

    for (admitted, (customer, actual)) in open.iter().zip([("less", 500), ("more", 5_000)]) {
        settle(&api, admitted, actual).await;
        settle(&api, admitted, actual).await;
        billed(&member, customer, [1_000, actual]).await;
        has_exactly(&api, customer, 10_000 - actual).await;
    }
}

/// Restarts Redis without its data, and waits until the `apis` show that a `customer` has this much `credit`.
async fn lose_data(redis: &mut Redis, apis: &[Api], (customer, credit): (&str, u64)) {
    // Until then, the member cannot know all of its replicas.
    tokio::time::sleep(Duration::from_secs(6)).await;
    redis.kill();
    redis.up().await;
    for api in apis {
        eventually("the new data is in use", DEADLINE, || async {
            let answer = send(api, "check", customer, 0, None).await;
            hold(answer.json()["limits"][1]["remaining"] == credit, || answer.text)
        })
        .await;
    }
}

/// Settles as a client does, which sends it again after a 503.
async fn settle_patiently(api: &Api, admitted: &Answer, tokens: i64) -> Answer {
    let body = json!({ "receipt": admitted.json()["receipt"], "costs": { "tokens": tokens } });
    fixture::send(api, Method::POST, "/v1/settle", &body, &[]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_estimate_that_was_repaid_is_settled_whole_after_data_loss() {
    let mut redis = Redis::start().await;
    let member = start(&redis.url()).await;
    let replica = Daemon::start(member.replica_settings()).await;
    let (apis, mut open) = ([member.api(), replica.api()], Vec::new());
    let customers = ["on-member", "on-replica"];
    for (customer, api) in customers.into_iter().zip(&apis) {
        buy(&member, &apis, customer, 100_000).await;
        let first = send(api, "check", customer, 1_000, Some("first")).await;
        open.push(send(api, "check", customer, 600, Some("second")).await);
        settle(api, &first, 0).await;
        billed(&member, customer, [600, 0]).await;
    }
    lose_data(&mut redis, &apis, (customers[1], 100_000)).await;

    for ((customer, api), second) in customers.into_iter().zip(&apis).zip(&open) {
        assert_eq!(settle_patiently(api, second, 50).await.json()["settled"], true, "{customer}");
        billed(&member, customer, [50, 0]).await;
        has_exactly(api, customer, 100_950).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_advance_is_repaid_if_redis_stops_before_the_member_has_reported_it() {
    let mut redis = Redis::start().await;
    let mut member = start(&redis.url()).await;
    let api = member.api();
    buy(&member, &[member.api()], "acme", 5_000).await;
    let first = send(&api, "check", "acme", 1_000, Some("first")).await;
    usage(&member.admin(), ("plan", "acme"), &[1_000]).await;
    assert_eq!(send(&api, "check", "acme", 600, Some("second")).await.status, 200);
    redis.kill();
    assert!(member.stop().await.success());
    redis.up().await;
    member.spawn();
    member.ready().await;
    billed(&member, "acme", [1_000, 600]).await;

    assert_eq!(settle_patiently(&api, &first, 0).await.json()["settled"], true);

    billed(&member, "acme", [600, 0]).await;
    // The loss has marked the credit's row.
    give_back(&member, &["--all"]).await;
    has_exactly(&api, "acme", 5_400).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_settlement_counts_once_if_any_daemon_gets_it_again_after_data_loss() {
    let mut redis = Redis::start().await;
    let member = start(&redis.url()).await;
    let replica = Daemon::start(member.replica_settings()).await;
    let (apis, mut settled) = ([member.api(), replica.api()], Vec::new());
    for (customer, api, actual) in [("less", &apis[0], 3_000), ("more", &apis[1], 5_000)] {
        buy(&member, &apis, customer, 10_000).await;
        let admitted = send(api, "check", customer, 4_000, Some("once")).await;
        settle(api, &admitted, actual).await;
        billed(&member, customer, [1_000, actual - 1_000]).await;
        settled.push((customer, admitted, actual));
    }
    lose_data(&mut redis, &apis, ("more", 6_000)).await;

    for (customer, admitted, actual) in settled {
        for api in &apis {
            assert_eq!(settle_patiently(api, &admitted, actual).await.json()["settled"], true);
            assert_eq!(settle_patiently(api, &admitted, 7).await.status, 409);
        }
        has_exactly(&apis[0], customer, 11_000 - actual).await;
        billed(&member, customer, [1_000, 10_000]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_row_that_a_settlement_begins_after_data_loss_has_its_values() {
    let mut redis = Redis::start().await;
    let member = start(&redis.url()).await;
    let (api, mut open) = (member.api(), Vec::new());
    // The second has no row at all, since its estimate is 0.
    let estimates = [("with-row", 900), ("without", 0)];
    for (customer, estimate) in estimates {
        buy(&member, &[member.api()], customer, 10_000).await;
        open.push(send(&api, "check", customer, estimate, Some("open")).await);
    }
    usage(&member.admin(), ("plan", "with-row"), &[900]).await;
    // A check would begin the counts of its customer.
    buy(&member, &[member.api()], "other", 1).await;
    lose_data(&mut redis, &[member.api()], ("other", 1)).await;

    for ((customer, _), admitted) in estimates.into_iter().zip(&open) {
        settle(&api, admitted, 1_500).await;
        for (policy, used) in [("plan", 1_000), ("credit", 500)] {
            let rows = usage(&member.admin(), (policy, customer), &[used]).await;
            assert_eq!(rows[0]["values"], json!({ "customer": customer }), "{policy}");
        }
    }
}
