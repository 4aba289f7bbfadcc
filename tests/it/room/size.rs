//! A backlog of usage, and a log, that are far larger than usual.

use super::fixture::*;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, quorate_within};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use crate::trouble::observe::SOON;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_backlog_that_reports_have_begun_on_outlives_redis_and_the_member() {
    const NAMES: usize = 15_000;
    let policies = POLICIES.replace("mode: strict, wait: 5s", "mode: split");
    let rtt = Duration::from_millis(200);
    let mut cluster = Cluster::start(Plan { policies, rtt, env: Plan::patient(), ..Plan::default() }).await;
    let (api, admin) = (cluster.daemons[0].api(), cluster.daemons[1].admin());
    eventually("the region reports", SOON, || async {
        hold(crowd(&api, "billed", 0..1, 1).await == 1, String::new)
    })
    .await;
    has_used(&admin, "policy=billed", 1).await;

    cluster.cut_off(0);
    // The second round changes counts that are copied already.
    for _ in 0..2 {
        assert_eq!(crowd(&api, "billed", 0..NAMES, 1).await, NAMES);
        is_copied(&cluster.daemons[0]).await;
    }
    cluster.heal(0);
    eventually("the first report is in", SOON, || async {
        hold(metric(&cluster.daemons[1], "quorate_usage_rows").await > 1.0, String::new)
    })
    .await;
    cluster.daemons[0].kill();
    cluster.redis[0].cli(&["FLUSHALL"]).await;
    cluster.daemons[0].spawn();
    has_used(&admin, "policy=billed", 2 * NAMES + 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn reports_go_on_while_new_names_keep_the_leases_busy() {
    let redis = Redis::start().await;
    let daemon = Daemon::start(settings(&redis, "")).await;
    let api = daemon.api();
    // Each name needs a lease, and the crowds outlast the test.
    let crowds = (0..4).map(|at| crowd(&api, "billed", at * 200_000..(at + 1) * 200_000, 50));
    let reported = eventually("several reports are in", 2 * SOON, || async {
        let rows = metric(&daemon, "quorate_usage_rows").await;
        hold(rows >= 10_000.0, || rows.to_string())
    });
    tokio::select! {
        () = reported => {}
        _ = futures::future::join_all(crowds) => panic!("the crowds ended first"),
    }
}

/// Waits until the copy has grown by no more than a few bytes in three seconds.
async fn is_copied(member: &Daemon) {
    let size = |name| std::fs::metadata(member.data_dir().join(name)).map_or(0, |file| file.len());
    let bytes = || size("unreported") + size("unreported.changes");
    eventually("the copy is whole", SOON, || async {
        let before = bytes();
        tokio::time::sleep(Duration::from_secs(3)).await;
        hold(before > 0 && bytes().abs_diff(before) < 100, || format!("{before} bytes"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_large_import_is_followed_by_a_snapshot() {
    const CUSTOMERS: u32 = 100_000;
    let (redis, folder) = (Redis::start().await, tempfile::tempdir().expect("a folder"));
    let mut daemon = Daemon::start(settings(&redis, "")).await;
    let file = folder.path().join("customers.csv").display().to_string();
    let rows: String = (0..CUSTOMERS).map(|number| format!("customer-{number},7\n")).collect();
    std::fs::write(&file, format!("name,year\n{rows}")).expect("the folder is writable");
    let import = ["customers", "import", &file, "--admin", &daemon.admin().url()];
    let output = quorate_within(&import, 5 * SOON).await;
    assert!(output.status.success(), "{output:?}");
    eventually("there is a snapshot", SOON, || async {
        hold(metric(&daemon, "quorate_raft_snapshot_index").await > 0.0, String::new)
    })
    .await;

    daemon.kill();
    daemon.spawn();
    daemon.ready().await;
    assert_eq!(metric(&daemon, "quorate_customers").await, f64::from(CUSTOMERS));
}
