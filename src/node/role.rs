//! The behaviour that differs between the kinds of daemon: a *member* (a region's main daemon, which runs
//! Raft), a *replica* (which only serves callers from its member's Redis) and a *standalone* daemon (which
//! has no cluster).

use super::member::MemberDaemon;
use super::parts::NodeParts;
use super::replica::Replica;
use super::{membership, standalone};
use axum::Router;
use quorate_admin::Admin;
use quorate_limiter::{BacklogFile, Limiter};
use quorate_raft::Raft;
use quorate_server::admin::{self, HealthSource, MetricsFormat};
use quorate_server::listen::Listener;
use quorate_server::state::Degradation;
use quorate_server::{Listeners, Server, ServerError};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

#[derive(Clone)]
pub enum Role {
    Member(Arc<MemberDaemon>, Arc<Admin>),
    Replica(Arc<Replica>),
    Standalone(Arc<NodeParts>),
}

impl Role {
    pub fn parts(&self) -> &NodeParts {
        match self {
            Self::Member(member, _) => member.parts(),
            Self::Replica(replica) => replica.parts(),
            Self::Standalone(parts) => parts,
        }
    }

    pub fn member(&self) -> Option<&Arc<MemberDaemon>> {
        if let Self::Member(member, _) = self { Some(member) } else { None }
    }

    pub fn raft(&self) -> Option<&Raft> {
        self.member().map(|member| member.raft())
    }

    /// Whether the daemon has what it needs to decide requests, so that it can begin to accept callers.
    pub fn can_decide(&self) -> bool {
        match self {
            Self::Member(member, _) => member.can_decide(),
            Self::Replica(_) => self.not_ready().is_empty(),
            Self::Standalone(parts) => standalone::can_decide(parts),
        }
    }

    pub fn admin_routes(&self) -> Router {
        let access = self.parts().credentials().access();
        let own = match self.clone() {
            Self::Member(_, source) => admin::member_routes(source.clone(), access.clone())
                .merge(admin::fail_open_routes(source.clone(), access.clone()))
                .merge(admin::customer_routes(source, access.clone())),
            Self::Replica(replica) => admin::replica_routes(move || replica.member_referral_text()),
            Self::Standalone(_) => Router::new(),
        };
        admin::router(Arc::new(self.clone()), own, access)
    }

    /// Starts the workers that serve callers.
    pub async fn serve(&self, listeners: Listeners<Listener>) -> Result<Server, ServerError> {
        let (parts, store) = (self.parts(), self.parts().store().clone());
        match self.clone() {
            Self::Member(..) | Self::Standalone(_) => parts.serve(listeners, move || store.worker()).await,
            Self::Replica(replica) => parts.serve(listeners, move || replica.worker_store()).await,
        }
    }

    /// Sends the store the charges that were deferred while it was down, until `stopping`. See
    /// [`Limiter::catch_up`].
    pub async fn catch_up(self, file: BacklogFile, mut stopping: watch::Receiver<bool>) {
        let (core, stop) = (Arc::clone(self.parts().core()), stopping.changed());
        match &self {
            Self::Member(..) | Self::Standalone(_) => {
                Limiter::new(self.parts().store().clone(), core).catch_up(file, stop).await
            }
            Self::Replica(replica) => Limiter::new(replica.shared_store(), core).catch_up(file, stop).await,
        }
    }

    /// The reason why the deferred charges that wait for Redis would be lost if this daemon stopped. `None`
    /// if none would be.
    pub fn unsaved_usage(&self) -> Option<String> {
        let (core, store) = (self.parts().core(), self.parts().store().health());
        let is_store_down = store.down.is_some() || !store.away.is_empty();
        let why = match self {
            Self::Member(..) => core.has_unsaved_backlog().then_some("data_dir cannot take them"),
            Self::Replica(_) | Self::Standalone(_) => {
                (core.has_backlog() && is_store_down).then_some("this daemon has no data_dir")
            }
        }?;
        Some(format!("{} charges wait for Redis, and {why}", core.metrics().deferred_charges.get()))
    }

    /// Tells the other daemons that this one stops. Its tasks must have stopped. A replica waits up to
    /// `within` for an unreachable Redis.
    pub async fn leave(&self, within: Duration) {
        match self {
            Self::Member(member, _) => membership::leave(member.raft()).await,
            Self::Replica(replica) => replica.follower().sign_off(within).await,
            Self::Standalone(_) => {}
        }
    }
}

impl HealthSource for Role {
    fn not_ready(&self) -> Vec<String> {
        match self {
            Self::Member(member, _) => member.not_ready(),
            Self::Replica(replica) => replica.parts().not_ready(replica.problem()),
            Self::Standalone(parts) => parts.not_ready(standalone::problem(parts)),
        }
    }

    fn is_serving(&self) -> bool {
        let parts = self.parts();
        parts.readiness().has_started() && !parts.is_draining() && parts.core().active().is_known()
    }

    fn degraded(&self) -> Vec<Degradation> {
        self.parts().degraded()
    }

    fn is_witness(&self) -> bool {
        self.parts().config().is_witness()
    }

    fn metrics(&self, format: MetricsFormat) -> Result<String, std::fmt::Error> {
        self.parts().update_gauges();
        match self {
            Self::Member(member, _) => super::gauges::update_raft(member),
            Self::Replica(replica) => replica.update_gauges(),
            Self::Standalone(_) => {}
        }
        let metrics = self.parts().core().metrics();
        metrics.certificate_expiry.set(self.parts().credentials().expiries().gauges());
        match format {
            MetricsFormat::OpenMetrics => metrics.encode(),
            MetricsFormat::Prometheus => metrics.encode_plain(),
        }
    }
}
