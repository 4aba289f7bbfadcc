//! The shared state of a running region, and its readiness.

use super::credentials::Credentials;
use super::hot::HotBuckets;
use super::overview::Overview;
use super::standby::Standby;
use crate::config::Config;
use crate::leases::Progress;
use crate::limiter::Core;
use crate::pool::MemberPhase;
use crate::quota::policy::Mode;
use crate::raft::{Raft, RaftStatus, add_command};
use crate::replicas::Roster;
use crate::server::state::Degradation;
use crate::store::{AnyStore, RegionStore as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;
use tokio::time::Instant;

/// A member with more committed entries than this to apply is not ready.
const LAG_MAX: u64 = 1_000;

/// Shared by the node, its background tasks and the admin listener.
pub struct Daemon {
    pub config: Config,
    pub raft: Raft,
    pub store: AnyStore,
    pub core: Arc<Core>,
    pub credentials: Arc<Credentials>,
    pub progress: watch::Receiver<Progress>,
    pub overview: Overview,
    pub hot: HotBuckets,
    /// Kept up to date by [`super::follow`].
    pub gateways: arc_swap::ArcSwap<Vec<crate::server::state::GatewayState>>,
    pub replicas: Arc<Roster>,
    /// Set on a standby. The other fields are then those of its witness.
    pub standby: Option<Arc<Standby>>,
    /// Set when the drain begins.
    pub stopping: AtomicBool,
    /// Set by the first join. From then on the region stays ready without a quorum, and serves from its
    /// reserve and leases.
    pub joined: AtomicBool,
    /// What the region lacks, whether or not it is ready.
    pub degraded: watch::Sender<Vec<Degradation>>,
    pub started_at: Instant,
}

impl Daemon {
    /// The reasons why the region is not ready; empty if it is ready.
    pub fn not_ready(&self) -> Vec<String> {
        let mut why = Vec::new();
        if self.stopping.load(Ordering::Relaxed) {
            why.push("the daemon is shutting down".into());
        }
        why.extend(self.standby.as_ref().and_then(|standby| standby.problem()));
        let health = self.store.health();
        if let Some(down) = health.down {
            why.push(format!("store: {down}"));
        } else if self.store.session().borrow().session().is_none() {
            why.push("store: not attached yet".into());
        }
        let status = self.raft.status();
        if let Some(error) = &status.fatal_error {
            why.push(format!("raft: {error}"));
        }
        if let Some(gone) = self.membership_problem(&status) {
            why.push(gone);
            return why;
        }
        let progress = self.progress.borrow().clone();
        if progress.policies == 0 {
            why.push(
                "raft: no policies yet; a quorum of regions must be up once to found the cluster".into(),
            );
        }
        // A ready region stays ready while the first limits of a gateway that had none come into force.
        if self.core.metrics().ready.get() == 0 && self.awaits_gateway() {
            why.push("gateway: no configuration is in force yet; see `quorate status`".into());
        }
        if progress.epoch.is_some() {
            self.joined.store(true, Ordering::Relaxed);
        } else if !self.joined.load(Ordering::Relaxed)
            && !status.suspended
            && self.store.session().borrow().session().is_some()
        {
            why.push("raft: the region has not joined the cluster yet; is there a leader?".into());
        }
        let lag = status.committed.unwrap_or(0).saturating_sub(status.applied.unwrap_or(0));
        if lag > LAG_MAX {
            why.push(format!("raft: {lag} committed entries are still to be applied"));
        }
        if self.core.active().has_windows && self.core.time().now().is_none() {
            why.push("raft: quotas need the time of day, and a majority of the regions has not reported its clocks yet".into());
        }
        if let Some(evicts) = health.evicts
            && self.core.active().policies().any(|p| p.policy.mode == Mode::Strict)
        {
            why.push(format!("store: {evicts}; strict policies need a Redis that never evicts"));
        }
        why
    }

    /// True while the region has no policies only because its gateway's have not arrived.
    fn awaits_gateway(&self) -> bool {
        let is_forced = self.config.ratelimit.as_ref().is_some_and(|options| options.starts_without_config);
        if self.config.gateway.is_none() || is_forced || self.core.active().policies().next().is_some() {
            return false;
        }
        let pool = self.raft.pool();
        let pool = pool.read();
        pool.gateway_configs().next().is_none() || pool.policies().next().is_some()
    }

    /// Explains if the region is removed, is leaving, or disagrees with the cluster about being a witness.
    fn membership_problem(&self, status: &RaftStatus) -> Option<String> {
        let region = &self.config.region;
        let pool = self.raft.pool();
        let pool = pool.read();
        let member = pool.region(region).and_then(|id| pool.member(id));
        let mine = member.as_ref().is_some_and(|member| member.node == status.id);
        let gone =
            member.as_ref().is_some_and(|m| m.node > status.id || mine && m.phase == MemberPhase::Removed);
        if gone || status.removed {
            let command = add_command(region, "URL", self.config.is_witness());
            return Some(format!(
                "raft: region `{region}` has been removed from the cluster; stop this daemon (to come back: empty its data_dir, `{command}`, start it)"
            ));
        }
        if let Some(member) = member.as_ref().filter(|_| mine)
            && member.witness != self.config.is_witness()
        {
            let (is, is_not) = ("a witness, which serves nobody", "a region that serves callers");
            let (is, here) = if member.witness { (is, is_not) } else { (is_not, is) };
            return Some(format!(
                "raft: to the cluster `{region}` is {is}, and `cluster.witnesses` here makes it {here}; change the file, or remove it and add it again in the new role"
            ));
        }
        let leaves = mine && member.is_some_and(|m| matches!(m.phase, MemberPhase::Leaving { .. }));
        leaves.then(|| format!("raft: region `{region}` is leaving the cluster"))
    }
}

impl std::fmt::Debug for Daemon {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Daemon").field("region", &self.config.region).finish_non_exhaustive()
    }
}
