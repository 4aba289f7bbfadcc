//! Each request is limited as its policy says, and billed once.

use super::fixture::{CREDIT, PLAN, start, write};
use crate::customers::fixture::{check, put, spend, top_up, usage};
use crate::customers::support::offset;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::command;
use serde_json::json;

const UNBILLED: &str = "policies:
  - { name: plan, domain: plan, match: [{ key: customer }], limit: { quota: 1000, per: year }, mode: approximate }
";

/// The sum of the column `used` in an export.
async fn exported(daemon: &Daemon, flags: &str) -> i64 {
    let args = Vec::from_iter(["usage", "--csv"].into_iter().chain(flags.split(' ')));
    let (code, told) = command(daemon, &args).await;
    assert_eq!(code, Some(0), "{told}");
    let mut lines = told.lines().skip_while(|line| !line.starts_with("policy,"));
    let column = lines.next().and_then(|head| head.split(',').position(|name| name == "used")).unwrap();
    lines.filter_map(|line| line.split(',').nth(column)?.parse::<i64>().ok()).sum()
}

#[tokio::test]
async fn adjacent_exports_add_up_whatever_the_anchor() {
    let redis = Redis::start().await;
    let policies = PLAN.replace("per: year", "per: month") + CREDIT;
    let clock = Some(offset("2041-01-05T00:00Z"));
    let daemon = Daemon::start(Settings { clock, ..Settings::alone(&redis.url(), &policies) }).await;
    put(&daemon.admin(), "acme", json!({ "plan": "pro", "anchor": "2040-03-17" })).await;
    assert_eq!(top_up(&daemon.admin(), ("credit", "acme"), 900, "bought").await.status, 200);
    for (policy, cost) in [("plan", 5_000), ("credit", 300)] {
        spend(&daemon.api(), (policy, "acme"), cost).await;
        usage(&daemon.admin(), (policy, "acme"), &[cost]).await;
    }

    let months = ["--from 2040-12-01 --to 2041-01-01", "--from 2041-01-01 --to 2041-02-01"];
    for (rule, sums) in
        [("", [0, 5_000]), (" --select-by start", [5_000, 0]), (" --select-by overlap", [5_300; 2])]
    {
        for (month, sum) in months.iter().zip(sums) {
            assert_eq!(exported(&daemon, &format!("{month}{rule}")).await, sum, "{month}{rule}");
        }
    }
}

#[tokio::test]
async fn a_bare_date_is_midnight_where_the_policies_windows_begin() {
    let redis = Redis::start().await;
    let policies = PLAN.replace("per: year", "per: month, time_zone: America/New_York");
    let clock = Some(offset("2041-01-20T00:00Z"));
    let daemon = Daemon::start(Settings { clock, ..Settings::alone(&redis.url(), &policies) }).await;
    put(&daemon.admin(), "acme", json!({ "anchor": "2040-12-17" })).await;
    for customer in ["acme", "free"] {
        spend(&daemon.api(), ("plan", customer), 7).await;
    }
    let rows = usage(&daemon.admin(), ("plan", "acme"), &[7]).await;
    assert_eq!(rows[0]["start"], "2041-01-17T05:00:00Z");
    usage(&daemon.admin(), ("plan", "free"), &[7]).await;
    assert_eq!(exported(&daemon, "--customer free --from 2041-01-01 --to 2041-02-01").await, 7);
    assert_eq!(exported(&daemon, "--customer free --from 2041-02-01 --to 2041-03-01").await, 0);
}

#[tokio::test]
async fn a_redis_that_evicts_decides_no_money_until_it_is_set_right() {
    let redis = Redis::start_as(&["--maxmemory", "64mb", "--maxmemory-policy", "allkeys-lru"]).await;
    let mut daemon = Daemon::down(Settings::alone(&redis.url(), PLAN));
    daemon.spawn();
    eventually("the daemon says why it is not ready", HANG, || async {
        let answer = daemon.admin().get("/readyz").await?;
        hold(
            answer.status == 503 && answer.text.contains("noeviction") && answer.text.contains("`plan`"),
            || answer.text,
        )
    })
    .await;
    assert_eq!(check(&daemon.api(), ("plan", "a"), 1).await.status, 503);

    redis.cli(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]).await;
    daemon.ready().await;
    spend(&daemon.api(), ("plan", "a"), 1).await;
}

