//! Lost peers, a lost quorum, and bad links.

use super::observe::*;
use super::prometheus::Prometheus;
use crate::members::region;
use crate::support::cluster::REGIONS;
use crate::support::tools::file;
use crate::support::{eventually, hold};
use quorate_wan::{Direction, Link};
use std::num::NonZeroU64;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_leader_reports_a_lost_peer_and_a_lost_quorum_everywhere() {
    let (mut cluster, [leader, first, second]) = cluster().await;
    let prometheus = Prometheus::start(&cluster.daemons).await;
    let peer_alerts = ["QuorateDown", "QuoratePeerUnreachable", "QuoratePoliciesUnsettled"];
    let quorum_alerts = ["QuorateNoQuorum", "QuorateNoLeader", "QuorateCutOff"];
    healthy(&cluster.daemons[leader]).await;
    prometheus.is_quiet(&peer_alerts).await;

    cluster.daemons[first].kill();
    let daemon = &cluster.daemons[leader];
    let changed = daemon.admin().put_yaml("/v1/policies", &POLICIES.replace("10/m", "9/m")).await;
    assert_eq!(changed.expect("an answer").status, 200);
    degraded(daemon, "peer", &format!("unreachable: {}", REGIONS[first])).await;
    let state = daemon.state().await.expect("a state");
    assert!(state["peers"].as_array().expect("peers").iter().any(|peer| peer["why"].is_string()), "{state}");
    assert_eq!(daemon.admin().get("/readyz?quorum").await.expect("an answer").status, 200);
    prometheus.fires(&peer_alerts).await;
    prometheus.is_quiet(&quorum_alerts).await;

    cluster.daemons[second].kill();
    let daemon = &cluster.daemons[leader];
    let headline = degraded(daemon, "quorum", "a majority cannot be reached (1 of 3 voters)").await;
    assert!(headline.contains("no quorum"), "{headline}");
    still_decides(daemon).await;
    assert_eq!(daemon.admin().get("/readyz?quorum").await.expect("an answer").status, 503);
    assert_eq!(command(daemon, &["status", "--ready"]).await.0, Some(0));
    under_load(daemon, "pooled", 50, prometheus.fires(&["QuorateDeniesForLackOfLease"])).await;
    prometheus.fires(&quorum_alerts).await;
    degraded(daemon, "change", &format!("waits for {}", REGIONS[first])).await;

    cluster.daemons[first].spawn();
    cluster.daemons[second].spawn();
    healthy(&cluster.daemons[leader]).await;
    logs(&cluster.daemons[leader], "recovered").await;
    prometheus.is_quiet(&quorum_alerts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn bad_links_and_frequent_elections_raise_alerts() {
    let (cluster, [leader, other, far]) = cluster().await;
    let prometheus = Prometheus::start(&cluster.daemons).await;
    let daemon = &cluster.daemons[leader];
    prometheus.is_quiet(&["QuorateLeaderFlaps", "QuorateFarApart", "QuorateBehind"]).await;
    let transfer = async || {
        for next in [other, leader] {
            command(daemon, &["region", "transfer-leader", REGIONS[next]]).await;
            tokio::time::sleep(Duration::from_millis(400)).await;
        }
    };
    cluster
        .links_of(far)
        .for_each(|link| link.set_delay_one_way(Direction::ToTarget, Duration::from_millis(450)));
    repeating(transfer, prometheus.fires(&["QuorateLeaderFlaps", "QuorateFarApart"])).await;
    cluster.links_of(far).for_each(|link| link.set_delay_one_way(Direction::ToTarget, Duration::ZERO));
    region(&daemon.admin(), &["transfer-leader", REGIONS[leader]]).await;

    // A region returns over a narrow link, after the others have written many entries.
    cluster.links_of(far).for_each(|link| link.set_refuses(true));
    let applied = async || {
        daemon.admin().get("/metrics").await.map(|metrics| {
            let line = metrics.text.lines().find(|line| line.starts_with("quorate_raft_applied"));
            line.and_then(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).expect("the applied index")
        })
    };
    let target = applied().await.expect("metrics") + 1_100;
    let written = eventually("the log grows", SOON * 3, || async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let now = applied().await?;
        hold(now > target, || format!("{now} of {target}"))
    });
    under_load(daemon, "pooled", 50, under_load(&cluster.daemons[other], "pooled", 50, written)).await;
    for link in cluster.links_of(far) {
        link.set_bandwidth_one_way(Direction::ToTarget, NonZeroU64::new(8_000));
        link.set_refuses(false);
    }
    prometheus.fires(&["QuorateBehind"]).await;
    cluster.links_of(far).for_each(|link| link.set_bandwidth_one_way(Direction::ToTarget, None));
    prometheus.is_quiet(&["QuorateBehind"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_runbook_mends_one_broken_link_to_the_leader() {
    let runbooks = file("docs/runbooks.md");
    let (_, runbook) = runbooks.split_once("### QuoratePeerUnreachable").expect("its section");
    assert!(runbook.split("###").next().is_some_and(|steps| steps.contains("region transfer-leader")));
    let (cluster, [leader, cut, third]) = cluster().await;
    let is_between = |link: &&Link| cluster.links_of(cut).any(|other| other.addr() == link.addr());
    cluster.links_of(leader).filter(is_between).for_each(Link::partition);
    degraded(&cluster.daemons[leader], "peer", REGIONS[cut]).await;

    region(&cluster.daemons[third].admin(), &["transfer-leader", REGIONS[third]]).await;
    for daemon in &cluster.daemons {
        eventually("the region gets a lease", SOON, || async {
            let answer = daemon.api().check("pooled", &[("k", &rand::random::<u64>().to_string())], 50).await;
            hold(answer.status == 200, || answer.text)
        })
        .await;
    }
}
