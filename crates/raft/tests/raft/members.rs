//! Membership changes, and the conditions under which the leader refuses them.

use crate::cluster::*;
use quorate_pool::{AddRegion, MemberPhase, Op};
use quorate_raft::{MemberError, Raft, RaftConfig, RaftError, RaftRole, VOTERS_MAX, find_node_id};
use quorate_testing::ports::free_address;
use quorate_testing::{HANG, eventually};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

#[tokio::test(start_paused = true)]
async fn a_region_joins_votes_leads_and_leaves() {
    let mut cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % NAMES.len();
    let new = cluster.prepare_joiner();

    // A follower forwards all the changes.
    let node = cluster.add_to_pool(follower, new).await;
    assert_eq!(node, 4, "the cluster assigns the next free node id");
    cluster.start(new).await.unwrap();
    cluster.add_learner(follower, new, node).await;
    cluster.add_learner(follower, new, node).await;
    cluster
        .until("the region to become a learner", || {
            let status = cluster.status(new);
            (status.id == 4 && status.role == RaftRole::Learner && status.leader.is_some()).then_some(())
        })
        .await;
    cluster.settled().await;
    assert_eq!(cluster.voters(leader).len(), 3);
    cluster.commit(new).await;
    cluster.change(follower, async |raft| raft.promote(node, deadline()).await).await;
    cluster.change(follower, async |raft| raft.promote(node, deadline()).await).await;
    assert_eq!(cluster.voters(leader).len(), 4);

    // All regions accept the new one as leader, although their configuration does not list it.
    cluster
        .until("the new region to be reachable", || {
            cluster.status(leader).peers.iter().any(|p| &*p.region == "aa-new" && p.reachable).then_some(())
        })
        .await;
    cluster.change(follower, async |raft| raft.make_leader(node, deadline()).await).await;
    assert_eq!(cluster.leader().await, new);
    cluster.commit(follower).await;
    cluster.settled().await;

    // A restarted founder also follows the new leader.
    cluster.kill(leader).await;
    cluster.commit(follower).await;
    cluster.start(leader).await.unwrap();
    cluster.settled().await;

    // When removed, the new region first transfers leadership and then does not disrupt the cluster.
    cluster.change(follower, async |raft| raft.remove_member(node, deadline()).await).await;
    cluster.change(follower, async |raft| raft.remove_member(node, deadline()).await).await;
    assert_eq!(cluster.voters(follower), NAMES);
    let leader = cluster
        .until("one of the founders to lead", || {
            (0..NAMES.len()).find(|&i| cluster.status(i).role == RaftRole::Leader)
        })
        .await;
    let term = cluster.status(leader).term;
    cluster.until("the region to learn of its removal", || cluster.status(new).removed.then_some(())).await;
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(4) {
        cluster.commit(leader).await;
        sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(cluster.status(leader).term, term, "a removed region causes no election");
    assert!(cluster.propose(new, vec![], Duration::from_millis(300)).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_change_that_would_lose_quorum_is_refused() {
    let mut cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let leader = cluster.leader().await;
    let (dead, other) = ((leader + 1) % NAMES.len(), (leader + 2) % NAMES.len());
    let node_of = |i: usize| cluster.status(i).id;
    let (dead_node, other_node) = (node_of(dead), node_of(other));
    cluster.until("pings", || cluster.status(leader).peers.iter().all(|p| p.reachable).then_some(())).await;
    cluster.kill(dead).await;
    cluster
        .until("the dead region to be unreachable", || {
            (!cluster.status(leader).peers.iter().all(|p| p.reachable)).then_some(())
        })
        .await;
    for change in ["demote", "forget"] {
        let refused = match change {
            "demote" => cluster.raft(leader).demote(other_node, deadline()).await,
            _ => cluster.raft(leader).remove_member(other_node, deadline()).await,
        };
        let Err(MemberError::Refused(why)) = refused else { panic!("{change}: {refused:?}") };
        assert!(why.contains("lose quorum") && why.contains(NAMES[dead]), "{why}");
    }
    assert!(matches!(
        cluster.raft(leader).make_leader(dead_node, deadline()).await,
        Err(MemberError::Refused(_))
    ));
    assert!(matches!(cluster.raft(leader).promote(77, deadline()).await, Err(MemberError::Refused(_))));
    // Removing the dead voter is safe, because the other two are reachable.
    cluster.change(other, async |raft| raft.remove_member(dead_node, deadline()).await).await;
    assert_eq!(cluster.voters(leader).len(), 2);
    // A region cannot join under a second node id while it is a member.
    let again =
        cluster.raft(leader).add_learner(9, &NAMES[other].into(), &cluster.url(other), deadline()).await;
    assert!(matches!(again, Err(MemberError::Refused(_))), "{again:?}");
}

#[tokio::test(start_paused = true)]
async fn at_most_five_members_vote() {
    let mut cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let leader = cluster.leader().await;
    for _ in NAMES.len()..VOTERS_MAX {
        let new = cluster.prepare_joiner();
        cluster.join(leader, new).await;
    }
    assert_eq!(cluster.voters(leader).len(), VOTERS_MAX);
    let sixth = cluster.prepare_joiner();
    let node = cluster.add_to_pool(leader, sixth).await;
    cluster.start(sixth).await.unwrap();
    cluster.add_learner(leader, sixth, node).await;
    cluster.settled().await;
    let refused = cluster.raft(leader).promote(node, deadline()).await;
    let Err(MemberError::Refused(why)) = refused else { panic!("{refused:?}") };
    assert!(why.contains("stays a learner"), "{why}");
    // Demoting a voter makes room for the learner.
    let other = cluster.status((leader + 1) % NAMES.len()).id;
    cluster.change(leader, async |raft| raft.demote(other, deadline()).await).await;
    cluster.change(leader, async |raft| raft.promote(node, deadline()).await).await;
    assert_eq!(cluster.voters(leader).len(), VOTERS_MAX);
}

#[tokio::test(start_paused = true)]
async fn a_region_that_lost_its_disk_comes_back_as_another_node() {
    let mut cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let leader = cluster.leader().await;
    let lost = (leader + 1) % NAMES.len();
    let former = cluster.status(lost).id;
    cluster.until("pings", || cluster.status(leader).peers.iter().all(|p| p.reachable).then_some(())).await;
    cluster.kill(lost).await;
    std::fs::rename(cluster.dir(lost), cluster.temp.path().join("former")).unwrap();
    assert!(matches!(cluster.start(lost).await, Err(RaftError::DataLost { .. })));

    cluster.remove(leader, lost, true).await;
    cluster.change(leader, async |raft| raft.remove_member(former, deadline()).await).await;
    let node = cluster.add_to_pool(leader, lost).await;
    assert_eq!(node, 4);
    cluster.start(lost).await.unwrap();
    cluster.add_learner(leader, lost, node).await;
    cluster.change(leader, async |raft| raft.promote(node, deadline()).await).await;
    cluster.settled().await;
    assert_eq!(cluster.status(lost).id, 4);
    assert_eq!(cluster.voters(leader).len(), 3);
    let pool = cluster.raft(lost).pool();
    let found = pool.read().region_of_node(NAMES[lost], node).unwrap();
    assert_eq!(pool.read().member(found).unwrap().phase, MemberPhase::Active);
    cluster.commit(lost).await;

    // The region's previous incarnation is refused if its disk reappears.
    cluster.kill(lost).await;
    std::fs::rename(cluster.dir(lost), cluster.temp.path().join("new")).unwrap();
    std::fs::rename(cluster.temp.path().join("former"), cluster.dir(lost)).unwrap();
    let term = cluster.status(leader).term;
    cluster.start(lost).await.unwrap();
    cluster
        .until("the old incarnation to learn of its removal", || cluster.status(lost).removed.then_some(()))
        .await;
    cluster.commit(leader).await;
    assert_eq!(cluster.status(leader).term, term);
    assert!(cluster.propose(lost, vec![], Duration::from_millis(300)).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_region_that_started_with_a_wrong_node_id_gets_no_entries() {
    let mut cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let leader = cluster.leader().await;
    let new = cluster.prepare_joiner();
    // Reaching no peer, the region takes node id 1 from its configuration. That id belongs to a founder.
    cluster.isolate(new);
    cluster.start(new).await.unwrap();
    assert_eq!(cluster.status(new).id, 1);
    cluster.kill(new).await;

    // The cluster becomes reachable and adds the running region.
    cluster.heal();
    cluster.start(new).await.unwrap();
    let node = cluster.add_to_pool(leader, new).await;
    assert_eq!(node, 4);
    cluster.add_learner(leader, new, node).await;
    let error = cluster
        .until("the region to learn its real node id", || {
            let status = cluster.status(new);
            assert_eq!(status.last_log, None, "entries for node 4 in the log of node 1");
            status.fatal_error
        })
        .await;
    assert!(error.contains("start it again"), "{error}");

    cluster.kill(new).await;
    cluster.start(new).await.unwrap();
    assert_eq!(cluster.status(new).id, node);
    cluster.change(leader, async |raft| raft.promote(node, deadline()).await).await;
    cluster.settled().await;
    assert_eq!(cluster.voters(leader).len(), 4);
}

#[tokio::test]
async fn a_region_waits_for_its_node_id_and_does_not_look_it_up_again() {
    let mut cluster = Cluster::real().founded().await;
    let new = cluster.prepare_joiner();
    let (config, wait_reason) = (cluster.config(new), tokio::sync::watch::Sender::new(None));
    // It finds no cluster if no peer answers in time.
    let find = async || find_node_id(&config, &wait_reason).await.unwrap().ok_or("no cluster".to_owned());
    let mut finding = std::pin::pin!(eventually("a node id", HANG, find));

    // Until it is added, the region waits and reports why.
    let advice = || wait_reason.borrow().clone().filter(|why| why.contains("quorate region add aa-new"));
    tokio::select! {
        node = &mut finding => panic!("it is node {node}"),
        _ = cluster.until("advice", advice) => (),
    }
    assert!(!cluster.dir(new).exists(), "a waiting region creates no data directory");

    // A second addition changes nothing.
    let add = Op::AddRegion(AddRegion { name: config.region.clone(), previous: 0 });
    let add = async || cluster.propose(0, vec![add.clone()], TIMEOUT).await.map_err(|e| e.to_string());
    eventually("the addition", HANG, add).await;
    let node = finding.await;
    assert_eq!(node, 4);
    // Make all peers unreachable.
    let nowhere = free_address();
    cluster.addrs[..NAMES.len()].fill(nowhere);
    let raft = Raft::start(RaftConfig { node_id: Some(node), ..cluster.config(new) }, vec![]).await.unwrap();
    assert_eq!(raft.node_id(), node, "the found id overrides the configuration");
    raft.shutdown().await;
}

/// Demotes region `i` while the third region is partitioned, so that the change cannot commit.
/// The caller then stops waiting.
async fn stall_a_demotion(cluster: &Cluster, leader: usize, i: usize) {
    let partitioned = NAMES.len() - leader - i;
    let node = cluster.status(i).id;
    cluster
        .until("all to be reached", || {
            cluster.status(leader).peers.iter().all(|peer| peer.reachable).then_some(())
        })
        .await;
    cluster.isolate(partitioned);
    let demotion = timeout(Duration::from_millis(100), cluster.raft(leader).demote(node, deadline())).await;
    assert!(demotion.is_err(), "{demotion:?}");
    cluster.until("the change to begin", || cluster.status(leader).changing_voters.then_some(())).await;
}

/// Asserts that all regions see the demotion of `i`, and that another change can follow.
async fn assert_demotion_finishes(cluster: &Cluster, i: usize) {
    let done = |at: usize| !cluster.status(at).changing_voters && cluster.voters(at).len() == NAMES.len() - 1;
    cluster.until("all to see the change", || cluster.alive().all(done).then_some(())).await;
    assert!(cluster.alive().all(|at| !cluster.voters(at).contains(&NAMES[i].to_owned())));
    // It may have been elected during the change, and then steps down once that is committed.
    let leads = |at: usize| cluster.status(at).role == RaftRole::Leader;
    cluster.until("another region to lead", || (!leads(i) && cluster.alive().any(leads)).then_some(())).await;
    let node = cluster.status(i).id;
    cluster.change(cluster.leader().await, async |raft| raft.promote(node, deadline()).await).await;
    cluster.until("it to see its vote", || (cluster.voters(i).len() == NAMES.len()).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_change_completes_after_its_caller_stops_waiting() {
    let cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let leader = cluster.leader().await;
    let other = (leader + 1) % NAMES.len();
    stall_a_demotion(&cluster, leader, other).await;
    cluster.heal();
    assert_demotion_finishes(&cluster, other).await;
}

#[tokio::test(start_paused = true)]
async fn the_next_leader_finishes_an_interrupted_change() {
    let mut cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let leader = cluster.leader().await;
    let other = (leader + 1) % NAMES.len();
    stall_a_demotion(&cluster, leader, other).await;
    cluster.kill(leader).await;
    cluster.heal();
    cluster.start(leader).await.unwrap();
    assert_demotion_finishes(&cluster, other).await;
}
