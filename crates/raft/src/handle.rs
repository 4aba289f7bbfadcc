//! [`Raft`], the entry point for the rest of the daemon.
//!
//! The *pool* is the state machine that Raft replicates: the policies, and every region's leases. A *stamp*
//! is the term and the *Raft time* (a monotonic clock that continues across leaders) that the leader writes
//! into each log entry.

use super::changes::ChangeFeed;
use super::config::{LogLimits, RaftConfig};
use super::environment::OsEnvironment;
use super::error::{MemberError, ProposeError, RaftError};
use super::local_pool::{AppliedAt, LocalPool};
use super::network::wire::MemberChange;
use super::node::{QueryHandler, RaftNode};
use super::replay::SnapshotBenefit;
use super::replicated_log::Log;
use super::shared_pool::SharedPool;
use super::status::{self, RaftStatus};
use super::{listener, maintenance, members, propose, slow_leader, start, task, unfinished};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use quorate_pool::{Applied, Op};
use quorate_quota::policy::{Policy, RegionName};
use quorate_telemetry::metrics::RaftMetrics;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

/// A handle to this region's Raft node. Clones share the node, which runs until [`Self::shutdown`].
///
/// Any region may request a membership change: the node forwards it to the leader. All such changes are
/// idempotent.
#[derive(Clone, Debug)]
pub struct Raft {
    pub(super) node: Arc<RaftNode>,
}

impl Raft {
    /// Opens or creates the data directory and starts the node on the current tokio runtime. Does not wait
    /// for a leader.
    ///
    /// In a new cluster, one region initialises Raft once it reaches a majority. The first leader then
    /// proposes the regions and its `first_policies`. The caller must run [`Self::serve_peers`].
    ///
    /// # Errors
    /// The configuration is invalid, or the data directory is damaged or belongs to another region. An empty
    /// directory is an error if a peer remembers that this region had data.
    pub async fn start(config: RaftConfig, first_policies: Vec<Policy>) -> Result<Self, RaftError> {
        Self::start_with(config, first_policies, LogLimits::default()).await
    }

    /// Like [`Self::start`], with custom thresholds for log compaction.
    ///
    /// # Errors
    /// See [`Self::start`].
    pub async fn start_with(
        config: RaftConfig,
        first_policies: Vec<Policy>,
        limits: LogLimits,
    ) -> Result<Self, RaftError> {
        let node = start::start(config, first_policies, limits, OsEnvironment).await?;
        node.spawn(maintenance::save_watermarks(Arc::clone(&node)));
        node.spawn(unfinished::resolve_changes(Arc::clone(&node)));
        Ok(Self { node })
    }

