//! With `allow_and_count`, what data loss withholds is given back without an operator.

use super::{give_back, is_due, withheld};
use crate::customers::fixture::{answers, check, put, spend, top_up, usage};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use crate::trouble::observe::{SOON, command};
use futures::future::join_all;
use serde_json::{Value, json};
use std::time::Duration;

/// Only `kept` and `paid` wait for an operator. `paid` has nothing for callers without a plan.
const POLICIES: &str = "
x-sold: &sold { match: [{ key: customer }], customer_key: customer, mode: approximate, max_overshoot: 1%, wait: 5s }
x-year: &year { <<: *sold, limit: { quota: 1000, per: year }, plans: { pro: { quota: 50000 } }, reserve: 10% }
policies:
  - { <<: *year, name: billed, domain: billed, on_fault: serve, usage: { keep: 40d } }
  - { <<: *year, name: plain, domain: plain, on_fault: serve }
  - { <<: *year, name: kept, domain: kept }
  - { <<: *year, name: paid, domain: paid, limit: { quota: 0, per: year } }
  - { <<: *sold, name: credit, domain: credit, limit: { quota: 0, per: never }, on_fault: serve, usage: { keep: 40d } }
";

async fn alone(policies: &str) -> (Redis, Daemon) {
    let redis = Redis::start().await;
    let settings = Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), policies) };
    (redis, Daemon::start(settings).await)
}

/// Waits until the audit trail has `count` gifts that nobody asked for, and returns the last.
async fn gifts(daemon: &Daemon, count: usize) -> String {
    eventually("it is given back", hang_or(SOON), || async {
        let log = daemon.log();
        let is_gift =
            |line: &&str| line.contains("was given back by quorate") && line.contains("`allow_and_count`");
        let gifts: Vec<_> = log.lines().filter(is_gift).collect();
        hold(gifts.len() == count, || format!("{gifts:?}")).map(|()| gifts[count - 1].to_owned())
    })
    .await
}

