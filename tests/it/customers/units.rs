//! With `unit`, people read money. Programs still get whole tokens, and no bucket notices.

use super::fixture::*;
use super::support::printed;
use crate::support::client::Api;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use serde_json::{Value, json};

/// Each policy has a domain of its name.
pub const DOLLARS: &str = "
x-sold: &sold { match: [{ key: customer }], customer_key: customer, mode: strict, wait: 5s, cost: usd_micros,
  unit: { symbol: $, per: 1000000 } }
policies:
  - { <<: *sold, name: plan, domain: plan, limit: { quota: 1000000, per: year }, plans: { pro: { quota: 20000000 } },
      usage: { keep: 40d } }
  - { <<: *sold, name: credit, domain: credit, limit: { quota: 0, per: never }, usage: { keep: 40d } }
  - { <<: *sold, name: pace, domain: pace, limit: { rate: 500000/d, burst: 2000000 } }
  - { name: calls, domain: calls, match: [{ key: customer }], customer_key: customer, mode: strict,
      limit: { quota: 900, per: year } }
  - { name: words, domain: words, match: [{ key: customer }], customer_key: customer, mode: strict, cost: words,
      limit: { quota: 900, per: year } }
  - { name: streams, domain: streams, match: [{ key: customer }], customer_key: customer, mode: strict,
      limit: { concurrent: 3 } }
";

pub async fn alone_with(policies: &str, more: &str) -> (Redis, Daemon) {
    let (redis, more) = (Redis::start().await, more.to_owned());
    let settings = Settings { more, env: Plan::patient(), ..Settings::alone(&redis.url(), policies) };
    (redis, Daemon::start(settings).await)
}

