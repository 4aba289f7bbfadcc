//! Clusters of mixed versions: new operations wait until all members support them, and older members are
//! refused afterwards.

use crate::cluster::*;
use quorate_pool::{AddRegion, Applied, FEATURE_LEVEL, Op, PEER_LEVEL_MIN, PolicyOutcome, RateRequest};
use quorate_raft::ProposeError;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The level of a release that adds an operation to those of the previous one.
const NEXT_LEVEL: u32 = PEER_LEVEL_MIN + 1;

/// Region `i` asks for the newest feature level.
async fn propose_newest(cluster: &Cluster, i: usize) -> Result<Applied, ProposeError> {
    cluster.propose(i, vec![Op::RaiseFeatureLevel(NEXT_LEVEL)], TIMEOUT).await
}

async fn is_cut_off(cluster: &Cluster, i: usize) {
    let is_refused = || cluster.status(i).peers.iter().all(|peer| peer.why.is_some()).then_some(());
    cluster.until("the old member to be refused", is_refused).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_of_the_previous_release_blocks_operations_that_it_does_not_support() {
    let mut cluster = Cluster::new(NO_DELAY, SHORT_RTT);
    cluster.feature_levels.fill(NEXT_LEVEL);
    cluster.feature_levels[1] = PEER_LEVEL_MIN;
    // It is part of the majority that founds the cluster.
    cluster.start(0).await.unwrap();
    cluster.start(1).await.unwrap();
    cluster
        .until("the founding", || (!cluster.raft(0).pool().read().regions().is_empty()).then_some(()))
        .await;
    cluster.start(2).await.unwrap();
    cluster.leader().await;
    cluster.settled().await;
    // The old member blocks the operations, whichever region leads or proposes.
    for i in 0..NAMES.len() {
        assert_eq!(
            propose_newest(&cluster, i).await,
            Err(ProposeError::TooNew { node: 2 }),
            "from region {i}"
        );
    }
    // Those of its own level work.
    let witness = Op::AddWitness(AddRegion { name: "tie".into(), previous: 0 });
    let added = cluster.propose(0, vec![witness], TIMEOUT).await.unwrap();
    assert!(matches!(added.policies, Some(PolicyOutcome::Set(_))), "{added:?}");
    assert_eq!(cluster.raft(0).pool().read().cluster().feature_level(), PEER_LEVEL_MIN);

    // The old member also blocks them while it is down.
    cluster.kill(1).await;
    assert_eq!(propose_newest(&cluster, 0).await, Err(ProposeError::TooNew { node: 2 }));

    // Upgrade the old member.
    cluster.feature_levels[1] = NEXT_LEVEL;
    cluster.start(1).await.unwrap();
    cluster.settled().await;
    let op = Op::RequestTokens { request: RateRequest::default(), terms: Box::default(), mix: None };
    cluster.propose(0, vec![op], TIMEOUT).await.unwrap();
    let level = cluster.raft(0).pool().read().cluster().feature_level();
    assert_eq!(level, PEER_LEVEL_MIN, "no operation raises the level by itself");
    let begun = Instant::now();
    while let Err(error) = propose_newest(&cluster, 0).await {
        assert!(matches!(error, ProposeError::TooNew { .. }) && begun.elapsed() < TIMEOUT, "{error}");
        sleep(Duration::from_millis(50)).await;
    }
    let known =
        || (0..NAMES.len()).all(|i| cluster.raft(i).pool().read().cluster().feature_level() == NEXT_LEVEL);
    cluster.until("all members to reach the feature level", || known().then_some(())).await;

    // A downgraded member is refused.
    cluster.kill(1).await;
    cluster.feature_levels[1] = PEER_LEVEL_MIN;
    cluster.start(1).await.unwrap();
    is_cut_off(&cluster, 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_from_before_the_previous_release_makes_no_majority() {
    let mut cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let leader = cluster.leader().await;
    let (old, third) = ((leader + 1) % NAMES.len(), (leader + 2) % NAMES.len());
    cluster.kill(old).await;
    cluster.feature_levels[old] = PEER_LEVEL_MIN - 1;
    cluster.start(old).await.unwrap();
    is_cut_off(&cluster, old).await;
    cluster
        .until("the leader to say why", || {
            let mut reasons = cluster.status(leader).peers.into_iter().filter_map(|peer| peer.why);
            reasons.find(|why| why.contains("it runs 0.6.0 or older"))
        })
        .await;

    cluster.kill(third).await;
    assert!(cluster.propose(leader, vec![], Duration::from_secs(2)).await.is_err());

    cluster.kill(old).await;
    cluster.feature_levels[old] = FEATURE_LEVEL;
    cluster.start(old).await.unwrap();
    let begun = Instant::now();
    while let Err(error) = cluster.propose(leader, vec![], TIMEOUT).await {
        assert!(begun.elapsed() < TIMEOUT, "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn raft_time_advances_while_a_witness_leads() {
    let mut cluster = Cluster::new(NO_DELAY, SHORT_RTT);
    cluster.witnesses = vec![NAMES[2].into()];
    cluster.start_all().await;
    let leader = cluster.leader().await;
    cluster.settled().await;
    {
        let pool = cluster.raft(0).pool();
        let pool = pool.read();
        let witness = pool.members().find(|member| member.witness).unwrap();
        assert_eq!((&*witness.name, pool.cluster().feature_level()), (NAMES[2], FEATURE_LEVEL));
    }
    if leader != 2 {
        cluster.raft(leader).transfer_leader(&NAMES[2].into()).await.unwrap();
    }
    cluster
        .until("the witness to lead", || {
            (cluster.status(0).leader.as_deref() == Some(NAMES[2])).then_some(())
        })
        .await;
    let before = cluster.raft(0).pool().read().raft_time();
    cluster.isolate(1);
    let applied = cluster.propose(0, vec![], TIMEOUT).await;
    assert!(applied.is_ok(), "{applied:?}");
    cluster
        .until("Raft time to advance", || (cluster.raft(0).pool().read().raft_time() > before).then_some(()))
        .await;
    assert_eq!(cluster.status(0).leader.as_deref(), Some(NAMES[2]));
}
