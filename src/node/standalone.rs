//! A daemon without a cluster, for the container of envoyproxy/ratelimit.
//!
//! Any number of them share one Redis, which holds all of their state. Each follows the gateway itself and
//! treats every limit as `split` among one region, so there is no pool, no log and no data folder.

mod limits;

use super::credentials::{self, Credentials};
use super::error::NodeError;
use super::parts;
use crate::clock;
use crate::config::{Config, RatelimitOptions, StoreConfig};
use crate::limiter::{Core, Limiter};
use crate::server::{self, Server};
use crate::store::memory::MemoryStore;
use crate::store::redis::{RedisConfig, RedisStore, STANDALONE_REGION};
use crate::store::{AnyStore, RegionStore as _};
use crate::telemetry::Metrics;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const HEALTH_INTERVAL: Duration = Duration::from_millis(50);
/// A daemon that is not ready by then logs why.
const USUAL_START: Duration = Duration::from_secs(2);

/// A running standalone daemon.
pub struct Standalone {
    server: Server,
    health: Arc<Health>,
    credentials: Arc<Credentials>,
    drain_wait: Duration,
    /// Set when the drain begins.
    stop: watch::Sender<bool>,
    _tasks: JoinSet<()>,
}

impl Standalone {
    /// Starts the daemon on the current runtime, with separate worker threads for callers.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn start(config: Config, options: Arc<RatelimitOptions>) -> Result<Self, NodeError> {
        let credentials = Arc::new(Credentials::new(&config)?);
        let listeners = parts::listeners(&config)?;
        let metrics = Arc::new(Metrics::of_standalone(&config.region));
        let store = match &config.store {
            StoreConfig::Redis(redis) => AnyStore::Redis(RedisStore::connect(&RedisConfig {
                region: STANDALONE_REGION.into(),
                ..parts::redis(&config, redis)
            })?),
            StoreConfig::Embedded | StoreConfig::None => {
                AnyStore::Memory(MemoryStore::monotonic(clock::wall()))
            }
        };
        store.set_metrics(&metrics.store);
        let core = Arc::new(parts::core(&config, Arc::clone(&metrics)));
        let [(stop, stopping), (ready, is_ready), (decides, can_decide)] = [false; 3].map(watch::channel);
        let server_options = parts::server_options(&config, &credentials, &core, can_decide);
        let drain_wait = config.drain_wait;
        let health =
            Arc::new(Health { core: Arc::clone(&core), store: store.clone(), options, ready, decides });
        let mut tasks = JoinSet::new();
        tasks.spawn(credentials::watch_files(Arc::clone(&credentials), None, stopping.clone()));
        tasks.spawn(super::tasks::count_keys(store.clone(), Arc::clone(&core), stopping.clone()));
        tasks.spawn(Arc::clone(&health).monitor(stopping));
        tasks.spawn(limits::follow(config, Arc::clone(&core), store.clone()));
        let build = move |_| Limiter::new(store.worker(), Arc::clone(&core));
        let server = server::start(listeners, server_options, metrics, is_ready, build).await?;
        Ok(Self { server, health, credentials, drain_wait, stop, _tasks: tasks })
    }

    /// The reasons why the daemon is not ready; empty if it is ready.
    #[must_use]
    pub fn not_ready(&self) -> Vec<String> {
        self.health.problem().into_iter().collect()
    }

    /// Reloads certificates and tokens.
    ///
    /// # Errors
    /// One of them could not be loaded. Its previous value stays in use.
    pub fn reload(&self) -> Result<(), NodeError> {
        Ok(self.credentials.reload(None)?)
    }

    /// Reports unhealthy for [`Config::drain_wait`], then finishes the requests in flight.
    pub async fn drain(self) {
        self.stop.send_replace(true);
        self.server.stop_keep_alive();
        sleep(self.drain_wait).await;
        self.server.drain().await;
        self.health.store.close().await;
        tracing::info!("stopped");
    }
}

/// Gateways also use `/healthcheck` for liveness. So by default it stays healthy while Redis is down.
struct Health {
    core: Arc<Core>,
    store: AnyStore,
    options: Arc<RatelimitOptions>,
    ready: watch::Sender<bool>,
    decides: watch::Sender<bool>,
}

impl Health {
    async fn monitor(self: Arc<Self>, stopping: watch::Receiver<bool>) {
        let (mut logged, began) = (None, Instant::now());
        loop {
            sleep(HEALTH_INTERVAL).await;
            let problem = if *stopping.borrow() { Some("it is draining".to_owned()) } else { self.problem() };
            self.core.metrics().store_attached.set(self.store.session().borrow().session().is_some().into());
            let is_starting = logged.is_none() && problem.is_some() && began.elapsed() < USUAL_START;
            if !is_starting && logged.as_ref() != Some(&problem) {
                match &problem {
                    None => tracing::info!("ready, standalone"),
                    Some(why) => tracing::warn!(why, "not ready"),
                }
                self.ready.send_replace(problem.is_none());
                self.core.metrics().ready.set(problem.is_none().into());
                logged = Some(problem);
            }
            self.decides.send_replace(self.core.active().is_known() && self.core.time().now().is_some());
        }
    }

    fn problem(&self) -> Option<String> {
        let (active, down) = (self.core.active(), self.store.health().down);
        if self.core.time().now().is_none() || self.options.health_needs_redis && down.is_some() {
            return Some(format!("store: {}", down.as_deref().unwrap_or("not attached yet")));
        }
        let lacks_config = !active.is_known() && !self.options.starts_without_config;
        let lacks_limits = self.options.health_needs_limits && active.policies().next().is_none();
        (lacks_config || lacks_limits).then(|| "no limits have arrived from the gateway".to_owned())
    }
}
