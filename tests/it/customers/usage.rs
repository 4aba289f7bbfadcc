//! Usage is exact, outlives its window and a restart, and is exported as text.

use super::fixture::*;
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use jiff::Timestamp;
use reqwest::Method;
use serde_json::json;

const MOST: i64 = 10_i64.pow(15);

#[tokio::test]
async fn reports_and_refunds_of_any_size_add_up_exactly() {
    let (_redis, daemon) = alone().await;
    let (apis, admin) = ([daemon.api()], daemon.admin());
    for policy in ["strict", "split"] {
        for cost in [600, 100_000, -99_900] {
            report(&apis[0], (policy, "back"), cost).await;
        }
        answers(&apis, (policy, "back"), "remaining", 200).await;
        usage(&admin, (policy, "back"), &[700]).await;

        for cost in [3_000, -1_500] {
            report(&apis[0], (policy, "over"), cost).await;
        }
        assert_eq!(exhaust(&apis, (policy, "over"), &[1]).await, 0, "{policy}");

        put(&admin, policy, json!({"limits": {policy: MOST}})).await;
        assert_eq!(spend(&apis[0], (policy, policy), MOST - 2).await.limit()["used"], MOST - 2);
        assert_eq!(exhaust(&apis, (policy, policy), &[1]).await, 2, "{policy}");
        usage(&admin, (policy, policy), &[MOST]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_refund_in_another_region_is_credited_or_the_answer_says_that_it_was_not() {
    let cluster = three_regions().await;
    let apis = cluster.apis();
    for (bucket, limit) in [(("strict", "a"), 900), (("split", "a"), 900), (("rate", "a"), 30)] {
        let spent = limit / 3;
        spend(&apis[0], bucket, spent).await;
        let refund = report(&apis[1], bucket, -spent).await.limit();
        let dropped = refund["not_refunded"].as_i64().unwrap_or(0);
        let admitted = std::cell::Cell::new(0);
        eventually(&format!("{refund} is credited"), DEADLINE, || async {
            admitted.set(admitted.get() + exhaust(&apis, bucket, &[limit / 30, 1]).await);
            hold(admitted.get() >= limit - dropped, || admitted.get().to_string())
        })
        .await;
        assert!(admitted.get() <= limit, "{bucket:?}: {admitted:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refund_counts_in_the_balance_and_the_usage_or_in_neither() {
    let cluster = three_regions().await;
    let (apis, admin) = (cluster.apis(), cluster.daemons[0].admin());
    put(&admin, "a", json!({"limits": {"credit": 900}})).await;
    for bucket in ["strict", "loose", "split", "credit"].map(|policy| (policy, "a")) {
        spend(&apis[0], bucket, 200).await;
        spend(&apis[1], bucket, 30).await;
        assert_eq!(check(&apis[1], bucket, -200).await.limit()["not_refunded"], 170, "{bucket:?}");
        usage(&admin, bucket, &[200]).await;
        assert_eq!(report(&apis[0], bucket, -170).await.limit().get("not_refunded"), None);
        usage(&admin, bucket, &[30]).await;
    }
}

#[tokio::test]
async fn a_refund_counts_for_no_more_than_was_charged() {
    let (_redis, daemon) = alone().await;
    let (api, admin) = (daemon.api(), daemon.admin());
    for policy in ["split", "strict", "loose"] {
        let body = json!({"domain": policy, "attributes": {"customer": "a"}, "id": "1", "cost": 270});
        let receipt = send(&api, Method::POST, "/v1/check", &body, &[]).await.json()["receipt"].clone();
        check(&api, (policy, "a"), -270).await;
        let settled =
            send(&api, Method::POST, "/v1/settle", &json!({"receipt": receipt, "cost": 135}), &[]).await;
        assert_eq!(settled.limit()["used"], 0, "{settled:?}");
        spend(&api, (policy, "a"), 500).await;
        usage(&admin, (policy, "a"), &[500]).await;

        // A correction makes room in the bucket for more than the usage has.
        spend(&api, (policy, "b"), 10).await;
        let set = [
            "bucket",
            "set",
            "--policy",
            policy,
            "customer=b",
            "--left",
            "0",
            "--reason",
            "test",
            "--admin",
            &admin.url(),
        ];
        let output = quorate(&set).await;
        assert!(output.status.success(), "{output:?}");
        report(&api, (policy, "b"), -100).await;
        report(&api, (policy, "b"), 7).await;
        usage(&admin, (policy, "b"), &[7]).await;
    }
}

#[tokio::test]
async fn a_settlement_corrects_the_invoice_after_redis_has_lost_its_receipt() {
    let (mut redis, daemon) = alone().await;
    let (api, admin, mut receipts) = (daemon.api(), daemon.admin(), Vec::new());
    for policy in ["strict", "split"] {
        let body = json!({"domain": policy, "attributes": {"customer": "a"}, "id": "1", "cost": 400});
        let answer = send(&api, Method::POST, "/v1/check", &body, &[]).await;
        receipts.push((policy, answer.json()["receipt"].clone()));
        usage(&admin, (policy, "a"), &[400]).await;
    }
    redis.kill();
    redis.up().await;
    for (policy, receipt) in receipts {
        for (cost, status) in [(10, 200), (10, 200), (5, 409)] {
            let body = json!({"receipt": receipt, "cost": cost});
            let answer = send(&api, Method::POST, "/v1/settle", &body, &[]).await;
            assert!(answer.status == status && answer.json()["settled"] != false, "{answer:?}");
        }
        spend(&api, (policy, "a"), 7).await;
        assert_eq!(usage(&admin, (policy, "a"), &[17]).await[0]["values"]["customer"], "a");
    }
}

#[tokio::test]
async fn a_subscriber_s_month_turns_on_its_day_and_then_becomes_final() {
    const MONTHLY: &str =
        "policies: [{ name: p, domain: p, match: [{ key: customer }], customer_key: customer,
        limit: { quota: 900, per: month }, usage: { keep: 40d }, mode: strict, wait: 5s }]";
    let offset = |time: &str| time.parse::<Timestamp>().unwrap().as_second() - Timestamp::now().as_second();
    let redis = Redis::start().await;
    let (clock, more) =
        (Some(offset("2041-02-28T08:00Z")), "receipts: { ttl: 60s }\nclock_hold: 0s\n".to_owned());
    let settings = Settings { clock, more, env: Plan::patient(), ..Settings::alone(&redis.url(), MONTHLY) };
    let mut daemon = Daemon::start(settings).await;
    let (apis, admin, bucket) = ([daemon.api()], daemon.admin(), ("p", "acme"));
    put(&admin, "acme", json!({"anchor": "2040-12-31T09:00:00Z"})).await;
    assert_eq!(exhaust(&apis, bucket, &[100]).await, 900);
    spend(&apis[0], ("p", "calendar"), 900).await;

    daemon.set_clock(offset("2041-02-28T09:05Z"));
    spend(&apis[0], bucket, 40).await;
    assert_eq!(check(&apis[0], ("p", "calendar"), 1).await.status, 429);
    let expected = json!([
        ["2041-01-31T09:00:00Z", "2041-02-28T09:00:00Z", true],
        ["2041-02-28T09:00:00Z", "2041-03-31T09:00:00Z", false],
    ]);
    eventually("the month is final", HANG, || async {
        let rows = usage(&admin, bucket, &[900, 40]).await;
        let windows = rows.iter().map(|row| json!([row["start"], row["end"], row["final"]])).collect();
        hold(expected == serde_json::Value::Array(windows), || format!("{rows:?}"))
    })
    .await;

    // Another anchor gives no second quota.
    put(&admin, "acme", json!({"anchor": "2041-02-28T09:04:00Z"})).await;
    daemon.kill();
    daemon.spawn();
    daemon.ready().await;
    let apis = [apis[0].fresh()];
    answers(&apis, bucket, "used", 40).await;
    assert_eq!(exhaust(&apis, bucket, &[10]).await, 860);
    usage(&admin.fresh(), bucket, &[900, 900]).await;
    let past = admin.fresh().get("/v1/usage?customer=acme&to=2041-03-01").await.unwrap().json();
    assert_eq!(past["usage"].as_array().map(Vec::len), Some(1), "{past}");
}

#[tokio::test]
#[ignore = "long"]
async fn an_export_has_every_row_and_keeps_values_as_text_or_redacted() {
    const BY_KEY: &str = "policies: [{ name: p, domain: p, match: [{ key: customer }, { key: api_key }],
        limit: { quota: 900, per: year }, usage: { keep: 1d }, mode: split }]";
    let (redis, folder) = (Redis::start().await, tempfile::tempdir().unwrap());
    std::fs::write(folder.path().join("key"), "a-key-that-is-long-enough").unwrap();
    let more = format!("redact: [api_key]\nredact_key_file: {}/key\n", folder.path().display());
    let mut daemon = Daemon::start(Settings { more, ..Settings::alone(&redis.url(), BY_KEY) }).await;
    let (admin, names) = (daemon.admin(), ["=1+1", "a,\"b\"\nc", "é"]);
    for (name, cost) in names.into_iter().zip(1..) {
        assert_eq!(
            daemon.api().check("p", &[("customer", name), ("api_key", "secret")], cost).await.status,
            200
        );
    }
    usage(&admin, ("p", "%C3%A9"), &[3]).await;

    let (mut paged, mut after) = (Vec::new(), Some(String::new()));
    while let Some(cursor) = after {
        let page = admin.get(&format!("/v1/usage?api_key=secret&limit=2{cursor}")).await.unwrap().json();
        paged.extend(page["usage"].as_array().unwrap().iter().map(|row| row["used"].as_i64().unwrap()));
        after = page["next"].as_str().map(|next| format!("&after={next}"));
    }
    paged.sort_unstable();
    assert_eq!(paged, [1, 2, 3]);

    let export = quorate(&["usage", "--csv", "--admin", &admin.url()]).await.stdout;
    let rows: Vec<_> = csv::Reader::from_reader(&export[..]).into_records().map(Result::unwrap).collect();
    assert_eq!(Vec::from_iter(rows.iter().map(|row| &row[2])), ["'=1+1", names[1], names[2]]);
    assert!(rows.iter().all(|row| row[1].starts_with('#')), "{rows:?}");
    assert!(!redis.cli(&["EVAL", DUMP, "0"]).await.contains("secret"));
    let misspelt = admin.get("/v1/usage?costumer=acme").await.unwrap();
    assert!(misspelt.status == 400 && misspelt.text.contains("`customer`"), "{misspelt:?}");

    // Both changes give other buckets.
    let shared = BY_KEY.replace("api_key }", "api_key, shared: true }");
    assert!(admin.put_yaml("/v1/policies?dry_run=1", &shared).await.unwrap().text.contains("second quota"));
    daemon.stop().await;
    std::fs::write(folder.path().join("key"), "another-key-that-is-long-enough").unwrap();
    daemon.spawn();
    eventually("it warns", DEADLINE, || async {
        hold(daemon.log().contains("second quota"), || daemon.log())
    })
    .await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_customer_s_rows_outlive_their_policy() {
    const BY_ORG: &str =
        "policies: [{ name: p, domain: p, match: [{ key: org }, { key: user }], customer_key: org,
        limit: { quota: 900, per: year }, usage: { keep: 1d }, mode: split }]";
    let redis = Redis::start().await;
    let daemon = Daemon::start(Settings::alone(&redis.url(), BY_ORG)).await;
    for (org, user, cost) in [("a", "b", 1), ("b", "a", 2)] {
        assert_eq!(daemon.api().check("p", &[("org", org), ("user", user)], cost).await.status, 200);
    }
    usage(&daemon.admin(), ("p", "b"), &[2]).await;
    assert_eq!(daemon.admin().put_yaml("/v1/policies?max_at_stake=any", POLICIES).await.unwrap().status, 200);
    usage(&daemon.admin(), ("p", "b"), &[2]).await;
    assert_eq!(daemon.admin().get("/v1/usage?from=2027-03-01&to=2026-01-01").await.unwrap().status, 400);
}

