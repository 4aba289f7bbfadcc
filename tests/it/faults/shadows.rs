//! A shadow policy and a cost of 0 get the answer that a real request would get, in three regions.

use crate::support::client::{Api, check_body};
use crate::support::cluster::{Cluster, Plan};
use crate::support::{eventually, hold};
use std::time::Duration;

const POLICIES: &str = "
x-all: &all { match: [ { key: tenant } ], mode: strict }
policies:
  - { <<: *all, name: quota, domain: quota, limit: { quota: 20, per: year }, shadow: true }
  - { <<: *all, name: rate, domain: rate, limit: { rate: 20/d }, shadow: true }
  - { <<: *all, name: usage, domain: usage, limit: { quota: 10000, per: year } }
";

async fn start() -> (Cluster, Vec<Api>) {
    let rtt = Duration::from_millis(80);
    let cluster = Cluster::start(Plan { policies: POLICIES.to_owned(), rtt, ..Plan::default() }).await;
    let apis = cluster.apis();
    for api in &apis {
        eventually("the region gets leases", Duration::from_secs(30), || async {
            let answer = api.check("usage", &[("tenant", "first")], 1_000).await;
            hold(answer.status == 200, || answer.text.clone())
        })
        .await;
    }
    (cluster, apis)
}

async fn would_pass(api: &Api, domain: &str, tenant: &str, cost: i64) -> bool {
    let answer = api.check(domain, &[("tenant", tenant)], cost).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    answer.reason() == "ok"
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_shadow_policy_counts_what_enforcement_would_do() {
    let (_cluster, apis) = start().await;
    for domain in ["quota", "rate"] {
        // Six tenants ask three times: in one region, or in one after the other, at different paces.
        for tenant in 0..6 {
            for turn in 0..3 {
                let api = &apis[(tenant + turn * (tenant % 2)) % 3];
                assert!(would_pass(api, domain, &tenant.to_string(), 1).await, "{domain}: {tenant}, {turn}");
                tokio::time::sleep(Duration::from_millis([0, 60, 150][tenant / 2])).await;
            }
        }
        for (tenant, pause_ms) in [("hasty", 0), ("calm", 100)] {
            let mut passed = 0;
            for _ in 0..12 {
                passed += u32::from(would_pass(&apis[1], domain, tenant, 3).await);
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            }
            assert_eq!(passed, 6, "{domain}, {tenant}: a cost of 3 fits into 20 six times");
        }
        for api in &apis {
            eventually("the costs count everywhere", Duration::from_secs(15), || async {
                let left = api.check(domain, &[("tenant", "calm")], 0).await.remaining();
                hold(left <= 2, || format!("{domain}: {left} are left"))
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_cost_of_zero_passes_if_another_region_holds_the_tokens_for_a_debt() {
    let (_cluster, apis) = start().await;
    let tenant = [("tenant", "7")];
    // A region that has to wait is allotted the cost of many requests: here, the whole pool.
    assert_eq!(apis[0].check("usage", &tenant, 200).await.status, 200);
    apis[1].post("/v1/report", &check_body("usage", &tenant, 9_700)).await.unwrap();
    let answer = apis[1].check("usage", &tenant, 0).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    apis[1].post("/v1/report", &check_body("usage", &tenant, 500)).await.unwrap();
    assert_eq!(apis[1].check("usage", &tenant, 0).await.status, 429);
}
