//! Changes of policies that put the customers' money at stake.

use super::fixture::{DEADLINE, put, top_up, usage};
use crate::support::browser::Browser;
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings};
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use crate::trouble::observe::command;
use serde_json::{Value, json};

const SOLD: &str =
    "x-sold: &sold { domain: llm, match: [{ key: customer }], customer_key: customer, wait: 5s,
  usage: { keep: 40d }, mode: strict }
policies:
  - { <<: *sold, name: plan, limit: { quota: 1000, per: year }, then: credit }
";
const CREDIT: &str = "  - { <<: *sold, name: credit, limit: { quota: 0, per: never } }\n";
const RATE_AND_PERMITS: &str =
    "  - { name: rate, domain: api, match: [{ key: customer }], customer_key: customer, mode: strict,
      limit: { rate: 10/s }, plans: { pro: { rate: 90/s } } }
  - { name: calls, domain: api, match: [{ key: customer }], customer_key: customer, mode: strict,
      limit: { concurrent: 2, ttl: 60s }, plans: { pro: { concurrent: 20 } } }
";

fn policies() -> String {
    format!("{SOLD}{CREDIT}")
}

fn without_credit() -> String {
    SOLD.replace(", then: credit", "")
}

fn with_another_key() -> String {
    policies().replace("[{ key: customer }]", "[{ key: customer }, { key: model }]")
}

async fn spend(daemon: &Daemon, customer: &str, cost: u64) -> u16 {
    let body = json!({ "domain": "llm", "attributes": { "customer": customer }, "cost": cost });
    daemon.api().post("/v1/check", &body).await.expect("an answer").status
}

async fn spends(daemon: &Daemon, customer: &str, cost: u64) {
    eventually("the customer is served", hang_or(DEADLINE), || async {
        let status = spend(daemon, customer, cost).await;
        hold(status == 200, || status.to_string())
    })
    .await;
}

/// acme has used its plan and 300 of its credit of 5,000. globex has 700 of credit and a top-up of 50, and
/// has never called. initech has no credit, and a free user has used 40.
async fn business() -> (Redis, Daemon) {
    let redis = Redis::start().await;
    let settings = Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), &policies()) };
    let daemon = Daemon::start(settings).await;
    for customer in ["acme", "globex", "initech"] {
        put(&daemon.admin(), customer, json!({})).await;
    }
    for (bucket, amount) in
        [(("credit", "acme"), 5_000), (("credit", "globex"), 700), (("plan", "globex"), 50)]
    {
        assert_eq!(top_up(&daemon.admin(), bucket, amount, "bought").await.status, 200);
    }
    spends(&daemon, "acme", 1_300).await;
    spends(&daemon, "free", 40).await;
    for (bucket, used) in [(("credit", "acme"), 300), (("plan", "acme"), 1_000), (("plan", "free"), 40)] {
        usage(&daemon.admin(), bucket, &[used]).await;
    }
    (redis, daemon)
}

