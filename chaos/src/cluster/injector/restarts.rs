//! Restarts of more than a member, in the order that the manual gives.

use crate::cluster::scenario::{RestartWith, Stop};
use crate::cluster::testbed::{Site, Testbed};
use anyhow::Context as _;
use futures::future::try_join_all;
use std::time::Duration;

/// The daemons serve for this long after the snapshot, so that it lacks usage.
const SNAPSHOT_AGE: Duration = Duration::from_secs(2);

pub async fn replica(site: &Site) -> anyhow::Result<()> {
    site.replica.as_ref().context("its daemon has no replica")?.0.lock().await.stop().await?;
    site.start_replica().await
}

pub async fn reboot(testbed: &Testbed, region: usize, how: Stop) -> anyhow::Result<()> {
    let site = testbed.site(region)?;
    stop(site, how).await?;
    let redis = &mut site.stores.lock().await.main;
    match how {
        Stop::InOrder => redis.shut_down().await?,
        Stop::Killed => redis.kill(),
    }
    redis.restart(RestartWith::Kept).await?;
    start(testbed, region).await
}

/// Restores all regions from the snapshot of this one.
pub async fn restore(testbed: &Testbed, region: usize, how: Stop) -> anyhow::Result<()> {
    let file = testbed.site(region)?.daemon.lock().await.settings.folder.join("pool.save");
    std::fs::write(&file, testbed.admin.snapshot(region).await?)?;
    tokio::time::sleep(SNAPSHOT_AGE).await;
    let members = testbed.members();
    try_join_all(members.iter().map(|member| stop(&testbed.sites[*member], how))).await?;
    for member in &members {
        testbed.sites[*member].daemon.lock().await.restore(&file).await?;
    }
    try_join_all(members.iter().map(|member| start(testbed, *member))).await.map(drop)
}

/// The replica first.
async fn stop(site: &Site, how: Stop) -> anyhow::Result<()> {
    for daemon in Vec::from_iter(site.daemons()).into_iter().rev() {
        match how {
            Stop::InOrder => daemon.lock().await.stop().await?,
            Stop::Killed => daemon.lock().await.kill(),
        }
    }
    Ok(())
}

/// The member first.
async fn start(testbed: &Testbed, region: usize) -> anyhow::Result<()> {
    let site = testbed.site(region)?;
    site.daemon.lock().await.start()?;
    testbed.ready(region).await?;
    site.start_replica().await
}
