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
    let get = async |path: String| admin.get(&path).await.expect("an answer").json();
    let mut lines = String::new();
    for (policy, customer) in buckets(estimates) {
        let terms = get(format!("/v1/customers/{customer}")).await;
        let usage = get(format!("/v1/usage?policy={policy}&customer={customer}")).await;
        let terms = fields(&terms, &["plan", "anchor", "suspended"]);
        let usage = fields(&usage["usage"][0], &["used", "limit", "end", "lost"]);
        lines += &format!("{policy} {customer}: {terms}; {usage}\n");
    }
    lines
}

fn fields(object: &Value, names: &[&str]) -> String {
    Vec::from_iter(names.iter().map(|name| format!("{name} {}", object[name]))).join(", ")
}
