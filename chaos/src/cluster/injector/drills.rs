//! Drills: faults with several steps, which fail the run if the cluster stays stuck.

use super::restarts;
use crate::cluster::addresses::free_address;
use crate::cluster::daemon::{Daemon, Settings};
use crate::cluster::scenario::Drill;
use crate::cluster::testbed::Testbed;
use anyhow::{Context as _, bail, ensure};
use rustix::process::Signal;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// Long enough for a region to sync an entry and for its peers to hear of that.
const ANNOUNCED_WITHIN: Duration = Duration::from_secs(2);

pub async fn run(testbed: &Testbed, drill: Drill, region: usize) -> anyhow::Result<()> {
    match drill {
        Drill::ReadOnlyDisk => read_only_disk(testbed, region).await,
        Drill::OldDataDir => old_data_dir(testbed, region).await,
        Drill::InterruptedDemotion => interrupted_demotion(testbed, region).await,
        Drill::EmptyDataDir => empty_data_dir(testbed, region).await,
        Drill::SecondInstallation => second_installation(testbed, region).await,
        Drill::ReplicaRestart => restarts::replica(testbed.site(region)?).await,
        Drill::Reboot(stop) => restarts::reboot(testbed, region, stop).await,
        Drill::Restore(stop) => restarts::restore(testbed, region, stop).await,
    }?;
    testbed.ready(region).await
}

async fn read_only_disk(testbed: &Testbed, region: usize) -> anyhow::Result<()> {
    let site = testbed.site(region)?;
    let Some(disk) = &site.disk else { return Ok(()) };
    // Linux refuses the remount while a file is open for writing.
    site.daemon.lock().await.kill();
    disk.remount("ro")?;
    site.daemon.lock().await.start()?;
    let lacks_quorum = async |expected| {
        let state = testbed.admin.state(region).await;
        state.is_ok_and(|s| {
            s.not_ready.is_empty() && s.degraded.iter().any(|d| d.cause == "quorum") == expected
        })
    };
    until("the region is ready and reports its state", || lacks_quorum(true)).await?;
    disk.remount("rw")?;
    until("the region resumes", || lacks_quorum(false)).await
}

async fn old_data_dir(testbed: &Testbed, region: usize) -> anyhow::Result<()> {
    let site = testbed.site(region)?;
    let mut daemon = site.daemon.lock().await;
    let dir = daemon.settings.data_dir.clone();
    let (copy, current) = (dir.with_extension("copy"), dir.with_extension("current"));
    daemon.signal(Signal::STOP)?;
    let copied = tokio::process::Command::new("cp").arg("-a").args([&dir, &copy]).status().await?;
    daemon.signal(Signal::CONT)?;
    ensure!(copied.success(), "cannot copy {}", dir.display());
    let last = testbed.admin.state(region).await?.raft.last;
    until("the log outgrows the copy", || async {
        testbed.admin.state(region).await.is_ok_and(|state| state.raft.applied > last)
    })
    .await?;
    sleep(ANNOUNCED_WITHIN).await;
    daemon.kill();
    std::fs::rename(&dir, &current)?;
    std::fs::rename(&copy, &dir)?;
    is_refused(&mut daemon).await?;
    let log = std::fs::read_to_string(daemon.settings.log_file())?;
    ensure!(log.contains("it is an old copy"), "the daemon has not said why it ended");
    std::fs::rename(&current, &dir)?;
    daemon.start()
}

async fn empty_data_dir(testbed: &Testbed, region: usize) -> anyhow::Result<()> {
    let mut daemon = testbed.site(region)?.daemon.lock().await;
    let dir = daemon.settings.data_dir.clone();
    daemon.stop().await?;
    std::fs::rename(&dir, dir.with_extension("current"))?;
    is_refused(&mut daemon).await?;
    std::fs::rename(dir.with_extension("current"), &dir)?;
    daemon.start()
}

async fn second_installation(testbed: &Testbed, region: usize) -> anyhow::Result<()> {
    let (own, peer) =
        (testbed.site(region)?.daemon.lock().await.settings.beside("stranger")?, free_address()?);
    let regions = vec![(own.region.clone(), format!("http://{peer}"))];
    let settings = Settings { data_dir: own.folder.join("data"), peer, regions, ..own };
    is_refused(&mut Daemon::new(settings, None)?).await
}

/// Starts a daemon that must end by itself, and then removes its `data_dir`.
async fn is_refused(daemon: &mut Daemon) -> anyhow::Result<()> {
    daemon.start()?;
    let mut process = daemon.process.take().context("the daemon has not started")?;
    process.wait_for_exit(STEP_TIMEOUT).await.context("a daemon runs with a wrong `data_dir`")?;
    let dir = &daemon.settings.data_dir;
    if dir.exists() {
        std::fs::remove_dir_all(dir)?;
    }
    Ok(())
}

/// Demotes `region` while all other followers are frozen, and kills the leader before the change can commit.
async fn interrupted_demotion(testbed: &Testbed, region: usize) -> anyhow::Result<()> {
    let (leader, name) = (testbed.leader().await?, testbed.name(region));
    let frozen: Vec<usize> =
        testbed.members().into_iter().filter(|m| ![leader, region].contains(m)).collect();
    signal(testbed, &frozen, Signal::STOP).await?;
    let answer = timeout(Duration::from_secs(1), testbed.admin.change_region(leader, name, "demote")).await;
    testbed.site(leader)?.daemon.lock().await.kill();
    signal(testbed, &frozen, Signal::CONT).await?;
    testbed.site(leader)?.daemon.lock().await.start()?;
    ensure!(answer.is_err(), "the demotion was not interrupted: {answer:?}");
    testbed.ready(leader).await?;
    // The cluster refuses this until the interrupted change is finished or undone.
    until("the region votes again", || async {
        testbed.admin.change_region(leader, name, "promote").await.is_ok_and(|step| step.done)
    })
    .await
}

pub async fn signal(testbed: &Testbed, regions: &[usize], signal: Signal) -> anyhow::Result<()> {
    for region in regions {
        testbed.site(*region)?.daemon.lock().await.signal(signal)?;
    }
    Ok(())
}

pub async fn until<F: Future<Output = bool>>(what: &str, holds: impl Fn() -> F) -> anyhow::Result<()> {
    let end = Instant::now() + STEP_TIMEOUT;
    while !holds().await {
        if Instant::now() > end {
            bail!("not within {STEP_TIMEOUT:?}: {what}");
        }
        sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}
