//! `role: standby`: leases for a region's replicas while its member is away.
//!
//! To the cluster a standby is a witness named `REGION-standby`. It follows the log and serves no callers.
//! For each takeover it runs a second lease loop, in the region's name and on the region's Redis.

use super::error::NodeError;
use super::parts;
use crate::clock;
use crate::config::{Config, Role, StoreConfig, Unmatched};
use crate::leases::LeaseLoop;
use crate::limiter::Core;
use crate::quota::policy::RegionName;
use crate::raft::Raft;
use crate::replicas::{Duty, Host, HostConfig, KnownReplica, Lookout, Roster, StandbyHistory};
use crate::store::link::ReplicaLink as _;
use crate::store::redis::{OwnerWatch, RedisConfig, RedisStore, Sighting};
use crate::store::{AnyStore, Store as _};
use crate::telemetry::Metrics;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// While the member is silent, every look opens new connections.
const BLOCKED_LOOK_INTERVAL: Duration = Duration::from_secs(1);
const INFORM_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, Eq)]
enum State {
    Watching,
    /// Why it cannot take over.
    Blocked(String),
    AwaitsOperator(String),
    /// An operator has promised that the member has stopped. The next look uses that promise or drops it.
    Approved,
    Joining,
    InCharge,
}

/// A standby's connection to its region's Redis.
#[derive(Clone)]
pub enum StandbyStore {
    /// The duration of the last look, or why it failed.
    Watched(Result<Duration, String>),
    TakenOver(AnyStore, Arc<Roster>),
}

/// A region's standby.
pub struct Standby {
    /// The region file as written.
    config: Config,
    redis: RedisConfig,
    state: Mutex<State>,
    store: watch::Sender<StandbyStore>,
}

impl Standby {
    /// For a standby, turns `config` into that of its witness.
    pub fn split_off(config: &mut Config) -> Result<Option<(Arc<Self>, OwnerWatch)>, NodeError> {
        let (Role::Standby, StoreConfig::Redis(redis)) = (config.role, &config.store) else {
            return Ok(None);
        };
        let redis = parts::redis(config, redis);
        let owner = RedisStore::watch_owner(&redis)?;
        let why = "it has not read Redis yet";
        let state = Mutex::new(State::Blocked(why.into()));
        let store = watch::Sender::new(StandbyStore::Watched(Err(why.into())));
        let standby = Arc::new(Self { config: config.clone(), redis, state, store });
        *config = config.as_cluster_member();
        Ok(Some((standby, owner)))
    }

    pub fn region(&self) -> &RegionName {
        &self.config.region
    }

    pub fn is_in_charge(&self) -> bool {
        *self.state() == State::InCharge
    }

    pub fn store(&self) -> StandbyStore {
        self.store.borrow().clone()
    }

    /// Replicas report only to the daemon that is in charge.
    pub fn replicas(&self) -> Vec<KnownReplica> {
        match self.store() {
            StandbyStore::Watched(_) => Vec::new(),
            StandbyStore::TakenOver(_, roster) => roster.list(),
        }
    }

    /// Why the standby is not ready.
    pub fn problem(&self) -> Option<String> {
        match &*self.state() {
            State::Blocked(why) | State::AwaitsOperator(why) => Some(format!("standby: {why}")),
            State::Watching | State::Approved | State::Joining | State::InCharge => None,
        }
    }

