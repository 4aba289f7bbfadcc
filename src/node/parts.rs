//! The parts that every kind of daemon has: its settings, credentials, store (Redis or memory), limiter state
//! and readiness. A *member* is a region's main daemon, and a *replica* a further one that serves callers
//! from the same Redis.

use super::credentials::Credentials;
use super::error::NodeError;
use super::installation::InstallationGuard;
use super::readiness::Readiness;
use super::stop_deadline::StopDeadline;
use super::{eviction, open_files};
use quorate_clock as clock;
use quorate_config::{self as config, Config, RedisTls, RedisUrl, StoreConfig};
use quorate_limiter::{BacklogFile, Core, Limiter};
use quorate_os::tls::ClientFiles;
use quorate_quota::amount::Micros;
use quorate_raft::Raft;
use quorate_replicas::{HistoryOnDisk, ReplicaHistoryFile as _};
use quorate_server::listen::Listener;
use quorate_server::state::Degradation;
use quorate_server::{self as server, Listeners, Options, Server, ServerError};
use quorate_store::memory::MemoryStore;
use quorate_store::redis::{Placement, PlacementRule, RedisConfig, RedisStore, STANDALONE_REGION, UrlSource};
use quorate_store::{AnyStore, RegionStore as _, StopNote, Store};
use quorate_telemetry::Metrics;
use quorate_wiring::{PoolAccess, Wiring};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{SetOnce, watch};
use tokio::time::{Instant, sleep};

const KEY_COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// The usual time until a quota window becomes final and its keys leave the store, after its last receipt
/// (what the store remembers of a request with an id or named costs) has expired.
const FINAL_WITHIN: Micros = Micros::seconds(120);
const PARTITION_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DaemonKind {
    /// Takes part in Raft. Witnesses and standbys are members too.
    Member,
    Replica,
    Standalone,
}

impl DaemonKind {
    pub fn of(config: &Config) -> Self {
        match config.role {
            _ if config.ratelimit.as_ref().is_some_and(|options| options.standalone) => Self::Standalone,
            config::Role::Replica => Self::Replica,
            config::Role::Member | config::Role::Standby => Self::Member,
        }
    }
}

/// The state that a daemon's `Node`, its `Role` and their tasks share.
pub struct NodeParts {
    config: Config,
    credentials: Arc<Credentials>,
    store: AnyStore,
    installation: Option<Arc<InstallationGuard>>,
    stop_note: Arc<StopNote>,
    core: Arc<Core>,
    started_at: Instant,
    readiness: Readiness,
    eviction: eviction::EvictionGuard,
    is_draining: AtomicBool,
    degraded: watch::Sender<Vec<Degradation>>,
    failure: SetOnce<String>,
}

impl NodeParts {
    /// Builds the parts. Only a member has `raft`, and only a member with a Redis has `installation`.
    pub fn new(
        config: Config,
        kind: DaemonKind,
        credentials: Credentials,
        raft: Option<&Raft>,
        installation: Option<Arc<InstallationGuard>>,
    ) -> Result<Self, NodeError> {
        let (metrics, pool) = match raft {
            Some(raft) => (Metrics::new(&config.region), PoolAccess::Local(raft.local_pool())),
            None if kind == DaemonKind::Replica => {
                (Metrics::of_replica(&config.region), PoolAccess::ThroughMember)
            }
            None => (Metrics::of_standalone(&config.region), PoolAccess::Absent),
        };
        let stop_note = Arc::new(raft.map(|_| StopNote::take(&config.data_dir)).unwrap_or_default());
        let store = open_store(&config, kind, raft, installation.as_deref(), &stop_note)?;
        if raft.is_some() && !config.is_witness() {
            store.open_accounts(&config.data_dir);
        }
        store.set_metrics(&metrics.store);
        Ok(Self {
            stop_note,
            core: Wiring::of(&config).core(Arc::new(metrics), pool),
            config,
            credentials: Arc::new(credentials),
            store,
            installation,
            started_at: Instant::now(),
            readiness: Readiness::default(),
            eviction: eviction::EvictionGuard::default(),
            is_draining: AtomicBool::new(false),
            degraded: watch::Sender::default(),
            failure: SetOnce::new(),
        })
    }

