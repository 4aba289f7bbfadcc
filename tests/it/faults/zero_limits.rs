//! A limit of 0 suspends a tenant whose usage is charged afterwards.

use super::fixture::region;
use crate::gateway::pod::{Pod, mount};
use crate::support::client::{Grpc, check_body, descriptor, rls_request};
use crate::support::redis::Redis;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::Code;
use envoy_types::pb::google::protobuf::UInt64Value;
use serde_json::json;

const KINDS: [&str; 10] = [
    "limit: { rate: 0/s }, mode: strict",
    "limit: { rate: 0/s }, mode: approximate, max_overshoot: 50%",
    "limit: { rate: 0/s }, mode: split, charge: always",
    "limit: { quota: 0, per: year }, mode: strict, charge: always",
    "limit: { quota: 0, per: year }, mode: approximate, max_overshoot: 50%",
    "limit: { quota: 0, per: year }, mode: split",
    "limit: { quota: 0, per: day, algorithm: sliding_window }, mode: split",
    "limit: { quota: 0, per: day, algorithm: sliding_log }, mode: split, charge: always",
    "limit: { concurrent: 0 }, mode: strict",
    "limit: { concurrent: 0 }, mode: split",
];

#[tokio::test]
#[ignore = "long"]
async fn every_kind_of_limit_denies_over_http_and_grpc() {
    let policy =
        |(n, kind)| format!("  - {{ name: p{n}, domain: d{n}, match: [ {{ key: tenant }} ], {kind} }}\n");
    let policies: String = KINDS.iter().enumerate().map(policy).collect();
    let (_redis, daemon) = region(&format!("policies:\n{policies}"), "").await;
    let (api, mut grpc) = (daemon.api(), Grpc::connect(&daemon.grpc_url()).await);
    let tenant = [("tenant", "7")];
    for (n, kind) in KINDS.iter().enumerate().cycle().take(2 * KINDS.len()) {
        let domain = format!("d{n}");
        let denied = api.check(&domain, &tenant, 0).await;
        let seen = (denied.status, denied.reason(), denied.header("retry-after"));
        assert_eq!(seen, (429, "over_limit".to_owned(), None), "{kind}");
        let report = api.post("/v1/report", &check_body(&domain, &tenant, 500)).await.unwrap();
        assert_eq!((report.status, &report.json()["allowed"]), (200, &json!(false)), "{kind}");
        for value in [0, 500, 0] {
            let mut asked = descriptor(&tenant);
            asked.hits_addend = Some(UInt64Value { value });
            let answer = grpc.ask(rls_request(&domain, vec![asked])).await.unwrap();
            assert_eq!(answer.overall_code(), Code::OverLimit, "{kind}, cost {value}");
        }
    }
}

#[tokio::test]
#[ignore = "long"]
async fn a_pod_denies_by_its_configuration_and_by_an_override() {
    let (redis, root) = (Redis::start().await, tempfile::tempdir().unwrap());
    let limit = |(key, unit, count)| {
        format!("  - {{ key: {key}, rate_limit: {{ unit: {unit}, requests_per_unit: {count} }} }}\n")
    };
    let limits = [("short", "second", 0), ("long", "month", 0), ("open", "month", 9_000)].map(limit);
    mount(root.path(), &format!("domain: llm\ndescriptors:\n{}", limits.concat()));
    let pod = Pod::start(&redis, &[("RUNTIME_ROOT", root.path().to_str().unwrap())]).await;
    let zero = json!({ "requestsPerUnit": 0, "unit": "MONTH" });
    let cases = [("short", None, 429), ("long", None, 429), ("open", Some(zero), 429), ("open", None, 200)];
    for (key, limit, status) in cases {
        for hits in ["0", "500", "0"] {
            let entries = json!([{ "key": key, "value": "7" }]);
            let descriptor = json!({ "entries": entries, "hitsAddend": hits, "limit": limit });
            let body = json!({ "domain": "llm", "descriptors": [descriptor] });
            assert_eq!(pod.http.post("/json", &body).await.unwrap().status, status, "{body}");
        }
    }
}
