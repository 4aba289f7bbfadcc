//! Clusters of mixed versions: new operations wait until all members support them, and older members are
//! refused afterwards.

use crate::cluster::*;
use quorate::pool::{AddRegion, Applied, FEATURE_LEVEL, Op, PolicyOutcome, SetPolicies};
use quorate::quota::amount::Micros;
use quorate::quota::limit::{Concurrent, Limit, TTL_DEFAULT, TokenBucket, Unit};
use quorate::quota::policy::*;
use quorate::raft::ProposeError;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

fn witness(name: &str) -> Vec<Op> {
    vec![Op::AddWitness(AddRegion { name: name.into(), previous: 0 })]
}

/// Sets a policy that also charges requests that do not fit.
fn set_always_charging() -> Op {
    let Op::SetPolicies(mut set) = permits(Mode::Split) else { unreachable!("permits() sets policies") };
    set.policies.iter_mut().for_each(|policy| {
        policy.limit = Limit::TokenBucket(TokenBucket { amount: 1, per: Unit::Second, burst: 1 });
        policy.charge = Charging::Always;
    });
    Op::SetPolicies(set)
}

fn permits(mode: Mode) -> Op {
    let policy = Policy {
        name: "jobs".into(),
        domain: "test".into(),
        matches: vec![KeyMatch { key: "tenant".into(), value: ValueMatch::Any }],
        limit: Limit::Concurrent(Concurrent { permits: 3, ttl: TTL_DEFAULT }),
        mode,
        reserve: Reserve::default(),
        weights: BTreeMap::new(),
        charge: Charging::Fitting,
        wait: Micros::ZERO,
        on_store_failure: OnStoreFailure::Deny,
        shadow: false,
        calendar: None,
        gateway: None,
    };
    Op::SetPolicies(SetPolicies { expected: None, policies: vec![policy] })
}

fn exemption() -> Op {
    let Op::SetPolicies(mut set) = permits(Mode::Split) else { unreachable!("permits() sets policies") };
    set.policies[0].limit = Limit::Exempt;
    Op::SetPolicies(set)
}

/// Region `i` proposes a new witness, which needs feature level 2.
async fn propose_witness(cluster: &Cluster, i: usize, name: &str) -> Result<Applied, ProposeError> {
    cluster.propose(i, witness(name), TIMEOUT).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_member_blocks_operations_that_it_does_not_support() {
    let mut cluster = Cluster::new(NO_DELAY, SHORT_RTT).await;
    cluster.feature_levels[1] = 1;
    cluster.start_all().await;
    cluster.leader().await;
    cluster.settled().await;
    // The old member blocks the operations, whichever region leads or proposes.
    for i in 0..NAMES.len() {
        let refused = propose_witness(&cluster, i, "tie").await;
        assert_eq!(refused, Err(ProposeError::TooNew { node: 2 }), "from region {i}");
        for newer in [permits(Mode::Strict), exemption(), set_always_charging()] {
            let refused = cluster.propose(i, vec![newer], TIMEOUT).await;
            assert_eq!(refused, Err(ProposeError::TooNew { node: 2 }), "from region {i}");
        }
    }
    assert_eq!(cluster.raft(0).pool().read().feature_level(), 1);
    // Operations of feature level 1 still work.
    let add = Op::AddRegion(AddRegion { name: "d-new".into(), previous: 0 });
    assert!(cluster.propose(0, vec![add], TIMEOUT).await.is_ok());
    assert!(cluster.propose(0, vec![permits(Mode::Split)], TIMEOUT).await.is_ok());
    assert_eq!(cluster.raft(0).pool().read().feature_level(), 1);

    // The old member also blocks them while it is down.
    cluster.kill(1).await;
    let refused = propose_witness(&cluster, 0, "tie").await;
    assert_eq!(refused, Err(ProposeError::TooNew { node: 2 }));

    // Upgrade the old member.
    cluster.feature_levels[1] = FEATURE_LEVEL;
    cluster.start(1).await.unwrap();
    cluster.settled().await;
    let begun = Instant::now();
    let applied = loop {
        match propose_witness(&cluster, 0, "tie").await {
            Err(ProposeError::TooNew { .. }) if begun.elapsed() < TIMEOUT => {
                sleep(Duration::from_millis(50)).await
            }
            other => break other.unwrap(),
        }
    };
    assert!(matches!(applied.policies, Some(PolicyOutcome::Set(_))), "{applied:?}");
    let wait_for_level = async |level| {
        let known = || (0..NAMES.len()).all(|i| cluster.raft(i).pool().read().feature_level() == level);
        until("all members to reach the feature level", || known().then_some(())).await;
    };
    wait_for_level(2).await;
    let set = cluster.propose(0, vec![permits(Mode::Strict)], TIMEOUT).await.unwrap();
    assert!(matches!(set.policies, Some(PolicyOutcome::Set(_))), "{set:?}");
    wait_for_level(3).await;
    assert!(cluster.propose(0, vec![exemption()], TIMEOUT).await.is_ok());
    let set = cluster.propose(0, vec![set_always_charging()], TIMEOUT).await.unwrap();
    assert!(matches!(set.policies, Some(PolicyOutcome::Set(_))), "{set:?}");
    wait_for_level(5).await;

    // A downgraded member is refused.
    cluster.kill(1).await;
    cluster.feature_levels[1] = 1;
    cluster.start(1).await.unwrap();
    until("the old member to be refused", || {
        let status = cluster.status(1);
        status.peers.iter().all(|peer| !peer.reachable).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_time_advances_while_a_witness_leads() {
    let mut cluster = Cluster::new(NO_DELAY, SHORT_RTT).await;
    cluster.witnesses = vec![NAMES[2].into()];
    cluster.start_all().await;
    let leader = cluster.leader().await;
    cluster.settled().await;
    {
        let pool = cluster.raft(0).pool();
        let pool = pool.read();
        let witness = pool.members().find(|member| member.witness).unwrap();
        assert_eq!((&*witness.name, pool.feature_level()), (NAMES[2], FEATURE_LEVEL));
    }
    if leader != 2 {
        cluster.raft(leader).transfer_leader(&NAMES[2].into()).await.unwrap();
    }
    until("the witness to lead", || (cluster.status(0).leader.as_deref() == Some(NAMES[2])).then_some(()))
        .await;
    let before = cluster.raft(0).pool().read().raft_time();
    cluster.isolate(1);
    let applied = cluster.propose(0, vec![], TIMEOUT).await;
    assert!(applied.is_ok(), "{applied:?}");
    until("Raft time to advance", || (cluster.raft(0).pool().read().raft_time() > before).then_some(()))
        .await;
    assert_eq!(cluster.status(0).leader.as_deref(), Some(NAMES[2]));
}
