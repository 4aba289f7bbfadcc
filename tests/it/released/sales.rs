//! The customers, usage and receipts in what a release has stored.

use crate::customers::fixture::send;
use crate::support::client::Api;
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// A charge of 30 tokens that the release has admitted, and nobody has settled.
#[derive(Deserialize)]
pub struct Estimate {
    region: String,
    policy: String,
    customer: String,
    receipt: String,
}

/// Policy and customer.
pub fn buckets(estimates: &[Estimate]) -> BTreeSet<(String, String)> {
    estimates.iter().map(|estimate| (estimate.policy.clone(), estimate.customer.clone())).collect()
}

/// The first region refunds, and the second charges more.
pub async fn settle([first, second]: &[Api; 2], estimates: &[Estimate]) {
    for Estimate { region, policy, customer, receipt } in estimates {
        let (api, cost) = if region == "a" { (first, 10) } else { (second, 35) };
        let body = json!({ "receipt": receipt, "cost": cost });
        let answer =
            send(api, Method::POST, "/v1/settle", &body, &[("content-type", "application/json")]).await;
        assert_eq!(answer.json()["settled"], true, "{policy} {customer} in {region}: {}", answer.text);
    }
}

/// A line for each bucket, with its customer's terms and its usage.
pub async fn describe(admin: &Api, estimates: &[Estimate]) -> String {
    let mut lines = String::new();
    for (policy, customer) in buckets(estimates) {
        let terms = admin.get(&format!("/v1/customers/{customer}")).await.expect("an answer").json();
        let terms = fields(&terms, &["plan", "anchor", "suspended"]);
        let usage = fields(&row(admin, &policy, &customer).await, &["used", "limit", "end", "lost"]);
        lines += &format!("{policy} {customer}: {terms}; {usage}\n");
    }
    lines
}

/// A line with the usage of each of these customers of the policy `served`, and one for each gap.
pub async fn served(admin: &Api, customers: &[String]) -> String {
    let mut lines = String::new();
    for customer in customers {
        let row = row(admin, "served", customer).await;
        lines += &format!("served {customer}: {}\n", fields(&row, &["used", "limit", "plan", "lost"]));
    }
    let page = admin.get("/v1/usage?limit=1").await.expect("an answer").json();
    for gap in page["gaps"].as_array().into_iter().flatten() {
        lines += &format!("gap: {}\n", fields(gap, &["region", "from", "to"]));
    }
    lines
}

/// Lines with what each of these customers has used of its credit and its meter, and with its denials.
pub async fn credited(admin: &Api, customers: &[String]) -> String {
    let mut lines = String::new();
    for customer in customers {
        for policy in ["paid-credit", "meter"] {
            let row = row(admin, policy, customer).await;
            lines += &format!("{policy} {customer}: {}\n", fields(&row, &["used", "limit", "lost"]));
        }
        let activity = admin.get(&format!("/v1/customers/{customer}/activity")).await;
        let activity = activity.expect("an answer").json();
        for denial in activity["denials"].as_array().into_iter().flatten().filter(|d| d["policy"] == "paid") {
            lines += &format!("denied {customer}: {}\n", fields(denial, &["region", "reason", "count"]));
        }
    }
    lines
}

/// Lines with these customers' balances and denials in the domain `capped`.
pub async fn capped(admin: &Api, customers: &[String]) -> String {
    const BALANCE: &[&str] = &["policy", "limit", "used", "remaining", "withheld", "expiring", "expired"];
    const DENIAL: &[&str] = &["policy", "region", "reason", "count", "cost", "remaining"];
    let mut lines = String::new();
    for customer in customers {
        let activity = admin.get(&format!("/v1/customers/{customer}/activity")).await;
        let activity = activity.expect("an answer").json();
        for (list, names) in [("balances", BALANCE), ("denials", DENIAL)] {
            let items = activity[list].as_array().into_iter().flatten();
            for item in items.filter(|item| item["policy"].as_str().is_some_and(|p| p.starts_with("capped")))
            {
                lines += &format!("{list} of {customer}: {}\n", fields(item, names));
            }
        }
    }
    lines
}

/// A customer's only row of usage.
pub async fn row(admin: &Api, policy: &str, customer: &str) -> Value {
    let page = admin.get(&format!("/v1/usage?policy={policy}&customer={customer}")).await;
    page.expect("an answer").json()["usage"][0].take()
}

fn fields(object: &Value, names: &[&str]) -> String {
    Vec::from_iter(names.iter().map(|name| format!("{name} {}", object[name]))).join(", ")
}