fn named<'a>(list: &'a [Value], policy: &str) -> &'a Value {
    list.iter().find(|part| part["policy"] == policy).unwrap_or_else(|| panic!("no {policy} in {list:?}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plan_that_serves_is_whole_after_each_loss_and_the_others_say_what_they_lack() {
    let (mut redis, daemon) = alone(POLICIES).await;
    let (api, admin) = ([daemon.api()], daemon.admin());
    for customer in ["acme", "later"] {
        put(&admin, customer, json!({ "plan": "pro" })).await;
    }
    assert_eq!(top_up(&admin, ("credit", "acme"), 50_000, "order 1").await.status, 200);
    for loss in 1..=2 {
        for policy in ["billed", "kept", "credit"].repeat(4) {
            spend(&api[0], (policy, "acme"), 2_000).await;
        }
        for policy in ["billed", "credit"] {
            usage(&admin, (policy, "acme"), &[8_000 * loss]).await;
        }
        redis.kill();
        redis.up().await;
        let gift = gifts(&daemon, loss.try_into().expect("a count")).await;
        assert!(gift.contains("`billed`") && gift.contains("after data loss in solo"), "{gift}");
        for policy in ["billed", "credit"] {
            answers(&api, (policy, "acme"), "remaining", 50_000 - 8_000 * loss).await;
        }
        for policy in ["billed", "plain"] {
            answers(&api, (policy, "later"), "remaining", 50_000).await;
        }
    }
    // No more than that comes back, but for the overshoot.
    spend(&api[0], ("billed", "acme"), 34_000).await;
    assert_eq!(check(&api[0], ("billed", "acme"), 501).await.reason(), "over_limit");

    let list = withheld(&daemon, |list| list.len() == 2).await;
    assert_eq!(named(&list, "paid")["plans"], json!([{ "plan": "pro", "tokens": 5_000, "of": 50_500 }]));
    answers(&api, ("paid", "later"), "remaining", 45_000).await;
    let stated = named(&list, "kept")["plans"][0]["tokens"].as_u64().expect("a number");
    let lacks = 34_000 - check(&api[0], ("kept", "acme"), 0).await.remaining();
    assert!(lacks > 0 && (lacks..=lacks + 16_000).contains(&stated), "{lacks} of up to {stated}");
    let (_, told) = command(&daemon, &["withheld", "list"]).await;
    let line = format!("\n  plan `pro`: up to {stated} of 50500\n");
    assert!(told.contains(&line) && !told.contains("every caller"), "{told}");

    give_back(&daemon, &["--all"]).await;
    answers(&api, ("paid", "later"), "remaining", 50_000).await;
    assert!(check(&api[0], ("kept", "acme"), 0).await.remaining() > 34_000 - lacks);
    gifts(&daemon, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn split_quotas_and_pooled_sliding_limits_give_back_as_validate_says() {
    let policies = "
x-all: &all { match: [{ key: customer }], on_store_failure: allow_and_count, mode: split }
x-log: &log { <<: *all, limit: { quota: 300, per: day, algorithm: sliding_log } }
policies:
  - { <<: *all, name: split, domain: split, limit: { quota: 300, per: year } }
  - { <<: *log, name: pooled, domain: pooled, mode: approximate, reserve: 0%, wait: 5s }
  - { <<: *log, name: waits, domain: waits }
";
    let (redis, mut daemon) = alone(policies).await;
    let file = daemon.config_file().with_file_name("policies.yaml").display().to_string();
    let told = String::from_utf8(quorate(&["validate", "--details", &file]).await.stdout).expect("text");
    assert_eq!(told.matches("gives back what it withholds by itself").count(), 2, "{told}");
    for policy in ["split", "pooled"] {
        spend(&daemon.api(), (policy, "a"), 100).await;
    }
    daemon.kill();
    std::fs::remove_file(daemon.data_dir().join("accounts")).expect("the accounts");
    redis.cli(&["FLUSHALL"]).await;
    daemon.spawn();
    gifts(&daemon, 1).await;
    withheld(&daemon, |list| list.len() == 1 && list[0]["policy"] == "waits").await;
    for policy in ["split", "pooled"] {
        answers(&[daemon.api()], (policy, "a"), "remaining", 300).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_loss_that_is_told_after_a_later_one_is_given_back_too() {
    let cluster =
        Cluster::start(Plan { policies: POLICIES.into(), env: Plan::patient(), ..Plan::default() }).await;
    let leader = cluster.agreed_leader(SOON, &[0, 1, 2]).await;
    let (late, apis, daemon) = ((leader + 1) % 3, cluster.apis(), &cluster.daemons[leader]);
    put(&daemon.admin(), "acme", json!({})).await;
    assert_eq!(top_up(&daemon.admin(), ("credit", "acme"), 50_000, "order 1").await.status, 200);
    for _ in 0..100 {
        spend(&apis[late], ("credit", "acme"), 10).await;
    }
    usage(&daemon.admin(), ("credit", "acme"), &[1_000]).await;

    cluster.cut_off(late);
    cluster.redis[late].cli(&["FLUSHALL"]).await;
    eventually("the region has new data", SOON, || async {
        let sessions = cluster.daemons[late].log().matches("a new session with the store").count();
        hold(sessions > 1, || format!("{sessions} sessions"))
    })
    .await;
    cluster.redis[leader].cli(&["FLUSHALL"]).await;
    gifts(daemon, 1).await;
    cluster.heal(late);
    let gift = gifts(daemon, 2).await;
    assert!(gift.contains("`credit`"), "{gift}");
    answers(&apis, ("credit", "acme"), "remaining", 49_000).await;
    spend(&apis[leader], ("credit", "acme"), 49_000).await;
}

const SERVED: &str = "
policies:
  - { name: plan, domain: plan, match: [{ key: customer }], limit: { quota: 1000, per: year }, reserve: 30%,
      mode: approximate, max_overshoot: 1%, on_store_failure: allow_and_count }
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_loss_is_given_back_while_the_leader_lacks_its_redis() {
    let mut cluster =
        Cluster::start(Plan { policies: SERVED.into(), env: Plan::patient(), ..Plan::default() }).await;
    let leader = cluster.agreed_leader(SOON, &[0, 1, 2]).await;
    let loser = (leader + 1) % 3;
    spend(&cluster.daemons[loser].api(), ("plan", "first"), 200).await;
    cluster.redis[leader].kill();
    cluster.redis[loser].cli(&["FLUSHALL"]).await;
    for daemon in &cluster.daemons {
        gifts(daemon, 1).await;
    }
    // The pool has 700, and now the lost reserve.
    spend(&cluster.daemons[loser].api(), ("plan", "new"), 800).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_restore_stays_the_operators_choice_even_with_a_loss() {
    let (redis, mut daemon) = alone(SERVED).await;
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("pool.save").display().to_string();
    assert_eq!(command(&daemon, &["snapshot", "save", &file]).await.0, Some(0));
    daemon.kill();
    std::fs::remove_dir_all(daemon.data_dir()).expect("the disk is gone");
    redis.cli(&["FLUSHALL"]).await;
    let config = daemon.config_file().display().to_string();
    let restored = quorate(&["snapshot", "restore", &file, "--config", &config, "--presume-stopped"]).await;
    assert!(restored.status.success(), "{restored:?}");
    daemon.spawn();
    let is_restored = |list: &[Value]| list.iter().any(|part| is_due(part, 1_010));
    withheld(&daemon, is_restored).await;
    // The daemon looks twice a second.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let list = withheld(&daemon, is_restored).await;
    assert!(!daemon.log().contains("was given back"), "{list:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_that_serve_let_a_request_wait_for_its_credit_after_a_loss() {
    let policies = "
x-sold: &sold { domain: api, match: [{ key: customer }], customer_key: customer, wait: 5s }
x-served: &served { <<: *sold, mode: approximate, on_fault: serve }
policies:
  - { <<: *served, name: plan, limit: { quota: 1, per: year }, then: credit, usage: { keep: 40d } }
  - { <<: *served, name: rate, limit: { rate: 1/m } }
  - { <<: *sold, name: credit, limit: { quota: 0, per: never }, usage: { keep: 40d }, mode: strict }
";
    let (mut redis, daemon) = alone(policies).await;
    let (api, admin, customers) = (daemon.api(), daemon.admin(), ["a", "b", "c", "d", "e"]);
    for customer in customers {
        put(&admin, customer, json!({})).await;
        assert_eq!(top_up(&admin, ("credit", customer), 50_000, customer).await.status, 200);
        spend(&api, ("api", customer), 1).await;
        usage(&admin, ("plan", customer), &[1]).await;
    }
    redis.kill();
    redis.up().await;
    eventually("Redis is back", hang_or(SOON), || async {
        hold(daemon.log().matches("a new session with the store").count() == 2, String::new)
    })
    .await;
    for answer in join_all(customers.map(|customer| check(&api, ("api", customer), 1))).await {
        assert_eq!(answer.status, 200, "{}", answer.text);
    }
    for customer in customers {
        usage(&admin, ("credit", customer), &[1]).await;
    }
}
