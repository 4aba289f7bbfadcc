//! A stopping leader hands leadership over. An election would leave every region without leases for seconds.

use crate::raft::{Raft, Role};
use std::cmp::Reverse;
use std::time::Duration;

/// A handover takes two round trips. This allows for the successor's disk on top.
const SLACK: Duration = Duration::from_secs(1);

/// Call this after the last proposal: a leader accepts none once it has named a successor.
pub async fn run(raft: &Raft) {
    let status = raft.status();
    if status.role != Role::Leader || status.is_partitioned() {
        return;
    }
    let voters = status.peers.iter().filter(|peer| peer.voter && peer.reachable);
    let Some(next) = voters.max_by_key(|peer| (peer.matched, Reverse(peer.rtt))) else { return };
    let (to, within) = (&next.region, next.rtt.unwrap_or_default() * 2 + SLACK);
    match tokio::time::timeout(within, raft.transfer_leader(to)).await {
        Ok(Ok(())) => tracing::info!(%to, "handed leadership over"),
        _ => tracing::info!(%to, "the handover of leadership is unconfirmed; an election may follow"),
    }
}
