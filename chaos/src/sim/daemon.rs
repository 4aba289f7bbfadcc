//! One incarnation of a daemon that serves callers: a member or a replica.

use super::consensus::AnyLog;
use super::machine::Machine;
use super::store::client::SimStore;
use quorate::config::CallerLimits;
use quorate::leases::Progress;
use quorate::limiter::active::ActivePolicies;
use quorate::limiter::new_buckets::NewBucketConfig;
use quorate::limiter::{Core, Limiter};
use quorate::quota::amount::{Micros, Tokens};
use quorate::quota::bucket::BucketId;
use quorate::quota::policy::RegionName;
use quorate::replicas::{HostConfig, ReplicaStore};
use quorate::store::memory::MemoryStore;
use quorate::store::{Install, Prepare, Prepared, Store, StoreError, Take, Taken};
use quorate::telemetry::Metrics;
use std::sync::Arc;
use tokio::sync::watch;

#[derive(Clone)]
pub struct Daemon {
    pub machine: Arc<Machine>,
    pub limiter: Limiter<LimiterStore>,
    pub core: Arc<Core>,
    pub store: SimStore,
}

impl Daemon {
    /// `replica` wraps `store` on a replica.
    pub fn new(
        machine: &Arc<Machine>,
        core: &Arc<Core>,
        store: &SimStore,
        replica: Option<ReplicaStore<SimStore>>,
    ) -> Self {
        let limiter = Limiter::new(LimiterStore { store: store.clone(), replica }, Arc::clone(core));
        Self { machine: Arc::clone(machine), limiter, core: Arc::clone(core), store: store.clone() }
    }
}

/// A core without policies. A replica has no `log`.
pub fn new_core(region: &RegionName, log: Option<&AnyLog>) -> Core {
    let metrics = Arc::new(Metrics::new(region));
    let pool = log.map(AnyLog::local_pool);
    let name = region.clone();
    let local = MemoryStore::monotonic(Micros::seconds(1_000_000));
    let active = ActivePolicies::none(true, &metrics);
    Core::new(active, metrics, local)
        .with_lease_memory(CallerLimits::default().lease_memory_mib, log.is_some())
        .with_region(region.clone())
        .with_pool(move |policy, bucket| pool.as_ref()?.reach(policy, bucket, &name))
}

pub fn host_config(store: &SimStore, progress: watch::Receiver<Progress>) -> HostConfig {
    HostConfig {
        admin_url: String::new(),
        new_buckets: NewBucketConfig::default(),
        progress,
        sessions: store.reported_to_host.subscribe(),
    }
}

/// Gives the limiters of members and replicas one type.
#[derive(Clone, Debug)]
pub struct LimiterStore {
    store: SimStore,
    replica: Option<ReplicaStore<SimStore>>,
}

impl Store for LimiterStore {
    async fn take(&self, take: Take) -> Result<Taken, StoreError> {
        match &self.replica {
            Some(replica) => Box::pin(replica.take(take)).await,
            None => self.store.take(take).await,
        }
    }

    async fn contains(&self, buckets: Vec<BucketId>) -> Result<(u64, Vec<bool>), StoreError> {
        self.store.contains(buckets).await
    }

    async fn prepare(&self, prepares: Vec<Prepare>) -> Result<(Micros, Vec<Prepared>), StoreError> {
        self.store.prepare(prepares).await
    }

    async fn install(&self, installs: Vec<Install>) -> Result<Vec<Tokens>, StoreError> {
        self.store.install(installs).await
    }
}