    /// Proposes operations as part of one entry, and returns the result of applying that entry on the leader.
    ///
    /// The entry may also hold other regions' operations. An attempt that certainly had no effect is retried
    /// until `deadline`.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose(&self, ops: Vec<Op>, deadline: Instant) -> Result<Applied, ProposeError> {
        propose::propose(&self.node, ops, deadline).await.map(Arc::unwrap_or_clone)
    }

    /// Starts recording metrics. Only the first call has an effect.
    pub fn set_metrics(&self, metrics: RaftMetrics) {
        self.node.proposals.set_metrics(metrics);
    }

    /// This region's copy of the pool.
    #[must_use]
    pub fn pool(&self) -> SharedPool {
        self.node.local.pool()
    }

    /// The state machine that holds this region's copy of the pool. Holding it does not keep this node alive.
    #[must_use]
    pub fn local_pool(&self) -> Arc<LocalPool> {
        Arc::clone(&self.node.local)
    }

    /// Subscribes to changes of the local pool. A slow reader misses nothing and costs bounded memory.
    #[must_use]
    pub fn changes(&self) -> ChangeFeed {
        self.node.local.changes()
    }

    /// The term and Raft time of the newest entry applied to this region's copy of the pool, and when it was
    /// applied.
    #[must_use]
    pub fn applied_at(&self) -> AppliedAt {
        self.node.local.applied_at()
    }

    /// The state of this node and its view of the others.
    #[must_use]
    pub fn status(&self) -> RaftStatus {
        status::collect(&self.node)
    }

    /// Transfers leadership to another region, and waits until this region sees the new leader.
    ///
    /// # Errors
    /// This region is not the leader, `to` is not a voter, or `to` did not take over within two election
    /// timeouts.
    pub async fn transfer_leader(&self, to: &RegionName) -> Result<(), RaftError> {
        let refuse = |why: String| Err(RaftError::Transfer(why));
        let metrics = self.node.raft.server_metrics().borrow_watched().clone();
        if metrics.state != ServerState::Leader {
            return refuse(match self.node.leader() {
                Some((_, leader)) => format!("`{leader}` leads; ask there"),
                None => "the cluster has no leader; try again".into(),
            });
        }
        let members = metrics.membership_config.membership();
        let Some(id) = members.voter_ids().find(|id| members.get_node(id).is_some_and(|n| n.region == *to))
        else {
            return refuse(format!("`{to}` is not a voter of this cluster"));
        };
        self.node.transfer_leader(id).await
    }

    /// Takes a few seconds to compare the leader with the other voters. If the leader stalls and another
    /// voter does not, transfers leadership to that voter, and returns the names of the old and the new
    /// leader.
    ///
    /// # Errors
    /// The leader has not confirmed the handover.
    pub async fn replace_slow_leader(&self) -> Result<Option<(RegionName, RegionName)>, MemberError> {
        slow_leader::replace(&self.node).await
    }

    /// This region's node id.
    #[must_use]
    pub fn node_id(&self) -> u64 {
        self.node.client.peers.me.node_id
    }

    /// The random number that identifies this region's data directory. A copy of the directory has the same
    /// number.
    #[must_use]
    pub fn instance(&self) -> u64 {
        self.node.client.peers.me.instance
    }

    /// The commit index that the data directory held when this daemon opened it.
    #[must_use]
    pub fn commit_at_open(&self) -> u64 {
        self.node.client.disk.commit_at_open()
    }

    /// Subscribes to the highest commit index that is synced to disk, and so survives any crash. It starts at
    /// 0.
    #[must_use]
    pub fn synced_commits(&self) -> tokio::sync::watch::Receiver<u64> {
        self.node.client.disk.synced_commits()
    }

    /// Adds a member that replicates the log without a vote.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn add_learner(
        &self,
        node: u64,
        region: &RegionName,
        url: &str,
        deadline: Instant,
    ) -> Result<(), MemberError> {
        let (region, url) = (region.clone(), url.to_owned());
        self.change(MemberChange::Learn { node, region, url }, deadline).await
    }

    /// Makes a learner a voter, once it has caught up.
    ///
    /// # Errors
    /// [`MemberError::Refused`] if there are already five voters, or if the cluster would lose its quorum.
    pub async fn promote(&self, node: u64, deadline: Instant) -> Result<(), MemberError> {
        self.change(MemberChange::Promote { node }, deadline).await
    }

    /// Makes a voter a learner.
    ///
    /// # Errors
    /// [`MemberError::Refused`] if the cluster would lose its quorum.
    pub async fn demote(&self, node: u64, deadline: Instant) -> Result<(), MemberError> {
        self.change(MemberChange::Demote { node }, deadline).await
    }

    /// Removes a voter or learner from the Raft group.
    ///
    /// # Errors
    /// [`MemberError::Refused`] if the cluster would lose its quorum.
    pub async fn remove_member(&self, node: u64, deadline: Instant) -> Result<(), MemberError> {
        self.change(MemberChange::Forget { node }, deadline).await
    }

    /// Transfers leadership to a voter. Unlike [`Self::transfer_leader`], this works from any region.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn make_leader(&self, node: u64, deadline: Instant) -> Result<(), MemberError> {
        self.change(MemberChange::Lead { node }, deadline).await
    }

    /// Changes a member's peer URL in all regions. The member must already answer there.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn set_url(&self, node: u64, url: &str, deadline: Instant) -> Result<(), MemberError> {
        self.change(MemberChange::SetUrl { node, url: url.to_owned() }, deadline).await
    }

    async fn change(&self, change: MemberChange, deadline: Instant) -> Result<(), MemberError> {
        members::change_members(&self.node, change, deadline).await
    }

    /// Calls another region's [`QueryHandler`]. The query and its reply may each have up to 60 KiB.
    ///
    /// Returns `None` if the region is unreachable, busy or too old to support queries.
    pub async fn query_peer(&self, region: &str, body: Vec<u8>) -> Option<Vec<u8>> {
        self.node.query(region, body).await
    }

    /// Sets the handler for other regions' queries. Only the first call has an effect.
    pub fn set_query_handler(&self, query_handler: QueryHandler) {
        let _ = self.node.query_handler.set(query_handler);
    }

    /// Reloads the TLS files for new connections.
    ///
    /// # Errors
    /// A file is unusable. The previous settings then stay in force.
    pub fn reload_tls(&self) -> Result<(), RaftError> {
        self.node.reload_tls()
    }

    /// Takes a snapshot if the next start would otherwise spend long replaying the log. Gives up after
    /// `within`.
    pub async fn prepare_restart(&self, within: std::time::Duration) {
        if self.node.local.replay.benefit() > SnapshotBenefit::Little {
            maintenance::take_snapshot(&self.node, within).await;
        }
    }

    /// Stops the node. Everything that it has acknowledged is on disk.
    pub async fn shutdown(&self) {
        self.node.shutdown().await;
    }

    /// Serves peers on `listener` until [`Self::shutdown`], with limits on connections and handshake time.
    ///
    /// Uses mutual TLS if it is configured, and otherwise accepts only loopback peers.
    pub async fn serve_peers(&self, listener: tokio::net::TcpListener) {
        listener::serve(Arc::clone(&self.node), listener).await;
    }
}

impl Log for Raft {
    async fn propose(&self, ops: Vec<Op>, deadline: Instant) -> Result<Applied, ProposeError> {
        self.propose(ops, deadline).await
    }

    fn pool(&self) -> SharedPool {
        self.pool()
    }

    fn changes(&self) -> ChangeFeed {
        self.changes()
    }

    fn applied_at(&self) -> AppliedAt {
        self.applied_at()
    }

    fn acknowledged_version(&self) -> u64 {
        self.node.acknowledged.version()
    }

    async fn acknowledge(&self, version: u64) -> std::io::Result<()> {
        let acknowledged = Arc::clone(&self.node.acknowledged);
        task::blocking(move || acknowledged.persist(version)).await?
    }

    fn all_members_support(&self, level: u32) -> bool {
        propose::all_members_support(&self.node, level)
    }

    fn is_new_leader_without_entry(&self) -> bool {
        self.node.local.is_new_leader_without_entry()
    }

    fn term(&self) -> u64 {
        self.node.raft.server_metrics().borrow_watched().vote.leader_id().term
    }

    fn is_leader(&self) -> bool {
        self.node.is_leader() && self.node.fatal_error().is_none()
    }

    fn node_id(&self) -> Option<u64> {
        let removed = self.node.client.peers.is_removed(self.node.client.timing.unreachable_after());
        let has_entered = self.node.local.has_joined_raft_group.load(Ordering::SeqCst);
        (has_entered && !removed).then(|| self.node_id())
    }
}
