//! What a support desk asks: who a customer is, what it has left, what it has used, and why it was denied.

use super::fixture::*;
use crate::support::client::Api;
use crate::support::cluster::{Plan, REGIONS};
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use jiff::Timestamp;
use quorate_wan::Direction;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

/// A plan, a row for each day and model, and credit.
pub const BY_MODEL: &str = "
x-sold: &sold { customer_key: customer, cost: tokens, usage: { keep: 40d }, wait: 5s }
policies:
  - { <<: *sold, name: plan, domain: llm, match: [{ key: customer }], mode: approximate,
      limit: { quota: 1000000, per: month }, plans: { pro: { quota: 5000000 } } }
  - { <<: *sold, name: by-model, domain: llm, match: [{ key: customer }, { key: model }], mode: strict,
      limit: { quota: 100000000, per: day } }
  - { <<: *sold, name: credit, domain: credit, match: [{ key: customer }], mode: strict,
      limit: { quota: 0, per: never } }
";

/// The offset of a clock that shows this time now.
pub fn offset(time: &str) -> i64 {
    time.parse::<Timestamp>().unwrap().as_second() - Timestamp::now().as_second()
}

pub async fn alone_at(time: &str, policies: &str) -> (Redis, Daemon) {
    let (redis, clock) = (Redis::start().await, Some(offset(time)));
    let more = "clock_hold: 0s\n".to_owned();
    let settings = Settings { clock, more, env: Plan::patient(), ..Settings::alone(&redis.url(), policies) };
    (redis, Daemon::start(settings).await)
}

/// Goes to noon of a day in March 2041.
pub async fn go_to_day(daemon: &Daemon, day: u8) {
    go_to(daemon, &format!("2041-03-{day:02}"), "12:00").await;
}

