//! Changes of members whose operator and leader vanish halfway. The next leader must resolve them unaided.

use super::drills::{signal, until};
use super::journal::FaultJournal;
use super::reconfigure::Reconfigurer;
use crate::cluster::scenario::MemberChange;
use crate::cluster::testbed::Testbed;
use anyhow::ensure;
use quorate_server::state::RegionState;
use rustix::process::Signal;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long the operator waits for an answer. Followers that are frozen for twice this start no election.
const PATIENCE: Duration = Duration::from_millis(300);

pub async fn run(
    testbed: &Testbed,
    journal: &FaultJournal,
    reconfigurer: &Reconfigurer,
    change: MemberChange,
    region: usize,
) -> anyhow::Result<()> {
    let (leader, name, mut members) = (testbed.leader().await?, testbed.name(region), testbed.members());
    ensure!(leader != region, "{name} leads; choose a follower");
    let absence = journal.open(format!("{name}: change abandoned"), vec![region], true);
    let crash = journal.open("operator and leader vanish".into(), members.iter().copied().collect(), true);
    if change == MemberChange::Add {
        members.insert(region);
        reconfigurer.record_change(members.clone());
    }
    members.remove(&region);
    let outcome = reconfigurer.record_change(members);
    match change {
        MemberChange::Add => begin_addition(testbed, leader, region).await?,
        MemberChange::Remove => {
            let step = testbed.admin.remove_region(leader, name).await?;
            ensure!(!step.done, "the removal was not interrupted");
        }
    }
    testbed.site(leader)?.daemon.lock().await.kill();
    testbed.leader().await?;
    testbed.site(leader)?.daemon.lock().await.start()?;
    testbed.ready(leader).await?;
    journal.close(crash);

    until("the region gives up its share", || async {
        listed(testbed, leader, name).await.is_ok_and(|state| state.is_none_or(|s| s.standing != "in"))
    })
    .await?;
    until("the region is out of both the pool and the Raft group", || async {
        listed(testbed, leader, name).await.is_ok_and(|state| state.is_none())
    })
    .await?;
    testbed.set_member(region, false);
    reconfigurer.settle(outcome, reconfigurer.version().await).await;
    match change {
        MemberChange::Add => journal.close(absence),
        // The span stays open, because the region's callers get no more answers.
        MemberChange::Remove => {
            testbed.site(region)?.daemon.lock().await.stop().await?;
        }
    }
    Ok(())
}

/// Leaves `region` in the pool but not in the Raft group: the operator hangs up before the first commit.
async fn begin_addition(testbed: &Testbed, leader: usize, region: usize) -> anyhow::Result<()> {
    let (name, url) = (testbed.name(region), testbed.network.peer_url(leader, region));
    let followers: Vec<usize> = testbed.members().into_iter().filter(|member| *member != leader).collect();
    signal(testbed, &followers, Signal::STOP).await?;
    let answer = timeout(PATIENCE, testbed.admin.add_region(leader, name, &url)).await;
    // The leader must notice the closed connection before it can commit.
    sleep(PATIENCE).await;
    signal(testbed, &followers, Signal::CONT).await?;
    ensure!(answer.is_err(), "the addition was not interrupted: {answer:?}");
    until("the region is half added", || async {
        listed(testbed, leader, name).await.is_ok_and(|state| state.is_some_and(|s| s.role == "none"))
    })
    .await
}

async fn listed(testbed: &Testbed, through: usize, name: &str) -> anyhow::Result<Option<RegionState>> {
    Ok(testbed.admin.members(through).await?.regions.into_iter().find(|state| state.region == name))
}
