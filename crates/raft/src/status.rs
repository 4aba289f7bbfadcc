//! A report of the node's state and of its view of the cluster.

use super::members;
use super::network::peers::Peer;
use super::node::RaftNode;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use quorate_quota::policy::RegionName;
use std::sync::Arc;
use std::time::Duration;

/// This region's Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftRole {
    Leader,
    Follower,
    Candidate,
    /// Replicates the log without a vote.
    Learner,
    /// Shut down, or stopped by a fatal error.
    Stopped,
}

/// Raft's state at one moment, for operators and readiness checks.
#[derive(Clone, Debug)]
pub struct RaftStatus {
    pub id: u64,
    /// This region's name.
    pub region: RegionName,
    pub role: RaftRole,
    /// The leader, as far as this region knows.
    pub leader: Option<RegionName>,
    /// openraft's term, which may have two leaders. The pool's term differs: it grows with every leader.
    pub term: u64,
    /// Index of the last entry in the log.
    pub last_log: Option<u64>,
    /// Index of the last entry known to be committed in the cluster.
    pub committed: Option<u64>,
    /// Index of the last entry applied here.
    pub applied: Option<u64>,
    /// Index of the last entry in the newest snapshot.
    pub snapshot: Option<u64>,
    /// Leader only: time since a quorum acknowledged it.
    pub since_quorum_ack: Option<Duration>,
    /// The leader has sent nothing for the longest election timeout (Raft's leader lease). On the leader
    /// itself: no quorum has acknowledged it for that long.
    pub leader_silent: bool,
    /// The other regions, sorted by name.
    pub peers: Vec<PeerStatus>,
    /// Voters and learners, this region included, sorted by node id.
    pub members: Vec<MemberStatus>,
    /// A change of the voters is not committed yet, which blocks other membership changes.
    pub changing_voters: bool,
    /// Every peer that answers reports that this region was removed from the cluster.
    pub removed: bool,
    /// The error that stopped this node.
    pub fatal_error: Option<String>,
    /// What is wrong with the disk under the data directory.
    pub disk_problem: Option<String>,
    /// The node takes no part in Raft, because it cannot use its log.
    pub suspended: bool,
}

impl RaftStatus {
    /// Whether this node has lost contact with the leader or with a majority of the voters. Its local pool is
    /// then stale.
    #[must_use]
    pub fn is_partitioned(&self) -> bool {
        let voters = self.members.iter().filter(|member| member.voter);
        let (all, own_votes) =
            (voters.clone().count(), voters.filter(|member| member.node == self.id).count());
        let may_answer = |peer: &&PeerStatus| peer.voter && (peer.reachable || peer.awaits_first_ping());
        let reached = self.peers.iter().filter(may_answer).count() + own_votes;
        self.suspended || all > own_votes && (self.leader_silent || reached * 2 <= all)
    }
}

/// Another region, as this one sees it.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    pub region: RegionName,
    pub url: String,
    pub voter: bool,
    /// The peer has answered a recent ping.
    pub reachable: bool,
    /// Why the peer is unreachable. `None` until a ping has failed.
    pub why: Option<String>,
    /// The smoothed round-trip time; `None` until the peer has answered.
    pub rtt: Option<Duration>,
    /// Leader only: index of the last entry known to be in the peer's log.
    pub matched: Option<u64>,
    /// The feature level that the peer last announced.
    pub feature_level: Option<u32>,
}

impl PeerStatus {
    fn awaits_first_ping(&self) -> bool {
        self.rtt.is_none() && self.why.is_none()
    }
}

/// A member of the Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    pub node: u64,
    pub region: RegionName,
    /// The peer URL in the log.
    pub url: String,
    pub voter: bool,
}

