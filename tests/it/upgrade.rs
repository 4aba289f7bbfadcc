//! A cluster of the last release is upgraded region by region, under load, as docs/operating/upgrade.md says.

use crate::support::client::{Api, check_body};
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::daemon::{quorate, released_binary};
use crate::support::load::{History, LoadSpec, Steady};
use crate::support::meter::Bound;
use crate::support::{eventually, hold};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// Generous, for a busy machine.
const DEADLINE: Duration = Duration::from_secs(90);

/// Only `rate` refills during the test.
const POLICIES: &str = "
policies:
  - { name: rate, domain: rate, match: [{ key: k }], limit: { rate: 20/s, burst: 40 }, mode: strict }
  - { name: quota, domain: quota, match: [{ key: k }], limit: { quota: 600, per: year }, mode: strict }
  - { name: shared, domain: shared, match: [{ key: k }], limit: { rate: 1/d, burst: 60 }, mode: strict }
  - { name: slow, domain: slow, match: [{ key: k }], limit: { rate: 3/d, burst: 90 }, mode: split }
  - { name: split, domain: split, match: [{ key: k }], limit: { quota: 90, per: year }, mode: split }
  - { name: log, domain: log, match: [{ key: k }], mode: split,
      limit: { quota: 90, per: day, algorithm: sliding_log } }
  - { name: permits, domain: permits, match: [{ key: k }], limit: { concurrent: 3, ttl: 60m }, mode: split }
";
/// Applied to the old cluster, so that only its log has it.
const ADDED: &str = "  - { name: added, domain: added, match: [{ key: k }], unlimited: true }\n";
/// The release cannot apply this.
const TOO_NEW: &str = "  - { name: exempt, domain: exempt, match: [{ key: k }], exempt: true }\n";
/// Each region has 30 tokens of each of these.
const SPLIT: [&str; 3] = ["slow", "split", "log"];
const KEY: &[(&str, &str)] = &[("k", "7")];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_cluster_is_upgraded_under_load_and_forgets_nothing() {
    let mut cluster = Cluster::start(Plan {
        policies: POLICIES.to_owned(),
        rtt: Duration::from_millis(40),
        env: Plan::patient(),
        binary: Some(released_binary()),
        ..Plan::default()
    })
    .await;
    let apis = cluster.apis();
    let mut permits = Vec::new();
    for api in &apis {
        permits.push(spend_split_limits(api).await);
    }
    spend(&apis[0], "shared", 40).await;
    apply(&cluster.daemons[0].admin(), &[POLICIES, ADDED].concat()).await.expect("the release applies it");

    let history = History::default();
    let loads = [("rate", 15), ("quota", 1)]
        .map(|(name, rate)| Steady::start(&LoadSpec::new(name, name, KEY), &apis, &[rate; 3], &history));
    every_region_admits(&history).await;

    let newest = [POLICIES, ADDED, TOO_NEW].concat();
    let leader = cluster.agreed_leader(DEADLINE, &[0, 1, 2]).await;
    let first = (leader + 1) % 3;
    for region in [first, (leader + 2) % 3, leader] {
        if region == leader {
            // Until here new daemons followed an old leader. This is the other mix.
            let admin = cluster.daemons[first].admin();
            let output =
                quorate(&["region", "transfer-leader", REGIONS[first], "--admin", &admin.url()]).await;
            assert!(output.status.success(), "{output:?}");
            every_region_admits(&history).await;
            let answer =
                admin.put_yaml("/v1/policies", &[POLICIES, ADDED].concat()).await.expect("an answer");
            assert!(answer.status == 200 && answer.text.contains("not in the history"), "{}", answer.text);
            let refusal = apply(&admin, &newest).await.expect_err("one region is too old");
            assert!(refusal.contains("too old"), "{refusal}");
        }
        cluster.daemons[region].upgrade().await;
        every_region_admits(&history).await;
        assert_remembered(&apis[region], &permits[region]).await;
    }
    let admin = cluster.daemons[leader].admin();
    eventually("new features work", DEADLINE, || apply(&admin, &newest)).await;
    every_region_admits(&history).await;
    drop(loads);

    for (api, permit) in apis.iter().zip(&permits) {
        assert_remembered(api, permit).await;
    }
    Bound::per_second(20, 40).must_hold(&history.admitted("rate"));
    // The lower ends allow for what was leased or in flight when a daemon stopped: that counts as spent.
    let shared = 40 + exhaust(&apis, "shared").await;
    assert!((50..=60).contains(&shared), "{shared} of a burst of 60 were admitted");
    let quota = exhaust(&apis, "quota").await + history.admitted("quota").len();
    assert!((540..=600).contains(&quota), "{quota} of a quota of 600 were admitted");
    println!("admitted over the whole upgrade: {shared} of 60, {quota} of 600");
    for daemon in &cluster.daemons {
        assert!(!daemon.log().contains(" ERROR "), "{}", daemon.log());
    }
}

async fn spend(api: &Api, domain: &str, cost: i64) {
    eventually(&format!("{domain} admits {cost}"), DEADLINE, || async {
        let answer = api.check(domain, KEY, cost).await;
        hold(answer.status == 200, || answer.text)
    })
    .await;
}

/// Spends 20 of the region's 30 tokens of each split limit, and returns the handle of its only permit.
async fn spend_split_limits(api: &Api) -> Value {
    for domain in SPLIT {
        spend(api, domain, 20).await;
    }
    let answer = api.post("/v1/acquire", &check_body("permits", KEY, 1)).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}", answer.text);
    json!({ "lease": answer.json()["lease"] })
}

async fn assert_remembered(api: &Api, permit: &Value) {
    for domain in SPLIT {
        assert_eq!(api.check(domain, KEY, 0).await.remaining(), 10, "{domain}");
        assert_eq!(api.check(domain, &[("k", "idle")], 0).await.remaining(), 30, "{domain}, never used");
    }
    assert_eq!(api.check("permits", KEY, 1).await.status, 429, "the permit is still in use");
    assert_eq!(api.post("/v1/renew", permit).await.expect("an answer").status, 200);
    assert_eq!(api.check("added", KEY, 1).await.limit()["policy"], "added");
}

/// Waits until each region has admitted more than its reserve could within the deadline: leases work.
async fn every_region_admits(history: &History) {
    let from = Instant::now();
    eventually("every region admits requests", DEADLINE, || async {
        let admits = |region| history.admitted_in("rate", region, from, Instant::now()) >= 20;
        hold((0..REGIONS.len()).all(admits), || history.by_second("rate"))
    })
    .await;
}

async fn apply(admin: &Api, policies: &str) -> Result<(), String> {
    let answer = admin.put_yaml("/v1/policies", policies).await?;
    hold(answer.status == 200, || answer.text)
}

/// Spends until each region answers `over_limit`, and returns how many tokens that took.
async fn exhaust(apis: &[Api], domain: &str) -> usize {
    let (mut admitted, end) = (0, Instant::now() + DEADLINE);
    for api in apis {
        loop {
            let answer = api.check(domain, KEY, 1).await;
            assert!(Instant::now() < end, "{domain}: {admitted} admitted, then {}", answer.text);
            if answer.reason() == "over_limit" {
                break;
            }
            admitted += usize::from(answer.status == 200);
        }
    }
    admitted
}