    pub fn config(&self) -> &Config {
        &self.config
    }

    pub fn readiness(&self) -> &Readiness {
        &self.readiness
    }

    pub fn credentials(&self) -> &Arc<Credentials> {
        &self.credentials
    }

    pub fn store(&self) -> &AnyStore {
        &self.store
    }

    pub fn installation(&self) -> Option<&Arc<InstallationGuard>> {
        self.installation.as_ref()
    }

    pub fn core(&self) -> &Arc<Core> {
        &self.core
    }

    pub fn stop_note(&self) -> &Arc<StopNote> {
        &self.stop_note
    }

    pub fn uptime_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Whether the store has given this daemon a session.
    pub fn is_attached(&self) -> bool {
        self.store.session().borrow().session().is_some()
    }

    pub fn begin_drain(&self) {
        self.is_draining.store(true, Ordering::Relaxed);
    }

    /// Opens the file that keeps deferred charges while the store is down. Only a member has a disk for it.
    pub fn open_backlog(&self, kind: DaemonKind) -> BacklogFile {
        match kind {
            DaemonKind::Member => BacklogFile::open(&self.core, &self.config.data_dir),
            DaemonKind::Replica | DaemonKind::Standalone => BacklogFile::default(),
        }
    }

    /// Waits for two things, or until the `deadline`. The store must have taken the charges that
    /// `allow_and_count` has deferred. Prepaid credit must have paid for what was admitted beyond the plans'
    /// quotas.
    pub async fn await_deferred_charges(&self, deadline: StopDeadline) {
        let charges = &self.core.metrics().deferred_charges;
        let is_pending = || charges.get() > 0 || self.core.first_window_in_debt().is_some();
        deadline.await_charges_sent(DaemonKind::of(&self.config) == DaemonKind::Member, is_pending).await;
    }

    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }

    /// All reasons why the daemon is not ready: those of its role, and those that any daemon can have.
    pub fn not_ready(&self, of_role: impl IntoIterator<Item = String>) -> Vec<String> {
        let drains = self.is_draining().then(|| "the daemon is shutting down".to_owned());
        let evicts = eviction::not_ready(&self.core, &self.store.health());
        drains.into_iter().chain(of_role).chain(evicts).collect()
    }

    /// The reasons why the daemon is degraded, whether or not it is ready.
    pub fn degraded(&self) -> Vec<Degradation> {
        self.degraded.borrow().clone()
    }

    pub fn set_degraded(&self, causes: Vec<Degradation>) {
        self.degraded.send_replace(causes);
    }

    /// Reports a failure that ends the daemon. Only the first report is kept.
    pub fn fail(&self, why: String) {
        let _ = self.failure.set(why);
    }

    pub async fn failed(&self) -> String {
        self.failure.wait().await.clone()
    }

    /// Makes the limiter refuse a Redis that has had an eviction policy ever since the daemon started.
    pub fn check_eviction(&self) {
        if self.is_attached() {
            self.eviction.update(&self.core, || self.store.health());
        }
    }

    pub fn update_gauges(&self) {
        let metrics = self.core.metrics();
        metrics.store_attached.set(self.is_attached().into());
        metrics.waiting.set(i64::try_from(self.core.demand().waiting()).unwrap_or(i64::MAX));
    }

    /// Starts the worker threads that serve callers. `connect` runs on each of them, and opens its connection
    /// to the store.
    pub async fn serve<S: Store>(
        &self,
        listeners: Listeners<Listener>,
        connect: impl Fn() -> S + Send + Sync + 'static,
    ) -> Result<Server, ServerError> {
        let (core, metrics) = (Arc::clone(&self.core), Arc::clone(self.core.metrics()));
        let build = move |_| Limiter::new(connect(), Arc::clone(&core));
        server::start(listeners, self.server_options(), metrics, self.readiness.is_ready(), build).await
    }

    fn server_options(&self) -> Options {
        let (config, can_decide) = (&self.config, Some(self.readiness.can_decide()));
        let forward_auth = config.forward_auth.clone().map(Arc::new);
        let mut options = Options { forward_auth, can_decide, ..Options::default() };
        let (limits, to_usize) = (config.caller_limits, |n: u32| usize::try_from(n).unwrap_or(usize::MAX));
        options.workers = config.workers.unwrap_or(options.workers);
        options.connections_max = to_usize(limits.connections).min(open_files::connections_max(2));
        options.connections_per_address_max = to_usize(limits.connections_per_address);
        options.connection.streams_max = limits.streams;
        options.callers = self.credentials.callers();
        options.ratelimit = config.ratelimit.clone().map(|options| (options, Arc::clone(&self.core)));
        options.connection.age_max = config.ratelimit.as_ref().map(|options| options.connection_age_max);
        options.limit_headers = config.limit_headers.clone();
        options
    }
}

