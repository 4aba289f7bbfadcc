//! The quickstart's policy and one without `on_partition` go through a rolling upgrade, and through
//! partitions before and after the default changes.

use super::DEADLINE;
use crate::customers::fixture::{put, usage};
use crate::replicas::keep::BEYOND_LIVENESS;
use crate::support::client::{Api, check_body};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{quorate, released_binary};
use crate::support::load::{History, LoadSpec, Steady};
use crate::support::meter::Bound;
use crate::support::{eventually, hold};
use crate::trouble::observe::command;
use serde_json::json;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const POLICIES: &str = "
policies:
  - { name: monthly, domain: api, match: [{ key: customer }], customer_key: customer, mode: approximate,
      limit: { quota: 1000, per: year }, plans: { pro: { quota: 1000000 } }, usage: { keep: 40d }, on_fault: serve }
  - { name: rate, domain: rate, match: [{ key: k }], limit: { rate: 30/s, burst: 60 }, mode: strict }
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn bills_are_exact_and_the_bound_holds_while_the_default_in_a_partition_changes() {
    let (rtt, binary) = (Duration::from_millis(40), Some(released_binary()));
    let plan = Plan { policies: POLICIES.into(), rtt, env: Plan::patient(), binary, ..Plan::default() };
    let mut cluster = Cluster::start(plan).await;
    let (apis, admin) = (cluster.apis(), cluster.daemons[0].admin());
    put(&admin, "acme", json!({ "plan": "pro" })).await;
    let (history, stop) = (History::default(), CancellationToken::new());
    // Twice the limit, so that the bound is met.
    let load = Steady::start(&LoadSpec::new("rate", "rate", &[("k", "7")]), &apis, &[20; 3], &history);
    let buyers = Vec::from_iter(apis.iter().map(|api| tokio::spawn(buy(api.clone(), stop.clone()))));

    let file = cluster.daemons[0].config_file();
    let told = String::from_utf8(quorate(&["validate", file.to_str().unwrap()]).await.stderr).unwrap();
    assert!(told.contains("`on_partition` is `keep` for `rate`"), "{told}");
    for daemon in &mut cluster.daemons {
        daemon.upgrade().await;
        assert!(daemon.log().contains("write `on_partition: reserve`"), "{}", daemon.log());
    }
    let before = admitted_while_cut_off(&cluster, &history).await;
    eventually("the upgrade is finished", DEADLINE, || async {
        let (code, told) = command(&cluster.daemons[0], &["upgrade", "finish"]).await;
        hold(code == Some(0), || told)
    })
    .await;
    let after = admitted_while_cut_off(&cluster, &history).await;
    println!("in 5 s a cut-off region admitted {before}, and {after} after the upgrade");
    assert!(before <= 3 && after >= 12, "{before}, then {after}");

    drop(load);
    stop.cancel();
    Bound::per_second(30, 60).must_hold(&history.admitted("rate"));
    let bought: i64 = futures::future::try_join_all(buyers).await.unwrap().iter().sum();
    println!("{bought} requests were admitted and billed");
    assert_eq!(usage(&admin, ("monthly", "acme"), &[bought]).await[0]["lost"], json!([]));
}

/// What the first region admits in 5 s, once its liveness has ended.
async fn admitted_while_cut_off(cluster: &Cluster, history: &History) -> usize {
    let from = Instant::now();
    eventually("the region has a lease", DEADLINE, || async {
        hold(history.admitted_in("rate", 0, from, Instant::now()) >= 100, || history.by_second("rate"))
    })
    .await;
    cluster.cut_off(0);
    tokio::time::sleep(BEYOND_LIVENESS).await;
    let from = Instant::now();
    tokio::time::sleep(Duration::from_secs(5)).await;
    let admitted = history.admitted_in("rate", 0, from, Instant::now());
    cluster.heal(0);
    admitted
}

/// Asks ten times a second, and repeats a request that has got no decision. Returns how many were admitted.
async fn buy(api: Api, stop: CancellationToken) -> i64 {
    let mut admitted = 0;
    while !stop.is_cancelled() {
        let mut body = check_body("api", &[("customer", "acme")], 1);
        body["id"] = format!("{}-{admitted}", api.url()).into();
        eventually("a request is admitted", DEADLINE, || async {
            let answer = api.post("/v1/check", &body).await?;
            hold(answer.status == 200, || answer.text)
        })
        .await;
        admitted += 1;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    admitted
}
