//! The shared state of a running *member*, with its tasks and its readiness. A member is a region's main
//! daemon: it runs Raft, and the *lease loop* that takes and renews the region's leases.

use super::capacity::{self, Caps};
use super::parts::{NodeParts, count_keys, watch_partition};
use super::policy_file::{self, PolicyFile};
use super::standby::Standby;
use super::tasks::Tasks;
use super::{follow, gauges, health, missing_regions, saved_clock, saved_time, slow_leader, upgrading};
use arc_swap::ArcSwap;
use quorate_admin::{Admin, Daemon, DaemonHealth, Handles, StandbyControl};
use quorate_config::Config;
use quorate_leases::LoopProgress;
use quorate_limiter::Core;
use quorate_pool::MemberPhase;
use quorate_raft::{Raft, RaftStatus, add_command};
use quorate_replicas::{HistoryOnDisk, Host};
use quorate_server::state::GatewayState;
use quorate_store::AnyStore;
use quorate_store::redis::OwnerWatch;
use quorate_wiring::Wiring;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// A member is not ready while more than this many committed Raft entries wait to be applied.
const LAG_MAX: u64 = 1_000;
/// How long a restarted member waits for a Raft quorum before it serves without one. With a quorum it joins
/// sooner than this, even after an election.
const JOIN_WITHIN_MS: u64 = 5_000;
/// How long a member waits for its copy of the pool to catch up. Without a quorum, it then relies on the copy
/// that it has.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(10);

/// The state that a member's background tasks share.
pub struct MemberDaemon {
    parts: Arc<NodeParts>,
    raft: Raft,
    progress: watch::Receiver<LoopProgress>,
    policy_file: PolicyFile,
    gateways: Arc<ArcSwap<Vec<GatewayState>>>,
    /// Set if this daemon is a region's standby. The other fields then belong to the witness as which it
    /// takes part in Raft.
    standby: Option<Arc<Standby>>,
    /// Set once the region has first joined the cluster, or a restarted member has found no quorum. From then
    /// on the region stays ready without a quorum, and serves from its reserve and leases.
    joined: AtomicBool,
}

impl MemberDaemon {
    /// Spawns a member's tasks: its lease loops into `leasing`, and all others into `tasks`.
    pub fn start(
        parts: &Arc<NodeParts>,
        raft: Raft,
        standby: Option<(Arc<Standby>, OwnerWatch)>,
        leasing: &mut Tasks,
        tasks: &mut Tasks,
    ) -> (Arc<Self>, Arc<Admin>) {
        let (config, store, core) = (parts.config(), parts.store(), parts.core());
        let wiring = Wiring::of(config);
        raft.set_metrics(core.metrics().raft.clone());
        let lease_loop = wiring.lease_loop(raft.clone(), store.clone(), core);
        let lease_loop =
            lease_loop.with_data_dir(&config.data_dir).with_stop_note(Arc::clone(parts.stop_note()));
        let mut replicas = Arc::default();
        if let AnyStore::Redis(store) = store {
            let (accounts, history) = (store.accounts().cloned(), HistoryOnDisk::new(&config.data_dir));
            let settings = wiring.host_config(&lease_loop, store.session());
            let host = Host::new(store.clone(), Arc::clone(core), accounts, history, settings);
            replicas = host.roster();
            tasks.spawn(host.run());
        }
        let daemon = Arc::new(Self {
            parts: Arc::clone(parts),
            raft: raft.clone(),
            progress: lease_loop.progress(),
            policy_file: PolicyFile::open(config),
            gateways: Arc::default(),
            standby: standby.as_ref().map(|(standby, _)| Arc::clone(standby)),
            joined: AtomicBool::new(false),
        });
        let caps = Caps::default();
        let admin = Arc::new(Admin::open(Handles {
            config: config.clone(),
            raft: raft.clone(),
            core: Arc::clone(core),
            store: store.clone(),
            progress: lease_loop.progress(),
            replicas,
            caps: Arc::clone(&caps),
            gateways: Arc::clone(&daemon.gateways),
            standby: daemon.standby.clone().map(|standby| standby as Arc<dyn StandbyControl>),
            daemon: Arc::<Self>::clone(&daemon),
        }));
        tasks.spawn(saved_clock::restore_and_keep_saving(Arc::clone(core), store.clone(), &config.data_dir));
        tasks.spawn(saved_time::restore_and_keep_saving(Arc::clone(core), store.clone(), &config.data_dir));
        leasing.spawn_graceful(|stop| lease_loop.run(stop));
        if let Some((standby, owner)) = standby {
            standby.use_clock(core.time().steady_clock());
            leasing.spawn_graceful(|stop| standby.run(owner, raft.clone(), Arc::clone(core.metrics()), stop));
        } else if config.is_witness() {
            quorate_logging::info!("this is a witness: it votes, and serves nobody");
        }
        tasks.spawn(count_keys(store.clone(), Arc::clone(core)));
        tasks.spawn(capacity::watch(Arc::clone(core), Some(raft.pool()), config.caller_limits, caps));
        tasks.spawn(watch_partition(raft, Arc::clone(core)));
        tasks.spawn(quorate_admin::enforce_fail_open(Arc::clone(&admin)));
        tasks.spawn(health::run(Arc::clone(&daemon), Arc::clone(&admin)));
        tasks.spawn(slow_leader::run(Arc::clone(&daemon)));
        tasks.spawn(follow::run(Arc::clone(&daemon)));
        tasks.spawn(gauges::run(Arc::clone(&daemon), Arc::clone(&admin)));
        tasks.spawn_graceful(|stopping| quorate_admin::refresh_status(Arc::clone(&admin), stopping));
        tasks.spawn_graceful(|stopping| quorate_admin::save_denials(Arc::clone(&admin), stopping));
        tasks.spawn(policy_file::follow(Arc::clone(&daemon), Arc::clone(&admin)));
        tasks.spawn(missing_regions::warn(Arc::clone(&daemon)));
        tasks.spawn(upgrading::mark_folder_when_upgraded(Arc::clone(&daemon)));
        (daemon, admin)
    }

