//! What a person does to a customer keeps its balances true, and is in its history.

use super::erasure::run;
use super::fixture::{alone, put, send, spend, top_up, usage};
use crate::support::client::Api;
use crate::support::{HANG, eventually, hold};
use reqwest::Method;
use serde_json::{Value, json};

async fn has_balance(admin: &Api, (policy, name): (&str, &str), [remaining, debt]: [u64; 2]) {
    eventually(&format!("{policy} has {remaining} left, and {debt} of debt"), HANG, || async {
        let answer = admin.get(&format!("/v1/customers/{name}/activity")).await?;
        let balances = answer.json()["balances"].as_array().cloned().unwrap_or_default();
        let is_it = |of: &Value| of["policy"] == policy && of["remaining"] == remaining && of["debt"] == debt;
        hold(balances.iter().any(is_it), || answer.text)
    })
    .await;
}

async fn succeeds(admin: &Api, line: &str) -> String {
    let (code, text) = run(admin, line).await;
    assert_eq!(code, 0, "{line}: {text}");
    text
}

#[tokio::test]
async fn neither_a_reset_nor_a_removal_leaves_a_debt() {
    let (_redis, daemon) = alone().await;
    let (admin, api) = (daemon.admin(), daemon.api());
    put(&admin, "acme", json!({})).await;
    for policy in ["strict", "split"] {
        spend(&api, (policy, "acme"), 900).await;
        succeeds(&admin, &format!("bucket reset --policy {policy} customer=acme --reason goodwill")).await;
        usage(&admin, (policy, "acme"), &[900]).await;
        let near = format!("usage --policy {policy} --above 80%");
        assert!(!succeeds(&admin, &near).await.contains("acme"));
        spend(&api, (policy, "acme"), 900).await;
        usage(&admin, (policy, "acme"), &[1_800]).await;
        has_balance(&admin, (policy, "acme"), [0, 0]).await;
        assert!(succeeds(&admin, &near).await.contains("acme"));
        super::fixture::report(&api, (policy, "acme"), 25).await;
        has_balance(&admin, (policy, "acme"), [0, 25]).await;
    }
    top_up(&admin, ("credit", "acme"), 1_000, "invoice-7").await;
    spend(&api, ("credit", "acme"), 300).await;
    usage(&admin, ("credit", "acme"), &[300]).await;
    succeeds(&admin, "customers remove acme").await;
    has_balance(&admin, ("credit", "acme"), [0, 0]).await;
    let text = succeeds(&admin, "customers activity acme").await;
    assert!(text.contains("strict was reset, for customer=acme") && text.contains(" removed, by"), "{text}");
}

#[tokio::test]
async fn credit_that_is_set_to_0_is_listed_as_low_whether_or_not_it_was_used() {
    let (_redis, daemon) = alone().await;
    let admin = daemon.admin();
    for name in ["busy", "idle"] {
        put(&admin, name, json!({})).await;
        top_up(&admin, ("credit", name), 1_000, "invoice-7").await;
    }
    spend(&daemon.api(), ("credit", "busy"), 10).await;
    usage(&admin, ("credit", "busy"), &[10]).await;
    for name in ["busy", "idle"] {
        let selections = ["usage --policy credit --left-below 100", "usage --policy credit --above 80%"];
        assert!(!succeeds(&admin, selections[0]).await.contains(name));
        succeeds(&admin, &format!("bucket set --policy credit customer={name} --left 0 --reason fraud"))
            .await;
        for selection in selections {
            assert!(succeeds(&admin, selection).await.contains(name), "{selection}: {name}");
        }
        let text = succeeds(&admin, &format!("customers show {name}")).await;
        assert!(text.contains("credit was set to 0 left") && text.contains(": fraud"), "{text}");
    }
}

#[tokio::test]
async fn a_repeat_says_so_and_a_replacement_keeps_the_anchor_of_a_restart() {
    let (_redis, daemon) = alone().await;
    let admin = daemon.admin();
    put(&admin, "acme", json!({})).await;
    let post = async |path| send(&admin, Method::POST, path, &json!({ "id": "sub-81" }), &[]).await.json();
    let mut anchors = Vec::new();
    for repeated in [false, true] {
        assert_eq!(top_up(&admin, ("credit", "acme"), 5, "invoice-7").await.json()["repeated"], repeated);
        let restarted = post("/v1/customers/acme/restart").await;
        assert_eq!(restarted["repeated"], repeated);
        anchors.push(restarted["anchor"].clone());
    }
    let text = succeeds(&admin, "bucket add --policy credit customer=acme --amount 5 --id invoice-7").await;
    assert!(text.starts_with("nothing was added"), "{text}");
    let text = succeeds(&admin, "customers restart acme --id sub-81").await;
    assert!(text.starts_with("nothing was restarted"), "{text}");
    assert_eq!(text.matches("was repeated, and changed nothing").count(), 2, "{text}");

    let replace = async |body| send(&admin, Method::PUT, "/v1/customers/acme", &body, &[]).await.json();
    assert!(anchors[0].is_string());
    assert_eq!(replace(json!({ "plan": "pro" })).await["anchor"], anchors[0]);
    assert_eq!(replace(json!({})).await["anchor"], anchors[0]);
    assert_eq!(replace(json!({ "anchor": null })).await["anchor"], Value::Null);
}

#[tokio::test]
async fn a_command_that_has_found_nobody_or_changed_nothing_says_so() {
    let (_redis, daemon) = alone().await;
    let admin = daemon.admin();
    put(&admin, "acme", json!({ "plan": "pro" })).await;
    for (line, expected, words) in [
        ("customers activity amce", 1, "check the spelling"),
        ("usage --customer amce", 1, "check the spelling"),
        ("usage --customer amce --csv", 1, "check the spelling"),
        ("customers remove amce", 2, "there is no customer"),
        ("customers erase amce --yes", 2, "nothing is known"),
        ("bucket reset --policy strict customer=amce --reason test", 1, "nothing is known"),
        ("bucket set --policy strict customer=acem --left 5 --reason test", 0, "misspelt"),
        ("bucket add --policy strict customer=came --amount 5 --id a", 0, "misspelt"),
        ("customers set mace --suspend", 0, "was not registered before"),
        ("customers set acme --plan pro", 0, "nothing was changed"),
        ("bucket reset --policy rate customer=acme --reason test", 0, "was reset"),
        ("usage --customer acme", 0, ""),
    ] {
        let (code, text) = run(&admin, line).await;
        assert!(code == expected && text.contains(words), "{line}: {code}: {text}");
    }
}
