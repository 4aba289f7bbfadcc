//! Wires one region together, runs it and drains it.
//!
//! `daemon` holds the parts, and `tasks` runs in the background. `admin` carries out operators' changes.
//! `status` builds what the console shows from the reports cached in `overview`, and `gauges` feeds metrics.

mod admin;
mod credentials;
mod daemon;
mod error;
mod follow;
mod gauges;
mod health;
mod hosting;
mod hot;
mod open_files;
mod overview;
mod parts;
mod replica;
mod standalone;
mod standby;
mod start_line;
mod status;
mod step_down;
mod tasks;
mod unused_files;
mod waiting;

pub use error::NodeError;
pub use replica::ReplicaNode;
pub use standalone::Standalone;

use crate::config::{Config, StoreConfig, Unmatched};
use crate::leases::LeaseLoop;
use crate::limiter::Limiter;
use crate::pool::FEATURE_LEVEL;
use crate::quota::amount::Micros;
use crate::quota::policy::Policy;
use crate::raft::{self, Raft, RaftConfig};
use crate::replicas::{History, HistoryFile as _, HistoryOnDisk};
use crate::server::listen::bind;
use crate::server::{self, Server};
use crate::store::AnyStore;
use crate::store::memory::MemoryStore;
use crate::store::redis::RedisStore;
use crate::telemetry::{Metrics, wall_clock};
use credentials::Credentials;
use daemon::Daemon;
use standby::Standby;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};
use tasks::{count_keys, monitor_readiness, serve_peers, signal_can_decide};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// The time beyond [`Config::drain_within`] that the lease loop gets to finish its current round.
const LEASE_LOOP_GRACE: Duration = Duration::from_secs(5);

/// One running region.
#[derive(Debug)]
pub struct Node {
    daemon: Arc<Daemon>,
    /// `None` for a witness, which serves no callers.
    server: Option<Server>,
    lease_loop: JoinHandle<()>,
    stop_lease_loop: watch::Sender<bool>,
    stop_tasks: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
    failed: watch::Receiver<Option<String>>,
}