#[tokio::test]
#[ignore = "long"]
async fn those_near_a_limit_are_listed_and_keys_named_above_or_plan_keep_their_meaning() {
    const POLICIES: &str = "
x-sold: &sold { customer_key: customer, limit: { quota: 100, per: year }, usage: { keep: 1d }, mode: split }
policies:
  - { <<: *sold, name: p, domain: p, match: [{ key: customer }], plans: { free: { quota: 1000 } } }
  - { <<: *sold, name: odd, domain: odd, match: [{ key: customer }, { key: above }, { key: plan }] }";
    let redis = Redis::start().await;
    let daemon = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    let (api, admin) = (daemon.api(), daemon.admin());
    put(&admin, "large", json!({"plan": "free"})).await;
    let odd = api.check("odd", &[("customer", "large"), ("above", "80%"), ("plan", "own")], 1).await;
    assert_eq!(odd.status, 200);
    for (customer, cost) in [("below", 79), ("at", 80), ("large", 500)] {
        spend(&api, ("p", customer), cost).await;
    }
    usage(&admin, ("p", "large"), &[500]).await;

    let printed = async |arguments: &[&str]| {
        let output = quorate(&[&["usage", "--admin", &admin.url()], arguments].concat()).await;
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let used = |rows: &serde_json::Value| {
        Vec::from_iter(rows.as_array().unwrap().iter().map(|row| row["used"].clone()))
    };
    for (query, expected) in [
        ("policy=p&above=80%", vec![80]),
        ("policy=p&above=50%25", vec![80, 79, 500]),
        ("above=80%", vec![1]),
    ] {
        let answer = admin.get(&format!("/v1/usage?{query}")).await.unwrap();
        assert_eq!(used(&answer.json()["usage"]), expected, "{query}");
    }
    let near = printed(&["--above", "80%"]).await;
    assert!(near.lines().count() == 2 && near.contains("customer=at"), "{near}");
    assert!(printed(&["--above", "0.8"]).await.contains("write one such as 80%"));
    for (policy, plan) in [("p", "plan"), ("odd", "customer.plan")] {
        let (head, end) = (format!("incomplete,{plan},held,abandoned"), ",false,free,0,0");
        let csv = printed(&["--csv", "--policy", policy, "--customer", "large"]).await;
        let lines = Vec::from_iter(csv.lines());
        assert!(lines.len() == 2 && lines[0].ends_with(&head) && lines[1].ends_with(end), "{csv}");
        assert_eq!(lines[0].starts_with("policy,above,customer,plan,start"), policy == "odd");
    }
}

/// The printable bytes of all strings.
const DUMP: &str = "local all = '' for _, key in ipairs(redis.call('KEYS', '*')) do
    local value = redis.pcall('GET', key) if type(value) == 'string' then all = all .. value end end
    return (all:gsub('[^%w]', ''))";
