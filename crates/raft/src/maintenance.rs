//! A node's periodic tasks: it takes snapshots, writes empty entries while the log is idle, and pings its
//! peers.
//!
//! A *watermark* is the commit index that a node has synced to disk. Peers remember it, to detect a data
//! directory that is an old copy. *Raft time* is the clock by which leases expire, and it advances only with
//! log entries.

use super::network::client::PeerLane;
use super::network::peers::Peer;
use super::network::wire::{self, Hello, HelloReply, path};
use super::node::RaftNode;
use super::replay::SnapshotBenefit;
use super::task::on_current_host;
use super::{data_dir, node_id};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// A node asks each peer for the membership once in this many pings. A node that has no log yet asks with
/// every ping.
const MEMBERSHIP_REFRESH_PINGS: u64 = 5;

/// How often the peers' watermarks are saved. A crash loses the updates since the last save.
const SAVE_WATERMARKS_INTERVAL: Duration = Duration::from_secs(5);

/// The interval over which the log's load is measured. The log is busy if applying entries takes
/// [`BUSY_TIME`] of it.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_TIME: Duration = Duration::from_millis(50);
/// How long to wait for a triggered snapshot to finish.
const SNAPSHOT_WITHIN: Duration = Duration::from_secs(120);
/// The longest pause between snapshots while the log is busy. The pause is twice as long as the last snapshot
/// took, up to this.
const PAUSE_MAX: Duration = Duration::from_secs(60);

pub(super) async fn save_watermarks(node: Arc<RaftNode>) {
    loop {
        tokio::time::sleep(SAVE_WATERMARKS_INTERVAL).await;
        node.save_watermarks().await;
    }
}

/// Triggers the snapshots that spare a restart a long [replay](super::replay). openraft triggers those that
/// are due by entry count.
pub(super) async fn take_snapshots(node: Arc<RaftNode>) {
    let replay = &node.local.replay;
    let (mut was_busy, mut rests_until) = (false, Instant::now());
    loop {
        if replay.benefit() == SnapshotBenefit::Little {
            replay.has_grown.notified().await;
        }
        let before = replay.time();
        tokio::time::sleep(CHECK_INTERVAL).await;
        let is_busy = (replay.time() - before).to_duration() >= BUSY_TIME;
        let is_due = match replay.benefit() {
            SnapshotBenefit::Little => false,
            SnapshotBenefit::Some => was_busy && !is_busy,
            SnapshotBenefit::Much => !is_busy || Instant::now() >= rests_until,
        };
        was_busy |= is_busy;
        if is_due {
            let began = Instant::now();
            take_snapshot(&node, SNAPSHOT_WITHIN).await;
            (was_busy, rests_until) = (is_busy, Instant::now() + (began.elapsed() * 2).min(PAUSE_MAX));
        }
    }
}

/// Takes a snapshot and shortens the log, unless that needs longer than `within`.
pub(super) async fn take_snapshot(node: &RaftNode, within: Duration) {
    let (raft, purge_up_to) = (&node.raft, node.local.replay.purge_up_to());
    let before = raft.metrics().borrow_watched().snapshot;
    // These calls fail only if the node is stopping or its disk is failing.
    let _ = raft.trigger().snapshot().await;
    let taken = raft.wait(Some(within)).metrics(|now| now.snapshot != before, "a snapshot").await;
    if let Some(index) = purge_up_to.filter(|_| taken.is_ok()) {
        let _ = raft.trigger().purge_log(index).await;
    }
}

/// Advances Raft time on an idle leader, so that leases expire and new lease requests do not look stale.
pub(super) async fn advance_raft_time(node: Arc<RaftNode>) {
    let idle = node.client.timing.idle_entry_after();
    loop {
        tokio::time::sleep(idle / 4).await;
        let since = clock::now() - node.local.applied_at().at;
        if since > Micros::from_duration(idle) && node.is_leader() {
            let deadline = Instant::now() + node.client.timing.append_timeout();
            let _ = node.proposals.propose(&Arc::default(), deadline).await;
        }
    }
}

/// Keeps recording when a quorum last acknowledged this leader, because openraft forgets that when leadership
/// is transferred.
pub(super) async fn note_quorum_contact(node: Arc<RaftNode>) {
    loop {
        tokio::time::sleep(node.client.timing.heartbeat_interval() / 2).await;
        let acked = node.raft.metrics().borrow_watched().last_quorum_acked;
        if let Some(acked) = acked.filter(|_| node.is_leader()) {
            node.leader_contact.record_earlier(acked.elapsed());
        }
    }
}

pub(super) async fn ping_all(node: Arc<RaftNode>) {
    let mut pinged = BTreeMap::new();
    let mut tasks = JoinSet::new();
    loop {
        let peers = node.client.peers.all();
        // Stop pinging peers that have left or changed their URL.
        pinged.retain(|_, (pinged, task): &mut (Arc<Peer>, tokio::task::AbortHandle)| {
            let stays = peers.iter().any(|peer| Arc::ptr_eq(peer, pinged));
            if !stays {
                task.abort();
            }
            stays
        });
        for peer in peers {
            pinged.entry(peer.region.clone()).or_insert_with(|| {
                let node = Arc::clone(&node);
                let pinged = Arc::clone(&peer);
                let task = tasks.spawn(on_current_host(async move {
                    for round in 0_u64.. {
                        ping(&node, &peer).await;
                        // A node without a log may have started under the wrong node id, and should learn
                        // that quickly.
                        if round % MEMBERSHIP_REFRESH_PINGS == 0 || !node.initialized() {
                            refresh_membership(&node, &peer).await;
                        }
                        // Ping a returning peer at once, or it counts as unreachable for up to an interval.
                        let _ = timeout(node.client.timing.ping_interval(), peer.returned.notified()).await;
                    }
                }));
                (pinged, task)
            });
        }
        while tasks.try_join_next().is_some() {}
        tokio::time::sleep(node.client.timing.ping_interval()).await;
    }
}

/// Pings a peer to track its health. Also keeps the connection for entries open, in case this node becomes
/// leader.
async fn ping(node: &RaftNode, peer: &Peer) {
    let limits = (node.client.timing.call_timeout(), wire::CALL_BYTES_MAX);
    let request = Hello { voters_digest: node.voters_digest };
    let warm = node.client.call::<_, HelloReply>(peer, PeerLane::Entries, path::HELLO, &request, limits);
    let (Err(error), _) = tokio::join!(node.client.hello(peer, node.voters_digest), warm) else { return };
    peer.record_failure(error.summary());
    if let Some(other) = peer.at_fallback_url()
        && node.client.hello(&other, node.voters_digest).await.is_ok()
    {
        quorate_logging::info!(region = %other.region, url = other.url, "a peer answers at its other URL");
        node.client.peers.replace(peer, other);
    }
}

/// Fetches the membership from a peer. A node that was offline must learn of new members, because one of
/// them may be the leader.
async fn refresh_membership(node: &RaftNode, peer: &Peer) {
    let me = &node.client.peers.me;
    if let Some(reply) = node_id::fetch_membership(&node.client, peer, &me.region).await
        && reply.initialized
    {
        node.client.peers.set_members(reply.index, &reply.members, false);
        if !node.initialized() && reply.node_id.is_some_and(|id| id > me.node_id) {
            node_id::reset_data_dir(&node.client, &node.data_dir);
            if let Err(error) = data_dir::mark_unassigned(&node.data_dir) {
                quorate_logging::warn!(%error, "empty data_dir before the next start");
            }
            node.fail("the cluster was out of reach when this region started, and knows it as another node; start it again".into());
        }
    }
}
