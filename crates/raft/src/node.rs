//! A running node: openraft, the pool, the peer client and the limits on incoming calls.
//!
//! The *pool* is the state machine that Raft replicates: the policies, and every region's leases. A
//! *suspended* node takes no part in Raft, because its log is unwritable or its data directory is an old
//! copy.

use super::acknowledged::AcknowledgedVersion;
use super::batcher::ProposalQueue;
use super::config::PeerTls;
use super::error::RaftError;
use super::gate::CallGuard;
use super::local_pool::LocalPool;
use super::network::client::{Client, PeerLane};
use super::network::wire::{self, path};
use super::snapshot::SnapshotDir;
use super::state_machine::OpenRaft;
use super::task::{blocking, on_current_host};
use super::types::PeerNode;
use arc_swap::ArcSwapOption;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use quorate_quota::policy::RegionName;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// How long a stopping node waits for calls in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Answers other regions' queries, whose bodies are opaque to Raft. Returns `None` if it cannot answer yet.
pub type QueryHandler =
    Box<dyn Fn(Vec<u8>) -> futures::future::BoxFuture<'static, Option<Vec<u8>>> + Send + Sync>;

/// The state that a node's handle, peer routes and background tasks share.
pub(super) struct RaftNode {
    pub raft: OpenRaft,
    pub local: Arc<LocalPool>,
    pub client: Client,
    pub snapshots: Arc<SnapshotDir>,
    /// Limits incoming snapshots to one at a time.
    pub snapshot_permits: Semaphore,
    /// Limits how many forwarded proposals are read at a time.
    pub proposal_permits: Semaphore,
    pub query_handler: OnceLock<QueryHandler>,
    /// Limits incoming queries to one at a time.
    pub query_permits: Semaphore,
    /// Limits membership changes to one at a time.
    pub change_permits: Arc<Semaphore>,
    pub leader_contact: LeaderContact,
    /// A digest of the initial voters and witnesses.
    pub voters_digest: u32,
    /// The initial voters from the configuration, by node id.
    pub voters: BTreeMap<u64, PeerNode>,
    pub witnesses: Vec<RegionName>,
    /// The newest policy version that this region has acknowledged, as stored on disk.
    pub acknowledged: Arc<AcknowledgedVersion>,
    pub proposals: ProposalQueue,
    pub data_dir: PathBuf,
    pub tls: ArcSwapOption<rustls::ServerConfig>,
    pub tls_files: Option<PeerTls>,
    pub fatal_error: Mutex<Option<String>>,
    pub tasks: Mutex<JoinSet<()>>,
}

impl std::fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftNode").field("me", &self.client.peers.me).finish_non_exhaustive()
    }
}

impl RaftNode {
    /// Calls the query handler of `region`. Returns `None` if the call fails.
    pub async fn query(&self, region: &str, body: Vec<u8>) -> Option<Vec<u8>> {
        let peer = self.client.peers.get(region)?;
        let limits = (self.client.timing.call_timeout() * 2, wire::QUERY_REPLY_BYTES_MAX);
        let query = wire::PeerQuery { body };
        // Use the snapshot connection, where no urgent call can queue behind the query.
        let reply = self.client.call(&peer, PeerLane::Bulk, path::QUESTION, &query, limits).await;
        reply.ok().map(|wire::PeerQueryReply { body }| body)
    }

    /// Whether this node has a log or a vote, which proves that the cluster exists.
    pub fn initialized(&self) -> bool {
        let metrics = self.raft.metrics().borrow_watched().clone();
        metrics.last_log_index.is_some() || metrics.current_term > 0
    }

    /// The leader's node id and region, as far as this node knows.
    pub fn leader(&self) -> Option<(u64, RegionName)> {
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let leader = metrics.current_leader?;
        let member = metrics.membership_config.membership().get_node(&leader);
        let region = member.map(|member| member.region.clone());
        Some((leader, region.or_else(|| self.client.peers.region_of(leader))?))
    }