/// Waits until a command prints each of these `texts`, with single spaces between its columns.
pub async fn prints(admin: &Api, command: &str, texts: &[&str]) {
    eventually(&format!("`{command}` prints {texts:?}"), DEADLINE, || async {
        let said = printed(admin, command).await;
        let words = Vec::from_iter(said.split_whitespace()).join(" ");
        hold(texts.iter().all(|text| words.contains(text)), || said)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn commands_show_money_and_take_and_export_whole_tokens() {
    let (_redis, daemon) = alone_with(DOLLARS, "").await;
    let (api, admin) = (daemon.api(), daemon.admin());
    let set = "customers set acme --plan pro --limit pace=250000/d";
    prints(&admin, set, &["plan: $20.00", "pace: $0.25/d, burst $0.25 (its own)", "calls: 900"]).await;
    spend(&api, ("plan", "acme"), 10).await;
    assert_eq!(check(&api, ("plan", "acme"), 25_000_000).await.status, 429);
    let add = "bucket add --policy credit customer=acme --amount";
    for (command, texts) in [
        (&*format!("{add} 1250500000 --id a"), &["has a quota of $1,250.50"][..]),
        (&format!("{add} -2000000000 --id b"), &["$1,250.50;"]),
        (
            "customers activity acme",
            &["plan $20.00 $0.00001 $19.99999", "over_limit solo 1 $25.00 $19.99999"],
        ),
        ("customers show acme", &["$1,250.50 added to credit", "plan pro, pace: $0.25/d, burst $0.25"]),
        (&format!("{add} 5000000 --id c --expires 2999-01-01"), &["$5.00 of it expires at 2999-01-01"]),
        (&format!("{add} -6000000 --id d --expires 2999-01-01"), &["with this date are $5.00;"]),
        ("customers show acme", &["$5.00 added to credit until 2999", "of which - - $5.00 2999-01-01"]),
        (&format!("{add} -5000000 --id e --expires 2999-01-01"), &["has a quota of $1,250.50"]),
        ("customers list", &["pace=$0.25/d, burst $0.25"]),
        ("usage --policy plan", &["$0.00001 $20.00 open"]),
        ("usage --policy plan --csv", &[",10,20000000,"]),
        ("usage --policy plan --json", &[r#""used":10,"held":0,"abandoned":0,"limit":20000000,"#]),
        ("customers activity acme --json", &[r#""limit":1250500000"#, r#""cost":25000000"#]),
        ("bucket show --policy plan customer=acme", &["$19.99999 left in all regions"]),
        ("top --count 1", &["customer=acme plan $", "left $"]),
        ("status", &["$1.00 per year", "plan pro $20.00 per year", "900 per year"]),
        ("bucket set --policy plan customer=acme --left 30000000 --reason r", &["allows $20.00 at most"]),
        ("bucket set --policy plan customer=acme --left 500000 --reason r", &["was set: $0.50 left"]),
        ("policies show", &["per: 1000000 }", "quota: 20000000"]),
    ] {
        prints(&admin, command, texts).await;
    }
    let renamed = DOLLARS.replace("name: credit", "name: wallet");
    let answer = admin.put_yaml("/v1/policies?dry_run=1", &renamed).await.unwrap().json();
    assert_eq!(answer["money"][0]["amount"], 1_250_500_000, "{answer}");
    assert!(answer["warnings"].to_string().contains("voids $1,250.50 of credit"), "{answer}");
}

#[tokio::test]
#[ignore = "long"]
async fn a_unit_that_cannot_be_exact_or_read_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let limit = "limit: { quota: 2500, per: day }, mode: strict";
    for (keys, said) in [
        (format!("{limit}, unit: {{ symbol: EUR, per: 100 }}"), "25.00 EUR per day"),
        (format!("{limit}, unit: {{ symbol: $, per: 60 }}"), "`unit.per` is 60, which is no power of ten"),
        (format!("{limit}, unit: {{ symbol: $, per: 0 }}"), "is 0, which is no power of ten"),
        (format!("{limit}, unit: {{ symbol: $ }}"), "such as `per: 1000000`"),
        (format!("{limit}, unit: {{ symbol: '1$', per: 1 }}"), "is no symbol"),
        (format!("{limit}, unit: {{ symbol: \"\\u202e$\", per: 1 }}"), "is no symbol"),
        ("unlimited: true, unit: { symbol: $, per: 1 }".into(), "`unit` means nothing beside"),
        (
            "unlimited: true, usage: { per: day, keep: 2d }, unit: { symbol: $, per: 1 }".into(),
            "a meter per day",
        ),
        ("unlimited: true, usage: { per: day, keep: 2d }, explain: true".into(), "`explain` means nothing"),
    ] {
        let file = folder.path().join("policies.yaml");
        std::fs::write(&file, format!("policies: [{{ name: p, domain: d, match: [{{ key: k }}], {keys} }}]"))
            .unwrap();
        let output = quorate(&["validate", file.to_str().unwrap()]).await;
        let told = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(told.contains(said), "{keys}: {told}");
    }
}

/// Each has 90 tokens, and refills none during a test.
const KINDS: [&str; 7] = [
    "limit: { rate: 1/d, burst: 90 }, mode: strict, wait: 5s",
    "limit: { rate: 3/d, burst: 90 }, mode: split",
    "limit: { quota: 90, per: year }, mode: strict, wait: 5s",
    "limit: { quota: 90, per: year }, mode: split",
    "limit: { quota: 90, per: never }, mode: strict, wait: 5s, customer_key: customer, usage: { keep: 1d }",
    "limit: { quota: 90, per: day, algorithm: sliding_log }, mode: strict, wait: 5s",
    "limit: { quota: 90, per: day, algorithm: sliding_log }, mode: split",
];

fn of_all_kinds(wording: &str) -> String {
    let line = |(at, kind): (usize, &&str)| {
        let kind = kind.replace("strict", "strict, on_partition: reserve");
        format!("  - {{ name: p{at}, domain: p{at}, match: [{{ key: customer }}], {kind}{wording} }}\n")
    };
    format!("policies:\n{}", String::from_iter(KINDS.iter().enumerate().map(line)))
}

async fn changes_of_unit_keep_every_bucket(daemon: &Daemon) {
    let (api, admin) = (daemon.api(), daemon.admin());
    let names = Vec::from_iter((0..KINDS.len()).map(|at| format!("p{at}")));
    let buckets = async || {
        let mut all = Vec::<Value>::new();
        for name in &names {
            let view = admin.get(&format!("/v1/buckets/{name}?customer=acme")).await.unwrap().json();
            all.push(json!([name, view["bucket"], view["left"].as_u64().map(|left| left / 1_000_000)]));
        }
        all
    };
    put(&admin, "acme", json!({})).await;
    for name in &names {
        spend(&api, (name, "acme"), 20).await;
    }
    let before = eventually("each bucket has 70 left", DEADLINE, || async {
        let all = buckets().await;
        hold(all.iter().all(|bucket| bucket[2] == 70), || format!("{all:?}")).map(|()| all)
    })
    .await;
    for wording in [", unit: { symbol: $, per: 100 }", ", unit: { symbol: EUR, per: 10 }, explain: true", ""]
    {
        // Another unit gives the same tokens another worth, so the guard on money wants consent.
        let path = "/v1/policies?max_at_stake=any";
        let answer = admin.put_yaml(path, &of_all_kinds(wording)).await.unwrap().json();
        assert_eq!(answer["changes"].as_array().map(Vec::len), Some(KINDS.len()), "{answer}");
        if wording.contains("EUR") {
            let text =
                "`p4` has another unit: every $1.00 of its limits, balances and usage becomes 10.0 EUR";
            assert_eq!(answer["warnings"], json!([text]), "{answer}");
            assert_eq!(answer["money"].as_array().map(Vec::len), Some(1), "{answer}");
            assert_eq!(answer["money"][0]["text"], text, "{answer}");
        } else {
            assert_eq!((&answer["warnings"], &answer["money"]), (&Value::Null, &Value::Null), "{answer}");
        }
        eventually("the change is in force", DEADLINE, || async {
            let view = admin.get("/v1/buckets/p0?customer=acme").await?.json();
            hold(view["unit"].is_null() == wording.is_empty(), || view.to_string())
        })
        .await;
        assert_eq!(buckets().await, before, "{wording}");
    }
    // With several regions, any version waits a minute for the leases of slow limits.
    eventually("the changes have settled, and have cost nothing", 2 * DEADLINE, || async {
        let (state, after) = (daemon.state().await?, buckets().await);
        let is_whole = state["policies_settled"] == true && state["withheld_count"] == 0;
        hold(is_whole && after == before, || format!("{after:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_change_of_unit_keeps_every_bucket_in_one_region() {
    let (_redis, daemon) = alone_with(&of_all_kinds(""), "").await;
    changes_of_unit_keep_every_bucket(&daemon).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_change_of_unit_keeps_every_bucket_in_three_regions() {
    let cluster =
        Cluster::start(Plan { policies: of_all_kinds(""), env: Plan::patient(), ..Plan::default() }).await;
    changes_of_unit_keep_every_bucket(&cluster.daemons[0]).await;
}
