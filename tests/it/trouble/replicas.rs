//! Alerts and the dashboard in a region with several daemons.

use super::observe::{POLICIES, SOON};
use super::prometheus::Prometheus;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::tools::file;
use crate::support::{eventually, hold};
use serde_json::Value;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn one_broken_replica_raises_a_ticket_and_a_lost_member_pages() {
    let redis = Redis::start().await;
    let member = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    let settings = member.replica_settings();
    let (replica, unscraped) = tokio::join!(Daemon::start(settings.clone()), Daemon::start(settings.clone()));
    let mut broken = Daemon::down(Settings { redis: Some(Redis::down().url()), ..settings });
    broken.spawn();
    let mut daemons = [member, replica, broken];
    let prometheus = Prometheus::start(&daemons).await;
    for daemon in [&daemons[0], &daemons[1], &unscraped] {
        daemon.api().check("open", &[("k", "7")], 1).await;
    }
    let panels =
        [("Regions ready", 0, 1.0), ("Replicas", 1, 2.0), ("Requests, by daemon and in sum", 1, 3.0)];
    for (title, target, expected) in panels {
        eventually(title, SOON, || async {
            let values = prometheus.query(&panel_query(title, target)).await;
            hold(values == [expected], || format!("{values:?}"))
        })
        .await;
    }
    prometheus.fires(&["QuorateReplicasNotReady"]).await;
    prometheus
        .is_quiet(&[
            "QuorateNotReady",
            "QuorateStoreDetached",
            "QuorateMemberAway",
            "QuoratePoliciesUnsettled",
        ])
        .await;
    daemons[0].kill();
    prometheus.fires(&["QuorateMemberAway", "QuorateNotReady"]).await;
}

/// A query of the dashboard, with totals in place of rates.
fn panel_query(title: &str, target: usize) -> String {
    let dashboard: Value =
        serde_json::from_str(&file("deploy/grafana/dashboards/quorate.json")).expect("JSON");
    let panel = dashboard["panels"].as_array().expect("panels").iter().find(|panel| panel["title"] == title);
    let query = panel.expect("the panel")["targets"][target]["expr"].as_str().expect("a query");
    let values =
        [("$job", "quorate"), ("$region", ".*"), ("$__rate_interval", "1m"), ("rate(", "max_over_time(")];
    values.into_iter().fold(query.to_owned(), |query, (name, value)| query.replace(name, value))
}