#[tokio::test]
async fn usage_is_not_applied_to_a_redis_that_evicts() {
    let redis = Redis::start_as(&["--maxmemory", "64mb", "--maxmemory-policy", "volatile-lru"]).await;
    let daemon = Daemon::start(Settings::alone(&redis.url(), UNBILLED)).await;
    let (code, told) =
        command(&daemon, &["policies", "apply", &write(&daemon, "new.yaml", PLAN), "--yes"]).await;
    assert!(code == Some(1) && told.contains("noeviction"), "{told}");
    spend(&daemon.api(), ("plan", "a"), 1).await;
}

#[tokio::test]
async fn the_rows_of_a_window_that_began_without_usage_are_marked() {
    let (_redis, daemon) = start(UNBILLED).await;
    spend(&daemon.api(), ("plan", "a"), 300).await;
    let billed = UNBILLED.replace("mode:", "usage: { keep: 40d }, mode:");
    let answer = daemon.admin().put_yaml("/v1/policies", &billed).await.unwrap();
    assert!(answer.status == 200 && answer.text.contains("begins to count usage"), "{answer:?}");
    eventually("a row says that it lacks charges", HANG, || async {
        check(&daemon.api(), ("plan", "a"), 1).await;
        let answer = daemon.admin().get("/v1/usage").await?;
        hold(answer.json()["usage"][0]["lost"] == json!(["solo"]), || answer.text)
    })
    .await;
}

#[tokio::test]
async fn a_misspelt_cost_is_refused_in_checks_reports_and_settlements() {
    let other = "  - { name: images, domain: plan, match: [{ key: size }], cost: images, limit: { rate: 9/s }, mode: split }\n";
    let (_redis, daemon) = start(&(PLAN.replace("mode:", "cost: tokens, mode:") + other)).await;
    let api = daemon.api();
    let body = |costs| json!({ "domain": "plan", "attributes": { "customer": "a" }, "costs": costs });
    for path in ["/v1/check", "/v1/report"] {
        let answer = api.post(path, &body(json!({ "token": 900 }))).await.unwrap();
        assert!(answer.status == 400 && answer.text.contains("`tokens`"), "{answer:?}");
    }
    for meant in [json!({ "token": 900, "tokens": 0 }), json!({ "images": 1 })] {
        assert_eq!(api.post("/v1/check", &body(meant)).await.unwrap().status, 200);
    }

    let estimate = api.post("/v1/check", &body(json!({ "tokens": 10 }))).await.unwrap().json();
    let receipt = &estimate["receipt"];
    for (settlement, status) in [
        (json!({ "receipt": receipt, "costs": { "token": 700 } }), 400),
        (json!({ "receipt": receipt, "cost": 700 }), 400),
        (json!({ "receipt": receipt, "costs": { "tokens": 700 } }), 200),
    ] {
        assert_eq!(api.post("/v1/settle", &settlement).await.unwrap().status, status, "{settlement}");
    }
    usage(&daemon.admin(), ("plan", "a"), &[700]).await;
}

#[tokio::test]
async fn one_region_refills_at_the_whole_rate() {
    let policy = |mode| {
        format!(
            "  - {{ name: {mode}, domain: {mode}, match: [{{ key: customer }}], limit: {{ rate: 36/h, burst: 1 }}, mode: {mode} }}\n"
        )
    };
    let (_redis, daemon) = start(&format!("policies:\n{}{}", policy("strict"), policy("split"))).await;
    for mode in ["strict", "split"] {
        spend(&daemon.api(), (mode, "a"), 1).await;
        let limit = check(&daemon.api(), (mode, "a"), 1).await.limit();
        assert_eq!(limit["reason"], "over_limit");
        assert!(limit["retry_after_ms"].as_u64().unwrap() <= 100_000, "{limit}");
    }
}
