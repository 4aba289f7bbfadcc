//! Usage that is reported late, or too late.

use super::observe::*;
use super::prometheus::Prometheus;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use serde_json::json;

const COUNTED: &str = "
policies:
  - { name: p, domain: d, match: [{ key: k }], limit: { quota: 900, per: hour }, mode: split, usage: { keep: 30d } }
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn usage_that_waits_for_a_quorum_raises_a_ticket() {
    let cluster = Cluster::start(Plan { policies: COUNTED.into(), ..Plan::default() }).await;
    let prometheus = Prometheus::start(&cluster.daemons).await;
    cluster.cut_off(0);
    // More than one report holds.
    for key in 0..1_600 {
        assert_eq!(cluster.daemons[0].api().check("d", &[("k", &key.to_string())], 5).await.status, 200);
    }
    prometheus.fires(&["QuorateUsageLags"]).await;
    cluster.heal(0);
    prometheus.is_quiet(&["QuorateUsageLags"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_count_for_a_window_that_a_wrong_clock_has_made_final_pages() {
    let redis = Redis::start().await;
    let more = "clock_hold: 0s\n".to_owned();
    let daemon =
        Daemon::start(Settings { clock: Some(0), more, ..Settings::alone(&redis.url(), COUNTED) }).await;
    let prometheus = Prometheus::start(std::slice::from_ref(&daemon)).await;
    let check = json!({ "domain": "d", "attributes": { "k": "7" }, "id": "a", "cost": 5 });
    let receipt = daemon.api().post("/v1/check", &check).await.expect("an answer").json()["receipt"].clone();
    daemon.set_clock(86_400);
    eventually("the window is final", SOON, || async {
        let usage = daemon.admin().get("/v1/usage").await?;
        hold(usage.json()["usage"][0]["final"] == true, || usage.text)
    })
    .await;
    prometheus.is_quiet(&["QuorateUsageLost"]).await;
    let settled = daemon.api().post("/v1/settle", &json!({ "receipt": receipt, "cost": 9 })).await;
    assert_eq!(settled.expect("an answer").json()["settled"], true);
    prometheus.fires(&["QuorateUsageLost"]).await;
}
