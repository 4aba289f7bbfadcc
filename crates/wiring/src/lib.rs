//! Builds a daemon's limiter core and lease loop from its settings. The simulation builds its daemons with
//! this too.

use quorate_clock::{self as clock, SteadyClock};
use quorate_config::region::{CLOCK_HOLD_DEFAULT, DRAIN_WITHIN_DEFAULT};
use quorate_config::{CallerLimits, Config, Receipts, Secret, Unmatched};
use quorate_leases::LeaseLoop;
use quorate_limiter::Core;
use quorate_limiter::active::ActivePolicies;
use quorate_limiter::new_buckets::NewBucketConfig;
use quorate_quota::amount::Micros;
use quorate_quota::lease_times::LIVENESS_DEFAULT;
use quorate_quota::policy::RegionName;
use quorate_quota::redaction::Redaction;
use quorate_raft::{LocalPool, Log, RTT_MAX_DEFAULT};
use quorate_replicas::HostConfig;
use quorate_store::memory::MemoryStore;
use quorate_store::{ReceiptLimits, RegionStore, SessionState};
use quorate_telemetry::Metrics;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How a limiter learns what the pool has left.
pub enum PoolAccess {
    /// From the daemon's own copy of the pool.
    Local(Arc<LocalPool>),
    /// By asking the region's main daemon (the member), as a replica does.
    ThroughMember,
    /// There is no pool.
    Absent,
}

/// The settings of a region's limiter and lease loop.
pub struct Wiring {
    region: RegionName,
    unmatched_allowed: bool,
    limits: CallerLimits,
    pub receipts: Receipts,
    redaction: Redaction,
    drain_within: Duration,
    liveness: Duration,
    clock_hold: Duration,
    rtt_max: Duration,
    admin_url: String,
}

impl Wiring {
    /// The defaults of a region file, with no admin listener.
    #[must_use]
    pub fn with_defaults(region: &RegionName) -> Self {
        Self {
            region: region.clone(),
            unmatched_allowed: true,
            limits: CallerLimits::default(),
            receipts: Receipts::default(),
            redaction: Redaction::default(),
            drain_within: DRAIN_WITHIN_DEFAULT,
            liveness: LIVENESS_DEFAULT.to_duration(),
            clock_hold: CLOCK_HOLD_DEFAULT,
            rtt_max: RTT_MAX_DEFAULT,
            admin_url: String::new(),
        }
    }

    /// The settings of a region file.
    pub fn of(config: &Config) -> Self {
        Self {
            region: config.region.clone(),
            unmatched_allowed: config.unmatched == Unmatched::Allow,
            limits: config.caller_limits,
            receipts: config.receipts,
            redaction: redaction(config),
            drain_within: config.drain_within,
            liveness: config.liveness,
            clock_hold: config.clock_hold,
            rtt_max: config.cluster.rtt_max,
            admin_url: admin_url(config),
        }
    }

    pub fn region(&self) -> &RegionName {
        &self.region
    }

    pub fn admin_url(&self) -> &str {
        &self.admin_url
    }

    /// Builds the limiter's core, as yet without policies.
    #[must_use]
    pub fn core(&self, metrics: Arc<Metrics>, pool: PoolAccess) -> Arc<Core> {
        let (active, region) = (ActivePolicies::none(self.unmatched_allowed, &metrics), self.region.clone());
        let core = Core::new(active, metrics, MemoryStore::monotonic(clock::wall()))
            .with_new_buckets(self.new_buckets())
            .with_lease_memory(self.limits.lease_memory_mib, !matches!(pool, PoolAccess::ThroughMember))
            .with_usage_rows(self.limits.usage_rows)
            .with_receipts(ReceiptLimits::new(
                Micros::from_duration(self.receipts.ttl),
                self.receipts.memory_mib,
            ))
            .with_redaction(self.redaction.clone())
            .with_region(region.clone());
        core.time().use_clock(Arc::new(SteadyClock::new(self.clock_hold, clock::wall())));
        Arc::new(match pool {
            PoolAccess::Local(pool) => core.with_pool(move |read| pool.peek(&region, read)),
            PoolAccess::ThroughMember => core.for_replica(),
            PoolAccess::Absent => core,
        })
    }

    #[must_use]
    pub fn lease_loop<L: Log, S: RegionStore>(&self, log: L, store: S, core: &Arc<Core>) -> LeaseLoop<L, S> {
        LeaseLoop::new(
            log,
            store,
            Arc::clone(core),
            self.region.clone(),
            self.unmatched_allowed,
            self.rtt_max,
        )
        .draining_within(self.drain_within)
        .live_for(self.liveness)
    }

    /// The settings of the [`Host`](quorate_replicas::Host), the task that runs beside `lease_loop` and
    /// serves the region's replicas.
    #[must_use]
    pub fn host_config<L: Log, S: RegionStore>(
        &self,
        lease_loop: &LeaseLoop<L, S>,
        sessions: watch::Receiver<SessionState>,
    ) -> HostConfig {
        let (admin_url, new_buckets) = (self.admin_url.clone(), self.new_buckets());
        HostConfig {
            admin_url,
            new_buckets,
            progress: lease_loop.progress(),
            sessions,
            usage: lease_loop.replica_usage(),
        }
    }

    fn new_buckets(&self) -> NewBucketConfig {
        NewBucketConfig { per_second: self.limits.new_buckets_per_second, stored_max: self.limits.buckets }
    }
}

/// Builds the redaction settings. Without `redact_key_file` the key is the cluster's name, so anyone who
/// knows that can guess redacted values.
pub fn redaction(config: &Config) -> Redaction {
    let secret = config.redact_key.as_ref().map(Secret::expose);
    Redaction::new(config.redact.clone(), secret.unwrap_or(&config.cluster.name))
}

/// The configured `admin_url`, or else the admin listener's own address.
fn admin_url(config: &Config) -> String {
    let (scheme, address) = (if config.admin_tls.is_some() { "https" } else { "http" }, config.listen.admin);
    config.admin_url.clone().unwrap_or_else(|| match address.ip().is_unspecified() {
        true => format!("{scheme}://{}:{}", host_name(), address.port()),
        false => format!("{scheme}://{address}"),
    })
}

/// The machine's host name, or `localhost` if it is unknown.
pub fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").or_else(|_| std::env::var("HOSTNAME"));
    name.map_or_else(|_| "localhost".into(), |name| name.trim().into())
}
