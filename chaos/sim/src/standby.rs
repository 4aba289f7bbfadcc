//! A standby: a Raft learner with the real [`TakeoverMonitor`], which runs a lease loop for each takeover.

use super::consensus::{AnyLog, Consensus};
use super::daemon::{new_core, new_lease_loop};
use super::machine::{Machine, sleep};
use super::store::client::SimStore;
use super::store::link::Claim;
use super::store::route::Route;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_quota::policy::RegionName;
use quorate_raft::Log as _;
use quorate_replicas::{Host, StandbyAction, StandbyReplicaHistory, TakeoverMonitor};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::watch;

const LOOK_INTERVAL: Micros = Micros::millis(200);

pub struct Standby {
    /// Its index in the network and the Raft cluster, after those of the regions.
    pub number: usize,
    pub machine: Arc<Machine>,
    pub route: Arc<Route>,
    /// An operator promises that the member has stopped.
    pub is_approved: AtomicBool,
    pub is_in_charge: AtomicBool,
    /// The last takeover rests on the member's offer.
    pub is_on_offer: AtomicBool,
    pub takeovers: AtomicU64,
    is_up: AtomicBool,
}

impl Standby {
    pub fn new(number: usize, machine: Arc<Machine>, route: Arc<Route>) -> Arc<Self> {
        let (is_approved, is_in_charge, is_on_offer, takeovers, is_up) = Default::default();
        Arc::new(Self { number, machine, route, is_approved, is_in_charge, is_on_offer, takeovers, is_up })
    }

    /// Starts the daemon, unless it runs already.
    pub fn start(self: &Arc<Self>, region: &RegionName, consensus: &Consensus) {
        if self.is_up.swap(true, Ordering::Relaxed) {
            return;
        }
        let (standby, machine, region) = (Arc::clone(self), Arc::clone(&self.machine), region.clone());
        consensus.start(self.number, 0, move |log| {
            tokio::spawn(machine.run(async move {
                loop {
                    let due = standby.watch(&region, &log).await;
                    standby.stand_in(&region, &log, due).await;
                }
            }));
        });
    }

    pub fn crash(&self, consensus: &Consensus) {
        self.machine.crash();
        consensus.crash(self.number, false);
        for flag in [&self.is_up, &self.is_approved, &self.is_in_charge] {
            flag.store(false, Ordering::Relaxed);
        }
    }

    /// Returns the fields of [`StandbyAction::TakeOver`] when one is due.
    async fn watch(&self, region: &str, log: &AnyLog) -> (u64, bool) {
        let mut takeover_monitor = TakeoverMonitor::new(clock::now());
        loop {
            sleep(LOOK_INTERVAL).await;
            let Some(server) = self.route.reach() else { continue };
            let is_approved = self.is_approved.load(Ordering::Relaxed) && !self.route.is_stranded();
            match takeover_monitor.judge(server.owner(), &log.pool().read(), region, clock::now()) {
                StandbyAction::TakeOver { node, on_offer } => return (node, on_offer),
                StandbyAction::AskOperator { node, .. } if is_approved => return (node, false),
                StandbyAction::Wait | StandbyAction::AskOperator { .. } | StandbyAction::Unable(_) => {}
            }
        }
    }

    async fn stand_in(&self, region: &RegionName, log: &AnyLog, (node, on_offer): (u64, bool)) {
        // The simulated standby is no witness, so its clock counts as the region's.
        let Some(id) = log.pool().read().region(region) else { return };
        self.takeovers.fetch_add(1, Ordering::Relaxed);
        self.is_in_charge.store(true, Ordering::Relaxed);
        self.is_on_offer.store(on_offer, Ordering::Relaxed);
        let (store, core) =
            (SimStore::new(Arc::clone(&self.route), None), new_core(&self.machine, region, Some(log)));
        let (lease_loop, config) = new_lease_loop(region, log, &store, &core);
        let lease_loop = lease_loop.standing_in_for(node, id, on_offer);
        let host = Host::new(store.clone(), core, None, StandbyReplicaHistory, config);
        let (_stop, stopping) = watch::channel(false);
        tokio::select! {
            biased;
            never = store.supervise_as(Claim::Standby) => match never {},
            () = lease_loop.run(stopping) => {}
            never = host.run() => match never {},
        }
        self.is_in_charge.store(false, Ordering::Relaxed);
    }
}
