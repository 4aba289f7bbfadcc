//! Runs a *standby* (`role: standby`). While a region's *member* (its main daemon) is away, the standby takes
//! over and gets the leases from which the region's replicas serve callers.
//!
//! To the cluster a standby is a witness named `REGION-standby`. It follows the Raft log and serves no
//! callers. For each takeover it runs a second lease loop (the task that takes and renews leases), in the
//! region's name and on the region's Redis.

use super::error::NodeError;
use super::parts::{count_keys, redis_config, watch_partition};
use arc_swap::{ArcSwap, ArcSwapOption};
use quorate_admin::{StandbyControl, StandbyStore};
use quorate_clock as clock;
use quorate_clock::SteadyClock;
use quorate_config::{Config, Role, StoreConfig};
use quorate_limiter::Core;
use quorate_quota::policy::RegionName;
use quorate_raft::{LocalPool, Raft};
use quorate_replicas::{Host, StandbyAction, StandbyReplicaHistory, TakeoverMonitor};
use quorate_store::link::ReplicaLink as _;
use quorate_store::redis::{OwnerObservation, OwnerWatch, RedisConfig, RedisStore};
use quorate_store::{AnyStore, SessionOwner};
use quorate_telemetry::Metrics;
use quorate_wiring::{PoolAccess, Wiring};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The time between checks of Redis while a takeover is blocked. With the member silent, every check opens
/// new connections.
const BLOCKED_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, Eq)]
enum StandbyPhase {
    Watching,
    /// The standby cannot take over, for this reason.
    Blocked(String),
    AwaitsOperator(String),
    /// An operator has promised that the member has stopped. The next check of Redis either begins the
    /// takeover or drops the promise.
    Approved,
    Joining,
    InCharge,
}

/// A region's standby.
pub struct Standby {
    /// The settings of the region that the standby stands in for, and not those of its own witness.
    wiring: Wiring,
    redis: RedisConfig,
    phase: Mutex<StandbyPhase>,
    store: watch::Sender<StandbyStore>,
    /// The limiter's shared state with which the standby serves the region. Set only during a takeover.
    core: ArcSwapOption<Core>,
    /// The steady clock of this daemon's witness. A takeover reuses it, because it may be holding back a step
    /// of the wall clock.
    clock: ArcSwap<SteadyClock>,
}

/// A takeover that begins now, by the standby's own [decision](StandbyAction::TakeOver) or with an operator's
/// approval.
#[derive(Clone, Copy)]
struct DueTakeover {
    /// The Raft node id of the silent member.
    node: u64,
    /// True if the takeover relies on the member's standing offer to let its standby take over. The takeover
    /// then ends when that offer does.
    on_offer: bool,
}

impl Standby {
    /// If `config` is a standby's, creates the standby, and rewrites `config` for the witness as which it
    /// takes part in Raft. Otherwise returns `None`.
    pub fn split_off(config: &mut Config) -> Result<Option<(Arc<Self>, OwnerWatch)>, NodeError> {
        let (Role::Standby, StoreConfig::Redis(redis)) = (config.role, &config.store) else {
            return Ok(None);
        };
        let redis = redis_config(config, redis);
        let owner = RedisStore::watch_owner(&redis, Some(&config.data_dir))?;
        let why = "it has not read Redis yet";
        let phase = Mutex::new(StandbyPhase::Blocked(why.into()));
        let store = watch::Sender::new(StandbyStore::Watched(Err(why.into())));
        // Drop `admin_url`: in a region file that both daemons share, it is the member's.
        let wiring = Wiring::of(&Config { admin_url: None, ..config.clone() });
        let standby = Arc::new(Self {
            wiring,
            redis,
            phase,
            store,
            core: ArcSwapOption::empty(),
            clock: ArcSwap::default(),
        });
        *config = config.as_cluster_member();
        Ok(Some((standby, owner)))
    }

    pub fn use_clock(&self, clock: Arc<SteadyClock>) {
        self.clock.store(clock);
    }

    pub fn is_in_charge(&self) -> bool {
        *self.phase() == StandbyPhase::InCharge
    }

