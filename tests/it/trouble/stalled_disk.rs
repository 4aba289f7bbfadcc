//! A disk under `data_dir` that completes no write.

use super::observe::*;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::tools::{root, run};
use std::process::Command;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_region_reports_a_stalled_disk_and_resumes_by_itself() {
    let (redis, folder) = (Redis::start().await, tempfile::tempdir().expect("a folder"));
    let [library, flag] = ["stall_disk.so", "stalled"].map(|name| folder.path().join(name));
    let source = root().join("tests/it/trouble/stall_disk.c");
    run(Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source));
    let env = [("LD_PRELOAD", &library), ("STALL_FILE", &flag)];
    let env = env.map(|(name, path)| (name.to_owned(), path.display().to_string())).into();
    let daemon = Daemon::start(Settings { env, ..Settings::alone(&redis.url(), POLICIES) }).await;
    healthy(&daemon).await;

    std::fs::write(&flag, "").expect("the disk stalls");
    under_load(&daemon, "pooled", 50, degraded(&daemon, "disk", "data_dir")).await;
    assert_eq!(daemon.api().check("open", &[("k", "7")], 1).await.reason(), "ok");
    std::fs::remove_file(&flag).expect("the disk resumes");
    healthy(&daemon).await;
}
