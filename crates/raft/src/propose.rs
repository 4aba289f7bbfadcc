//! Routes a proposal to the leader, and holds back operations that some member does not support.
//!
//! The *feature level* numbers the set of log operations that all Raft nodes support.

use super::batcher::check_size;
use super::error::ProposeError;
use super::network::client::{PeerCallError, PeerLane};
use super::network::wire::{self, Propose, ProposeReply, path};
use super::node::RaftNode;
use openraft::async_runtime::watch::WatchReceiver;
use quorate_pool::{Applied, Op};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How often a proposal may be forwarded: once to the leader, and once more if leadership has just moved.
const HOPS_MAX: u8 = 2;
/// The pause before retrying a proposal that reached no leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Proposes through the leader. Retries until `deadline`, but only attempts that certainly had no effect.
pub(super) async fn propose(
    node: &RaftNode,
    ops: Vec<Op>,
    deadline: Instant,
) -> Result<Arc<Applied>, ProposeError> {
    check_size(&ops)?;
    let ops = Arc::new(ops);
    let mut metrics = node.raft.server_metrics();
    loop {
        let outcome = propose_once(node, &ops, deadline, HOPS_MAX).await;
        let retry = matches!(outcome, Err(ProposeError::NotSent { retry: true }));
        if !retry || Instant::now() >= deadline || node.client.gate.is_stopping() {
            return outcome;
        }
        let retry_due = async {
            // A fixed polling order keeps the simulation deterministic.
            tokio::select! {
                biased;
                // Once Raft has stopped, this fails at once.
                Ok(()) = metrics.changed() => (),
                () = tokio::time::sleep(RETRY_INTERVAL) => (),
            }
        };
        if timeout_at(deadline, retry_due).await.is_err() {
            return outcome;
        }
    }
}

/// Makes one attempt: queues the proposal if this node leads, and otherwise forwards it.
pub(super) async fn propose_once(
    node: &RaftNode,
    ops: &Arc<Vec<Op>>,
    deadline: Instant,
    hops: u8,
) -> Result<Arc<Applied>, ProposeError> {
    check_size(ops)?;
    let not_sent = ProposeError::NotSent { retry: true };
    let Some(_call) = node.begin_call() else { return Err(not_sent) };
    let Some((leader, region)) = node.leader() else { return Err(not_sent) };
    if leader == node.client.peers.me.node_id {
        check_feature_level(node, ops)?;
        return node.proposals.propose(ops, deadline).await;
    }
    let hops = hops.checked_sub(1).ok_or(not_sent)?;
    let peer = node.client.peers.get(&region).ok_or(not_sent)?;
    if peer.feature_level().is_some_and(|level| level < required_feature_level(ops)) {
        return Err(ProposeError::TooNew { node: leader });
    }
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() {
        return Err(not_sent);
    }
    let wait_ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
    let request = Propose { ops: ops.to_vec(), wait_ms, hops };
    let limits = (left, wire::APPLIED_BYTES_MAX);
    let call = node.client.call(&peer, PeerLane::Entries, path::PROPOSE, &request, limits);
    let result: Result<ProposeReply, PeerCallError> = tokio::select! {
        biased;
        result = call => result,
        // Stop waiting for a deposed leader, so that the proposer can try its successor.
        () = until_deposed(node, leader) => Err(PeerCallError::TimedOut),
    };
    match result {
        Ok(reply) => reply,
        Err(error) if error.had_no_effect() => Err(not_sent),
        Err(_) => Err(ProposeError::Unknown),
    }
}

/// Completes once another node has replaced `leader`, and a reply from `leader` has had time to arrive.
async fn until_deposed(node: &RaftNode, leader: u64) {
    let mut metrics = node.raft.server_metrics();
    while metrics.borrow_watched().current_leader.is_none_or(|now| now == leader) {
        if metrics.changed().await.is_err() {
            // This node is stopping. The forwarded call ends on its own.
            return std::future::pending().await;
        }
    }
    tokio::time::sleep(node.client.timing.call_timeout()).await;
}

/// Refuses `ops` that need a higher feature level than the log has. They pass if they also raise the level,
/// and every member has announced support for it. The founding proposal is exempt, because the pool has no
/// members yet.
fn check_feature_level(node: &RaftNode, ops: &[Op]) -> Result<(), ProposeError> {
    let level = required_feature_level(ops);
    if level <= node.local.feature_level() || node.local.pool().read().regions().is_empty() {
        return Ok(());
    }
    if let Some(id) = member_without_support(node, level) {
        return Err(ProposeError::TooNew { node: id });
    }
    if !ops.contains(&Op::RaiseFeatureLevel(level)) {
        return Err(ProposeError::TooNew { node: node.client.peers.me.node_id });
    }
    quorate_logging::info!(
        raft_level = level,
        "all regions support this feature level, so the cluster now refuses older versions"
    );
    Ok(())
}

/// Whether the log may hold operations of this feature level, as far as this node knows.
pub(super) fn all_members_support(node: &RaftNode, level: u32) -> bool {
    level <= node.local.feature_level() || member_without_support(node, level).is_none()
}

/// A member that has not announced support for this feature level.
fn member_without_support(node: &RaftNode, level: u32) -> Option<u64> {
    let peers = &node.client.peers;
    let metrics = node.raft.server_metrics().borrow_watched().clone();
    let mut members = metrics.membership_config.nodes();
    let supports = |id: u64, region: &str| match id == peers.me.node_id {
        true => peers.feature_level >= level,
        false => peers
            .get(region)
            .and_then(|peer| peer.feature_level())
            .is_some_and(|announced| announced >= level),
    };
    members.find(|(id, member)| !supports(**id, &member.region)).map(|(id, _)| *id)
}

/// The feature level that a member needs to apply `ops`.
fn required_feature_level(ops: &[Op]) -> u32 {
    ops.iter().map(Op::level_to_propose).max().unwrap_or(1)
}
