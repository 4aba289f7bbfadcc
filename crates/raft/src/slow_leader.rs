//! Finds out whether the leader is the reason why the log is slow, and who should lead instead.
//!
//! A follower pings the leader and the other voters side by side. If one voter never stalls while the leader
//! mostly does, then neither this follower nor the whole cluster is at fault. So the leader stays if all are
//! equally busy or far apart.
//!
//! A follower never proposes itself as the successor. If only its link to the leader is bad, the two would
//! keep replacing each other, whereas a third node serves both.

use super::error::MemberError;
use super::members::change_members;
use super::network::wire::MemberChange;
use super::node::RaftNode;
use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use quorate_quota::policy::RegionName;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a follower pings the voters to compare them.
const COMPARE_FOR: Duration = Duration::from_secs(3);
/// Each follower starts its comparison this much later than the one with the next lower node id, so that they
/// do not choose two successors at once.
const STAGGER: Duration = Duration::from_secs(2);
const PING_GAP: Duration = Duration::from_millis(50);
/// How long the leader gets to confirm the transfer of leadership.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// How a voter has answered pings.
struct PingResults {
    node: u64,
    region: RegionName,
    /// The time spent on pings that failed, or took longer than distance explains.
    stalled: Duration,
    slowest: Duration,
}

/// Transfers leadership away from a leader that stalls. See
/// [`Raft::replace_slow_leader`](super::Raft::replace_slow_leader).
pub(super) async fn replace(node: &RaftNode) -> Result<Option<(RegionName, RegionName)>, MemberError> {
    let me = node.client.peers.me.node_id;
    let Some((leader, name)) = node.leader().filter(|(leader, _)| *leader != me) else { return Ok(None) };
    let mut others = voters(node);
    others.retain(|(id, _)| *id != me);
    let before_me = others.iter().filter(|(id, _)| *id != leader && *id < me).count();
    sleep(STAGGER * u32::try_from(before_me).unwrap_or(0)).await;

    let trials = join_all(others.into_iter().map(|(id, region)| measure_pings(node, id, region))).await;
    let is_stalling = trials.iter().any(|trial| trial.node == leader && trial.stalled >= COMPARE_FOR / 2);
    let still_leads = node.leader().is_some_and(|(now, _)| now == leader);
    let prompt = trials.into_iter().filter(|trial| trial.stalled.is_zero());
    let Some(next) = prompt.min_by_key(|trial| trial.slowest).filter(|_| is_stalling && still_leads) else {
        return Ok(None);
    };
    change_members(node, MemberChange::Lead { node: next.node }, Instant::now() + ANSWER_WITHIN).await?;
    Ok(Some((name, next.region)))
}

fn voters(node: &RaftNode) -> Vec<(u64, RegionName)> {
    let metrics = node.raft.server_metrics().borrow_watched().clone();
    let members = metrics.membership_config.membership();
    members.voter_ids().filter_map(|id| Some((id, members.get_node(&id)?.region.clone()))).collect()
}

async fn measure_pings(node: &RaftNode, id: u64, region: RegionName) -> PingResults {
    let (peer, until) = (node.client.peers.get(&region), Instant::now() + COMPARE_FOR);
    let mut trial = PingResults { node: id, region, stalled: Duration::ZERO, slowest: Duration::ZERO };
    let Some(peer) = peer else { return PingResults { stalled: COMPARE_FOR, ..trial } };
    while Instant::now() < until {
        let sent = Instant::now();
        let has_failed = node.client.hello(&peer, node.voters_digest).await.is_err();
        let took = sent.elapsed();
        trial.slowest = trial.slowest.max(took);
        if has_failed || took > node.client.timing.stall_after() {
            trial.stalled += took + PING_GAP;
        }
        sleep(PING_GAP).await;
    }
    trial
}
