//! Creates a new cluster: initialises Raft, then proposes the first regions and policies.

use super::error::ProposeError;
use super::network::wire::HelloReply;
use super::node::RaftNode;
use super::propose::propose;
use openraft::async_runtime::watch::WatchReceiver;
use quorate_pool::{Op, PEER_LEVEL_MIN};
use quorate_quota::policy::Policy;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The pause between attempts to found the cluster.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Founds a new cluster, and returns once the pool has regions.
///
/// When a majority is reachable, the first reachable region by name initialises Raft. The elected leader
/// then founds the pool.
pub(super) async fn found_cluster(node: Arc<RaftNode>, policies: Vec<Policy>, may_initialize: bool) {
    loop {
        if !node.local.pool().read().regions().is_empty() {
            return;
        }
        if may_initialize && !node.initialized() {
            initialize(&node).await;
        }
        if timeout_at(Instant::now() + RETRY_INTERVAL, until_leader(&node)).await.is_err() {
            continue;
        }
        let ops = founding_ops(&node, policies.clone());
        let deadline = Instant::now() + node.client.timing.append_timeout();
        match propose(&node, ops, deadline).await {
            Ok(_) => {
                quorate_logging::info!("founded the cluster");
                return;
            }
            Err(ProposeError::TooLarge) => {
                node.fail("the first policies are too large for one entry; remove some".into());
                return;
            }
            Err(error) => quorate_logging::warn!(fault = %error, "cannot found the cluster yet"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Waits until this node leads.
async fn until_leader(node: &RaftNode) {
    let mut metrics = node.raft.server_metrics();
    while !node.is_leader() {
        if metrics.changed().await.is_err() {
            // This node is stopping.
            return std::future::pending().await;
        }
    }
}

/// The operations that found the cluster. Its feature level (the set of log operations that it uses) is the
/// lowest that any node has announced, or the level that the policies need if that is higher. A node that is
/// still down, or too old, does not count: it can join only once it supports that level.
fn founding_ops(node: &RaftNode, policies: Vec<Policy>) -> Vec<Op> {
    let peers = &node.client.peers;
    let announced = peers.all().into_iter().filter_map(|peer| peer.feature_level());
    let level = announced.filter(|level| *level >= PEER_LEVEL_MIN).fold(peers.feature_level, u32::min);
    let found = founding_op(node, policies);
    vec![Op::RaiseFeatureLevel(level.max(found.level_to_propose())), found]
}

fn founding_op(node: &RaftNode, policies: Vec<Policy>) -> Op {
    let regions = node.voters.values().map(|voter| voter.region.clone()).collect();
    Op::Found { regions, witnesses: node.witnesses.to_vec(), policies }
}

async fn initialize(node: &RaftNode) {
    let mut is_first = true;
    let mut reachable = 1;
    for peer in node.client.peers.all() {
        match node.client.hello(&peer, node.voters_digest).await {
            // The cluster exists, and its leader will send the log.
            Ok(HelloReply { initialized: true, .. }) => return,
            Ok(HelloReply { voters_digest, .. }) if voters_digest != node.voters_digest => {
                quorate_logging::error!(region = %peer.region, "cluster.regions differs between this region and another; make them equal");
                return;
            }
            Ok(_) => {
                reachable += 1;
                is_first &= node.client.peers.me.region < peer.region;
            }
            Err(_) => (),
        }
    }
    if is_first && reachable > node.voters.len() / 2 {
        match node.raft.initialize(node.voters.clone()).await {
            Ok(()) => quorate_logging::info!(regions = node.voters.len(), "initialised the cluster"),
            // Another region was faster.
            Err(error) => quorate_logging::info!(fault = %error, "did not initialise the cluster"),
        }
    }
}
