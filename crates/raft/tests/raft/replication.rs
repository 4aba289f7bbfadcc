//! Proposals, elections, snapshots and queries, under crashes and partitions.

use crate::cluster::*;
use futures::FutureExt as _;
use quorate_pool::Op;
use quorate_quota::policy::RegionName;
use quorate_raft::{LogLimits, ProposeError, RaftError, RaftRole};
use quorate_testing::{HANG, eventually, hold};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The most connection attempts to a dead region, over all peers' appends, heartbeats and pings.
const ATTEMPTS_PER_SECOND_MAX: f64 = 50.0;

#[tokio::test(start_paused = true)]
async fn every_region_can_propose_and_applies_the_same_entries() {
    let cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let regions: Vec<RegionName> = NAMES.map(Into::into).to_vec();
    let mut feed = cluster.raft(0).changes();
    for i in 0..NAMES.len() {
        cluster.commit(i).await;
    }
    cluster
        .until("all members to apply the last entry", || {
            let raft_time = cluster.raft(0).pool().read().raft_time();
            let agrees = |i| {
                let in_pool = cluster.raft(i).pool().read().raft_time();
                in_pool == raft_time && cluster.raft(i).applied_at().stamp.raft_time == raft_time
            };
            (0..NAMES.len()).all(agrees).then_some(())
        })
        .await;
    cluster.settled().await;
    for i in 0..NAMES.len() {
        assert_eq!(cluster.raft(i).pool().read().regions(), regions);
        let status = cluster.status(i);
        assert_eq!(status.leader, cluster.status(0).leader);
        cluster
            .until("pings", || {
                let peers = cluster.status(i).peers;
                (peers.len() == 2 && peers.iter().all(|p| p.reachable && p.voter && p.rtt.is_some()))
                    .then_some(())
            })
            .await;
    }
    // An entry that changes nothing does not wake the feed.
    assert!(timeout(Duration::from_millis(50), feed.next()).await.is_err());
    let big = Op::Found {
        regions: vec!["x".repeat(2_000_000).as_str().into()],
        witnesses: Vec::new(),
        policies: vec![],
    };
    assert_eq!(cluster.propose(1, vec![big], TIMEOUT).await, Err(ProposeError::TooLarge));
}

#[tokio::test(start_paused = true)]
async fn a_killed_leader_is_replaced_in_time() {
    let mut cluster = Cluster::started(RTT / 2, RTT).await;
    let mut worst = Duration::ZERO;
    for round in 0..3 {
        cluster.settled().await;
        let leader = cluster.leader().await;
        let other = (leader + 1) % NAMES.len();
        cluster.commit(other).await;
        let term = cluster.status(leader).term;
        let killed = Instant::now();
        cluster.kill(leader).await;
        let served = loop {
            if cluster.propose(other, vec![], TIMEOUT).await.is_ok() {
                break killed.elapsed();
            }
        };
        println!("round {round}: a new leader served {served:?} after the old one was killed (RTT {RTT:?})");
        assert!(cluster.status(other).term > term || cluster.leader().await != leader);
        worst = worst.max(served);
        cluster.start(leader).await.unwrap();
    }
    assert!(worst < Duration::from_secs(5), "{worst:?}");
}

#[tokio::test(start_paused = true)]
async fn a_killed_cluster_restarts_with_all_acknowledged_entries() {
    kill_and_restart(Cluster::started(NO_DELAY, SHORT_RTT).await).await;
}

#[tokio::test]
async fn a_killed_cluster_restarts_from_its_files() {
    kill_and_restart(Cluster::real().founded().await).await;
}

async fn kill_and_restart(mut cluster: Cluster) {
    for i in 0..20 {
        cluster.commit(i % NAMES.len()).await;
    }
    let leader = cluster.leader().await;
    let (raft_time, applied, term) = {
        let status = cluster.status(leader);
        (cluster.raft(leader).pool().read().raft_time(), status.applied, status.term)
    };
    for i in 0..NAMES.len() {
        cluster.kill(i).await;
    }
    cluster.start_all().await;
    cluster.leader().await;
    for i in 0..NAMES.len() {
        cluster
            .until("the acknowledged entries", || (cluster.status(i).applied > applied).then_some(()))
            .await;
        assert!(cluster.raft(i).pool().read().raft_time() >= raft_time);
        // Leadership is never presumed after a restart.
        cluster.until("a new term", || (cluster.status(i).term > term).then_some(())).await;
    }
    // An entry stamped during a change of leader does not advance the clock.
    let advances = async || {
        cluster.commit(1).await;
        hold(cluster.raft(1).pool().read().raft_time() > raft_time, String::new)
    };
    eventually("Raft time to advance", cluster.patience(), advances).await;
}

