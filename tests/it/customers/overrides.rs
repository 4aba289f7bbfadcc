//! Limits that a gateway sends with its requests, and values that get a rule of their own.

use super::fixture::DEADLINE;
use crate::gateway::pod::{Pod, mount};
use crate::support::client::{Grpc, descriptor, rls_request};
use crate::support::cluster::{Cluster, Plan};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::RateLimitDescriptor;
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::rate_limit_descriptor::RateLimitOverride;
use envoy_types::pb::envoy::service::ratelimit::v3::RateLimitRequest;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::Code;
use envoy_types::pb::envoy::r#type::v3::RateLimitUnit;
use serde_json::json;

const RULE: &str = "{ key: tenant, rate_limit: { unit: year, requests_per_unit: 1000 } }";

/// Whether `hits` pass under an override of so many a year.
pub async fn passes(url: &str, requests_per_unit: u32, hits: u32) -> bool {
    let limit = Some(RateLimitOverride { requests_per_unit, unit: RateLimitUnit::Year.into() });
    let own = RateLimitDescriptor { limit, ..descriptor(&[("tenant", "a")]) };
    let request = RateLimitRequest { hits_addend: hits, ..rls_request("d", vec![own]) };
    Grpc::connect(url).await.ask(request).await.unwrap().overall_code() == Code::Ok
}

#[tokio::test]
async fn an_override_has_one_count_whatever_its_amount() {
    let (redis, root) = (Redis::start().await, tempfile::tempdir().unwrap());
    mount(root.path(), &format!("{{ domain: d, descriptors: [{RULE}] }}"));
    let pod = Pod::start(&redis, &[("RUNTIME_ROOT", root.path().to_str().unwrap())]).await;
    let url = format!("http://{}", pod.grpc);
    for (amount, hits, pass) in
        [(1_000, 900, true), (950, 900, false), (900, 1, false), (1_500, 600, true), (1_500, 1, false)]
    {
        assert_eq!(passes(&url, amount, hits).await, pass, "{hits} of {amount}");
    }
    let stats = pod.debug.get("/stats").await.unwrap().text;
    assert!(stats.contains("rate_limit.d.tenant_a.total_hits: 2402\n"), "{stats}");
}

#[tokio::test]
#[ignore = "long"]
async fn a_value_that_gets_its_own_rule_keeps_its_count() {
    let (redis, root) = (Redis::start().await, tempfile::tempdir().unwrap());
    let variables = [("RUNTIME_ROOT", root.path().to_str().unwrap())];
    let status = async |pod: &Pod, hits: u32| {
        let descriptors = json!([{"entries": [{"key": "tenant", "value": "a"}]}]);
        let body = json!({"domain": "d", "descriptors": descriptors, "hits_addend": hits});
        pod.http.post("/json", &body).await.unwrap().status
    };
    mount(root.path(), &format!("{{ domain: d, descriptors: [{RULE}] }}"));
    let pod = Pod::start(&redis, &variables).await;
    assert_eq!(status(&pod, 900).await, 200);
    let own = RULE.replace("tenant,", "tenant, value: a,").replace("1000", "500");
    mount(root.path(), &format!("{{ domain: d, descriptors: [{RULE}, {own}] }}"));
    pod.has_limit("requests_per_unit=500").await;
    assert_eq!(status(&pod, 1).await, 429);
    assert_eq!(status(&Pod::start(&redis, &variables).await, 1).await, 429, "in a pod that starts later");

    mount(root.path(), &format!("{{ domain: d, descriptors: [{}] }}", RULE.replace("1000", "1001")));
    pod.has_limit("requests_per_unit=1001").await;
    assert_eq!(status(&pod, 200).await, 429, "without its rule again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_global_override_holds_over_all_regions() {
    let policies =
        "policies: [{ name: p, domain: d, match: [{ key: tenant }], limit: { quota: 10, per: year },
        limit_override: global, mode: strict, wait: 5s }]";
    let cluster =
        Cluster::start(Plan { policies: policies.into(), env: Plan::patient(), ..Plan::default() }).await;
    let urls: Vec<_> = cluster.daemons.iter().map(|daemon| daemon.grpc_url()).collect();
    // A region that started before the others counts as partitioned for a moment, and waits for no quota.
    eventually("the region counts on the pool", DEADLINE, || async {
        let answer = cluster.daemons[0].api().check("d", &[("tenant", "warm-up")], 0).await;
        hold(answer.remaining() == 10, || answer.text)
    })
    .await;
    assert!(passes(&urls[0], 1_000, 700).await, "the first request waits for its quota");
    assert!(!passes(&urls[1], 1_000, 700).await);
    assert!(!passes(&urls[2], 700, 50).await);
    eventually("a raise is in force", DEADLINE, || async {
        hold(passes(&urls[1], 2_000, 1_000).await, String::new)
    })
    .await;
    for url in &urls {
        assert!(!passes(url, 2_000, 301).await);
    }
}
