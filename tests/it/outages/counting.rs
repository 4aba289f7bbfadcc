//! `on_store_failure: allow_and_count`.

use crate::customers::fixture::{DEADLINE, answers, check, exhaust, put, report, spend, top_up, usage};
use crate::stores::Shards;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::sentinel::Watched;
use crate::support::{eventually, hold};
use futures::future::join_all;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLICIES: &str = "
x-all: &all { match: [{ key: customer }], on_store_failure: allow_and_count, mode: split }
x-pooled: &pooled { <<: *all, customer_key: customer, mode: approximate, max_overshoot: 1% }
policies:
  - { <<: *pooled, name: plan, domain: plan, limit: { quota: 9000, per: year }, usage: { keep: 1d } }
  - { <<: *pooled, name: rate, domain: plan, limit: { rate: 1000/s, burst: 1000 } }
  - { <<: *all, name: share, domain: plan, limit: { rate: 1000/s, burst: 1000 } }
  - { <<: *all, name: minute, domain: plan, limit: { quota: 9000, per: minute } }
  - { <<: *all, name: log, domain: plan, limit: { quota: 1000, per: second, algorithm: sliding_log } }
  - { <<: *all, name: slow, domain: slow, limit: { rate: 1/d, burst: 20 } }
  - { <<: *all, name: split, domain: split, customer_key: customer, limit: { quota: 900, per: year }, usage: { keep: 1d } }
  - { <<: *pooled, name: credit, domain: credit, limit: { quota: 0, per: never }, usage: { keep: 1d } }
";

async fn region(url: &str) -> [Daemon; 2] {
    let member = Daemon::start(Settings::alone(url, POLICIES)).await;
    let replica = Daemon::start(member.replica_settings()).await;
    [member, replica]
}

async fn estimate(daemon: &Daemon, id: &str, cost: i64) -> Value {
    let body = json!({"domain": "plan", "attributes": {"customer": "acme"}, "cost": cost, "id": id});
    let answer = daemon.api().post("/v1/check", &body).await.unwrap();
    assert_eq!((answer.status, &answer.json()["remembered"]), (200, &json!(true)), "{answer:?}");
    answer.json()["receipt"].clone()
}

async fn settle(daemon: &Daemon, receipt: &Value, cost: i64) {
    let answer = daemon.api().post("/v1/settle", &json!({"receipt": receipt, "cost": cost})).await.unwrap();
    assert_eq!(answer.json()["settled"], true, "{answer:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn customers_are_served_and_billed_through_a_restart_of_redis() {
    let mut redis = Redis::start().await;
    let [member, replica] = region(&redis.url()).await;
    let (apis, admin) = ([member.api(), replica.api()], member.admin());
    put(&admin, "acme", json!({})).await;
    assert_eq!(top_up(&admin, ("credit", "acme"), 1_000, "first").await.status, 200);
    put(&admin, "barred", json!({"suspended": true})).await;
    answers(&apis, ("plan", "barred"), "reason", "suspended").await;
    let earlier = estimate(&member, "earlier", 50).await;
    usage(&admin, ("plan", "acme"), &[50]).await;

    redis.kill();
    for daemon in [&member, &replica] {
        let api = daemon.api();
        for policy in ["plan", "split", "credit", "slow"] {
            let answer = check(&api, (policy, "acme"), 7).await;
            assert_eq!((answer.status, answer.reason().as_str()), (200, "store_unavailable"), "{policy}");
        }
        report(&api, ("split", "acme"), 100).await;
        assert_eq!(check(&api, ("plan", "barred"), 1).await.reason(), "suspended");
        assert_eq!(check(&api, ("credit", "penniless"), 1).await.status, 429);
        settle(daemon, &estimate(daemon, "retried", 500).await, 200).await;
        settle(daemon, &earlier, 30).await;
    }
    redis.up().await;

    for (policy, used) in [("plan", 244), ("split", 214), ("credit", 14)] {
        usage(&admin, (policy, "acme"), &[used]).await;
    }
    assert_eq!(exhaust(&apis[..1], ("slow", "acme"), &[1]).await, 13, "the daemon counts by itself");
    let left = exhaust(&apis[..1], ("credit", "acme"), &[100, 10, 1]).await;
    assert!((900..=996).contains(&left), "{left}");
}

/// The last request of each customer comes just as the rest of its balance is on its way to the store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn credit_that_a_lease_has_just_brought_does_not_count_twice_after_a_restart_of_redis() {
    let mut redis = Redis::start().await;
    let daemons = region(&redis.url()).await;
    let (admin, customers) = (daemons[0].admin(), Vec::from_iter((0..40).map(|at| format!("c{at}"))));
    for customer in &customers {
        put(&admin, customer, json!({})).await;
        assert_eq!(top_up(&admin, ("credit", customer), 986, customer).await.status, 200);
    }
    answers(&[daemons[1].api()], ("credit", &customers[39]), "remaining", 986).await;
    redis.kill();
    redis.up().await;
    for daemon in &daemons {
        eventually("the new data is in use", DEADLINE, || async {
            let answer = check(&daemon.api(), ("split", "probe"), 0).await;
            hold(answer.reason() == "ok", || answer.text)
        })
        .await;
    }

    let apis = daemons.each_ref().map(|daemon| [daemon.api()]);
    let callers = customers.iter().zip(apis.iter().cycle());
    let spent = join_all(callers.map(|(customer, api)| exhaust(api, ("credit", customer), &[100]))).await;
    assert!(spent.iter().all(|tokens| *tokens <= 900), "{spent:?}");
}