    /// Why the standby is not ready.
    pub fn problem(&self) -> Option<String> {
        match &*self.phase() {
            StandbyPhase::Blocked(why) | StandbyPhase::AwaitsOperator(why) => Some(format!("standby: {why}")),
            StandbyPhase::Watching
            | StandbyPhase::Approved
            | StandbyPhase::Joining
            | StandbyPhase::InCharge => None,
        }
    }

    /// Watches the member and stands in for it, until `stop` is set.
    pub async fn run(
        self: Arc<Self>,
        mut owner: OwnerWatch,
        raft: Raft,
        metrics: Arc<Metrics>,
        mut stop: watch::Receiver<bool>,
    ) {
        loop {
            let (due, seen) = tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return,
                due = self.watch(&mut owner, &raft) => due,
            };
            if !owner.record_takeover(&seen).await {
                *self.phase() =
                    StandbyPhase::Blocked("the member is silent, but data_dir cannot be written".into());
                continue;
            }
            quorate_logging::warn!(region = %self.region(), "the member is silent: the standby takes over");
            match RedisStore::take_over(&self.redis, due.node, seen) {
                Ok(store) => {
                    self.stand_in(&store, due, &raft, &metrics, stop.clone()).await;
                    self.store.send_replace(StandbyStore::Watched(Ok(store.rtt())));
                    for gauge in [&metrics.replicas.alive, &metrics.replicas.ready, &metrics.buckets] {
                        gauge.set(0);
                    }
                    store.close(Duration::ZERO).await;
                }
                Err(error) => quorate_logging::error!(%error, "the standby cannot take over"),
            }
            *self.phase() = StandbyPhase::Watching;
        }
    }

    /// Watches the member through the region's Redis, and returns when a takeover is due.
    async fn watch(&self, owner: &mut OwnerWatch, raft: &Raft) -> (DueTakeover, OwnerObservation) {
        let mut takeover_monitor = TakeoverMonitor::new(clock::now());
        loop {
            let (began, seen) = (Instant::now(), owner.look().await);
            self.store.send_replace(StandbyStore::Watched(seen.clone().map(|_| began.elapsed())));
            let action = seen.clone().and_then(|seen| self.judge(&mut takeover_monitor, seen.owner, raft));
            let pause = if matches!(action, Ok(StandbyAction::AskOperator { .. }) | Err(_)) {
                BLOCKED_CHECK_INTERVAL
            } else {
                CHECK_INTERVAL
            };
            if let Some(due) = self.advance(action.as_ref().copied()).zip(seen.ok()) {
                return due;
            }
            sleep(pause).await;
        }
    }

    /// Decides whether to wait or take over, given the daemon that is the `owner` of the session in Redis.
    /// Fails with the reason if this Redis may not be the region's.
    fn judge(
        &self,
        takeover_monitor: &mut TakeoverMonitor,
        owner: Option<SessionOwner>,
        raft: &Raft,
    ) -> Result<StandbyAction, String> {
        let (region, status) = (self.region(), raft.status());
        let (action, dataset_in_log) = {
            let pool = raft.pool();
            let pool = pool.read();
            (
                takeover_monitor.judge(owner, &pool, region, clock::now()),
                pool.region(region).and_then(|id| pool.cluster().dataset_id(id)),
            )
        };
        let is_running = status.peers.iter().any(|peer| peer.region == *region && peer.reachable);
        let has_data = owner.is_some_and(|owner| Some(owner.dataset_id) == dataset_in_log);
        match action {
            _ if is_running && !has_data => Err(format!(
                "the member of `{region}` runs, but this Redis lacks its data; if that lasts, give both the same `store.redis`"
            )),
            StandbyAction::Wait if !has_data => {
                Err(format!("it has not found the data of `{region}` in this Redis"))
            }
            StandbyAction::Wait => Ok(action),
            _ if status.is_partitioned() => {
                Ok(StandbyAction::Unable("no majority of the regions is reachable"))
            }
            _ => Ok(action),
        }
    }

    /// Moves the standby to its next phase after a check of Redis. Returns the takeover, if one begins.
    fn advance(&self, action: Result<StandbyAction, &String>) -> Option<DueTakeover> {
        let (region, mut phase) = (self.region(), self.phase());
        let next = match action {
            Ok(StandbyAction::Wait) => StandbyPhase::Watching,
            Ok(StandbyAction::AskOperator { why, .. }) if *phase != StandbyPhase::Approved => {
                StandbyPhase::AwaitsOperator(format!(
                    "the member is silent, but {why}; make sure that it has stopped, then run \
                 `quorate region take-over {region} --presume-stopped --admin {}`",
                    self.wiring.admin_url()
                ))
            }
            Ok(action @ (StandbyAction::TakeOver { node, .. } | StandbyAction::AskOperator { node, .. })) => {
                *phase = StandbyPhase::Joining;
                return Some(DueTakeover {
                    node,
                    on_offer: matches!(action, StandbyAction::TakeOver { on_offer: true, .. }),
                });
            }
            Ok(StandbyAction::Unable(why)) => {
                StandbyPhase::Blocked(format!("the member is silent, but {why}"))
            }
            Err(why) => StandbyPhase::Blocked(why.clone()),
        };
        if let StandbyPhase::AwaitsOperator(why) = &next
            && *phase != next
        {
            quorate_logging::error!(%region, why, "the standby needs an operator");
        }
        *phase = next;
        None
    }

    /// Leases for the region and serves its replicas, until the takeover ends.
    async fn stand_in(
        &self,
        store: &RedisStore,
        DueTakeover { node, on_offer }: DueTakeover,
        raft: &Raft,
        metrics: &Arc<Metrics>,
        stop: watch::Receiver<bool>,
    ) {
        let name = raft.status().region;
        let Some(own_id) = raft.pool().read().region(&name) else { return };
        store.set_metrics(metrics.store.clone());
        let any = AnyStore::Redis(store.clone());
        let core = self.core(metrics, raft.local_pool());
        let lease_loop =
            self.wiring.lease_loop(raft.clone(), any.clone(), &core).standing_in_for(node, own_id, on_offer);
        let (mut progress, settings) =
            (lease_loop.progress(), self.wiring.host_config(&lease_loop, store.session()));
        // Pass no accounts: the record of what `split` quotas have spent is on the member's disk.
        let host = Host::new(store.clone(), Arc::clone(&core), None, StandbyReplicaHistory, settings);
        let taken = StandbyStore::TakenOver(any.clone(), host.roster());
        let report = async {
            if progress.wait_for(|progress| progress.policies > 0).await.is_ok() {
                self.store.send_replace(taken);
                self.core.store(Some(Arc::clone(&core)));
                *self.phase() = StandbyPhase::InCharge;
            }
            count_keys(any, Arc::clone(&core)).await
        };
        tokio::select! {
            () = lease_loop.run(stop) => {}
            never = host.run() => match never {},
            never = report => match never {},
            never = watch_partition(raft.clone(), Arc::clone(&core)) => match never {},
        }
        self.core.store(None);
        let is_removed = raft.pool().read().region_of_node(self.region(), node).is_none();
        let session = store.session().borrow().session().filter(|_| is_removed);
        if let Some(session) = session
            && let Err(error) = store.publish(session, None).await
        {
            quorate_logging::warn!(%error, "the region was removed, but its replicas cannot be fenced off; stop them");
        }
    }

    /// Builds the limiter's state for one takeover.
    fn core(&self, metrics: &Arc<Metrics>, pool: Arc<LocalPool>) -> Arc<Core> {
        let core = self.wiring.core(Arc::clone(metrics), PoolAccess::Local(pool));
        core.time().use_clock(self.clock.load_full());
        core
    }

    fn phase(&self) -> MutexGuard<'_, StandbyPhase> {
        self.phase.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl StandbyControl for Standby {
    fn region(&self) -> &RegionName {
        self.wiring.region()
    }

    fn core_in_charge(&self) -> Option<Arc<Core>> {
        self.core.load_full()
    }

    fn store(&self) -> StandbyStore {
        self.store.borrow().clone()
    }

    fn approve(&self) -> Result<bool, String> {
        let mut phase = self.phase();
        match &*phase {
            StandbyPhase::Watching => Err(format!(
                "the standby has not found the member of `{}` silent; if it is, try again in 10 s",
                self.region()
            )),
            StandbyPhase::Blocked(why) => Err(why.clone()),
            StandbyPhase::AwaitsOperator(_) => {
                *phase = StandbyPhase::Approved;
                Ok(false)
            }
            StandbyPhase::Approved | StandbyPhase::Joining => Ok(false),
            StandbyPhase::InCharge => Ok(true),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_config as config;
    use quorate_pool::{
        Entry, FEATURE_LEVEL, Join, LeaseRequest, LegacyOp, NameDataset, Op, Pool, RateRequest, RegionId,
        RenewLiveness, Stamp,
    };
    use quorate_quota::amount::{Micros, Rate, Tokens};
    use quorate_quota::bucket::BucketId;
    use quorate_quota::lease_times::LEASE_MAX;
    use std::path::Path;

    const REGION_FILE: &str = "
region: a
role: standby
data_dir: data
store: { redis: { url: 'redis://127.0.0.1:6379' } }
cluster: { name: test, regions: { a: 'http://127.0.0.1:7001', b: 'http://127.0.0.1:7002' } }
";
    const POLICIES: &str = "policies: [{ name: p, domain: d, match: [{ key: k }], limit: { rate: 100/s, burst: 90000 }, mode: strict }]";
    const BUCKET: BucketId = BucketId([1; 16]);

    /// A pool in which region `b` has spent a lease and returned it empty.
    fn drained_pool() -> Arc<LocalPool> {
        let (region, nonce, stamp) = (RegionId(1), 1, Stamp { term: 1, raft_time: Micros::ZERO });
        let (policies, tokens) =
            (config::policies::parse(Path::new("p"), POLICIES, None).unwrap(), Tokens::whole(20_000));
        let request = LeaseRequest {
            region,
            epoch: 1,
            bucket: BUCKET,
            seq: 1,
            demand: Rate::per_second(1),
            want: tokens,
            shortfall: tokens,
            largest_cost: tokens,
            seen: stamp,
            ..LeaseRequest::default()
        };
        let returned = LeaseRequest {
            seq: 2,
            read_seq: 1,
            read_granted: tokens,
            want: Tokens::ZERO,
            shortfall: Tokens::ZERO,
            demand: Rate::ZERO,
            ..request.clone()
        };
        let (sent, length) = (Micros::ZERO, LEASE_MAX);
        let ops = vec![
            Op::RaiseFeatureLevel(FEATURE_LEVEL),
            Op::Found { regions: vec!["a".into(), "b".into()], witnesses: Vec::new(), policies },
            Op::Join(Join { region, previous: 0, nonce }),
            Op::NameDataset { name: NameDataset { region, nonce, dataset_id: 1 }, stopped_in: None },
            Op::RenewLiveness(RenewLiveness { region, nonce, sent, length, distrusts_leases: false }),
            Op::Legacy(LegacyOp::RequestTokens(RateRequest { request, ..RateRequest::default() }, None)),
            Op::Legacy(LegacyOp::RequestTokens(
                RateRequest { request: returned, ..RateRequest::default() },
                None,
            )),
        ];
        let pool = Arc::new(LocalPool::new(Pool::default()));
        pool.apply(1, &Entry { stamp, ops });
        pool
    }

    /// Its replicas report what it tells them as `remaining`.
    #[tokio::test(start_paused = true)]
    async fn a_standby_sees_the_pool_refill_between_log_entries() {
        quorate_testing::clock::follow_tokio();
        let mut config = config::region::parse(Path::new("region.yaml"), REGION_FILE, &[]).unwrap();
        let (standby, _) = Standby::split_off(&mut config).unwrap().unwrap();
        assert_eq!(&*config.region, "a-standby", "the pool has no tokens for this name");
        let core = standby.core(&Arc::new(Metrics::new(&config.region)), drained_pool());
        let before = core.pool().reach(0, BUCKET, Default::default()).unwrap().level();
        assert!(before < Tokens::whole(80_000), "{before:?}");
        sleep(Duration::from_millis(50)).await;
        let after = core.pool().reach(0, BUCKET, Default::default()).unwrap().level();
        assert!(after >= before + Tokens::whole(4), "{before:?}, then {after:?}");
    }
}
