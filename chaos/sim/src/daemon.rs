//! One incarnation of a daemon that serves callers: a member or a replica.

use super::consensus::AnyLog;
use super::machine::Machine;
use super::store::client::SimStore;
use quorate_leases::LeaseLoop;
use quorate_limiter::{Core, Limiter};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::RegionName;
use quorate_replicas::{HostConfig, ReplicaStore};
use quorate_store::accounts::AccountedStore as _;
use quorate_store::{Install, Prepare, Prepared, Store, StoreError, Take, Taken};
use quorate_telemetry::Metrics;
use quorate_wiring::{PoolAccess, Wiring};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const BACKLOG_WITHIN: Duration = Duration::from_secs(10);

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
        tokio::spawn(machine.run(limiter.clone().catch_up(Default::default(), std::future::pending::<()>())));
        let daemon =
            Self { machine: Arc::clone(machine), limiter, core: Arc::clone(core), store: store.clone() };
        store.route.report_start(&daemon);
        daemon
    }

    /// Lets a daemon that stops give the store its backlog, which a real member would leave on its disk.
    pub async fn await_backlog(&self) {
        let until = Instant::now() + BACKLOG_WITHIN;
        while self.store.route.server().numbers_calls() && self.core.has_backlog() && Instant::now() < until {
            tokio::time::sleep(BACKLOG_WITHIN / 100).await;
        }
    }
}

/// Gives a daemon that starts now ids that no other has. `number` tells those of a region apart. It draws
/// nothing from the run's random numbers.
pub fn seed_ids(core: &Core, machine: &Machine, region: &RegionName, number: u64) {
    let daemon = (region, number, machine.incarnation(), quorate_clock::now().0);
    core.ids().simulate(BuildHasherDefault::<DefaultHasher>::default().hash_one(daemon));
}

/// A core without policies. A replica has no `log`.
pub fn new_core(machine: &Machine, region: &RegionName, log: Option<&AnyLog>) -> Arc<Core> {
    let pool = log.map_or(PoolAccess::ThroughMember, |log| PoolAccess::Local(log.local_pool()));
    let mut wiring = Wiring::with_defaults(region);
    wiring.receipts.ttl = machine.receipts_ttl.get().copied().unwrap_or(wiring.receipts.ttl);
    let core = wiring.core(Arc::new(Metrics::new(region)), pool);
    core.time().use_clock(Arc::clone(&machine.steady_clock()));
    core
}

/// The lease loop of a member or a standby, and the settings of the host beside it.
pub fn new_lease_loop(
    region: &RegionName,
    log: &AnyLog,
    store: &SimStore,
    core: &Arc<Core>,
) -> (LeaseLoop<AnyLog, SimStore>, HostConfig) {
    let wiring = Wiring::with_defaults(region);
    let lease_loop = wiring.lease_loop(log.clone(), store.clone(), core);
    let host = wiring.host_config(&lease_loop, store.reported_to_host.subscribe());
    (lease_loop, host)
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

    fn emptied_at(&self) -> Option<Micros> {
        self.store.dataset()?.emptied_at()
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
