//! The leader completes or undoes a membership change whose `quorate region` command was interrupted.
//!
//! Adding or removing a region first changes the member list in the replicated state (the pool), and then the
//! Raft group. The two can be left in disagreement:
//!
//! - The pool has removed a region that is still in the group. The leader removes it there too.
//! - The pool has added a region that never entered the group. Its URL is lost, so the leader undoes the
//!   addition. It may presume the region dead, because a node uses no share before it has applied the entry
//!   that adds it to the group.

use super::members::change_as_leader;
use super::network::wire::MemberChange;
use super::node::RaftNode;
use openraft::async_runtime::watch::WatchReceiver;
use quorate_pool::{Member, MemberPhase, Op, RemoveRegion};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the leader waits before it finishes a removal, so that the region can apply its own removal
/// before it stops receiving entries.
const FINISH_REMOVAL_AFTER: Duration = Duration::from_secs(3);
/// How long the leader waits before it undoes an addition, so that `quorate region add` can repeat a step
/// that timed out.
const UNDO_ADDITION_AFTER: Duration = Duration::from_secs(20);

pub(super) async fn resolve_changes(node: Arc<RaftNode>) {
    let mut first_seen = BTreeMap::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let members = half_changed_members(&node);
        first_seen.retain(|id, _| members.iter().any(|member| member.node == *id));
        for member in members {
            let age = first_seen.entry(member.node).or_insert_with(Instant::now).elapsed();
            if member.phase == MemberPhase::Removed && age >= FINISH_REMOVAL_AFTER {
                match change_as_leader(&node, MemberChange::Forget { node: member.node }).await {
                    Ok(()) => quorate_logging::info!(region = %member.name, "finished removing a region"),
                    Err(error) => {
                        quorate_logging::debug!(region = %member.name, %error, "cannot finish a removal yet")
                    }
                }
            } else if age >= UNDO_ADDITION_AFTER {
                undo_addition(&node, &member).await;
            }
        }
    }
}

/// The members on which the pool and the Raft group disagree. Empty unless this node leads and is up to date.
fn half_changed_members(node: &RaftNode) -> Vec<Member> {
    let metrics = node.raft.metrics().borrow_watched().clone();
    let is_current = metrics.last_applied.is_some_and(|last| last.leader_id == *metrics.vote.leader_id());
    if metrics.current_leader != Some(metrics.id) || !is_current {
        return Vec::new();
    }
    let is_half_changed = |member: &Member| {
        let is_in_group = metrics.membership_config.membership().get_node(&member.node).is_some();
        member.phase == if is_in_group { MemberPhase::Removed } else { MemberPhase::Active }
    };
    node.local.pool().read().members().filter(is_half_changed).collect()
}

async fn undo_addition(node: &RaftNode, member: &Member) {
    // Holding the permit blocks other membership changes, so the node cannot be added to the group between
    // the check and the proposal.
    let Ok(_permit) = node.change_permits.try_acquire() else { return };
    if !half_changed_members(node).contains(member) {
        return;
    }
    let remove = Op::RemoveRegion(RemoveRegion { region: member.id, node: member.node, presume_dead: true });
    let deadline = Instant::now() + node.client.timing.append_timeout();
    if node.proposals.propose(&Arc::new(vec![remove]), deadline).await.is_ok() {
        quorate_logging::warn!(
            region = %member.name,
            "undid an interrupted `quorate region add`; empty that region's data_dir and run the command again"
        );
    }
}