    pub fn parts(&self) -> &NodeParts {
        &self.parts
    }

    pub fn config(&self) -> &Config {
        self.parts.config()
    }

    pub fn core(&self) -> &Core {
        self.parts.core()
    }

    pub fn store(&self) -> &AnyStore {
        self.parts.store()
    }

    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// The lease loop's progress.
    pub fn progress(&self) -> &watch::Receiver<LoopProgress> {
        &self.progress
    }

    /// Waits until the cluster is founded, and this member's copy of the pool is up to date if it can be.
    pub async fn catch_up(&self) {
        let mut progress = self.progress.clone();
        if progress.wait_for(|progress| progress.policies > 0).await.is_err() {
            // The lease loop has ended, so the daemon is stopping.
            return std::future::pending().await;
        }
        let _ = tokio::time::timeout(CATCH_UP_WITHIN, progress.wait_for(|progress| progress.epoch.is_some()))
            .await;
    }

    pub fn policy_file(&self) -> &PolicyFile {
        &self.policy_file
    }

    pub fn standby(&self) -> Option<&Standby> {
        self.standby.as_deref()
    }

    pub fn set_gateways(&self, states: Vec<GatewayState>) {
        self.gateways.store(Arc::new(states));
    }

    /// Whether the region can answer callers: it knows the policies and has a session with its store. It may
    /// spend the tokens that it holds before it has joined the cluster.
    pub fn can_decide(&self) -> bool {
        let (core, has_policies) = (self.core(), self.progress.borrow().policies > 0);
        let active = core.active();
        // Accept no callers while quotas lack cluster time: a proxy that has not noticed the restart would
        // pass the errors on.
        let lacks_time = active.has_windows && core.time().now().is_none();
        has_policies && self.parts.is_attached() && !active.awaits_store && !lacks_time
    }

    /// The reasons why the region is not ready; empty if it is ready.
    pub fn not_ready(&self) -> Vec<String> {
        let mut why = Vec::from_iter(self.standby().and_then(Standby::problem));
        if let Some(down) = self.store().health().down {
            why.push(format!("store: {down}"));
        } else if !self.parts.is_attached() {
            why.push("store: not attached yet".into());
        }
        why.extend(self.parts.installation().and_then(|guard| guard.problem()));
        let status = self.raft.status();
        if let Some(error) = &status.fatal_error {
            why.push(format!("raft: {error}"));
        }
        match self.membership_problem(&status) {
            Some(gone) => why.push(gone),
            None => why.extend(self.awaited_from_cluster(&status)),
        }
        self.parts.not_ready(why)
    }

