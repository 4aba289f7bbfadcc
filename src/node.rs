//! Wires a daemon together, runs it and drains it.
//!
//! [`Node`] does that in the same way for every kind of daemon, out of the same `parts`. `role` lists what
//! differs between the kinds. A *member* is a region's main daemon, which runs Raft and the *lease loop* that
//! takes and renews the region's leases. A `replica` only serves callers from its member's Redis, and a
//! `standalone` daemon has no cluster. A witness is a member without callers, and a `standby` is a witness
//! that can lease for another region.
//!
//! Most other modules are a member's background tasks, which `member` spawns. The logic of the admin API and
//! the status are in [`quorate_admin`].

mod capacity;
mod credentials;
mod error;
mod eviction;
mod expiries;
mod follow;
mod gauges;
mod health;
mod installation;
mod member;
mod membership;
mod missing_regions;
mod open_files;
mod parts;
mod policy_file;
mod readiness;
mod redacted_names;
mod replica;
mod role;
mod saved_clock;
mod saved_time;
mod slow_leader;
mod standalone;
mod standby;
mod stop_deadline;
mod tasks;
mod upgrading;

pub use error::NodeError;
pub use membership::raft_config;
pub use upgrading::is_upgrading;

use credentials::Credentials;
use installation::InstallationGuard;
use member::MemberDaemon;
use parts::{DaemonKind, NodeParts};
use quorate_config::Config;
use quorate_quota::policy::Policy;
use quorate_raft::Raft;
use quorate_server::admin::HealthSource as _;
use quorate_server::listen::{bind, bind_for_callers};
use quorate_server::{self as server, Listeners, Server};
use replica::Replica;
use role::Role;
use standby::Standby;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use stop_deadline::StopDeadline;
use tasks::Tasks;

/// The time beyond [`Config::drain_within`] that the lease loop gets to finish its current round.
const LEASE_LOOP_GRACE: Duration = Duration::from_secs(5);
/// The time that the background tasks other than the lease loops get to end.
const TASKS_GRACE: Duration = Duration::from_secs(3);

/// One running daemon.
pub struct Node {
    role: Role,
    /// The HTTP and gRPC server for callers. `None` for a witness, which serves none.
    server: Option<Server>,
    /// The tasks that take and renew leases. They are stopped first, because they need the other tasks.
    leasing: Tasks,
    tasks: Tasks,
}