fn open_store(
    config: &Config,
    kind: DaemonKind,
    raft: Option<&Raft>,
    installation: Option<&InstallationGuard>,
    stop_note: &Arc<StopNote>,
) -> Result<AnyStore, NodeError> {
    let StoreConfig::Redis(redis) = &config.store else {
        // A witness's store stays empty.
        return Ok(AnyStore::Memory(MemoryStore::monotonic(clock::wall())));
    };
    let redis = redis_config(config, redis);
    Ok(AnyStore::Redis(match raft {
        Some(raft) => {
            let other_daemons = HistoryOnDisk::new(&config.data_dir).read().other_daemons();
            RedisStore::connect_member(
                &redis,
                raft.node_id(),
                other_daemons,
                installation.map(InstallationGuard::check),
                Some((&config.data_dir, Arc::clone(stop_note))),
            )?
        }
        None if kind == DaemonKind::Replica => RedisStore::follow(&redis)?,
        None => {
            // Standalone daemons have no customers.
            let (region, placement) = (STANDALONE_REGION.into(), PlacementRule::default());
            RedisStore::connect(&RedisConfig { region, placement, ..redis })?
        }
    }))
}

pub fn redis_config(config: &Config, redis: &config::RedisConfig) -> RedisConfig {
    RedisConfig {
        url: redis.url.expose().to_owned(),
        url_source: redis.url_file.clone().map(|file| -> UrlSource {
            Arc::new(move || match RedisUrl::read(&file) {
                Ok(url) => Ok(url.expose().to_owned()),
                Err(error) => Err(error.to_string()),
            })
        }),
        tls: redis.tls.clone().map(|RedisTls { ca, identity }| ClientFiles {
            ca,
            // In the place of envoyproxy/ratelimit, trust the system's authorities too, as that service does.
            trusts_system: config.ratelimit.is_some(),
            identity,
        }),
        timeout: redis.timeout,
        cluster: config.cluster.name.to_string(),
        region: config.region.to_string(),
        placement: PlacementRule {
            chosen: redis.placement.map(|placement| match placement {
                config::Placement::Bucket => Placement::ByBucket,
                config::Placement::Customer => Placement::ByCustomer,
            }),
            otherwise: Placement::ByCustomer,
        },
    }
}

/// Keeps telling the limiter how many keys the store has, so that it can cap new buckets. A replica does not
/// run this: it gets the count from its member.
pub async fn count_keys(store: AnyStore, core: Arc<Core>) -> Infallible {
    loop {
        if let AnyStore::Memory(embedded) = &store {
            embedded.expire();
        }
        // On failure keep the last count. The decision path detects an outage by itself.
        if let Ok((stored, _)) = store.contains(Vec::new()).await {
            let limit = core.new_buckets();
            limit.set_stored(stored);
            let final_after = core.receipt_limits().lifetime + FINAL_WITHIN;
            let sizes = (stored, limit.stored_max());
            limit.set_room_in(if limit.is_full() {
                store.time_for_room(sizes, final_after).await
            } else {
                None
            });
        }
        sleep(KEY_COUNT_INTERVAL).await;
    }
}

/// Keeps telling the limiter whether Raft reaches a majority of the voters.
pub async fn watch_partition(raft: Raft, core: Arc<Core>) -> Infallible {
    loop {
        core.faults().set_pool_stale(raft.status().is_partitioned());
        sleep(PARTITION_INTERVAL).await;
    }
}
