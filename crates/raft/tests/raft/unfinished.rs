//! A new leader undoes an addition that its predecessor left half done.

use crate::cluster::*;
use quorate_pool::{AddRegion, MemberPhase, Op};
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn the_next_leader_undoes_an_addition_that_never_reached_the_group() {
    let mut cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let leader = cluster.leader().await;
    cluster.settled().await;
    let witness = Op::AddWitness(AddRegion { name: "tie".into(), previous: 0 });
    cluster.propose(leader, vec![witness], TIMEOUT).await.unwrap();
    let (half, whole) = (cluster.prepare_joiner(), cluster.prepare_joiner());
    cluster.add_to_pool(leader, half).await;
    let node = cluster.add_to_pool(leader, whole).await;
    cluster.add_learner(leader, whole, node).await;
    cluster.kill(leader).await;

    let pool = cluster.raft(cluster.leader().await).pool();
    let is_active =
        |name: &str| pool.read().members().any(|m| &*m.name == name && m.phase == MemberPhase::Active);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(is_active(Cluster::name(half)) && is_active("tie"), "the operator gets time for the second step");
    cluster
        .until("both additions to be undone", || {
            (!is_active(Cluster::name(half)) && !is_active("tie")).then_some(())
        })
        .await;
    assert!(is_active(Cluster::name(whole)), "a learner stays, even if its daemon has not started");
}
