//! Caps that free names have filled.

use super::fixture::*;
use crate::customers::fixture::{check, put};
use crate::support::client::Api;
use crate::support::daemon::{Daemon, Settings};
use crate::support::patience::{hang_or, with_lease};
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::{SOON, command, degraded};
use crate::trouble::prometheus::Prometheus;
use futures::{StreamExt as _, stream};
use serde_json::json;

/// Registers the customers, and waits until each daemon goes by that.
async fn register(member: &Daemon, apis: &[&Api], names: &[&str]) {
    for name in names.iter().chain(&["last"]) {
        put(&member.admin(), name, json!({ "limits": { "year": 1_000 } })).await;
    }
    for api in apis {
        eventually("the daemon knows the customers", hang_or(SOON), || async {
            let answer = check(api, ("year", "last"), 0).await;
            hold(answer.limit()["limit"] == 1_000, || answer.text)
        })
        .await;
    }
}

/// How many of so many users of a customer are admitted.
async fn users(api: &Api, customer: &str, users: usize, cost: i64) -> usize {
    let call = async |user: usize| {
        api.check("users", &[("customer", customer), ("user", &user.to_string())], cost).await.status
    };
    let statuses: Vec<u16> = stream::iter(0..users).map(call).buffer_unordered(8).collect().await;
    statuses.into_iter().filter(|status| *status == 200).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_store_serves_customers_and_tells_strangers_when_it_has_room() {
    let redis = Redis::start().await;
    let member = Daemon::start(settings(&redis, "buckets: 400")).await;
    let replica = Daemon::start(member.replica_settings()).await;
    let year_ends_in = check(&member.api(), ("year", "first"), 1).await.limit()["reset_ms"].as_f64().unwrap();
    crowd(&member.api(), "year", 0..500, 1).await;
    degraded(&member, "capacity", "caller_limits.buckets").await;

    let apis = [&member.api(), &replica.api()];
    register(&member, &apis, &["a-0", "a-1", "greedy-0", "greedy-1"]).await;
    for (number, api) in apis.into_iter().enumerate() {
        // A token bucket's own key would be gone within a day.
        eventually("a stranger is told to wait for the quotas' keys", HANG, || async {
            let answer = check(api, ("rate", &rand::random::<u64>().to_string()), 1).await;
            let wait = answer.limit()["retry_after_ms"].as_f64().unwrap_or_default();
            let is_true = (year_ends_in - 3_600_000.0..year_ends_in * 1.04 + 60_000.0).contains(&wait);
            hold(answer.reason() == "too_many_buckets" && is_true, || answer.text)
        })
        .await;
        let (customer, greedy) = (format!("a-{number}"), format!("greedy-{number}"));
        assert_eq!(users(api, &greedy, 100, 1).await, 16);
        assert_eq!(users(api, &customer, 10, 1).await, 10);
        assert_eq!(with_lease(|| check(api, ("year", &customer), 300)).await.status, 200);
        let stacked =
            api.check_descriptors("stacked", &[&[("customer", &customer)], &[("ip", &customer)]], 1).await;
        assert_eq!((stacked.status, stacked.json()["limits"].as_array().map(Vec::len)), (200, Some(2)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_flood_of_new_names_leaves_customers_their_new_buckets() {
    let redis = Redis::start().await;
    let daemon = Daemon::start(settings(&redis, "new_buckets_per_second: 1")).await;
    let (api, names) = (daemon.api(), Vec::from_iter((0..40).map(|number| format!("paying-{number}"))));
    register(&daemon, &[&api], &Vec::from_iter(names.iter().map(String::as_str))).await;
    assert!(users(&api, "paying-0", 300, 1).await < 150);
    assert_eq!(users(&api, "paying-1", 10, 1).await, 10);
    for name in &names {
        assert_eq!(check(&api, ("year", name), 1).await.status, 200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn full_ledgers_deny_no_customer_and_under_serve_nobody() {
    let redis = Redis::start().await;
    let mut member = Daemon::start(settings(&redis, "")).await;
    // One MiB holds about 3,100 ledgers of quotas.
    assert_eq!(crowd(&member.api(), "year", 0..3_300, 40).await, 3_300);
    member.reload("caller_limits: { lease_memory_mib: 1 }\n");
    member.upgrade().await;
    degraded(&member, "capacity", "lease_memory_mib").await;
    let replica = Daemon::start(member.replica_settings()).await;
    let apis = [&member.api(), &replica.api()];
    register(&member, &apis, &["a-0", "a-1", "greedy"]).await;

    assert!((16..250).contains(&users(apis[0], "greedy", 250, 40).await));
    for (number, api) in apis.into_iter().enumerate() {
        let (customer, stranger) = (format!("a-{number}"), format!("stranger-{number}"));
        let admitted = async |bucket, cost| {
            let statuses = stream::iter(0..12).then(|_| check(api, bucket, cost)).map(|answer| answer.status);
            statuses.collect::<Vec<_>>().await.iter().take_while(|status| **status == 200).count()
        };
        assert_eq!(admitted(("year", &*customer), 100).await, 10);
        assert_eq!(users(api, &customer, 5, 40).await, 5);
        assert_eq!(check(api, ("year", &stranger), 40).await.reason(), "no_lease");
        for policy in ["served", "rate"] {
            assert_eq!(admitted((policy, &*stranger), 10).await, 10, "{policy} at {}", api.url());
            assert_eq!(check(api, (policy, &stranger), 10).await.reason(), "over_limit");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_full_table_of_usage_still_bills_customers() {
    let redis = Redis::start().await;
    let daemon = Daemon::start(settings(&redis, "usage_rows: 100")).await;
    let (api, admin) = (daemon.api(), daemon.admin());
    assert_eq!(crowd(&api, "billed", 0..150, 1).await, 150);
    assert_eq!(has_used(&admin, "policy=billed", 100).await["incomplete"], true);
    register(&daemon, &[&api], &["acme"]).await;
    assert_eq!(check(&api, ("billed", "acme"), 7).await.status, 200);
    assert_ne!(has_used(&admin, "customer=acme", 7).await["incomplete"], true);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_keys_of_a_final_window_make_room() {
    const DAY: i64 = 86_400;
    let to_noon = DAY + DAY / 2 - jiff::Timestamp::now().as_second() % DAY;
    for (buckets, keys_left) in [(400, 0), (4_000, 250)] {
        let redis = Redis::start().await;
        // `serve` would hold the window open for a minute after the start.
        let policies = POLICIES.replace("on_fault: serve", "on_store_failure: deny");
        let mut settings =
            Settings { clock: Some(to_noon), policies, ..settings(&redis, &format!("buckets: {buckets}")) };
        settings.more += "clock_hold: 0s\n";
        let daemon = Daemon::start(settings).await;
        let (api, admin) = (daemon.api(), daemon.admin());
        let admitted = crowd(&api, "daily", 0..250, 2).await;
        has_used(&admin, "policy=daily", 2 * admitted).await;
        daemon.set_clock(to_noon + 2 * DAY);
        eventually("only the counts stay, and only beside enough room", HANG, || async {
            let keys = redis.keys().await;
            let ends = keys.iter().filter_map(|key| key.rsplit(':').next());
            let left = ends.filter(|end| end.len() >= 28 && !end.contains("answer-")).count();
            hold(left == keys_left, || format!("{left} of {buckets}"))
        })
        .await;
        assert_eq!(has_used(&admin, "policy=daily", 2 * admitted).await["final"], true);
        eventually("a stranger has room", HANG, || async {
            let answer = check(&api, ("daily", "new"), 1).await;
            hold(answer.status == 200, || answer.text)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_alert_and_the_status_warn_before_each_cap() {
    let redis = Redis::start().await;
    let mut daemon = Daemon::start(settings(&redis, "")).await;
    let prometheus = Prometheus::start(std::slice::from_ref(&daemon)).await;
    assert_eq!(crowd(&daemon.api(), "billed", 0..2_700, 40).await, 2_700);
    has_used(&daemon.admin(), "policy=billed", 2_700 * 40).await;
    prometheus.is_quiet(&["QuorateNearCapacity"]).await;
    daemon.reload("caller_limits: { buckets: 6000, usage_rows: 3000, lease_memory_mib: 1 }\n");
    daemon.upgrade().await;
    prometheus.fires(&["QuorateNearCapacity"]).await;
    for cap in ["buckets", "ledgers", "usage_rows"] {
        eventually(&format!("it fires for {cap}"), SOON, || async {
            let query =
                format!(r#"ALERTS{{alertname="QuorateNearCapacity",alertstate="firing",cap="{cap}"}}"#);
            hold(!prometheus.query(&query).await.is_empty(), String::new)
        })
        .await;
    }
    let (_, status) = command(&daemon, &["status"]).await;
    assert!(status.contains("usage_rows        90%, 2700 of 3000"), "{status}");
    for cap in ["buckets", "new_buckets", "ledgers", "tracked_buckets", "customers"] {
        assert!(status.contains(&format!(" {cap:<16} ")), "{status}");
    }
}