    pub fn tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        self.tls.load_full()
    }

    /// Reloads the TLS files for new connections.
    pub fn reload_tls(&self) -> Result<(), RaftError> {
        if let Some(files) = &self.tls_files {
            let server = files.files().server(&["h2"])?;
            self.client.reload(Some(files))?;
            self.tls.store(Some(server));
        }
        Ok(())
    }

    /// A channel that turns true when shutdown begins.
    pub fn stopping(&self) -> watch::Receiver<bool> {
        self.client.gate.stopping()
    }

    /// Returns a guard to hold during a peer's call or a proposal, or `None` if the node is stopping or
    /// suspended. Without it, openraft would log an error for each call that shutdown interrupts.
    pub fn begin_call(&self) -> Option<CallGuard> {
        self.client.gate.enter().filter(|_| !self.client.is_suspended())
    }

    /// The error that stopped this node or openraft.
    pub fn fatal_error(&self) -> Option<String> {
        if self.client.watermarks.is_old_copy() {
            let (path, region) = (self.data_dir.clone(), self.client.peers.me.region.clone());
            return Some(RaftError::OldCopy { path, region }.to_string());
        }
        let own = self.fatal_error.lock().unwrap_or_else(PoisonError::into_inner).clone();
        own.or_else(|| {
            let metrics = self.raft.metrics().borrow_watched().clone();
            metrics.running_state.err().map(|fatal| fatal.to_string())
        })
    }

    /// Records an error that keeps this node from taking part in the cluster.
    pub fn fail(&self, why: String) {
        quorate_logging::error!(why, "the region cannot take part");
        *self.fatal_error.lock().unwrap_or_else(PoisonError::into_inner) = Some(why);
    }

    pub async fn shutdown(&self) {
        // Finish calls in flight first. The timeout keeps a stalled peer from blocking shutdown.
        self.client.gate.close(DRAIN_TIMEOUT).await;
        self.client.disk.stop_retrying();
        let _ = self.raft.shutdown().await;
        self.save_watermarks().await;
        let mut tasks = std::mem::take(&mut *self.tasks.lock().unwrap_or_else(PoisonError::into_inner));
        tasks.shutdown().await;
    }

    pub async fn save_watermarks(&self) {
        let watermarks = Arc::clone(&self.client.watermarks);
        if watermarks.needs_saving() {
            // This fails only if the runtime is stopping.
            let _ = blocking(move || watermarks.save()).await;
        }
    }

    /// Spawns a task that shutdown cancels.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).spawn(on_current_host(task));
    }

    /// Transfers leadership to node `to`, and waits until this node sees it lead.
    pub async fn transfer_leader(&self, to: u64) -> Result<(), RaftError> {
        self.raft.trigger().transfer_leader(to).await.map_err(|e| RaftError::Transfer(e.to_string()))?;
        let max_wait = self.client.timing.election_max() * 2;
        let seen = self.raft.wait(Some(max_wait)).current_leader(to, "leadership handed over").await;
        let late = "the other region did not take over in time; this one may lead again";
        seen.map(drop).map_err(|_| RaftError::Transfer(late.into()))
    }

    pub fn is_leader(&self) -> bool {
        self.raft.server_metrics().borrow_watched().state == ServerState::Leader
    }
}

/// When this node last received entries or a heartbeat from a leader, or as the leader heard from a quorum.
#[derive(Debug)]
pub(super) struct LeaderContact(Mutex<Instant>);

impl Default for LeaderContact {
    fn default() -> Self {
        Self(Mutex::new(Instant::now()))
    }
}

impl LeaderContact {
    pub fn record(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    /// Records a contact that was this long `ago`, unless a later one is known.
    pub fn record_earlier(&self, ago: Duration) {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *last = Instant::now().checked_sub(ago).map_or(*last, |at| at.max(*last));
    }

    pub fn elapsed(&self) -> Duration {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).elapsed()
    }
}