pub(super) fn collect(node: &RaftNode) -> RaftStatus {
    let metrics = node.raft.metrics().borrow_watched().clone();
    let members = metrics.membership_config.membership();
    let silence = node.client.timing.unreachable_after();
    let peer = |peer: Arc<Peer>| {
        let id = members.nodes().find(|(_, node)| node.region == peer.region).map(|(&id, _)| id);
        let matched =
            metrics.replication.as_ref().zip(id).and_then(|(all, id)| all.get(&id).copied().flatten());
        PeerStatus {
            region: peer.region.clone(),
            url: peer.url.clone(),
            voter: id.is_some_and(|id| members.voter_ids().any(|voter| voter == id)),
            reachable: peer.reachable(silence),
            why: peer.failure().filter(|_| !peer.reachable(silence)),
            rtt: peer.rtt(),
            matched: matched.map(|log_id| log_id.index),
            feature_level: peer.feature_level(),
        }
    };
    let fatal_error = node.fatal_error();
    let since_quorum_ack = metrics.last_quorum_acked.map(|acked| acked.elapsed());
    // Count the latest contact as a follower or as the leader. Otherwise a transfer of leadership would look
    // like silence to both the old leader and the new one.
    let as_leader = since_quorum_ack.filter(|_| metrics.state == ServerState::Leader);
    let since_contact = node.leader_contact.elapsed().min(as_leader.unwrap_or(Duration::MAX));
    RaftStatus {
        id: metrics.id,
        region: node.client.peers.me.region.clone(),
        role: match metrics.state {
            _ if fatal_error.is_some() => RaftRole::Stopped,
            ServerState::Leader => RaftRole::Leader,
            ServerState::Follower => RaftRole::Follower,
            ServerState::Candidate => RaftRole::Candidate,
            ServerState::Learner => RaftRole::Learner,
            ServerState::Shutdown => RaftRole::Stopped,
        },
        leader: node.leader().map(|(_, region)| region),
        term: metrics.current_term,
        last_log: metrics.last_log_index,
        committed: metrics.cluster_committed.map(|log_id| log_id.index),
        applied: metrics.last_applied.map(|log_id| log_id.index),
        snapshot: metrics.snapshot.map(|log_id| log_id.index),
        since_quorum_ack,
        leader_silent: since_contact > node.client.timing.election_max(),
        peers: node.client.peers.all().into_iter().map(peer).collect(),
        members: members
            .nodes()
            .map(|(&id, member)| MemberStatus {
                node: id,
                region: member.region.clone(),
                url: member.url.trim_end_matches('/').to_owned(),
                voter: members.voter_ids().any(|voter| voter == id),
            })
            .collect(),
        changing_voters: members::is_changing_voters(&metrics),
        removed: node.client.peers.is_removed(silence),
        fatal_error,
        disk_problem: node.client.disk.problem(),
        suspended: node.client.is_suspended(),
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    /// The status of node 1 in a cluster of `voters`, when it reaches `reached` of the others.
    fn status(voters: u64, reached: u64, silent: bool) -> RaftStatus {
        let region = |node: u64| format!("r{node}").into();
        let member = |node| MemberStatus { node, region: region(node), url: String::new(), voter: true };
        let peer = |node| PeerStatus {
            region: region(node),
            url: String::new(),
            voter: true,
            reachable: node <= reached + 1,
            why: (node > reached + 1).then(|| "it does not answer".into()),
            rtt: None,
            matched: None,
            feature_level: None,
        };
        RaftStatus {
            id: 1,
            region: region(1),
            role: RaftRole::Follower,
            leader: Some(region(2)),
            term: 1,
            last_log: None,
            committed: None,
            applied: None,
            snapshot: None,
            since_quorum_ack: None,
            leader_silent: silent,
            peers: (2..=voters).map(peer).collect(),
            members: (1..=voters).map(member).collect(),
            removed: false,
            changing_voters: false,
            fatal_error: None,
            disk_problem: None,
            suspended: false,
        }
    }

    #[test]
    fn a_node_is_partitioned_without_a_leader_or_a_majority() {
        assert!(!status(3, 2, false).is_partitioned() && !status(3, 1, false).is_partitioned());
        assert!(status(3, 2, true).is_partitioned(), "no heartbeat comes");
        assert!(status(3, 0, false).is_partitioned() && status(5, 1, false).is_partitioned());
        assert!(!status(1, 0, true).is_partitioned(), "there are no others");
        assert!(!status(0, 0, true).is_partitioned(), "there is no cluster yet");
    }

    #[test]
    fn a_peer_whose_first_ping_is_under_way_may_still_answer() {
        let mut starting = status(3, 0, false);
        starting.peers[0].why = None;
        assert!(!starting.is_partitioned());
        starting.peers[0].rtt = Some(Duration::from_millis(80));
        assert!(starting.is_partitioned(), "it has answered before, and is now silent");
    }
}
