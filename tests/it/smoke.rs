//! A short end-to-end test that every change must pass. Three regions share a limit, with Envoy in front and
//! the console in a browser. Meanwhile a region is partitioned, a leader killed and a store wiped.

use crate::support::browser::Browser;
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::envoy::Envoy;
use crate::support::load::{History, LoadSpec, Steady};
use crate::support::meter::{Admitted, Bound};
use crate::support::{HANG, eventually, hold};
use std::time::{Duration, Instant};

/// The domain and the key are those of `deploy/envoy.yaml`.
const POLICIES: &str = "
policies:
  - { name: p, domain: api, match: [ { key: tenant } ], limit: { rate: 20/s, burst: 40 }, mode: strict }
";

/// Waits until a region has admitted twenty more requests.
async fn admits(history: &History, region: usize) {
    let from = Instant::now();
    eventually(&format!("{} admits requests", REGIONS[region]), HANG, || async {
        let admitted = history.admitted_in("all", region, from, Instant::now());
        hold(admitted >= 20, || format!("{admitted}; by second:\n{}", history.by_second("all")))
    })
    .await;
}

/// Sends requests through Envoy until one is admitted and one denied. Returns the admitted ones.
async fn ask_through(envoy: &Envoy) -> Vec<Admitted> {
    let (mut admitted, mut denied) = (Vec::new(), false);
    let end = Instant::now() + HANG;
    while admitted.is_empty() || !denied {
        assert!(Instant::now() < end, "{} let through, denied: {denied}", admitted.len());
        let sent = Instant::now();
        let answer = envoy.api().get_with("/", &[("x-tenant", "42")]).await.expect("Envoy answers");
        // Envoy lets everything through, without the fields, until it has found the daemon healthy.
        if answer.header("x-ratelimit-limit").is_none() {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        }
        match answer.status {
            200 => admitted.push(Admitted { sent, answered: Instant::now(), cost: 1 }),
            429 => denied = true,
            other => panic!("{other}: {answer:?}"),
        }
    }
    admitted
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_regions_keep_one_limit_through_faults() {
    let plan = Plan {
        policies: POLICIES.to_owned(),
        rtt: Duration::from_millis(40),
        env: Plan::patient(),
        ..Plan::default()
    };
    let (mut cluster, browser) = tokio::join!(Cluster::start(plan), Browser::start());
    let envoy = Envoy::start(cluster.daemons[0].grpc_address()).await;
    let history = History::default();
    // More than twice the limit.
    let ask = LoadSpec::new("all", "api", &[("tenant", "42")]);
    let load = Steady::start(&ask, &cluster.apis(), &[15; 3], &history);
    let through_envoy = ask_through(&envoy).await;

    let leader = cluster.agreed_leader(HANG, &[0, 1, 2]).await;
    let (here, alone) = ((leader + 1) % 3, (leader + 2) % 3);
    browser.open(&format!("{}/console", cluster.daemons[here].admin().url())).await;
    let healthy = |region: usize| format!("[data-region='{}'][data-health='Healthy']", REGIONS[region]);
    for (region, name) in REGIONS.iter().enumerate() {
        browser.shows(&healthy(region), name, HANG).await;
    }
    browser.shows("table", "tenant=42", HANG).await;

    cluster.cut_off(alone);
    let cut_off = format!("[data-region='{}'][data-health='Cut off']", REGIONS[alone]);
    browser.shows(&cut_off, REGIONS[alone], HANG).await;
    admits(&history, here).await;
    cluster.heal(alone);
    browser.shows(&healthy(alone), REGIONS[alone], HANG).await;

    cluster.daemons[leader].kill();
    cluster.agreed_leader(HANG, &[here, alone]).await;
    admits(&history, here).await;
    cluster.daemons[leader].spawn();
    cluster.daemons[leader].ready().await;

    assert_eq!(cluster.redis[here].cli(&["FLUSHALL"]).await, "OK");
    for region in 0..REGIONS.len() {
        admits(&history, region).await;
    }
    drop(load);
    let mut admitted = history.admitted("all");
    println!("{} admitted, and {} through Envoy", admitted.len(), through_envoy.len());
    admitted.extend(through_envoy);
    Bound::per_second(20, 40).must_hold(&admitted);
}