#[tokio::test]
async fn a_follower_far_behind_gets_a_snapshot() {
    let mut cluster = Cluster::real();
    cluster.limits = LogLimits { snapshot_entries: 10, entries_kept: 2 };
    let mut cluster = cluster.founded().await;
    let leader = cluster.leader().await;
    let late = (leader + 1) % NAMES.len();
    let mut notified = false;
    for _ in 0..20 {
        cluster.kill(late).await;
        let before = cluster.status(leader).applied.unwrap_or(0);
        for _ in 0..35 {
            cluster.commit(leader).await;
        }
        // No snapshot begins while another is being written.
        let has_snapshot = async || {
            cluster.commit(leader).await;
            hold(cluster.status(leader).snapshot > Some(before + 20), String::new)
        };
        eventually("a snapshot", HANG, has_snapshot).await;
        let applied = cluster.status(leader).applied;
        cluster.start(late).await.unwrap();
        let mut feed = cluster.raft(late).changes();
        cluster.until("it to catch up", || (cluster.status(late).applied >= applied).then_some(())).await;
        notified = feed.next().now_or_never().is_some_and(|changes| changes.everything);
        if notified {
            break;
        }
        // The leader had not purged the entries yet and sent them instead, so try again.
    }
    assert!(notified, "the snapshot makes readers rescan");
    cluster.until("its snapshot", || cluster.status(late).snapshot.filter(|&index| index > 20)).await;
    let raft_time = |i| cluster.raft(i).pool().read().raft_time();
    cluster.until("the same pool", || (raft_time(late) == raft_time(leader)).then_some(())).await;
    // The snapshot survives a restart.
    cluster.kill(late).await;
    cluster.start(late).await.unwrap();
    assert!(cluster.raft(late).pool().read().raft_time() > Default::default());
}

