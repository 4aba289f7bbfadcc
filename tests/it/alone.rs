//! A region without `cluster`, and a plan without `max_overshoot`. `production` lets that region grow.

use crate::members::try_region;
use crate::support::client::Api;
use crate::support::daemon::{Daemon, READY_WITHIN, Settings, binary};
use crate::support::process::Process;
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, free_address, free_ports, hold};
use std::net::Ipv4Addr;
use std::process::Command;

const POLICIES: &str = "policies:
  - { name: p, domain: d, match: [{ key: k }], limit: { rate: 1/h, burst: 9 }, mode: strict }
";

/// A daemon whose file lacks the lines with these beginnings.
fn without(settings: Settings, beginnings: &[&str]) -> Daemon {
    let mut daemon = Daemon::down(settings);
    let text = std::fs::read_to_string(daemon.config_file()).expect("its file");
    let kept =
        text.split_inclusive('\n').filter(|line| !beginnings.iter().any(|start| line.starts_with(start)));
    std::fs::write(daemon.config_file(), kept.collect::<String>()).expect("its file");
    daemon.spawn();
    daemon
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_without_a_cluster_serves_and_says_how_to_grow() {
    let redis = Redis::start().await;
    let lines = ["region:", "cluster:", "  name:", "  regions:", "    solo:", "  witnesses:", "  rtt_max:"];
    let mut member = without(Settings::alone(&redis.url(), POLICIES), &lines);
    member.ready().await;
    let mut replica = without(member.replica_settings(), &lines);
    replica.ready().await;
    assert_eq!(member.api().check("d", &[("k", "1")], 5).await.status, 200);
    assert_eq!(replica.api().check("d", &[("k", "1")], 5).await.status, 429);

    let (code, _, err) = try_region(&member.admin(), &["add", "b", "--url", "https://b.example:8082"]).await;
    assert!(code == Some(1) && err.contains("restart this region"), "{err}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_that_grow_a_cluster_wait_for_it_although_they_are_a_majority() {
    let peers = [("main", free_address()), ("b", free_address()), ("c", free_address())];
    let regions: Vec<_> =
        peers.iter().map(|(name, at)| ((*name).to_owned(), format!("http://{at}"))).collect();
    let newcomers = [peers[1], peers[2]].map(|(region, peer)| {
        let (region, regions) = (region.to_owned(), regions.clone());
        without(
            Settings { region, regions, peer, redis: None, ..Settings::alone("", POLICIES) },
            &["  name:"],
        )
    });
    for daemon in &newcomers {
        eventually("it says what it waits for", HANG, || async {
            let answer = daemon.admin().get("/readyz").await?;
            hold(answer.text.contains("give it a `cluster.name`"), || answer.text.clone())
        })
        .await;
        assert!(!daemon.data_dir().join("quorate.json").exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_first_request_needs_no_lease_in_any_of_nine_regions() {
    let (folder, base) = (tempfile::tempdir().expect("a folder"), free_ports(90));
    let limits = [
        "{ rate: 5/m }",
        "{ quota: 5, per: month }, customer_key: k, plans: { pro: { quota: 1000000 } }",
        "{ quota: 5, per: 15m, algorithm: sliding_log }",
        "{ quota: 5, per: month }, max_overshoot: 5%",
    ];
    let policy = |(n, limit)| {
        format!(
            "- {{ name: p{n}, domain: d{n}, match: [{{ key: k }}], mode: approximate, wait: 0s, limit: {limit} }}\n"
        )
    };
    let policies: String = limits.iter().enumerate().map(policy).collect();
    std::fs::write(folder.path().join("p.yaml"), format!("policies:\n{policies}")).expect("a file");
    let mut command = Command::new(binary());
    command.args([
        "dev",
        "--regions",
        "9",
        "--wan-rtt",
        "0s",
        "--base-port",
        &base.to_string(),
        "--policies",
    ]);
    let dev = Process::start("quorate-dev", folder.path(), command.arg(folder.path().join("p.yaml")));
    eventually("dev is ready", READY_WITHIN, || async {
        hold(dev.log().contains("check --addr"), || dev.log())
    })
    .await;
    for region in 0..9 {
        let (api, tenant) = (Api::new((Ipv4Addr::LOCALHOST, base + 10 * region).into()), region.to_string());
        for (n, reason) in ["ok", "ok", "ok", "no_lease"].into_iter().enumerate() {
            let answer = api.check(&format!("d{n}"), &[("k", &tenant)], 1).await;
            assert_eq!(answer.reason(), reason, "region {region}, {}: {}", limits[n], answer.text);
        }
    }
}
