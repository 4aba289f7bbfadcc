//! The daemon refuses a change that puts money at stake, unless the request accepts that.

use super::fixture::{CREDIT, PLAN, start, write};
use crate::customers::fixture::{answers, put, spend, top_up, usage};
use crate::support::daemon::Daemon;
use crate::support::patience::patient_policies;
use crate::support::redis::Redis;
use crate::trouble::observe::command;
use serde_json::json;

/// acme has 5,000 of credit, and has used 10 of its plan.
async fn business() -> (Redis, Daemon) {
    let (redis, daemon) = start(&(PLAN.to_owned() + CREDIT)).await;
    put(&daemon.admin(), "acme", json!({})).await;
    assert_eq!(top_up(&daemon.admin(), ("credit", "acme"), 5_000, "bought").await.status, 200);
    spend(&daemon.api(), ("plan", "acme"), 10).await;
    usage(&daemon.admin(), ("plan", "acme"), &[10]).await;
    (redis, daemon)
}

#[tokio::test]
async fn a_script_voids_credit_only_if_it_accepts_the_sum() {
    let (_redis, daemon) = business().await;
    let renamed = PLAN.to_owned() + &CREDIT.replace("name: credit", "name: wallet");
    for (query, status) in [("", 409), ("?max_at_stake=4999", 409), ("?max_at_stake=much", 400)] {
        let answer = daemon.admin().put_yaml(&format!("/v1/policies{query}"), &renamed).await.unwrap();
        assert!(answer.status == status && answer.text.contains("max_at_stake"), "{answer:?}");
    }
    let file = write(&daemon, "new.yaml", patient_policies(&renamed));
    for flags in [&[][..], &["--max-at-stake", "4999"], &["--yes", "--max-at-stake", "0"]] {
        let (code, told) = command(&daemon, &[&["policies", "apply", &file], flags].concat()).await;
        assert!(code == Some(1) && told.contains("voids 5000") && told.contains("--max-at-stake"), "{told}");
    }
    answers(&[daemon.api()], ("credit", "acme"), "remaining", 5_000).await;

    let (code, told) = command(&daemon, &["policies", "apply", &file, "--max-at-stake", "5000"]).await;
    assert_eq!(code, Some(0), "{told}");
    answers(&[daemon.api()], ("credit", "acme"), "policy", "wallet").await;
}

#[tokio::test]
async fn a_change_that_would_bill_wrongly_is_refused_too() {
    let (_redis, daemon) = business().await;
    let with_credit = |plan: String| plan + CREDIT;
    for (file, effect) in [
        (with_credit("policies:\n".to_owned()), "is removed"),
        (with_credit(PLAN.replace(" usage: { keep: 40d },", "")), "no longer counts usage"),
        (with_credit(PLAN.replace("domain: plan", "domain: plans")), "another domain"),
        (with_credit(PLAN.replace("key: customer }", "key: customer, value: 'a*' }")), "fewer values"),
        (with_credit(PLAN.replace("mode:", "shadow: true, mode:")), "becomes a shadow"),
        (with_credit(PLAN.replace("keep: 40d", "keep: 4d")), "for less time"),
        (
            with_credit(PLAN.to_owned()) + &CREDIT.replace("credit, domain: credit", "more, domain: plan"),
            "then: more",
        ),
    ] {
        let answer = daemon.admin().put_yaml("/v1/policies", &file).await.unwrap();
        assert!(answer.status == 409 && answer.text.contains(effect), "{effect}: {answer:?}");
    }
    let harmless =
        with_credit(PLAN.replace("keep: 40d", "keep: 400d").replace("quota: 1000,", "quota: 2000,"));
    assert_eq!(daemon.admin().put_yaml("/v1/policies", &harmless).await.unwrap().status, 200);
}

#[tokio::test]
async fn a_shadow_that_stays_one_puts_nothing_at_stake() {
    let shadow = PLAN.replace("mode:", "shadow: true, mode:");
    let (_redis, daemon) = start(&shadow).await;
    spend(&daemon.api(), ("plan", "acme"), 10).await;
    usage(&daemon.admin(), ("plan", "acme"), &[10]).await;
    let answer = daemon.admin().put_yaml("/v1/policies", &shadow.replace("40d", "50d")).await.unwrap();
    assert_eq!(answer.status, 200, "{answer:?}");
}

#[tokio::test]
async fn another_unit_is_money_at_stake() {
    let priced = |per: u32| PLAN.replace("mode:", &format!("unit: {{ symbol: $, per: {per} }}, mode:"));
    let (_redis, daemon) = start(&priced(100)).await;
    let answer = daemon.admin().put_yaml("/v1/policies", &priced(100_000)).await.unwrap();
    assert!(answer.status == 409 && answer.text.contains("every $1.00 of its limits"), "{answer:?}");
}

#[tokio::test]
async fn customers_lose_their_limits_only_with_consent_also_without_usage() {
    let policies = PLAN.replace(" usage: { keep: 40d },", "") + CREDIT;
    let (_redis, daemon) = start(&policies).await;
    put(&daemon.admin(), "acme", json!({})).await;
    for (from, to, effect) in [
        ("domain: plan", "domain: plans", "`plan` has another domain"),
        ("mode: strict", "shadow: true, mode: strict", "`credit` becomes a shadow"),
    ] {
        let answer = daemon.admin().put_yaml("/v1/policies", &policies.replace(from, to)).await.unwrap();
        assert!(answer.status == 409 && answer.text.contains(effect), "{effect}: {answer:?}");
    }
}