impl Node {
    /// Starts a daemon on the current runtime, with separate worker threads for callers. `first_policies`
    /// apply only if the cluster has none yet.
    ///
    /// On return the listeners are bound. The daemon accepts callers once it can decide, or after two
    /// seconds. A member with an empty data directory waits here until the cluster knows it.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn start(mut config: Config, first_policies: Vec<Policy>) -> Result<Self, NodeError> {
        let kind = DaemonKind::of(&config);
        log_start(&config, kind);
        let is_member = kind == DaemonKind::Member;
        let standby = if is_member { Standby::split_off(&mut config)? } else { None };
        let (credentials, listen) = (Credentials::new(&config)?, &config.listen);
        if is_member {
            // If the peer address is taken, fail now and not after waiting to be admitted to the cluster.
            // Raft binds it again later.
            drop(bind(listen.peer)?);
        }
        let admin = (kind != DaemonKind::Standalone).then(|| bind(listen.admin)).transpose()?;
        let admitted = match admin.as_ref().filter(|_| is_member) {
            Some(admin) => Some(membership::await_admission(&config, admin, &credentials).await?),
            None => None,
        };
        let empty_folder = match &admitted {
            Some(admitted) => installation::check_empty_folder(&config, admitted).await?,
            None => None,
        };
        let for_callers = |address| (!config.is_witness()).then(|| bind_for_callers(address)).transpose();
        let callers = for_callers(&listen.http)?.zip(for_callers(&listen.grpc)?);
        let raft = match admitted {
            Some(admitted) => Some(membership::start_raft(admitted, listen.peer, first_policies).await?),
            None => None,
        };
        raft.iter().try_for_each(|raft| redacted_names::check(&config, raft))?;
        let guard = raft.as_ref().map(|raft| InstallationGuard::open(&config, raft, empty_folder));
        let guard = guard.transpose()?.flatten();
        let parts = Arc::new(NodeParts::new(config, kind, credentials, raft.as_ref(), guard)?);
        let backlog = parts.open_backlog(kind);
        let (mut leasing, mut tasks) = (Tasks::default(), Tasks::default());
        let role = match raft {
            Some(raft) => {
                let (member, admin) = MemberDaemon::start(&parts, raft, standby, &mut leasing, &mut tasks);
                Role::Member(member, admin)
            }
            None if kind == DaemonKind::Replica => Role::Replica(Replica::start(&parts, &mut tasks)?),
            None => {
                standalone::start(&parts, &mut tasks);
                Role::Standalone(parts)
            }
        };
        spawn_common_tasks(&role, admin, &mut tasks);
        tasks.spawn_graceful(|stopping| role.clone().catch_up(backlog, stopping));
        await_installation_check(&role, &mut tasks).await?;
        let server = match callers {
            Some((http, grpc)) => Some(role.serve(Listeners { http, grpc }).await?),
            None => None,
        };
        Ok(Self { role, server, leasing, tasks })
    }

    /// The reasons why the daemon is not ready; empty if it is ready.
    #[must_use]
    pub fn not_ready(&self) -> Vec<String> {
        self.role.not_ready()
    }

    /// The policies in force in the cluster. Empty unless this daemon runs Raft.
    #[must_use]
    pub fn policies(&self) -> Vec<Policy> {
        let in_force =
            |raft: &Raft| raft.pool().read().policies().map(|view| view.policy.as_written()).collect();
        self.role.raft().map(in_force).unwrap_or_default()
    }

    /// Reloads certificates and tokens, and has a member read its policy file again.
    ///
    /// # Errors
    /// One of them could not be loaded. Its previous value stays in use.
    pub fn reload(&self) -> Result<(), NodeError> {
        if let Some(member) = self.role.member() {
            member.policy_file().reload();
            tokio::spawn(missing_regions::warn(Arc::clone(member)));
        }
        Ok(self.role.parts().credentials().reload(self.role.raft())?)
    }

    /// Waits for a fatal failure and returns its description.
    pub async fn failed(&self) -> String {
        self.role.parts().failed().await
    }

    /// Shuts the daemon down gracefully:
    ///
    /// 1. For [`Config::drain_wait`], reports not ready and keeps serving, without keep-alive.
    /// 2. Stops accepting connections and finishes the requests in flight.
    /// 3. Renews its leases for its replicas or returns them, and reports the rest of its usage, for about
    ///    [`Config::drain_within`].
    /// 4. Stops the background tasks, leaves the cluster or its member, and hands its last calls of Redis on.
    ///
    /// When a replica stops, all its waits for Redis and for its member end at one deadline: see
    /// `StopDeadline`.
    pub async fn drain(mut self) {
        quorate_logging::info!("draining");
        let config = self.role.parts().config();
        let deadline = StopDeadline::new(config.drain_wait);
        self.role.parts().begin_drain();
        self.role.parts().installation().inspect(|guard| guard.begin_stop());
        if let Some(why) = self.role.unsaved_usage() {
            quorate_logging::warn!(
                why,
                "usage will be lost, unless Redis is back before this daemon has stopped"
            );
        }
        if !config.drain_wait.is_zero() {
            self.server.iter().for_each(Server::stop_keep_alive);
            tokio::time::sleep(config.drain_wait).await;
        }
        if let Some(server) = self.server
            && !server.drain().await
        {
            quorate_logging::warn!("closed connections that did not finish in time");
        }
        self.role.parts().await_deferred_charges(deadline).await;
        if !self.leasing.finish(config.drain_within + LEASE_LOOP_GRACE).await {
            quorate_logging::warn!("leases were not returned in time; they will expire");
        }
        self.tasks.stop(TASKS_GRACE).await;
        self.role.leave(deadline.remaining()).await;
        if let Some(guard) = self.role.parts().installation() {
            guard.finish_stop(self.role.parts()).await;
        }
        self.role.parts().store().close(deadline.remaining()).await;
        self.role.parts().stop_note().write().await;
        self.tasks.finish(TASKS_GRACE).await;
        quorate_logging::info!("stopped");
    }
}

/// Starts the check that this Redis belongs to the member's data folder, and waits for it to succeed. Does
/// not wait if Redis is unreachable.
async fn await_installation_check(role: &Role, tasks: &mut Tasks) -> Result<(), NodeError> {
    let Some(guard) = role.parts().installation() else { return Ok(()) };
    let (running, member) = (Arc::clone(guard), role.clone());
    tasks.spawn(async move { running.run(member.parts()).await });
    tokio::select! {
        () = guard.await_verdict() => Ok(()),
        why = role.parts().failed() => Err(NodeError::Installation(why)),
    }
}

fn spawn_common_tasks(role: &Role, admin: Option<TcpListener>, tasks: &mut Tasks) {
    let (credentials, monitored) = (role.parts().credentials(), role.clone());
    tasks.spawn(Arc::clone(credentials).watch_files(role.raft().cloned()));
    tasks.spawn(async move { monitored.parts().readiness().monitor(&monitored).await });
    if let Some(listener) = admin {
        let (role, tls) = (role.clone(), credentials.admin_tls());
        tasks.spawn_graceful(|stopping| async move {
            if let Err(error) = server::admin::serve(listener, tls, role.admin_routes(), stopping).await {
                role.parts().fail(format!("admin listener: {error}"));
            }
        });
    }
}

/// Logs what this daemon is and where it listens.
fn log_start(config: &Config, kind: DaemonKind) {
    let (has_callers, is_member) = (!config.is_witness(), kind == DaemonKind::Member);
    quorate_logging::info!(
        version = env!("CARGO_PKG_VERSION"),
        cluster = %config.cluster.name,
        region = %config.region,
        http = has_callers.then(|| display(&config.listen.http)),
        grpc = has_callers.then(|| display(&config.listen.grpc)),
        peer = is_member.then(|| display(config.listen.peer)),
        admin = (kind != DaemonKind::Standalone).then(|| display(config.listen.admin)),
        data_dir = is_member.then(|| display(config.data_dir.display())),
        "quorate starts"
    );
}