impl Node {
    /// Starts a region on the current runtime, with separate worker threads for callers. `first_policies`
    /// apply only if the cluster has none yet.
    ///
    /// On return the listeners are bound. The region accepts callers once it can decide, or after two
    /// seconds. A non-member with an empty data directory waits here until an operator adds it.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn start(mut config: Config, first_policies: Vec<Policy>) -> Result<Self, NodeError> {
        start_line::log(&config);
        let standby = Standby::split_off(&mut config)?;
        let credentials = Arc::new(Credentials::new(&config)?);
        let (peer, admin) = (bind(config.listen.peer)?, bind(config.listen.admin)?);
        if config.redact_key.is_none() && !config.redact.is_empty() {
            tracing::warn!(
                "`redact` has no `redact_key_file`: anyone who sees bucket ids can recover the values by guessing"
            );
        }
        let mut raft_config = raft_config(&config);
        raft_config.node_id =
            waiting::wait_for_node_id(&raft_config, &admin, credentials.admin_tls.clone()).await?;
        if !config.cluster.names().contains(&config.region) {
            // A standby that was added later. Its peers know its URL from the log.
            let scheme = if config.peer_tls.is_some() { "https" } else { "http" };
            raft_config.regions.push((config.region.clone(), format!("{scheme}://{}", config.listen.peer)));
        }
        let listeners = match config.is_witness() {
            true => None,
            false => Some(parts::listeners(&config)?),
        };
        let metrics = Arc::new(Metrics::new(&config.region));
        let unmatched_allowed = config.unmatched == Unmatched::Allow;
        let raft = Raft::start(raft_config, first_policies).await?;
        let store = open_store(&config, raft.node_id())?;
        if !config.is_witness() {
            store.open_accounts(&config.data_dir);
        }
        raft.set_metrics(metrics.raft.clone());
        store.set_metrics(&metrics.store);
        let pool = raft.local_pool();
        let region = config.region.clone();
        let core = parts::core(&config, Arc::clone(&metrics));
        let core = Arc::new(core.with_pool(move |policy, bucket| pool.reach(policy, bucket, &region)));
        let lease_loop = LeaseLoop::new(
            raft.clone(),
            store.clone(),
            Arc::clone(&core),
            config.region.clone(),
            unmatched_allowed,
        )
        .draining_within(config.drain_within)
        .live_for(config.liveness);
        let (stop_tasks, stopping) = watch::channel(false);
        let overview = overview::Overview::open(&config.data_dir);
        let daemon = Arc::new(Daemon {
            replicas: hosting::start(&config, &store, &core, lease_loop.progress(), stopping.clone()),
            standby: standby.as_ref().map(|(standby, _)| Arc::clone(standby)),
            progress: lease_loop.progress(),
            raft: raft.clone(),
            store: store.clone(),
            core: Arc::clone(&core),
            overview,
            hot: hot::HotBuckets::default(),
            gateways: Default::default(),
            credentials: Arc::clone(&credentials),
            stopping: AtomicBool::new(false),
            joined: AtomicBool::new(false),
            degraded: watch::Sender::default(),
            started_at: Instant::now(),
            config,
        });
        let (stop_lease_loop, stop) = watch::channel(false);
        let standby = standby
            .map(|(standby, owner)| standby.run(owner, raft.clone(), Arc::clone(&metrics), stop.clone()));
        let lease_loop = tokio::spawn(async move {
            tokio::join!(lease_loop.run(stop), futures::future::OptionFuture::from(standby));
        });
        let (fail, failed) = watch::channel(None);
        let (ready, is_ready) = watch::channel(false);
        let (set_can_decide, can_decide) = watch::channel(false);
        let mut tasks = vec![
            tokio::spawn(credentials::watch_files(
                Arc::clone(&credentials),
                Some(raft.clone()),
                stopping.clone(),
            )),
            tokio::spawn(count_keys(store.clone(), Arc::clone(&core), stopping.clone())),
            tokio::spawn(serve_peers(raft, peer, fail.clone())),
            tokio::spawn(admin::serve(Arc::clone(&daemon), admin, stopping.clone(), fail.clone())),
        ];
        tasks.push(tokio::spawn(status::refresh::run(Arc::clone(&daemon), stopping.clone())));
        tasks.push(tokio::spawn(signal_can_decide(Arc::clone(&daemon), set_can_decide, stopping.clone())));
        tasks.push(tokio::spawn(health::run(Arc::clone(&daemon), stopping.clone())));
        unused_files::check(&daemon);
        tasks.push(tokio::spawn(follow::run(Arc::clone(&daemon), stopping.clone())));
        tasks.push(tokio::spawn(gauges::run(Arc::clone(&daemon), stopping.clone())));
        tasks.push(tokio::spawn(monitor_readiness(Arc::clone(&daemon), ready, stopping, fail)));
        let Some(listeners) = listeners else {
            if daemon.standby.is_none() {
                tracing::info!("this is a witness: it votes, and serves nobody");
            }
            return Ok(Self { daemon, server: None, lease_loop, stop_lease_loop, stop_tasks, tasks, failed });
        };
        let options = parts::server_options(&daemon.config, &credentials, &core, can_decide);
        let build = move |_| Limiter::new(store.worker(), Arc::clone(&core));
        let server = Some(server::start(listeners, options, metrics, is_ready, build).await?);
        Ok(Self { daemon, server, lease_loop, stop_lease_loop, stop_tasks, tasks, failed })
    }

    /// The reasons why the region is not ready; empty if it is ready.
    #[must_use]
    pub fn not_ready(&self) -> Vec<String> {
        self.daemon.not_ready()
    }

    /// The policies in force.
    #[must_use]
    pub fn policies(&self) -> Vec<Policy> {
        unused_files::policies_in_force(&self.daemon)
    }

    /// Reloads certificates and tokens.
    ///
    /// # Errors
    /// One of them could not be loaded. Its previous value stays in use.
    pub fn reload(&self) -> Result<(), NodeError> {
        unused_files::check(&self.daemon);
        Ok(self.daemon.credentials.reload(Some(&self.daemon.raft))?)
    }

    /// Waits for a fatal failure and returns its description.
    pub async fn failed(&self) -> String {
        let mut failed = self.failed.clone();
        loop {
            if let Some(why) = failed.borrow_and_update().clone() {
                return why;
            }
            if failed.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Shuts the region down gracefully:
    ///
    /// 1. For [`Config::drain_wait`], reports not ready and keeps serving, without keep-alive.
    /// 2. Stops accepting connections and finishes the requests in flight.
    /// 3. Renews its leases for its replicas or returns them, for at most [`Config::drain_within`].
    /// 4. Hands leadership over, and stops Raft, the store and the background tasks.
    pub async fn drain(self) {
        tracing::info!("draining");
        self.daemon.stopping.store(true, Ordering::Relaxed);
        if let Some(server) = &self.server {
            server.stop_keep_alive();
        }
        tokio::time::sleep(self.daemon.config.drain_wait).await;
        if let Some(server) = self.server
            && !server.drain().await
        {
            tracing::warn!("closed connections that did not finish in time");
        }
        self.stop_lease_loop.send_replace(true);
        let within = self.daemon.config.drain_within + LEASE_LOOP_GRACE;
        if tokio::time::timeout(within, self.lease_loop).await.is_err() {
            tracing::warn!("leases were not returned in time; they will expire");
        }
        self.stop_tasks.send_replace(true);
        step_down::run(&self.daemon.raft).await;
        self.daemon.raft.shutdown().await;
        self.daemon.store.close().await;
        for task in self.tasks {
            // Each task has received the stop signal or lost its listener.
            let _ = tokio::time::timeout(Duration::from_secs(3), task).await;
        }
        tracing::info!("stopped");
    }
}

/// Derives the Raft configuration from the region file.
#[must_use]
pub fn raft_config(config: &Config) -> RaftConfig {
    let config = &config.as_cluster_member();
    RaftConfig {
        region: config.region.clone(),
        cluster: config.cluster.name.to_string(),
        regions: config.cluster.regions.iter().map(|p| (p.name.clone(), p.url.to_string())).collect(),
        witnesses: config.cluster.witnesses.clone(),
        data_dir: config.data_dir.clone(),
        node_id: None,
        tls: config.peer_tls.as_ref().map(|tls| raft::PeerTls {
            cert: tls.cert.clone(),
            key: tls.key.clone(),
            ca: tls.ca.clone(),
        }),
        rtt_max: config.cluster.rtt_max,
        redaction: parts::redaction(config).fingerprint(),
        feature_level: FEATURE_LEVEL,
    }
}

fn open_store(config: &Config, node: u64) -> Result<AnyStore, NodeError> {
    match &config.store {
        // A witness's store stays empty.
        StoreConfig::Embedded | StoreConfig::None => {
            Ok(AnyStore::Memory(MemoryStore::monotonic(wall_micros())))
        }
        StoreConfig::Redis(redis) => {
            let has_replicas = HistoryOnDisk::new(&config.data_dir).read() == History::Present;
            Ok(AnyStore::Redis(RedisStore::connect_as(&parts::redis(config, redis), node, has_replicas)?))
        }
    }
}

fn wall_micros() -> Micros {
    Micros::from_duration(wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default())
}
