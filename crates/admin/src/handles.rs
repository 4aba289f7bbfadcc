//! Everything that this crate gets from the daemon that runs it. A *member* is a region's main daemon, and a
//! *standby* takes over while the member is away. A *core* is the limiter's state that a daemon's threads
//! share.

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

/// The parts of a running member. A standby votes in Raft as a witness, and passes that witness's parts.
pub struct Handles {
    pub config: Config,
    pub raft: Raft,
    pub core: Arc<Core>,
    pub store: AnyStore,
    /// The progress of the loop that takes and renews the region's leases.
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

/// The daemon that runs this crate. Only it can judge its own health.
pub trait Daemon: Send + Sync {
    /// The daemon's health now. This locks the pool, so the caller must not hold that lock.
    fn health(&self) -> DaemonHealth;
}

/// A daemon's own health, as it appears in its region's status report.
pub struct DaemonHealth {
    pub uptime_ms: u64,
    /// The reasons why the daemon is not ready; empty if it is ready.
    pub not_ready: Vec<String>,
    /// The faults that impair the daemon, whether or not it is ready.
    pub degraded: Vec<Degradation>,
    /// Problems that do no harm yet, such as a certificate that expires soon.
    pub warnings: Vec<String>,
}

/// The admin API's access to a standby: a daemon that takes a region's leases while that region's member is
/// away.
pub trait StandbyControl: Send + Sync {
    /// The region that the standby stands in for.
    fn region(&self) -> &RegionName;

    /// The limiter's shared state with which the standby serves the region. `None` unless it has taken over.
    fn core_in_charge(&self) -> Option<Arc<Core>>;

    fn store(&self) -> StandbyStore;

    /// Accepts an operator's promise that the region's member has stopped, so that the standby may take over.
    /// Returns whether the takeover is complete.
    ///
    /// # Errors
    /// Why the standby cannot take over now.
    fn approve(&self) -> Result<bool, String>;
}

/// A standby's connection to its region's Redis.
#[derive(Clone)]
pub enum StandbyStore {
    /// The standby has not taken over. Holds how long its last check of Redis took, or why that failed.
    Watched(Result<Duration, String>),
    /// The standby has taken over. Holds the region's store, and the replicas that report to the standby.
    TakenOver(AnyStore, Arc<Roster>),
}