/// Sets the clock, and waits until the daemon's windows have followed.
pub async fn go_to(daemon: &Daemon, date: &str, time: &str) {
    daemon.set_clock(offset(&format!("{date}T{time}Z")));
    eventually("the day has begun", hang_or(DEADLINE), || async {
        let shown = daemon.admin().get("/v1/customers/anybody/activity").await?.text;
        hold(shown.contains(&format!(r#""start":"{date}T00:00:00Z""#)), || shown)
    })
    .await;
}

/// Sends one request under [`BY_MODEL`], and returns its status.
pub async fn ask(daemon: &Daemon, (customer, model): (&str, &str), tokens: i64) -> u16 {
    let attributes = json!({"customer": customer, "model": model});
    let body = json!({"domain": "llm", "attributes": attributes, "costs": {"tokens": tokens}});
    daemon.api().post("/v1/check", &body).await.unwrap().status
}

pub async fn printed(admin: &Api, line: &str) -> String {
    let output = quorate(&Vec::from_iter(line.split(' ').chain(["--admin", &admin.url()]))).await;
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// Waits until the entries of the `list` in an answer have these values at the `pointers`.
pub async fn lists(admin: &Api, path: &str, (list, pointers): (&str, &[&str]), expected: Value) -> Value {
    eventually(&format!("{path} lists {expected}"), hang_or(DEADLINE), || async {
        let answer = admin.get(path).await?.json();
        let entries = answer[list].as_array().into_iter().flatten();
        let fields = |entry: &Value| json!(Vec::from_iter(pointers.iter().map(|at| entry.pointer(at))));
        hold(Value::from_iter(entries.map(fields)) == expected, || answer.to_string()).map(|()| answer)
    })
    .await
}

/// The requests that were denied on each day, newest first, and whether some may be missing.
async fn denied_days(daemon: &Daemon, query: &str) -> (Vec<(String, u64)>, bool) {
    let answer = daemon.admin().get(&format!("/v1/customers/acme/activity?{query}")).await.unwrap().json();
    let day = |row: &Value| (row["minute"].as_str().unwrap()[8..10].into(), row["count"].as_u64().unwrap());
    (answer["denials"].as_array().unwrap().iter().map(day).collect(), answer["incomplete"] != json!([]))
}

fn files(daemon: &Daemon) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(daemon.data_dir().join("denials")).into_iter().flatten();
    let mut files = Vec::from_iter(entries.map(|entry| entry.unwrap().path()));
    files.retain(|path| path.extension().is_some_and(|extension| extension != "tmp"));
    files.sort();
    files
}

async fn has_files(daemon: &Daemon, count: usize) {
    eventually(&format!("{count} hours are on disk"), hang_or(DEADLINE), || async {
        hold(files(daemon).len() == count, || format!("{:?}", files(daemon)))
    })
    .await;
}

#[tokio::test]
async fn denials_outlive_a_kill_a_restart_and_a_damaged_file_for_14_days() {
    let (_redis, mut daemon) = alone_at("2041-03-01T12:00Z", BY_MODEL).await;
    let days = |days: &[&str]| Vec::from_iter(days.iter().map(|day| ((*day).to_owned(), 1)));
    put(&daemon.admin(), "acme", json!({"suspended": true})).await;
    for day in [1, 2] {
        go_to_day(&daemon, day).await;
        assert_eq!(check(&daemon.api(), ("credit", "acme"), 1).await.reason(), "suspended");
    }
    has_files(&daemon, 2).await;
    daemon.kill();
    daemon.spawn();
    daemon.ready().await;
    go_to_day(&daemon, 3).await;
    check(&daemon.api(), ("credit", "acme"), 1).await;
    assert!(daemon.stop().await.success());
    daemon.spawn();
    daemon.ready().await;
    for (query, expected) in [
        ("", &["03"][..]),
        ("from=2041-03-02", &["03", "02"]),
        ("to=2041-03-03", &["02", "01"]),
        ("from=2041-03-02&to=2041-03-03", &["02"]),
        ("from=2041-03-04", &[]),
    ] {
        assert_eq!(denied_days(&daemon, query).await, (days(expected), false), "{query}");
    }
    for (flags, says) in [
        ("--from 2041-03-02 --to 2041-03-03", "credit  suspended  solo    1       -          -\n"),
        ("--from 2041-02-20 --to 2041-03-01", "no denials since 2041-02-20T00:00:00Z and before 2041-03-01"),
        ("--from yesterday", "from: is no time"),
        ("--from 2041-03-02 --to 2041-03-01", "swap them"),
    ] {
        let said = printed(&daemon.admin(), &format!("customers activity acme {flags}")).await;
        assert!(said.contains(says) && !said.contains("2041-03-03T12"), "{said}");
    }

    daemon.kill();
    std::fs::write(&files(&daemon)[1], "damaged").unwrap();
    daemon.spawn();
    daemon.ready().await;
    assert_eq!(denied_days(&daemon, "from=2041-03-01").await, (days(&["03", "01"]), true));
    assert_eq!(denied_days(&daemon, "to=2041-03-02").await, (days(&["01"]), false));
    daemon.set_clock(offset("2041-03-15T11:00Z"));
    assert_eq!(denied_days(&daemon, "to=2041-03-02").await.0, days(&["01"]));
    daemon.set_clock(offset("2041-03-15T14:00Z"));
    eventually("the first day is forgotten", HANG, || async {
        let (found, _) = denied_days(&daemon, "from=2041-01-01").await;
        hold(found == days(&["03"]), || format!("{found:?}"))
    })
    .await;
    has_files(&daemon, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_region_knows_the_denials_of_all() {
    let cluster = three_regions().await;
    let (apis, admin) = (cluster.apis(), cluster.daemons[0].admin());
    for name in ["b", "c"] {
        put(&admin, name, json!({})).await;
    }
    for (api, name) in [(&apis[1], "b"), (&apis[2], "b"), (&apis[0], "c")] {
        assert_eq!(check(api, ("rate", name), 301).await.status, 429);
    }
    eventually("both regions tell their denials", HANG, || async {
        let shown = admin.get("/v1/customers/b?from=2020-01-01").await?.json();
        let has = |region| shown["denials"].as_array().unwrap().iter().any(|row| row["region"] == region);
        hold(has(REGIONS[1]) && has(REGIONS[2]) && shown["incomplete"] == json!([]), || shown.to_string())
    })
    .await;
    let ranked = ("customers", &["/name", "/denied"][..]);
    lists(&admin, "/v1/customer-search?sort=denied&limit=2", ranked, json!([["b", 2], ["c", 1]])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_balance_is_right_while_a_region_has_yet_to_learn_of_the_new_plan() {
    let cluster = three_regions().await;
    let leader = cluster.agreed_leader(HANG, &[0, 1, 2]).await;
    let (admin, late) = (cluster.daemons[(leader + 1) % 3].admin(), (leader + 2) % 3);
    for link in cluster.links_between(leader, late) {
        for direction in [Direction::ToTarget, Direction::FromTarget] {
            link.set_delay_one_way(direction, Duration::from_millis(300));
        }
    }
    // A balance is unknown if a region answers too late, as on a machine that stalls. It is never wrong.
    let mut known = 0;
    for name in (0..30).map(|number| format!("c{number}")) {
        put(&admin, &name, json!({"plan": "pro"})).await;
        let shown = admin.get(&format!("/v1/customers/{name}")).await.unwrap().json();
        let split = shown["balances"].as_array().unwrap().iter().find(|of| of["policy"] == "split");
        let Some(remaining) = split.unwrap()["remaining"].as_u64() else { continue };
        assert_eq!(remaining, 9_000, "{name}");
        known += 1;
        if known == 3 {
            return;
        }
    }
    panic!("only {known} balances were known");
}

#[tokio::test]
async fn rows_are_summed_by_keys_and_over_a_range() {
    let (_redis, daemon) = alone_at("2041-03-01T12:00Z", BY_MODEL).await;
    let admin = daemon.admin();
    put(&admin, "acme", json!({"plan": "pro"})).await;
    for day in 1..=3 {
        go_to_day(&daemon, day).await;
        for (bucket, tokens) in [(("acme", "large"), 100), (("acme", "small"), 10), (("free", "small"), 1)] {
            assert_eq!(ask(&daemon, bucket, tokens * i64::from(day)).await, 200);
        }
    }
    let time = |day: u8| format!("2041-03-{day:02}T00:00:00Z");
    let fields = ("usage", &["/values", "/used", "/start", "/end", "/plan"][..]);
    for (query, expected) in [
        (
            "sum_by=model",
            json!([
                [{"model": "large"}, 600, time(1), time(4), "pro"],
                [{"model": "small"}, 66, time(1), time(4), null],
            ]),
        ),
        (
            "sum_by=customer&from=2041-03-02&to=2041-03-03T01:00:00Z&select_by=overlap",
            json!([
                [{"customer": "acme"}, 550, time(2), time(4), "pro"],
                [{"customer": "free"}, 5, time(2), time(4), null],
            ]),
        ),
        (
            "sum_by=start&customer=acme&to=2041-03-03",
            json!([[{}, 110, time(1), time(2), "pro"], [{}, 220, time(2), time(3), "pro"]]),
        ),
    ] {
        lists(&admin, &format!("/v1/usage?policy=by-model&{query}"), fields, expected).await;
    }
    let totals = json!([["by-model", 666], ["plan", 666]]);
    lists(&admin, "/v1/usage?sum_by=", ("usage", &["/policy", "/used"]), totals).await;

    let (mut paged, mut after) = (Vec::new(), Some(String::new()));
    while let Some(cursor) = after {
        let path = format!("/v1/usage?policy=by-model&sum_by=start,model&limit=2{cursor}");
        let page = admin.get(&path).await.unwrap().json();
        paged.extend(page["usage"].as_array().unwrap().iter().map(|row| row["used"].as_i64().unwrap()));
        after = page["next"].as_str().map(|next| format!("&after={next}"));
    }
    paged.sort_unstable();
    assert_eq!(paged, [11, 22, 33, 100, 200, 300]);

    let csv = printed(&admin, "usage --policy by-model --sum-by model --from 2041-03-02 --csv").await;
    let starts = [
        "policy,model,start,end,used,".to_owned(),
        format!("by-model,large,{},{},500,", time(2), time(4)),
        format!("by-model,small,{},{},55,", time(2), time(4)),
    ];
    assert_eq!(csv.lines().zip(&starts).filter(|(line, start)| line.starts_with(*start)).count(), 3, "{csv}");
    assert!(printed(&admin, "usage --sum-by modle").await.contains("`model`"));
}

#[tokio::test]
async fn credit_is_listed_when_little_is_left_and_not_after_a_payment() {
    let (_redis, daemon) = alone().await;
    let (api, admin, bucket) = (daemon.api(), daemon.admin(), ("credit", "acme"));
    let low = async |amount: u64, expected: Value| {
        let path = format!("/v1/usage?left_below={amount}");
        lists(&admin, &path, ("usage", &["/policy", "/used"]), expected).await;
    };
    put(&admin, "acme", json!({})).await;
    top_up(&admin, bucket, 10_000, "first").await;
    spend(&api, bucket, 9_900).await;
    report(&api, ("strict", "acme"), 1_000).await;
    low(101, json!([["credit", 9_900], ["strict", 1_000]])).await;
    low(100, json!([["strict", 1_000]])).await;
    // Only that one is in debt.
    low(0, json!([["strict", 1_000]])).await;
    assert!(printed(&admin, "usage --left-below 101 --policy credit").await.contains("customer=acme"));

    // The credit is still 90% used, and the window that is used up has ended.
    top_up(&admin, bucket, 1_000, "second").await;
    send(&admin, reqwest::Method::POST, "/v1/customers/acme/restart", &json!({"id": "r"}), &[]).await;
    low(101, json!([])).await;
    for wrong in ["80%", "1.5", "=-1"] {
        let said = printed(&admin, &format!("usage --left-below {wrong}").replace(" =", "=")).await;
        assert!(said.contains("left_below: is no whole amount"), "{said}");
    }
}

#[tokio::test]
async fn a_search_finds_parts_of_names_in_any_case_and_ranks_customers_and_free_users() {
    let (_redis, daemon) = alone().await;
    let (api, admin) = (daemon.api(), daemon.admin());
    for (name, plan) in [("acme", "pro"), ("ACME-labs", "free"), ("a-acme", "pro"), ("globex", "pro")] {
        put(&admin, name, json!({"plan": plan})).await;
    }
    for (name, cost) in [("acme", 900), ("ACME-labs", 450), ("Émile", 810)] {
        spend(&api, ("strict", name), cost).await;
        spend(&api, ("split", name), 1).await;
    }
    assert_eq!(check(&api, ("strict", "Émile"), 100).await.status, 429);
    let fields = ("customers", &["/name", "/registered", "/fullest/used", "/fullest/limit", "/denied"][..]);
    let [acme, labs, unused, free] = [
        json!(["acme", true, 900, 9_000, 0]),
        json!(["ACME-labs", true, 450, 900, 0]),
        json!(["a-acme", true, null, null, 0]),
        json!(["Émile", false, 810, 900, 1]),
    ];
    for (query, expected, total, next) in [
        ("name=Acme", json!([acme, unused, labs]), 3, None),
        ("name=cm&plan=pro", json!([unused, acme]), 2, None),
        ("name=%C3%A9MI", json!([free]), 1, None),
        ("sort=used&limit=2", json!([free, labs]), 5, Some("2")),
        ("sort=used&limit=2&after=2", json!([acme, unused]), 5, Some("4")),
        ("sort=denied&limit=1", json!([free]), 5, Some("1")),
        ("name=nobody", json!([]), 0, None),
    ] {
        let answer = lists(&admin, &format!("/v1/customer-search?{query}"), fields, expected).await;
        assert_eq!((&answer["total"], answer["next"].as_str()), (&json!(total), next), "{query}");
    }
    for query in ["sort=size", "after=-1", "plan=gold", "nmae=acme"] {
        assert_eq!(admin.get(&format!("/v1/customer-search?{query}")).await.unwrap().status, 400, "{query}");
    }
}
