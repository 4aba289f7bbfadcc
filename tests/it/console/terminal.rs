//! `quorate top` and `quorate status`.

use super::fixture::{Fixture, SOON};
use crate::support::cluster::REGIONS;
use crate::support::daemon::quorate;
use crate::support::load::{History, LoadSpec, Steady};
use crate::support::{eventually, hold};
use serde_json::Value;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn top_and_status_show_the_cluster_and_a_partition_as_lines() {
    let cluster = Fixture::start_without_browser().await;
    let history = History::default();
    let ask = LoadSpec::new("logins", "auth", &[("account", "mallory\u{1b}[31m")]);
    let _load = Steady::start(&ask, &cluster.apis(), &[6, 6, 6], &history);
    let leader = cluster.agreed_leader(SOON, &[0, 1, 2]).await;
    let (here, alone) = ((leader + 1) % 3, (leader + 2) % 3);
    let admin = cluster.daemons[here].admin().url();
    eventually("top shows the bucket with all regions in it", SOON, || async {
        let top = quorate(&["top", "--json", "--count", "1", "--admin", &admin]).await;
        let top: Value = serde_json::from_slice(&top.stdout).map_err(|e| e.to_string())?;
        let hot = &top["hottest"][0];
        let regions = hot["regions"].as_object().map_or(0, serde_json::Map::len);
        let all = hot["policy"] == "logins" && regions == 3;
        hold(all && hot["admitted"].as_u64() > Some(3_000) && hot["denied"].as_u64() > Some(6_000), || {
            top.to_string()
        })
    })
    .await;
    cluster.cut_off(alone);
    eventually("top says that a region is cut off", SOON, || async {
        let top = quorate(&["top", "--count", "2", "--rows", "1", "--admin", &admin]).await;
        assert_eq!(top.status.code(), Some(0));
        let text = String::from_utf8(top.stdout).expect("text");
        assert!(
            !text.contains('\u{1b}'),
            "nothing moves a cursor here, callers' text least of all: {text:?}"
        );
        hold(text.matches(&format!("CUT OFF: {}", REGIONS[alone])).count() == 2, || text.clone())?;
        hold(text.contains("account=mallory"), || text)
    })
    .await;
    eventually("status says so, too", SOON, || async {
        let status = quorate(&["status", "--admin", &admin]).await;
        let text = String::from_utf8(status.stdout).expect("text");
        let peer = text.lines().find(|line| line.starts_with("peer") && line.contains(REGIONS[alone]));
        let peer = peer.unwrap_or_default();
        hold(peer.contains("UNREACHABLE") && peer.contains("last heard"), || text.clone())?;
        hold(text.contains("(when last heard)"), || text)
    })
    .await;
    let nobody = quorate(&["top", "--count", "1", "--admin", "127.0.0.1:1"]).await;
    assert_eq!(nobody.status.code(), Some(2));
}
