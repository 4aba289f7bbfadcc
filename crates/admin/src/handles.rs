//! Everything that this crate gets from the daemon.

use arc_swap::ArcSwap;
use quorate_config::Config;
use quorate_leases::LoopProgress;
use quorate_limiter::Core;
use quorate_quota::policy::RegionName;
use quorate_raft::Raft;
use quorate_replicas::Roster;
use quorate_server::state::{CapState, Degradation, GatewayState};
use quorate_store::AnyStore;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The parts of a running member. On a standby they belong to the witness that it is to the cluster.
pub struct Handles {
    pub config: Config,
    pub raft: Raft,
    pub core: Arc<Core>,
    pub store: AnyStore,
    /// How far the lease loop has got.
    pub progress: watch::Receiver<LoopProgress>,
    /// The replicas that report to this member.
    pub replicas: Arc<Roster>,
    /// How full each capacity limit was when the daemon last measured it.
    pub caps: Arc<ArcSwap<Vec<CapState>>>,
    /// The state of each gateway configuration that a region follows.
    pub gateways: Arc<ArcSwap<Vec<GatewayState>>>,
    /// Set if this daemon is a standby.
    pub standby: Option<Arc<dyn StandbyControl>>,
    pub daemon: Arc<dyn Daemon>,
}

/// The daemon above this crate, which alone can judge its own health.
pub trait Daemon: Send + Sync {
    /// The daemon's health now. This locks the pool, so the caller must not hold that lock.
    fn health(&self) -> DaemonHealth;
}

/// What a daemon says of itself in its region's report.
pub struct DaemonHealth {
    pub uptime_ms: u64,
    /// The reasons why the daemon is not ready; empty if it is ready.
    pub not_ready: Vec<String>,
    /// What the daemon lacks, whether or not it is ready.
    pub degraded: Vec<Degradation>,
    /// Problems that do no harm yet, such as a certificate that expires soon.
    pub warnings: Vec<String>,
}

/// A standby, which leases for a region while that region's member is away.
pub trait StandbyControl: Send + Sync {
    /// The region that the standby stands in for.
    fn region(&self) -> &RegionName;

    /// The core that leases for the region. `None` unless the standby has taken over.
    fn core_in_charge(&self) -> Option<Arc<Core>>;

    fn store(&self) -> StandbyStore;

    /// Takes an operator's promise that the member has stopped. Returns whether the takeover is complete.
    ///
    /// # Errors
    /// Why the standby cannot take over now.
    fn approve(&self) -> Result<bool, String>;
}

/// A standby's connection to its region's Redis.
#[derive(Clone)]
pub enum StandbyStore {
    /// The standby only watches: how long its last check of Redis took, or why that failed.
    Watched(Result<Duration, String>),
    /// The standby is in charge: the region's store, and the replicas that report to the standby.
    TakenOver(AnyStore, Arc<Roster>),
}