/// The policy, effect, amount and customers of each sum that a dry run finds.
async fn at_stake(daemon: &Daemon, yaml: &str) -> Value {
    let answer = daemon.admin().put_yaml("/v1/policies?dry_run=1", yaml).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}", answer.text);
    let plan = answer.json();
    let each = plan["money"].as_array().into_iter().flatten().map(|stake| {
        assert!(plan["warnings"].as_array().is_some_and(|all| all.contains(&stake["text"])), "{plan}");
        assert_eq!(stake["exact"], stake["amount"] != 0, "{plan}");
        json!([stake["policy"], stake["effect"], stake["amount"], stake["customers"]])
    });
    each.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_dry_run_names_the_exact_sum_at_stake() {
    let (_redis, daemon) = business().await;
    let voided = json!(["credit", "voided", 5_400, 2]);
    let of_plan = [json!(["plan", "voided", 50, 1]), json!(["plan", "given_away", 1_040, 2])];
    let unbilled = |policy| json!([policy, "given_away", 0, 0]);
    let more = |yaml: String| yaml.replace("quota: 0", "quota: 100");
    let cases = [
        (policies().replace("quota: 1000", "quota: 2000").replace("40d", "50d"), json!([])),
        (policies().replace("quota: 1000", "quota: 600"), json!([["plan", "voided", 800, 2]])),
        (policies().replace("credit", "wallet"), json!([voided])),
        (without_credit(), json!([voided])),
        (with_another_key(), json!([of_plan[0], of_plan[1], voided, unbilled("plan"), unbilled("credit")])),
        (policies().replace("name: plan", "name: tier"), json!(of_plan)),
        (without_credit() + CREDIT, json!([["credit", "doubled", 5_400, 2]])),
        (more(policies()), json!([["credit", "given_away", 300, 3]])),
        (
            more(policies().replace("credit", "wallet")),
            json!([["credit", "voided", 5_200, 2], ["credit", "given_away", 100, 1]]),
        ),
    ];
    for (yaml, expected) in cases {
        assert_eq!(at_stake(&daemon, &yaml).await, expected, "{yaml}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_is_misspelt_in_one_policy_is_noticed() {
    let sold = policies()
        .replace("wait: 5s", "wait: 5s, cost: tokens")
        .replace("then: credit", "then: credit, plans: { pro: { quota: 5000 } }")
        + "  - { <<: *sold, name: cap, limit: { quota: 9000, per: year }, plans: { pro: { quota: 90000 } } }\n"
        + RATE_AND_PERMITS;
    let redis = Redis::start().await;
    let daemon =
        Daemon::start(Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), &sold) }).await;
    put(&daemon.admin(), "acme", json!({ "plan": "pro" })).await;
    put(&daemon.admin(), "initech", json!({})).await;
    spends(&daemon, "acme", 2_000).await;
    usage(&daemon.admin(), ("plan", "acme"), &[2_000]).await;
    let file = daemon.config_file().with_file_name("next.yaml");
    let apply = async |yaml: String, flag: &str| {
        std::fs::write(&file, yaml).expect("a file");
        command(&daemon, &["policies", "apply", &file.display().to_string(), flag]).await
    };

    let (code, told) = apply(sold.replacen("pro:", "por:", 1), "--max-at-stake=0").await;
    let line =
        "`plan` no longer has the plan `pro`: this voids 3000 in the running windows of 1 customer, whose";
    assert!(code == Some(1) && told.contains(line), "{told}");
    let without_a_sum = [
        (
            ("pro: { rate", "por: { rate"),
            "`rate` no longer has the plan `pro`: this lowers the limit of 1 customer;",
        ),
        (("pro: { conc", "por: { conc"), "\"acme\" gets `2 at a time, ttl 60s` in place of `20 at a time"),
        (
            ("rate: 10/s", "rate: 10/m"),
            "`rate` has a lower limit: this lowers the limit of 1 customer; \"initech\"",
        ),
        (("cost: tokens", "cost: token"), "`plan` now charges the cost `token`"),
        ((", cost: tokens", ""), "`plan` no longer charges the cost `tokens`"),
    ];
    for ((right, wrong), line) in without_a_sum {
        let (code, told) = apply(sold.replace(right, wrong), "--max-at-stake=1000000").await;
        assert!(code == Some(1) && told.contains(line), "{told}");
        let (code, told) = apply(sold.replace(right, wrong), "--dry-run").await;
        assert!(code == Some(0) && told.matches(line).count() == 1, "{told}");
    }
    // With nothing left of its quota, acme loses only in later windows.
    spends(&daemon, "acme", 3_000).await;
    usage(&daemon.admin(), ("plan", "acme"), &[5_000]).await;
    assert_eq!(
        at_stake(&daemon, &sold.replacen("pro:", "por:", 1)).await,
        json!([["plan", "lowered", 0, 1]])
    );
    // Nobody has this plan.
    let (code, told) =
        apply(sold.replace("pro: { quota", "max: { quota: 1 }, pro: { quota"), "--max-at-stake=0").await;
    assert!(code == Some(0) && !told.contains("now charges"), "{told}");
    assert_eq!(at_stake(&daemon, &sold).await, json!([]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_script_can_be_refused_and_a_rollback_returns_every_balance() {
    let (_redis, daemon) = business().await;
    let file = daemon.config_file().with_file_name("next.yaml");
    let apply = async |more: &[&str]| {
        command(&daemon, &[&["policies", "apply", &file.display().to_string()], more].concat()).await
    };
    let mistakes = [
        policies().replace("credit", "wallet"),
        with_another_key(),
        without_credit(),
        without_credit() + CREDIT,
    ];
    for yaml in mistakes {
        std::fs::write(&file, &yaml).expect("a file");
        let (code, told) = apply(&["--max-at-stake", "5399"]).await;
        assert!(code == Some(1) && told.contains("5400 of credit of 2 customers"), "{told}");
        let (code, told) = apply(&["--yes"]).await;
        assert!(code == Some(0) && told.contains("to undo it: quorate policies rollback"), "{told}");
        assert!(!told.contains("`credit` has other keys") && !told.contains("`credit` is renamed"), "{told}");
        eventually("the change is complete", DEADLINE, || async {
            let state = daemon.state().await?;
            hold(state["policies_settled"] == true, || state.to_string())
        })
        .await;
        let (code, told) = command(&daemon, &["policies", "rollback", "1", "--max-at-stake", "0"]).await;
        assert_eq!(code, Some(0), "{yaml}: {told}");
    }
    spends(&daemon, "acme", 4_700).await;
    spends(&daemon, "globex", 1_750).await;
    assert_eq!([spend(&daemon, "acme", 1).await, spend(&daemon, "globex", 1).await], [429; 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_console_asks_before_it_voids_credit() {
    let ((_redis, daemon), browser) = tokio::join!(business(), Browser::start());
    browser.resize(1280, 800).await;
    browser.open(&format!("{}/console#/change", daemon.admin().url())).await;
    browser.shows(".title", "from version 1", DEADLINE).await;
    browser.click(".tools button", "Allow changes").await;
    browser.click("dialog button", "Allow changes").await;
    browser.shows(".tools button", "Changes allowed", DEADLINE).await;
    browser.type_into("textarea", &(without_credit() + CREDIT), true).await;
    browser.click("button", "Check").await;
    browser.shows("#outcome", "no longer follows", DEADLINE).await;
    browser.click("button", "Apply version 2").await;
    browser.shows("dialog", "spends 5400 of credit of 2 customers", DEADLINE).await;
    browser.picture("money").await;
    assert_eq!(daemon.state().await.expect("a state")["policies_version"], 1);
    browser.click("dialog button", "Apply").await;
    browser.shows("#outcome", "version 2 is in force", DEADLINE).await;
    assert_eq!(browser.complaints().await, Vec::<String>::new());
}
