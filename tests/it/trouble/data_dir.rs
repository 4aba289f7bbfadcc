//! A restored `data_dir`, an abandoned removal, and a region that moves.

use super::observe::*;
use crate::members::{region, try_region};
use crate::support::cluster::REGIONS;
use crate::support::daemon::Daemon;
use crate::support::tools::run;
use crate::support::{eventually, free_address, hold};
use std::net::TcpStream;
use std::process::Command;

async fn assert_refused(daemon: &mut Daemon, name: &str) {
    daemon.spawn();
    assert_eq!(daemon.ended(SOON).await.code(), Some(2));
    let log = daemon.log();
    let last = log.lines().rfind(|line| line.starts_with("quorate: ")).unwrap_or_default();
    assert!(
        last.contains("old copy") && last.contains(&format!("region remove {name} --presume-dead")),
        "{last}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_old_copy_is_refused_and_the_advice_brings_the_region_back() {
    let (mut cluster, regions) = cluster().await;
    let name = REGIONS[regions[2]];
    let [leader, other, daemon] = cluster.daemons.get_disjoint_mut(regions).expect("three regions");
    let (dir, backup) = (daemon.data_dir(), daemon.data_dir().with_extension("backup"));
    let restore = || {
        std::fs::remove_dir_all(&dir).expect("the data_dir");
        run(Command::new("cp").arg("-a").args([&backup, &dir]));
    };
    daemon.kill();
    run(Command::new("cp").arg("-a").args([&dir, &backup]));
    daemon.spawn();
    healthy(daemon).await;
    assert!(daemon.stop().await.success());
    restore();
    assert_refused(daemon, name).await;

    // The copy stays refused without peers, and restarted peers recognise a new one.
    let stopped = tokio::join!(leader.stop(), other.stop());
    assert!(stopped.0.success() && stopped.1.success());
    assert_refused(daemon, name).await;
    restore();
    leader.spawn();
    other.spawn();
    assert_refused(daemon, name).await;

    // The operator begins the removal and leaves. The leader finishes it.
    let admin = leader.admin();
    eventually("the removal begins", SOON, || async {
        let path = format!("/v1/regions/{name}?presume_dead=1");
        let answer = admin.request(reqwest::Method::DELETE, &path, "", &[]).await?;
        hold(answer.status == 200, || answer.text)
    })
    .await;
    eventually("the removal ends", SOON * 2, || async {
        let regions = admin.get("/v1/regions").await?.text;
        hold(!regions.contains(name), || regions)
    })
    .await;
    std::fs::remove_dir_all(&dir).expect("the data_dir");
    daemon.spawn();
    // The command goes on to wait for the region's reserve, which this test does not need.
    try_region(&admin, &["add", name, "--url", &daemon.peer_url(), "--timeout", "4"]).await;
    healthy(daemon).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_region_moves_without_changes_to_the_other_files() {
    let (mut cluster, regions) = cluster().await;
    let name = REGIONS[regions[2]];
    let [leader, other, daemon] = cluster.daemons.get_disjoint_mut(regions).expect("three regions");
    let (address, file) = (free_address(), daemon.config_file());
    let (url, before) = (format!("http://{address}"), std::fs::read_to_string(&file).expect("region.yaml"));
    healthy(other).await;
    let (code, _, error) =
        try_region(&other.admin(), &["set-url", name, "--url", &url, "--timeout", "1"]).await;
    assert!(code == Some(2) && error.contains("does not answer at"), "{error}");
    assert_eq!(try_region(&other.admin(), &["set-url", name, "--url", "nowhere"]).await.0, Some(1));

    daemon.kill();
    let moved = before.replace(&daemon.peer_url().replace("http://", ""), &address.to_string());
    std::fs::write(&file, moved).expect("region.yaml");
    daemon.spawn();
    eventually("it listens", SOON, || async { daemon.state().await }).await;
    // More silent connections than the peer port holds must not keep the peers out.
    let silent: Vec<_> = (0..300).map(|_| TcpStream::connect(address).expect("a connection")).collect();
    region(&other.admin(), &["set-url", name, "--url", &url]).await;
    healthy(daemon).await;
    drop(silent);
    other.kill();
    other.spawn();
    healthy(other).await;
    assert!(region(&other.admin(), &["list"]).await.contains(&format!("{url}\n")));

    // The URL in the files remains a fallback.
    daemon.kill();
    std::fs::write(&file, before).expect("region.yaml");
    daemon.spawn();
    healthy(daemon).await;
    healthy(leader).await;
}
