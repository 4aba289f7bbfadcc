//! Leases and allotments that stay in their region: what they spare, and what they may not cost.

use crate::support::client::Api;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::Daemon;
use crate::support::{eventually, hold};
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(30);

async fn start(limit: &str) -> Cluster {
    start_in("strict", limit).await
}

async fn start_in(mode: &str, limit: &str) -> Cluster {
    Cluster::start(Plan { policies: policies(mode, limit), env: Plan::patient(), ..Plan::default() }).await
}

fn policies(mode: &str, limit: &str) -> String {
    format!(
        "policies: [{{ name: p, domain: api, match: [{{ key: tenant }}], limit: {limit}, mode: {mode} }}]"
    )
}

async fn spend(api: &Api, tenant: &str, cost: i64) {
    let answer = api.check("api", &[("tenant", tenant)], cost).await;
    assert_eq!(answer.status, 200, "{}", answer.text);
}

async fn remaining(api: &Api) -> u64 {
    api.check("api", &[("tenant", "7")], 0).await.remaining()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_returning_tenant_needs_no_other_region_until_its_regions_liveness_ends() {
    let cluster = start_in("strict, on_partition: reserve", "{ rate: 10/s, burst: 20 }").await;
    let apis = cluster.apis();
    spend(&apis[0], "7", 3).await;
    // Longer than one renewal lasts.
    tokio::time::sleep(Duration::from_secs(15)).await;
    cluster.cut_off(0);
    spend(&apis[0], "7", 9).await;
    eventually("another region has all but two reserves", WITHIN, || async {
        let answer = apis[1].check("api", &[("tenant", "7")], 18).await;
        hold(answer.status == 200, || answer.text)
    })
    .await;
    assert_eq!(apis[0].check("api", &[("tenant", "7")], 2).await.status, 429);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn other_regions_count_an_allotment_as_remaining_and_its_loss_costs_little() {
    let cluster = start("{ quota: 1000000, per: year }").await;
    let apis = cluster.apis();
    spend(&apis[0], "7", 20_000).await;
    eventually("another region has heard of it", WITHIN, || async {
        let left = remaining(&apis[1]).await;
        hold((940_000..=980_000).contains(&left), || left.to_string())
    })
    .await;
    spend(&apis[0], "7", 20_000).await;
    assert_eq!(cluster.redis[0].cli(&["FLUSHALL"]).await, "OK");
    spend(&apis[1], "7", 830_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn members_and_replicas_count_the_unspent_lease_of_another_region_as_remaining() {
    let cluster = start("{ rate: 6/d, burst: 600 }").await;
    let replica = Daemon::start(cluster.daemons[2].replica_settings()).await;
    spend(&cluster.daemons[0].api(), "7", 50).await;
    for api in [cluster.daemons[1].api(), replica.api()] {
        // All but the 50, and what the two other regions have of their reserves of 10.
        eventually("it counts the lease", WITHIN, || async {
            let left = remaining(&api).await;
            hold((530..=540).contains(&left), || left.to_string())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn new_tenants_are_served_while_a_steep_reduction_settles() {
    let cluster = start("{ rate: 200/s, burst: 4000 }").await;
    let (api, admin) = (cluster.daemons[0].api(), cluster.daemons[0].admin());
    let lowered =
        admin.put_yaml("/v1/policies", &policies("strict", "{ rate: 6/h, burst: 20 }")).await.unwrap();
    assert_eq!(lowered.status, 200, "{}", lowered.text);
    for tenant in 0..20 {
        spend(&api, &tenant.to_string(), 2).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_returning_tenant_of_a_short_quota_needs_no_other_region() {
    let cluster = start_in("strict, on_partition: reserve", "{ quota: 1000, per: 3s }").await;
    let apis = cluster.apis();
    spend(&apis[0], "7", 100).await;
    // Longer than one renewal lasts.
    tokio::time::sleep(Duration::from_secs(15)).await;
    cluster.cut_off(0);
    let answer = apis[0].check("api", &[("tenant", "7")], 450).await;
    assert_eq!(answer.status, 200, "{}", answer.text);
    eventually("another region has all but the reserves", WITHIN, || async {
        let answer = apis[1].check("api", &[("tenant", "7")], 950).await;
        hold(answer.status == 200, || answer.text)
    })
    .await;
    assert_eq!(apis[0].check("api", &[("tenant", "7")], 100).await.status, 429);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn overshoot_is_credit_that_ends_with_the_quota() {
    let cluster = start_in("approximate, max_overshoot: 100%", "{ quota: 300, per: year }").await;
    let mut admitted = 0;
    for api in cluster.apis() {
        while api.check("api", &[("tenant", "7")], 10).await.status == 200 {
            admitted += 10;
            // Near the end, the regions hear of each request before the next.
            tokio::time::sleep(Duration::from_millis(if admitted < 250 { 50 } else { 1_000 })).await;
        }
    }
    assert!((300..=330).contains(&admitted), "{admitted}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_partitioned_region_keeps_its_credit() {
    let cluster = start_in("approximate, max_overshoot: 300%", "{ quota: 300, per: year }").await;
    let apis = cluster.apis();
    spend(&apis[0], "other", 1).await;
    cluster.cut_off(0);
    spend(&apis[0], "7", 300).await;
    assert_eq!(apis[0].check("api", &[("tenant", "7")], 1).await.status, 429);
}