    /// What the region still waits for from the cluster before it is ready.
    fn awaited_from_cluster(&self, status: &RaftStatus) -> Vec<String> {
        let (core, progress, mut why) = (self.core(), self.progress.borrow().clone(), Vec::new());
        if progress.policies == 0 {
            why.push(
                "raft: no policies yet; a quorum of regions must be up once to found the cluster".into(),
            );
        }
        // Wait for the gateway only if the region is not ready yet. A ready region stays ready while its
        // gateway's first limits come into force.
        if core.metrics().ready.get() == 0 && self.awaits_gateway() {
            why.push("gateway: no configuration is in force yet; see `quorate status`".into());
        }
        if progress.epoch.is_some() && !progress.is_filling || self.resumes_without_quorum(status) {
            self.joined.store(true, Ordering::Relaxed);
        } else if !self.joined.load(Ordering::Relaxed) && !status.suspended && self.parts.is_attached() {
            why.push("raft: the region has not joined the cluster yet; is there a leader?".into());
        }
        if self.policy_file.is_pending() && !status.is_partitioned() {
            why.push("policies: the changed file is being applied".into());
        }
        let lag = status.committed.unwrap_or(0).saturating_sub(status.applied.unwrap_or(0));
        if lag > LAG_MAX {
            why.push(format!("raft: {lag} committed entries are still to be applied"));
        }
        if core.active().has_windows && core.time().now().is_none() {
            why.push("raft: quotas need the time of day, and a majority of the regions has not reported its clocks yet".into());
        }
        why
    }

    /// Whether the member should decide without a quorum: it had joined before its restart, and has found no
    /// quorum since.
    fn resumes_without_quorum(&self, status: &RaftStatus) -> bool {
        if self.parts.uptime_ms() < JOIN_WITHIN_MS || !status.is_partitioned() || !self.can_decide() {
            return false;
        }
        let pool = self.raft.pool();
        let pool = pool.read();
        let nonce = pool.region(&self.config().region).map_or(0, |me| pool.epoch(me).1);
        nonce != 0 && pool.cluster().has_liveness_leases()
    }

    /// True while the region has no policies only because its gateway's have not arrived.
    fn awaits_gateway(&self) -> bool {
        let is_forced = self.config().ratelimit.as_ref().is_some_and(|options| options.starts_without_config);
        if self.config().gateway.is_none() || is_forced || self.core().active().policies().next().is_some() {
            return false;
        }
        let pool = self.raft.pool();
        let pool = pool.read();
        pool.gateway_configs().next().is_none() || pool.policies().next().is_some()
    }

    /// The reason why the region is not ready, if it is removed, is leaving, or disagrees with the cluster
    /// about being a witness.
    fn membership_problem(&self, status: &RaftStatus) -> Option<String> {
        let region = &self.config().region;
        let pool = self.raft.pool();
        let pool = pool.read();
        let member = pool.region(region).and_then(|id| pool.member(id));
        let mine = member.as_ref().is_some_and(|member| member.node == status.id);
        let gone =
            member.as_ref().is_some_and(|m| m.node > status.id || mine && m.phase == MemberPhase::Removed);
        if gone || status.removed {
            let command = add_command(region, "URL", self.config().is_witness());
            return Some(format!(
                "raft: region `{region}` has been removed from the cluster; stop this daemon (to come back: empty its data_dir, `{command}`, start it)"
            ));
        }
        if let Some(member) = member.as_ref().filter(|_| mine)
            && member.witness != self.config().is_witness()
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

impl Daemon for MemberDaemon {
    fn health(&self) -> DaemonHealth {
        DaemonHealth {
            uptime_ms: self.parts.uptime_ms(),
            not_ready: self.not_ready(),
            degraded: self.parts.degraded(),
            warnings: self.parts.credentials().expiries().warnings(),
        }
    }
}