    /// Takes an operator's promise that the member has stopped. Returns whether the takeover is complete.
    pub fn approve(&self) -> Result<bool, String> {
        let mut state = self.state();
        match &*state {
            State::Watching => Err(format!(
                "the standby has not found the member of `{}` silent; if it is, try again in 10 s",
                self.region()
            )),
            State::Blocked(why) => Err(why.clone()),
            State::AwaitsOperator(_) => {
                *state = State::Approved;
                Ok(false)
            }
            State::Approved | State::Joining => Ok(false),
            State::InCharge => Ok(true),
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
            let (node, seen) = tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return,
                due = self.watch(&mut owner, &raft) => due,
            };
            tracing::warn!(region = %self.region(), "the member is silent: the standby takes over");
            match RedisStore::take_over(&self.redis, node, seen) {
                Ok(store) => {
                    self.stand_in(&store, node, &raft, &metrics, stop.clone()).await;
                    self.store.send_replace(StandbyStore::Watched(Ok(store.rtt())));
                    for gauge in [&metrics.replicas.alive, &metrics.replicas.ready, &metrics.buckets] {
                        gauge.set(0);
                    }
                    store.close().await;
                }
                Err(error) => tracing::error!(%error, "the standby cannot take over"),
            }
            *self.state() = State::Watching;
        }
    }

    /// Returns when a takeover is due.
    async fn watch(&self, owner: &mut OwnerWatch, raft: &Raft) -> (u64, Sighting) {
        let mut lookout = Lookout::new(clock::now());
        loop {
            let (began, seen) = (Instant::now(), owner.look().await);
            self.store.send_replace(StandbyStore::Watched(seen.clone().map(|_| began.elapsed())));
            let duty = seen.as_ref().map(|seen| {
                let duty = lookout.judge(seen.owner, &raft.pool().read(), self.region(), clock::now());
                let lacks_quorum = duty != Duty::Wait && raft.status().is_partitioned();
                if lacks_quorum { Duty::Unable("no majority of the regions is reachable") } else { duty }
            });
            let pause = if matches!(duty, Ok(Duty::AskOperator { .. }) | Err(_)) {
                BLOCKED_LOOK_INTERVAL
            } else {
                LOOK_INTERVAL
            };
            if let Some(due) = self.advance(duty).zip(seen.ok()) {
                return due;
            }
            sleep(pause).await;
        }
    }

    /// Records the result of a look. Returns the member's node id if a takeover begins.
    fn advance(&self, duty: Result<Duty, &String>) -> Option<u64> {
        let (region, mut state) = (self.region(), self.state());
        let next = match duty {
            Ok(Duty::Wait) => State::Watching,
            Ok(Duty::AskOperator { why, .. }) if *state != State::Approved => State::AwaitsOperator(format!(
                "the member is silent, but {why}; make sure that it has stopped, then run \
                 `quorate region take-over {region} --presume-stopped --admin {}`",
                self.admin_url()
            )),
            Ok(Duty::TakeOver { node } | Duty::AskOperator { node, .. }) => {
                *state = State::Joining;
                return Some(node);
            }
            Ok(Duty::Unable(why)) => State::Blocked(format!("the member is silent, but {why}")),
            Err(why) => State::Blocked(why.clone()),
        };
        if let State::AwaitsOperator(why) = &next
            && *state != next
        {
            tracing::error!(%region, why, "the standby needs an operator");
        }
        *state = next;
        None
    }

    async fn stand_in(
        &self,
        store: &RedisStore,
        node: u64,
        raft: &Raft,
        metrics: &Arc<Metrics>,
        stop: watch::Receiver<bool>,
    ) {
        let (config, pool) = (&self.config, raft.pool());
        let name = raft.status().region;
        let Some(own_id) = pool.read().region(&name) else { return };
        store.set_metrics(metrics.store.clone());
        let (local, region) = (raft.local_pool(), config.region.clone());
        let core = parts::core(config, Arc::clone(metrics));
        let core = Arc::new(core.with_pool(move |policy, bucket| local.reach(policy, bucket, &region)));
        let (any, unmatched_allowed) = (AnyStore::Redis(store.clone()), config.unmatched == Unmatched::Allow);
        let lease_loop =
            LeaseLoop::new(raft.clone(), any, Arc::clone(&core), config.region.clone(), unmatched_allowed)
                .draining_within(config.drain_within)
                .live_for(config.liveness)
                .standing_in_for(node, own_id);
        let mut progress = lease_loop.progress();
        let settings = HostConfig {
            admin_url: self.admin_url(),
            new_buckets: parts::new_buckets(config),
            progress: progress.clone(),
            sessions: store.session(),
        };
        // The accounts of `split` quotas are on the member's disk, so the standby opens nothing.
        let host = Host::new(store.clone(), Arc::clone(&core), None, StandbyHistory, settings);
        let taken = StandbyStore::TakenOver(AnyStore::Redis(store.clone()), host.roster());
        let report = async {
            if progress.wait_for(|progress| progress.policies > 0).await.is_ok() {
                self.store.send_replace(taken);
                *self.state() = State::InCharge;
            }
            keep_informed(&core, store, raft).await
        };
        tokio::select! {
            () = lease_loop.run(stop) => {}
            never = host.run() => match never {},
            never = report => match never {},
        }
        let is_removed = raft.pool().read().region_of_node(self.region(), node).is_none();
        let session = store.session().borrow().session().filter(|_| is_removed);
        if let Some(session) = session
            && let Err(error) = store.publish(session, None).await
        {
            tracing::warn!(%error, "the region was removed, but its replicas cannot be fenced off; stop them");
        }
    }

    /// `admin_url` in a shared file names the member.
    fn admin_url(&self) -> String {
        parts::admin_url(&Config { admin_url: None, ..self.config.clone() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Does for a takeover's core what the daemon's tasks do for its own.
async fn keep_informed(core: &Core, store: &RedisStore, raft: &Raft) -> Infallible {
    loop {
        core.pool().set_partitioned(raft.status().is_partitioned());
        if let Ok((stored, _)) = store.contains(Vec::new()).await {
            core.new_buckets().set_stored(stored);
        }
        sleep(INFORM_INTERVAL).await;
    }
}
