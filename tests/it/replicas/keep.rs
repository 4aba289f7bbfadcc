//! `on_partition: keep`, which is the default, on members and replicas.

use super::fixture::{answers, check, replica_of};
use crate::stores::Shards;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::Daemon;
use crate::support::sentinel::Watched;
use std::time::Duration;

const POLICIES: &str = "
policies:
  - { name: kept, domain: kept, match: [{ key: k }], limit: { rate: 100/s, burst: 100 }, mode: strict, on_partition: keep }
  - { name: sold, domain: sold, match: [{ key: k }], customer_key: k, limit: { rate: 100/s, burst: 100 }, mode: strict }
  - { name: usual, domain: usual, match: [{ key: k }], limit: { rate: 100/s, burst: 100 }, mode: strict }
  - { name: bare, domain: bare, match: [{ key: k }], limit: { rate: 100/s, burst: 100 }, mode: strict, on_partition: reserve }
";
pub const BEYOND_LIVENESS: Duration = Duration::from_secs(14);

async fn visit(daemon: &Daemon) {
    for domain in ["kept", "sold", "usual", "bare"] {
        answers(daemon, (domain, "a", 10), 200).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_is_cut_off_keeps_half_and_the_others_get_the_rest() {
    let plan = Plan { policies: POLICIES.into(), env: Plan::patient(), ..Plan::default() };
    let cluster = Cluster::start(plan).await;
    let (member, other) = (&cluster.daemons[0], &cluster.daemons[1]);
    let replica = replica_of(member).await;
    visit(&replica).await;
    cluster.cut_off(0);
    tokio::time::sleep(BEYOND_LIVENESS).await;
    assert_eq!(check(member, "bare", "a", 20).await.status, 429);
    answers(other, ("bare", "a", 80), 200).await;
    for domain in ["kept", "sold", "usual"] {
        for daemon in [member, &replica, other] {
            let refused = check(daemon, domain, "a", 60).await;
            assert_eq!(refused.reason(), "no_lease", "{domain}: {}", refused.text);
        }
        for daemon in [member, &replica] {
            assert_eq!(check(daemon, domain, "a", 20).await.status, 200, "{domain}");
        }
        answers(other, (domain, "a", 40), 200).await;
    }
    for daemon in [member, other] {
        let view = daemon.admin().get("/v1/buckets/kept?k=a").await.unwrap().json();
        let regions = view["regions"].as_array().unwrap();
        let lease = &regions.iter().find(|of| of["region"] == "ap-south").unwrap()["lease"];
        assert!(lease["burst"].as_u64() > Some(40_000_000), "{view}");
        assert!(lease["left_ms"].as_u64() > Some(3_000_000), "{view}");
    }
    cluster.heal(0);
    answers(other, ("kept", "a", 80), 200).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_replicas_of_the_only_region_keep_its_leases_without_their_member() {
    let plan = Plan { policies: POLICIES.into(), ..Plan::default() };
    let mut cluster = Cluster::start_among(plan, "", &["eu-west", "us-east"]).await;
    let replica = replica_of(&cluster.daemons[0]).await;
    answers(&replica, ("usual", "a", 90), 200).await;
    cluster.daemons[0].kill();
    tokio::time::sleep(BEYOND_LIVENESS).await;
    answers(&replica, ("usual", "a", 90), 200).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn without_a_majority_regions_on_sentinel_and_on_a_cluster_keep_their_leases_too() {
    let (shards, watched) = (Shards::start().await, Watched::start().await);
    let stores = [Some(shards.url()), Some(watched.url()), None];
    let plan = Plan { policies: POLICIES.into(), stores, env: Plan::patient(), ..Plan::default() };
    let cluster = Cluster::start(plan).await;
    let homes = [(replica_of(&cluster.daemons[0]).await, "a"), (replica_of(&cluster.daemons[1]).await, "b")];
    let domains = [("kept", 200), ("sold", 200), ("usual", 200), ("bare", 429)];
    for (replica, tenant) in &homes {
        for (domain, _) in domains {
            answers(replica, (domain, tenant, 10), 200).await;
        }
    }
    (0..2).for_each(|region| cluster.cut_off(region));
    tokio::time::sleep(BEYOND_LIVENESS).await;
    for (replica, tenant) in &homes {
        for (domain, status) in domains {
            assert_eq!(check(replica, domain, tenant, 40).await.status, status, "{domain} {tenant}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn every_busy_region_has_a_kept_part_although_one_came_first() {
    let policies = "
x-all: &all { match: [{ key: k }], mode: strict, reserve: 0%, wait: 5s, on_partition: keep }
policies:
  - { <<: *all, name: rate, domain: rate, limit: { rate: 400/s, burst: 100 } }
  - { <<: *all, name: slots, domain: slots, limit: { quota: 200, per: 2s, algorithm: sliding_log } }
";
    let (domains, env) = (["rate", "slots"], Plan::patient());
    let cluster = Cluster::start(Plan { policies: policies.into(), env, ..Plan::default() }).await;
    for domain in domains {
        answers(&cluster.daemons[0], (domain, "a", 1), 200).await;
    }
    for _ in 0..60 {
        for daemon in &cluster.daemons {
            futures::future::join_all(domains.map(|domain| check(daemon, domain, "a", 4))).await;
        }
        tokio::time::sleep(Duration::from_millis(400)).await;
    }
    (0..2).for_each(|region| cluster.cut_off(region));
    tokio::time::sleep(BEYOND_LIVENESS + Duration::from_secs(6)).await;
    let mut denied = Vec::new();
    for (region, daemon) in cluster.daemons.iter().enumerate() {
        for domain in domains {
            denied.extend((check(daemon, domain, "a", 4).await.status != 200).then_some((domain, region)));
        }
    }
    assert_eq!(denied, []);
}