#[tokio::test(start_paused = true)]
async fn slow_links_cause_no_elections() {
    let cluster = Cluster::started(RTT / 2, RTT).await;
    cluster.network().jitter = RTT / 10;
    let leader = cluster.leader().await;
    let term = cluster.status(leader).term;
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(20) {
        let outcomes =
            futures::future::join_all((0..6).map(|i| cluster.propose(i % NAMES.len(), vec![], TIMEOUT)))
                .await;
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    }
    for i in 0..NAMES.len() {
        assert_eq!(cluster.status(i).term, term);
        assert_eq!(cluster.status(i).leader.as_deref(), Some(NAMES[leader]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_follower_rejoins_without_an_election() {
    let cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % NAMES.len();
    let term = cluster.status(leader).term;
    cluster.isolate(follower);
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(6) {
        cluster.commit(leader).await;
        sleep(Duration::from_millis(50)).await;
    }
    assert!(!cluster.status(leader).peers.iter().all(|peer| peer.reachable));
    cluster.heal();
    cluster.settled().await;
    cluster.commit(follower).await;
    for i in 0..NAMES.len() {
        assert_eq!(cluster.status(i).term, term, "pre-votes keep the term unchanged");
    }
    assert_eq!(cluster.leader().await, leader);
}

#[tokio::test(start_paused = true)]
async fn a_query_reaches_the_handler_of_the_addressed_region() {
    let cluster = Cluster::started(RTT / 10, RTT).await;
    let query = async |from: usize, to: &str, body: Vec<u8>| cluster.raft(from).query_peer(to, body).await;
    assert_eq!(query(0, NAMES[1], b"early".to_vec()).await, None, "no handler is set yet");
    for (i, name) in NAMES.iter().enumerate() {
        cluster.raft(i).set_query_handler(Box::new(move |body| {
            Box::pin(async move { (body != b"?").then(|| [name.as_bytes(), b": ", &body].concat()) })
        }));
    }
    assert_eq!(query(0, NAMES[1], b"you".to_vec()).await, Some(b"eu-west: you".to_vec()));
    assert_eq!(query(1, NAMES[2], b"you".to_vec()).await, Some(b"us-east: you".to_vec()));
    assert_eq!(query(0, NAMES[1], b"?".to_vec()).await, None, "the handler declines");
    assert_eq!(query(0, "nowhere", b"you".to_vec()).await, None);
    assert_eq!(query(0, NAMES[1], vec![7; 100_000]).await, None, "the query is too large");
    cluster.isolate(1);
    assert_eq!(query(0, NAMES[1], b"you".to_vec()).await, None, "the peer is partitioned");
    assert_eq!(query(0, NAMES[2], b"you".to_vec()).await, Some(b"us-east: you".to_vec()));
    cluster.heal();
}

#[tokio::test(start_paused = true)]
async fn a_proposal_in_flight_at_a_partition_has_an_unknown_outcome() {
    let cluster = Cluster::started(Duration::from_millis(40), SHORT_RTT).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % NAMES.len();
    cluster.commit(follower).await;
    let (remote, local) = tokio::join!(cluster.propose(follower, vec![], Duration::from_secs(2)), async {
        // Both proposals are in flight when the leader is partitioned.
        let local = cluster.propose(leader, vec![], Duration::from_secs(2));
        let partition = async {
            sleep(Duration::from_millis(20)).await;
            cluster.isolate(leader);
        };
        tokio::join!(local, partition).0
    });
    assert_eq!(remote, Err(ProposeError::Unknown));
    assert_eq!(local, Err(ProposeError::Unknown));
    // Once its leader lease expires, the partitioned leader refuses proposals as not sent.
    cluster
        .until("the lease to end", || {
            cluster
                .status(leader)
                .since_quorum_ack
                .is_none_or(|since| since > Duration::from_secs(1))
                .then_some(())
        })
        .await;
    let refused = cluster.propose(leader, vec![], Duration::from_millis(300)).await;
    assert_eq!(refused, Err(ProposeError::NotSent { retry: true }));
    // The majority elects a new leader, which the old one follows after the partition heals.
    cluster
        .until("another leader", || cluster.status(follower).leader.filter(|name| &**name != NAMES[leader]))
        .await;
    cluster.commit(follower).await;
    cluster.heal();
    cluster
        .until("the old leader to follow", || {
            (cluster.status(leader).role == RaftRole::Follower).then_some(())
        })
        .await;
    // Connections that lived through the partition may still break.
    while let Err(error) = cluster.propose(leader, vec![], TIMEOUT).await {
        assert_eq!(error, ProposeError::Unknown);
    }
}

#[tokio::test]
async fn real_connections_carry_a_failover_and_recover_from_a_partition() {
    let cluster = Cluster::real_with_links().await.founded().await;
    let cut_off_a_proposal = async || {
        cluster.heal();
        let leader = cluster.leader().await;
        let follower = (leader + 1) % NAMES.len();
        cluster.commit(follower).await;
        cluster.isolate(leader);
        // After a stall, it may have no connection left, or another leader. It is then not in flight.
        let outcome = cluster.propose(follower, vec![], TIMEOUT).await;
        hold(outcome == Err(ProposeError::Unknown), || format!("{outcome:?}")).map(|()| (leader, follower))
    };
    let (leader, follower) = eventually("an unknown outcome", HANG, cut_off_a_proposal).await;
    cluster.commit(follower).await;
    cluster.heal();
    cluster.commit(leader).await;
    cluster.settled().await;
}

#[tokio::test(start_paused = true)]
async fn a_proposer_does_not_wait_for_a_leader_that_is_gone() {
    let cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % NAMES.len();
    cluster.commit(follower).await;
    cluster.isolate(leader);
    let started = Instant::now();
    assert_eq!(cluster.propose(follower, vec![], TIMEOUT).await, Err(ProposeError::Unknown));
    assert!(started.elapsed() < TIMEOUT / 2, "{:?}", started.elapsed());
    cluster.commit(follower).await;
}

#[tokio::test(start_paused = true)]
async fn a_proposal_to_a_stopped_raft_sleeps_between_attempts() {
    let mut cluster = Cluster::new(NO_DELAY, SHORT_RTT);
    cluster.start(0).await.unwrap();
    let raft = cluster.raft(0).clone();
    cluster.kill(0).await;
    let deadline = tokio::time::Instant::now() + std::time::Duration::from_millis(500);
    let (mut proposal, mut polls) = (Box::pin(raft.propose(vec![], deadline)), 0);
    let outcome = std::future::poll_fn(|context| {
        polls += 1;
        proposal.as_mut().poll(context)
    });
    assert_eq!(outcome.await, Err(ProposeError::NotSent { retry: true }));
    assert!((2..=30).contains(&polls), "{polls}");
}

#[tokio::test(start_paused = true)]
async fn raft_time_advances_in_an_idle_cluster() {
    let cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let before = cluster.raft(0).pool().read().raft_time();
    cluster
        .until("an idle entry", || (cluster.raft(0).pool().read().raft_time() > before).then_some(()))
        .await;
    let passed = cluster.raft(0).pool().read().raft_time() - before;
    assert!(passed.to_duration() > Duration::from_secs(5), "{passed:?}");
}

#[tokio::test(start_paused = true)]
async fn leadership_moves_on_request() {
    let cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let leader = cluster.leader().await;
    let next = (leader + 1) % NAMES.len();
    let (raft, to) = (cluster.raft(leader).clone(), RegionName::from(NAMES[next]));
    assert!(matches!(raft.transfer_leader(&"mars".into()).await, Err(RaftError::Transfer(_))));
    raft.transfer_leader(&to).await.unwrap();
    cluster.commit(leader).await;
    assert_eq!(cluster.status(leader).leader, Some(to.clone()));
    let error = raft.transfer_leader(&to).await.unwrap_err().to_string();
    assert!(error.contains("leads; ask there"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn calls_to_a_dead_region_back_off() {
    let mut cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let leader = cluster.leader().await;
    let (dead, other) = ((leader + 1) % NAMES.len(), (leader + 2) % NAMES.len());
    let term = cluster.status(leader).term;
    cluster.kill(dead).await;

    // No call reaches it, so each message to it begins a connection.
    cluster.network().sent_to.clear();
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(3) {
        cluster.commit(other).await;
        sleep(Duration::from_millis(20)).await;
    }
    let attempts = cluster.network().sent_to.get(NAMES[dead]).copied().unwrap_or(0);
    let rate = f64::from(attempts) / began.elapsed().as_secs_f64();
    assert!(rate < ATTEMPTS_PER_SECOND_MAX, "{rate} a second");
    assert!(attempts > 0, "peers keep trying to connect");

    cluster.start(dead).await.unwrap();
    cluster.settled().await;
    assert_eq!(cluster.status(other).term, term, "no election took place");
}