/// Checks on each daemon, until all have been without Redis and then long with it. Returns how often.
async fn none_is_denied(daemons: &[Daemon], customers: &[String]) -> i64 {
    let (mut checks, mut good_rounds, began) = (0, None, Instant::now());
    while good_rounds < Some(30) {
        assert!(began.elapsed() < DEADLINE, "no failover");
        good_rounds = good_rounds.map(|rounds| rounds + 1);
        for daemon in daemons {
            for customer in customers {
                let answer = check(&daemon.api(), ("plan", customer), 1).await;
                assert_eq!(answer.status, 200, "{answer:?}");
                good_rounds = if answer.reason() == "ok" { good_rounds } else { Some(0) };
            }
            checks += 1;
        }
        sleep(Duration::from_millis(100)).await;
    }
    checks
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_silent_host_under_sentinel_costs_no_request_and_no_usage() {
    let watched = Watched::start().await;
    let daemons = region(&watched.url()).await;
    spend(&daemons[1].api(), ("plan", "acme"), 900).await;
    usage(&daemons[0].admin(), ("plan", "acme"), &[900]).await;
    let before = watched.sentinel_connections().await;
    watched.silence_host();

    let checks = none_is_denied(&daemons, &["acme".to_owned()]).await;
    let connections = watched.sentinel_connections().await - before;
    assert!(connections <= 10, "each daemon asks over one connection, beside its routine: {connections}");
    usage(&daemons[0].admin(), ("plan", "acme"), &[900 + checks]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_master_of_a_cluster_that_refuses_costs_no_request_and_no_usage() {
    let shards = Shards::start().await;
    let daemons = region(&shards.url()).await;
    let customers: Vec<String> = (0..4).map(|number| format!("c{number}")).collect();
    let master = &shards.masters[1];
    master.cli(&["CONFIG", "SET", "min-replicas-to-write", "1"]).await;
    let heal = async {
        sleep(Duration::from_secs(3)).await;
        master.cli(&["CONFIG", "SET", "min-replicas-to-write", "0"]).await
    };
    let (checks, _) = tokio::join!(none_is_denied(&daemons, &customers), heal);
    for customer in &customers {
        usage(&daemons[0].admin(), ("plan", customer), &[checks]).await;
    }
}
