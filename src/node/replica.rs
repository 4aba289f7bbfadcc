//! Wires a replica together, runs it and drains it. It has no Raft, no lease loop and no disk.

use super::credentials::{self, Credentials};
use super::error::NodeError;
use super::health::{Episode, QUORUM_AFTER};
use super::parts;
use crate::config::{Config, StoreConfig};
use crate::limiter::{Core, Limiter};
use crate::quota::policy::Mode;
use crate::replicas::{Follower, Identity};
use crate::server::admin::{self, MetricsFormat, ReplicaSource};
use crate::server::listen::bind;
use crate::server::state::Degradation;
use crate::server::{self, Server};
use crate::store::redis::{RedisConfigError, RedisStore};
use crate::telemetry::Metrics;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{SetOnce, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

const READINESS_INTERVAL: Duration = Duration::from_millis(100);
/// The interval during a normal start, whose first callers wait for readiness.
const STARTING_INTERVAL: Duration = Duration::from_millis(5);
/// A start that takes longer than this logs a warning.
const SLOW_START: Duration = Duration::from_secs(3);
const NO_LEASES: &str = "this region's member is away or has no quorum, so pooled limits fall to the region's reserve; run `quorate status` against the member";

/// One running replica. [`Node`](super::Node) describes the methods.
pub struct ReplicaNode {
    replica: Arc<Replica>,
    credentials: Arc<Credentials>,
    server: Server,
    drain_wait: Duration,
    stop_tasks: watch::Sender<bool>,
    tasks: JoinSet<()>,
}

struct Replica {
    store: RedisStore,
    core: Arc<Core>,
    follower: Follower<RedisStore>,
    stopping: AtomicBool,
    failure: SetOnce<String>,
    degraded: watch::Sender<Option<Degradation>>,
}

impl ReplicaNode {
    /// # Errors
    /// See [`NodeError`].
    pub async fn start(config: Config) -> Result<Self, NodeError> {
        super::start_line::log(&config);
        let StoreConfig::Redis(redis) = &config.store else {
            return Err(RedisConfigError::Url("a replica needs its member's Redis".into()).into());
        };
        let credentials = Arc::new(Credentials::new(&config)?);
        let (admin, listeners) = (bind(config.listen.admin)?, parts::listeners(&config)?);
        let metrics = Arc::new(Metrics::of_replica(&config.region));
        let store = RedisStore::follow(&parts::redis(&config, redis))?;
        store.set_metrics(metrics.store.clone());
        let core = Arc::new(parts::core(&config, Arc::clone(&metrics)).for_replica());
        let identity =
            Identity { id: rand::random(), name: config.name.clone().unwrap_or_else(parts::host_name) };
        let follower = Follower::new(store.clone(), Arc::clone(&core), identity);
        let replica = Arc::new(Replica {
            store,
            core,
            follower,
            stopping: AtomicBool::new(false),
            failure: SetOnce::new(),
            degraded: watch::Sender::default(),
        });

        let (stop_tasks, stopping) = watch::channel(false);
        let (ready, is_ready) = watch::channel(false);
        let mut tasks = JoinSet::new();
        tasks.spawn(credentials::watch_files(Arc::clone(&credentials), None, stopping.clone()));
        tasks.spawn(Arc::clone(&replica).run(ready, stopping.clone()));
        let routes = admin::replica_router(replica.clone(), credentials.access.clone());
        let (served, failing) =
            (admin::serve(admin, credentials.admin_tls.clone(), routes, stopping), Arc::clone(&replica));
        tasks.spawn(async move {
            if let Err(error) = served.await {
                let _ = failing.failure.set(format!("admin listener: {error}"));
            }
        });

        let shared = Arc::clone(&replica);
        let build =
            move |_| Limiter::new(shared.follower.store(shared.store.worker()), Arc::clone(&shared.core));
        let options = parts::server_options(&config, &credentials, &replica.core, is_ready.clone());
        let server = server::start(listeners, options, metrics, is_ready, build).await?;
        Ok(Self { replica, credentials, server, drain_wait: config.drain_wait, stop_tasks, tasks })
    }

    #[must_use]
    pub fn not_ready(&self) -> Vec<String> {
        self.replica.not_ready()
    }

    /// # Errors
    /// A certificate or token could not be loaded.
    pub fn reload(&self) -> Result<(), NodeError> {
        Ok(self.credentials.reload(None)?)
    }

    pub async fn failed(&self) -> String {
        self.replica.failure.wait().await.clone()
    }

    pub async fn drain(mut self) {
        tracing::info!("draining");
        self.replica.stopping.store(true, Ordering::Relaxed);
        self.server.stop_keep_alive();
        sleep(self.drain_wait).await;
        if !self.server.drain().await {
            tracing::warn!("closed connections that did not finish in time");
        }
        self.stop_tasks.send_replace(true);
        while self.tasks.join_next().await.is_some() {}
        self.replica.follower.sign_off().await;
        self.replica.store.close().await;
        tracing::info!("stopped");
    }
}

impl Replica {
    async fn run(self: Arc<Self>, ready: watch::Sender<bool>, mut stopping: watch::Receiver<bool>) {
        tokio::select! {
            never = self.follower.run() => match never {},
            never = self.monitor_readiness(&ready) => match never {},
            _ = stopping.wait_for(|stop| *stop) => {}
        }
    }

    /// Publishes and logs changes of readiness.
    async fn monitor_readiness(&self, ready: &watch::Sender<bool>) -> Infallible {
        let (started_at, mut sessions) = (Instant::now(), self.store.session());
        let (mut is_starting, mut logged) = (true, None);
        let mut no_leases = Episode::default();
        loop {
            let why = self.not_ready();
            let found = (why.is_empty() && self.core.pool().is_partitioned()).then(|| NO_LEASES.to_owned());
            self.degraded.send_replace(no_leases.update(Degradation::QUORUM, QUORUM_AFTER, found));
            is_starting &= !why.is_empty() && started_at.elapsed() < SLOW_START;
            if !is_starting && logged.as_ref() != Some(&why) {
                if why.is_empty() {
                    let after_ms = u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
                    tracing::info!(after_ms, "ready");
                } else {
                    tracing::warn!(why = why.join("; "), "not ready");
                }
                ready.send_replace(why.is_empty());
                self.core.metrics().ready.set(i64::from(why.is_empty()));
                self.follower.wake();
                logged = Some(why);
            }
            let interval = if is_starting { STARTING_INTERVAL } else { READINESS_INTERVAL };
            if timeout(interval, sessions.changed()).await.is_ok() {
                self.follower.wake();
            }
        }
    }
}

impl ReplicaSource for Replica {
    fn not_ready(&self) -> Vec<String> {
        let mut why = Vec::new();
        if self.stopping.load(Ordering::Relaxed) {
            why.push("the daemon is shutting down".into());
        }
        let health = self.store.health();
        match health.down {
            Some(down) => why.push(format!("store: {down}")),
            None => why.extend(self.follower.problem().map(|problem| format!("member: {problem}"))),
        }
        if let Some(evicts) = health.evicts
            && self.core.active().policies().any(|p| p.policy.mode == Mode::Strict)
        {
            why.push(format!("store: {evicts}; strict policies need a Redis that never evicts"));
        }
        why
    }

    fn degraded(&self) -> Vec<Degradation> {
        self.degraded.borrow().iter().cloned().collect()
    }

    fn metrics(&self, format: MetricsFormat) -> Result<String, std::fmt::Error> {
        let m = self.core.metrics();
        m.store_attached.set(i64::from(self.store.session().borrow().session().is_some()));
        m.waiting.set(i64::try_from(self.core.demand().waiting()).unwrap_or(i64::MAX));
        let silence = self.follower.member_silence().unwrap_or_default();
        m.replicas.member_silence.set(silence.to_duration().as_secs_f64());
        match format {
            MetricsFormat::OpenMetrics => m.encode(),
            MetricsFormat::Prometheus => m.encode_plain(),
        }
    }

    fn member_url(&self) -> Option<String> {
        self.follower.admin_url()
    }
}
