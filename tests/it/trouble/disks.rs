//! A full or read-only disk under `data_dir`. Mounting one needs root.

use super::observe::*;
use super::prometheus::Prometheus;
use crate::members::region;
use crate::support::cluster::REGIONS;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::tools::{run, try_to_run};
use std::path::PathBuf;
use std::process::Command;

/// A small tmpfs that takes over a folder and its content.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn under(dir: PathBuf) -> Self {
        let content = dir.with_extension("moved");
        std::fs::rename(&dir, &content).and_then(|()| std::fs::create_dir(&dir)).expect("a mount point");
        run(Command::new("mount").args(["-t", "tmpfs", "-o", "size=8m", "quorate-test"]).arg(&dir));
        run(Command::new("cp").arg("-aT").arg(content).arg(&dir));
        Self(dir)
    }

    fn fill(&self) {
        std::fs::write(self.0.join("ballast"), vec![0; 9 << 20]).expect_err("the disk is full");
    }

    fn free(&self) {
        std::fs::remove_file(self.0.join("ballast")).expect("the ballast");
    }

    fn remount(&self, mode: &str) {
        run(Command::new("mount").args(["-o", &format!("remount,{mode}")]).arg(&self.0));
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        try_to_run(Command::new("umount").arg("-l").arg(&self.0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_region_decides_on_a_full_or_read_only_disk_and_resumes_by_itself() {
    let (mut cluster, [other, sick, _]) = cluster().await;
    assert!(cluster.daemons[sick].stop().await.success());
    let disk = SmallDisk::under(cluster.daemons[sick].data_dir());
    cluster.daemons[sick].spawn();
    let prometheus = Prometheus::start(&cluster.daemons).await;
    let [daemon, other] = cluster.daemons.get_disjoint_mut([sick, other]).expect("two regions");
    healthy(daemon).await;
    prometheus.fires(&["QuorateDiskFills"]).await;
    prometheus.is_quiet(&["QuorateDiskFails"]).await;

    // The disk fills under the leader.
    region(&other.admin(), &["transfer-leader", REGIONS[sick]]).await;
    disk.fill();
    under_load(daemon, "pooled", 50, degraded(daemon, "disk", "No space left on device")).await;
    still_decides(daemon).await;
    degraded(other, "peer", "it cannot use its data_dir").await;
    prometheus.fires(&["QuorateDiskFails", "QuorateNoQuorum"]).await;
    let changed = other.admin().put_yaml("/v1/policies", &POLICIES.replace("10/m", "9/m")).await;
    assert_eq!(changed.expect("an answer").status, 200, "the others go on");
    disk.free();
    healthy(daemon).await;
    assert_eq!(daemon.state().await.expect("a state")["policies_version"], 2);

    // The daemon restarts on the full disk, and again once it is read-only.
    disk.fill();
    under_load(daemon, "pooled", 50, degraded(daemon, "disk", "No space left on device")).await;
    daemon.kill();
    daemon.spawn();
    still_decides(daemon).await;
    assert!(daemon.stop().await.success());
    disk.free();
    disk.remount("ro");
    daemon.spawn();
    degraded(daemon, "disk", "Read-only file system").await;
    still_decides(daemon).await;
    disk.remount("rw");
    healthy(daemon).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_member_warns_against_a_stop_while_neither_redis_nor_its_disk_takes_usage() {
    let policies = "policies: [{ name: p, domain: p, match: [{ key: k }], limit: { quota: 900, per: year },
        mode: approximate, on_fault: serve, usage: { keep: 1d } }]";
    let mut redis = Redis::start().await;
    let mut daemon = Daemon::start(Settings::alone(&redis.url(), policies)).await;
    assert!(daemon.stop().await.success());
    let disk = SmallDisk::under(daemon.data_dir());
    disk.fill();
    redis.kill();
    daemon.spawn();
    crate::accidents::fixture::serves(&daemon).await;
    under_load(&daemon, "p", 1, degraded(&daemon, "disk", "do not stop this daemon")).await;
    daemon.signal(rustix::process::Signal::TERM);
    logs(&daemon, "charges wait for Redis, and data_dir cannot take them").await;
    logs(&daemon, "deferred charges are lost").await;
}
