//! Neither a limit that Envoy sends nor a more exact policy switches a customer's plan or a live limit off.

use super::fixture::{PLAN, start};
use crate::customers::fixture::{answers, put, usage};
use crate::support::client::{Grpc, descriptor, rls_request};
use crate::support::daemon::Daemon;
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::logs;
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::RateLimitDescriptor;
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::rate_limit_descriptor::RateLimitOverride;
use envoy_types::pb::envoy::service::ratelimit::v3::RateLimitRequest;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::Code;
use envoy_types::pb::envoy::r#type::v3::RateLimitUnit;
use serde_json::json;

/// Whether `hits` of this customer pass, under Envoy's own `limit` a year.
async fn passes(daemon: &Daemon, customer: &str, hits: u32, limit: Option<u32>) -> bool {
    let unit = RateLimitUnit::Year.into();
    let limit = limit.map(|requests_per_unit| RateLimitOverride { requests_per_unit, unit });
    let own = RateLimitDescriptor { limit, ..descriptor(&[("customer", customer)]) };
    let request = RateLimitRequest { hits_addend: hits, ..rls_request("plan", vec![own]) };
    Grpc::connect(&daemon.grpc_url()).await.ask(request).await.unwrap().overall_code() == Code::Ok
}

async fn suspend(daemon: &Daemon, customer: &str) {
    put(&daemon.admin(), customer, json!({ "suspended": true })).await;
    answers(&[daemon.api()], ("plan", customer), "reason", "suspended").await;
}

#[tokio::test]
async fn a_customers_plan_gives_way_to_envoys_limit_only_if_it_says_so() {
    for (setting, gives_way) in
        [("", false), ("limit_override: regional, ", true), ("limit_override: global, ", true)]
    {
        let (_redis, daemon) = start(&PLAN.replace("mode:", &format!("{setting}mode:"))).await;
        suspend(&daemon, "unpaid").await;
        assert!(!passes(&daemon, "unpaid", 1, Some(5_000)).await, "{setting}");

        assert!(passes(&daemon, "a", 700, Some(5_000)).await, "{setting}");
        assert_eq!(passes(&daemon, "a", 700, Some(5_000)).await, gives_way, "{setting}");
        assert!(!passes(&daemon, "a", 4_900, Some(5_000)).await, "{setting}");
        usage(&daemon.admin(), ("plan", "a"), &[if gives_way { 1_400 } else { 700 }]).await;
        if !gives_way {
            logs(&daemon, "write `limit_override: regional`").await;
        }
    }
}

#[tokio::test]
async fn a_quota_without_customers_counts_what_envoys_limit_admits() {
    let policies = "policies:
  - { name: plan, domain: plan, match: [{ key: customer }], limit: { quota: 10, per: year }, usage: { keep: 40d },
      mode: strict }";
    let (_redis, daemon) = start(policies).await;
    assert!(passes(&daemon, "a", 700, Some(1_000)).await);
    assert!(!passes(&daemon, "a", 700, Some(1_000)).await);
    let admin = daemon.admin();
    eventually("the request is billed", HANG, || async {
        let answer = admin.get("/v1/usage").await?;
        hold(answer.json()["usage"][0]["used"] == 700, || answer.text)
    })
    .await;
}

#[tokio::test]
async fn shadows_meters_and_plain_limits_leave_a_plan_in_force() {
    let exact = |name, rest| {
        format!(
            "  - {{ name: {name}, domain: plan, match: [{{ key: customer, value: '{name}-*' }}], {rest} }}\n"
        )
    };
    let wide = "limit: { quota: 9000, per: year }, mode: split";
    let others = [
        exact("shadow", format!("{wide}, shadow: true")),
        exact("meter", "unlimited: true, usage: { per: day, keep: 1d }".to_owned()),
        exact("limit", wide.to_owned()),
    ];
    let (_redis, daemon) = start(&(PLAN.to_owned() + &others.concat())).await;
    for customer in ["shadow-1", "meter-1", "limit-1"] {
        assert!(passes(&daemon, customer, 700, None).await, "{customer}");
        assert!(!passes(&daemon, customer, 700, None).await, "{customer}");
        usage(&daemon.admin(), ("plan", customer), &[700]).await;
    }
}
