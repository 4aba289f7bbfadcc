//! A replica: the real [`Follower`] and limiter on a machine of their own.

use super::daemon::{Daemon, new_core, seed_ids};
use super::lock::lock;
use super::machine::Machine;
use super::store::client::SimStore;
use super::store::link::{Claim, STOP_STEP_WITHIN};
use super::store::route::Route;
use futures::future::join;
use quorate_quota::policy::RegionName;
use quorate_replicas::{Follower, ReplicaIdentity};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub struct Replica {
    /// Unique in its region.
    number: u64,
    pub machine: Arc<Machine>,
    /// Runs the follower under the machine's clocks. Pausing it alone leaves the limiter with an old edition.
    pub control_thread: Arc<Machine>,
    pub route: Arc<Route>,
    daemon: Mutex<Option<(Daemon, Arc<Follower<SimStore>>)>>,
}

impl Replica {
    pub fn new(number: u64, machine: Arc<Machine>, control_thread: Arc<Machine>, route: Arc<Route>) -> Self {
        Self { number, machine, control_thread, route, daemon: Mutex::default() }
    }

    /// Starts the daemon, unless it runs already.
    pub fn start(&self, region: &RegionName) {
        lock(&self.daemon).get_or_insert_with(|| self.machine.with_clocks(|| self.build(region)));
    }

    fn build(&self, region: &RegionName) -> (Daemon, Arc<Follower<SimStore>>) {
        let store = SimStore::new(Arc::clone(&self.route), None);
        let core = new_core(&self.machine, region, None);
        seed_ids(&core, &self.machine, region, self.number + 1);
        let id = self.number << 32 | self.machine.incarnation();
        let follower =
            Follower::new(store.clone(), Arc::clone(&core), ReplicaIdentity { id, name: id.to_string() });
        let daemon = Daemon::new(&self.machine, &core, &store, Some(follower.store(store.clone())));
        let follower = Arc::new(follower);
        let running = Arc::clone(&follower);
        let control = async move { join(store.supervise_as(Claim::Replica), running.run()).await };
        tokio::spawn(self.control_thread.run(self.machine.run(control)));
        (daemon, follower)
    }

    /// Stops the daemon in order.
    pub async fn stop(&self) {
        let Some((daemon, follower)) = lock(&self.daemon).take() else { return };
        tokio::time::sleep(Duration::from_secs(1)).await;
        daemon.await_backlog().await;
        self.control_thread.crash();
        let leave = async move {
            tokio::select! {
                biased;
                () = follower.sign_off(STOP_STEP_WITHIN.to_duration()) => {}
                never = daemon.store.supervise_as(Claim::Replica) => match never {},
            }
            daemon.store.leave_membership().await;
        };
        self.machine.run(leave).await;
        self.machine.crash();
    }

    pub fn crash(&self) {
        self.machine.crash();
        self.control_thread.crash();
        *lock(&self.daemon) = None;
    }

    pub fn daemon(&self) -> Option<Daemon> {
        lock(&self.daemon).as_ref().map(|(daemon, _)| daemon.clone())
    }
}
