//! Simultaneous requests that fit an untouched limit all pass, in any of three regions, and the other
//! regions see the bucket refill.

use crate::support::client::Api;
use crate::support::cluster::{Cluster, Plan};
use crate::support::load::unix_ms;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::time::Duration;

const POLICIES: &str = "
policies:
  - { name: day, domain: day, match: [{ key: k }], limit: { quota: 1000, per: day }, mode: strict }
  - { name: minute, domain: minute, match: [{ key: k }], limit: { quota: 20, per: minute }, mode: strict }
  - { name: strict, domain: strict, match: [{ key: k }], limit: { rate: 10/s, burst: 100 }, mode: strict }
  - { name: loose, domain: loose, match: [{ key: k }], limit: { rate: 10/s, burst: 100 },
      mode: approximate, max_overshoot: 10% }
  - { name: rate, domain: plan, match: [{ key: k }], limit: { rate: 10/s, burst: 500 }, mode: strict }
  - { name: plan, domain: plan, match: [{ key: k }], limit: { quota: 100, per: day }, mode: strict }
  - { name: short, domain: both, match: [{ key: k }], limit: { quota: 3, per: 5s }, mode: strict }
  - { name: long, domain: both, match: [{ key: k }], limit: { quota: 5, per: year }, mode: strict }
";

/// Sends `count` requests at once, and asserts that all pass.
async fn all_pass(api: &Api, domain: &str, key: &str, count: usize) {
    let attributes = [("k", key)];
    let answers = join_all((0..count).map(|_| api.check(domain, &attributes, 1))).await;
    let denied: Vec<_> =
        answers.iter().filter(|answer| answer.status != 200).map(|answer| &answer.text).collect();
    assert!(denied.is_empty(), "{} of {count} for {domain}, {key}: {denied:#?}", denied.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_first_crowd_within_the_limit_passes_in_every_region() {
    let (policies, rtt) = (POLICIES.into(), Duration::from_millis(80));
    let cluster = Cluster::start(Plan { policies, rtt, env: Plan::patient(), ..Plan::default() }).await;
    for (region, api) in cluster.apis().iter().enumerate() {
        let key = &region.to_string();
        // The other regions keep their reserves of a strict burst.
        for (domain, count) in [("day", 100), ("minute", 15), ("strict", 96), ("loose", 100), ("plan", 90)] {
            all_pass(api, domain, key, count).await;
        }
    }

    // The last tokens of a long quota pass in the next window of a short one on the same key.
    let api = &cluster.apis()[0];
    all_pass(api, "both", "7", 3).await;
    tokio::time::sleep(Duration::from_millis(5_500 - unix_ms() % 5_000)).await;
    all_pass(api, "both", "7", 1).await;
    all_pass(api, "both", "7", 1).await;
    assert_eq!(api.check("both", &[("k", "7")], 1).await.status, 429);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn remaining_tokens_grow_while_the_log_is_idle() {
    let cluster = Cluster::start(Plan { policies: POLICIES.into(), ..Plan::default() }).await;
    let apis = cluster.apis();
    assert_eq!(apis[0].check("strict", &[("k", "7")], 90).await.status, 200);
    // A level that grew only with log entries would take two or three values.
    let mut seen = BTreeSet::new();
    for _ in 0..20 {
        tokio::time::sleep(Duration::from_millis(200)).await;
        seen.insert(apis[1].check("strict", &[("k", "7")], 0).await.remaining());
    }
    assert!(seen.len() >= 6, "{seen:?}");
}
