//! A region: a store, a member made of the real limiter and lease loop, and maybe further daemons.

use super::consensus::{AnyLog, Consensus};
use super::daemon::{Daemon, new_core, new_lease_loop, seed_ids};
use super::lock::lock;
use super::machine::Machine;
use super::policies::base::DOMAIN;
use super::policies::sliding;
use super::replica::Replica;
use super::standby::Standby;
use super::store::client::SimStore;
use super::store::link::Claim;
use super::store::route::Route;
use super::store::server::StoreServer;
use quorate_limiter::Decide as _;
use quorate_limiter::active::ActivePolicies;
use quorate_limiter::calls::{Answer, Call};
use quorate_limiter::receipt::{ActualCosts, Settlement};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{AbsentBucket, BucketId, InitialLevel, ReserveShape};
use quorate_quota::calendar::Window;
use quorate_quota::matching::{Request, Subject};
use quorate_quota::policy::RegionName;
use quorate_quota::verdict::Verdict;
use quorate_replicas::Host;
use quorate_store::{StopNote, Store as _};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;

pub const CALLER_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Region {
    /// The region's index in the world, the network and the Raft cluster.
    pub number: usize,
    pub name: RegionName,
    pub machine: Arc<Machine>,
    pub store: Arc<StoreServer>,
    /// The committed policy version when the region last began to join; 0 for a founder.
    pub joined_after_version: AtomicU64,
    /// The member's route to the store.
    pub route: Arc<Route>,
    pub replicas: Vec<Replica>,
    pub standby: Option<Arc<Standby>>,
    /// That of the last member. Only a store that numbers calls has any.
    pub stop_note: Mutex<Arc<StopNote>>,
    /// Counts requests, which go to the running daemons in turn.
    requests: AtomicUsize,
    /// The member, and the signal that stops it.
    daemon: Mutex<Option<(Daemon, watch::Sender<bool>)>>,
    draining: AtomicBool,
    /// The Raft node id assigned by the pool, or 0 if the region is no member.
    node: AtomicU64,
    /// The machine's incarnation at the last start. Prevents starting twice.
    starting: AtomicU64,
}

/// A reserve that some daemon could spend from at this instant.
pub struct UsableReserve {
    pub server: Arc<StoreServer>,
    pub shape: ReserveShape,
    pub initial: AbsentBucket,
}

impl std::fmt::Debug for Region {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Region").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Region {
    #[must_use]
    pub fn new(number: usize, name: RegionName, machine: Arc<Machine>, store: Arc<StoreServer>) -> Self {
        let (daemon, draining) = (Mutex::default(), AtomicBool::new(false));
        let starting = AtomicU64::new(u64::MAX);
        let node = AtomicU64::new(0);
        let joined_after_version = AtomicU64::new(0);
        let route = Route::new(&store);
        let (replicas, standby, requests) = Default::default();
        Self {
            number,
            name,
            machine,
            store,
            route,
            replicas,
            standby,
            stop_note: Mutex::default(),
            requests,
            joined_after_version,
            daemon,
            draining,
            node,
            starting,
        }
    }

    /// Starts the daemon, unless it runs already or the region is no member.
    pub fn start(self: &Arc<Self>, consensus: &Consensus) {
        if self.daemon().is_some() || self.draining.load(Ordering::Relaxed) || !self.is_member() {
            return;
        }
        let incarnation = self.machine.incarnation();
        if self.starting.swap(incarnation, Ordering::Relaxed) == incarnation {
            return;
        }
        // The operator no longer vouches that the member has stopped.
        self.standby.iter().for_each(|standby| standby.is_approved.store(false, Ordering::Relaxed));
        let region = Arc::clone(self);
        consensus.start(self.number, self.node.load(Ordering::Relaxed), move |log| {
            if region.machine.incarnation() == incarnation {
                let daemon = region.machine.with_clocks(|| region.build(log));
                *region.lock() = Some(daemon);
            }
        });
    }

    fn build(&self, log: AnyLog) -> (Daemon, watch::Sender<bool>) {
        let store = SimStore::new(Arc::clone(&self.route), Some(self.store.disk.read()));
        let core = new_core(&self.machine, &self.name, Some(&log));
        seed_ids(&core, &self.machine, &self.name, 0);
        self.store.disk.open_backlog(&core);
        let daemon = Daemon::new(&self.machine, &core, &store, None);
        let (mut lease_loop, config) = new_lease_loop(&self.name, &log, &store, &core);
        if self.store.numbers_calls() {
            let mut note = lock(&self.stop_note);
            *note = Arc::new(note.for_successor());
            lease_loop = lease_loop.with_stop_note(Arc::clone(&note));
        }
        let (stop, stopping) = watch::channel(false);
        tokio::spawn(self.machine.run(self.store.disk.keep_horizon(Arc::clone(&core))));
        tokio::spawn(self.machine.run(lease_loop.presuming_standby(self.standby.is_some()).run(stopping)));
        if !self.replicas.is_empty() {
            let host =
                Host::new(store.clone(), core, store.accounts.clone(), self.store.disk.clone(), config);
            tokio::spawn(self.machine.run(host.run()));
        }
        if self.has_plain_store() {
            tokio::spawn(self.machine.run(store.supervise()));
        } else {
            tokio::spawn(self.machine.run(async move { store.supervise_as(Claim::Member).await }));
        }
        (daemon, stop)
    }

    /// Whether neither a gate nor a recovery can hold a take.
    fn has_plain_store(&self) -> bool {
        self.replicas.is_empty() && !self.store.numbers_calls()
    }

    /// Starts the replicas and the standby, unless they run already or the region is no member.
    pub fn start_others(&self, consensus: &Consensus) {
        if self.is_member() {
            self.replicas.iter().for_each(|replica| replica.start(&self.name));
            self.standby.iter().for_each(|standby| standby.start(&self.name, consensus));
        }
    }

    /// Stops every daemon of the region.
    pub fn shut_down(&self, consensus: &Consensus) {
        self.crash(consensus);
        self.replicas.iter().for_each(Replica::crash);
        self.standby.iter().for_each(|standby| standby.crash(consensus));
        self.heal();
    }

    /// Ends all pauses, and leads every daemon to the primary.
    pub fn heal(&self) {
        self.machine.resume();
        self.route.heal();
        for replica in &self.replicas {
            replica.machine.resume();
            replica.control_thread.resume();
            replica.route.heal();
        }
        if let Some(standby) = &self.standby {
            standby.machine.resume();
            standby.route.heal();
        }
    }

    pub fn crash(&self, consensus: &Consensus) {
        self.machine.crash();
        consensus.crash(self.number, false);
        if let Some((daemon, _)) = self.lock().take() {
            self.store.disk.leave_backlog(&daemon.core);
        }
    }

    /// Shuts the daemon down gracefully, so that it returns or renews its leases.
    pub async fn drain(&self, consensus: &Consensus) {
        let Some((daemon, stop)) = self.lock().take() else { return };
        self.draining.store(true, Ordering::Relaxed);
        daemon.await_backlog().await;
        stop.send_replace(true);
        tokio::time::sleep(Duration::from_secs(3)).await;
        daemon.store.leave_calls();
        self.machine.crash();
        consensus.crash(self.number, true);
        self.draining.store(false, Ordering::Relaxed);
    }

    #[must_use]
    pub fn is_member(&self) -> bool {
        self.node.load(Ordering::Relaxed) != 0
    }

    /// Sets the Raft node id for the next start; 0 ends the membership.
    pub fn set_node(&self, node: u64) {
        self.node.store(node, Ordering::Relaxed);
    }

    #[must_use]
    pub fn is_up(&self) -> bool {
        self.daemon().is_some()
    }

    /// Requests tokens; `None` if the daemon does not answer.
    pub async fn check(&self, key: &str, value: &str, cost: Tokens) -> Option<Verdict> {
        self.check_all(&[(key, value)], cost).await
    }

    /// Like [`Self::check`], for a request that may match several policies.
    pub async fn check_all(&self, attributes: &[(&str, &str)], cost: Tokens) -> Option<Verdict> {
        self.check_at(None, attributes, cost).await
    }

    /// The same at the member, if `daemon` is 0, or at a replica.
    pub async fn check_at(
        &self,
        daemon: Option<usize>,
        attributes: &[(&str, &str)],
        cost: Tokens,
    ) -> Option<Verdict> {
        let daemon = match daemon {
            None => self.next_daemon(),
            Some(0) => self.daemon(),
            Some(number) => self.replicas.get(number - 1)?.daemon(),
        }?;
        let request =
            Request { domain: DOMAIN, subject: Subject::Attributes(attributes), cost: cost.floor() };
        let call = Call { deadline: Some(CALLER_TIMEOUT), ..Call::CHECK };
        let decided = daemon.machine.run(daemon.limiter.call(&request, call));
        tokio::time::timeout(CALLER_TIMEOUT, decided).await.ok()??.ok().map(|answer| answer.verdict)
    }

    /// Returns what is left of the bucket's pause.
    pub fn pause(&self, attribute: (&str, &str), length: Micros) -> Option<Micros> {
        let (daemon, attributes) = (self.next_daemon()?, [attribute]);
        let request = Request { domain: DOMAIN, subject: Subject::Attributes(&attributes), cost: 0 };
        Some(daemon.machine.with_clocks(|| daemon.limiter.pause(&request, length)).ok()?.pop()?.left)
    }

    /// Checks with an `id`. `None` if the daemon does not answer, or refuses the id.
    pub async fn check_once(&self, attribute: (&str, &str), cost: i64, id: &str) -> Option<Answer> {
        self.call(attribute, cost, Call { id: Some(id), ..Call::CHECK }).await
    }

    /// The same for any `call`.
    pub async fn call(&self, attribute: (&str, &str), cost: i64, call: Call<'_>) -> Option<Answer> {
        let (daemon, attributes) = (self.next_daemon()?, [attribute]);
        let request = Request { domain: DOMAIN, subject: Subject::Attributes(&attributes), cost };
        tokio::time::timeout(CALLER_TIMEOUT, daemon.machine.run(daemon.limiter.call(&request, call)))
            .await
            .ok()??
            .ok()
    }

    /// Returns whether the receipt is settled, or `None` if that is not known.
    pub async fn settle(&self, receipt: &str, cost: i64) -> Option<bool> {
        Some(self.settlement(receipt, cost).await?.is_settled)
    }

    pub async fn settlement(&self, receipt: &str, cost: i64) -> Option<Settlement> {
        let daemon = self.next_daemon()?;
        let settled =
            daemon.machine.run(daemon.limiter.settle(receipt, ActualCosts { cost: Some(cost), costs: &[] }));
        tokio::time::timeout(CALLER_TIMEOUT, settled).await.ok()??.ok()
    }

    /// Sends a sign of life. Returns for how long the estimate stays open, or `None` if that is not known.
    pub async fn keep_open(&self, receipt: &str, so_far: i64) -> Option<Micros> {
        let (daemon, so_far) = (self.next_daemon()?, ActualCosts { cost: Some(so_far), costs: &[] });
        let kept = daemon.machine.run(daemon.limiter.keep_open(receipt, so_far));
        tokio::time::timeout(CALLER_TIMEOUT, kept).await.ok()??.ok()
    }

    /// The policies and customers of each running daemon.
    #[must_use]
    pub fn active(&self) -> Vec<Arc<ActivePolicies>> {
        self.daemons().iter().map(|daemon| daemon.core.active()).collect()
    }

    /// Reports usage after the fact.
    pub async fn report(&self, key: &str, value: &str, cost: Tokens) {
        let Some(daemon) = self.next_daemon() else { return };
        let attributes = [(key, value)];
        let request =
            Request { domain: DOMAIN, subject: Subject::Attributes(&attributes), cost: cost.floor() };
        let reported = daemon.machine.run(daemon.limiter.call(&request, Call::REPORT));
        // The report may fail: the checkers observe the store.
        let _ = tokio::time::timeout(CALLER_TIMEOUT, reported).await;
    }

    /// What the member tells an operator that the region has spent of a quota's window.
    pub async fn spent_of(&self, policy: u32, bucket: BucketId, window: Window) -> Option<Tokens> {
        let daemon = self.daemon()?;
        let read = daemon.machine.run(async {
            let (active, time) = (daemon.core.active(), daemon.core.time());
            let (now, initial) = (time.now()?, time.for_store(window)?);
            let policy = active.policy_of(policy, bucket, Some(window.start))?;
            let take = policy.take_in((window, now), initial, bucket, Tokens::ZERO);
            let taken = daemon.store.take(take).await.ok()?;
            taken.outcomes.first()?.as_bucket().map(|held| held.cap - held.level)
        });
        tokio::time::timeout(CALLER_TIMEOUT, read).await.ok()??
    }

    /// Acquires permits. Returns their handle and lifetime, or `None` if denied or unanswered.
    pub async fn acquire(&self, key: &str, value: &str, cost: i64) -> Option<(String, Micros)> {
        let handle = self.answer_to_acquire(key, value, cost).await?.permits?;
        Some((handle.token, handle.expires))
    }

    /// The same with the whole answer.
    pub async fn answer_to_acquire(&self, key: &str, value: &str, cost: i64) -> Option<Answer> {
        let daemon = self.next_daemon()?;
        let attributes = [(key, value)];
        let subject = Subject::Attributes(&attributes);
        let request = Request { domain: DOMAIN, subject, cost };
        let acquired = daemon.machine.run(daemon.limiter.call(&request, Call::ACQUIRE));
        tokio::time::timeout(CALLER_TIMEOUT, acquired).await.ok()??.ok()
    }

    /// Whether a daemon may have admitted something that the pool, or the store, has yet to hear of.
    #[must_use]
    pub fn has_decided_alone(&self) -> bool {
        self.daemons().into_iter().any(|daemon| daemon.core.has_decided_alone())
    }

    /// Returns the permits' new lifetime, or `None` if refused or unanswered.
    pub async fn renew(&self, handle: &str) -> Option<Micros> {
        let daemon = self.next_daemon()?;
        let renewed = daemon.machine.run(daemon.limiter.renew(handle));
        tokio::time::timeout(CALLER_TIMEOUT, renewed).await.ok()??.ok()
    }

    pub async fn release(&self, handle: &str) {
        let Some(daemon) = self.next_daemon() else { return };
        let released = daemon.machine.run(daemon.limiter.release(handle));
        // If the release fails, the permits expire.
        let _ = tokio::time::timeout(CALLER_TIMEOUT, released).await;
    }

    /// The reserve that the daemon uses for `policy`, and the initial level of absent buckets.
    #[must_use]
    pub fn reserve(&self, policy: &str) -> Option<(ReserveShape, Option<InitialLevel>)> {
        let daemon = self.daemon()?;
        let active = daemon.core.active();
        active.policies().find(|p| &*p.policy.name == policy).map(|p| (p.shape, p.initial))
    }

    /// The reserves of `policy` under which a store would serve a daemon, grouped by server.
    #[must_use]
    pub fn usable_reserves(&self, policy: &str) -> Vec<Vec<UsableReserve>> {
        let mut servers: Vec<Vec<UsableReserve>> = Vec::new();
        for daemon in self.daemons() {
            let active = daemon.core.active();
            let found = active.policies().find(|p| &*p.policy.name == policy);
            let Some(found) = found.filter(|p| self.has_plain_store() || daemon.store.may_take(p.edition))
            else {
                continue;
            };
            let reserve = UsableReserve {
                server: daemon.store.route.server(),
                shape: found.shape,
                initial: found.initial.into(),
            };
            match servers.iter_mut().find(|known| Arc::ptr_eq(&known[0].server, &reserve.server)) {
                Some(known) => known.push(reserve),
                None => servers.push(vec![reserve]),
            }
        }
        servers
    }

    /// The slots of a sliding limit that some daemon could take, on all servers together.
    #[must_use]
    pub fn free_slots(&self, policy: u32, bucket: BucketId) -> Tokens {
        let mut by_server = BTreeMap::<_, Tokens>::new();
        for daemon in self.daemons() {
            let (active, server) = (daemon.core.active(), daemon.store.route.server());
            let Some(own) = active.policy_of(policy, bucket, None) else { continue };
            let is_usable = self.has_plain_store() || daemon.store.may_take(own.edition);
            if is_usable && sliding::bucket(&own.policy) == bucket {
                let most = by_server.entry(Arc::as_ptr(&server)).or_default();
                *most = server.spendable(bucket, own.shape, AbsentBucket::Full).max(*most);
            }
        }
        by_server.into_values().sum()
    }

    /// The oldest policy version under which a store would serve a daemon.
    #[must_use]
    pub fn oldest_usable_version(&self) -> Option<u64> {
        let usable = self.daemons().into_iter().filter_map(|daemon| {
            let active = daemon.core.active();
            let edition = active.policies().next()?.edition;
            daemon.store.may_take(edition).then_some(active.version)
        });
        usable.min()
    }

    fn daemons(&self) -> Vec<Daemon> {
        self.daemon().into_iter().chain(self.replicas.iter().filter_map(Replica::daemon)).collect()
    }

    /// Each running daemon in turn.
    pub fn next_daemon(&self) -> Option<Daemon> {
        let mut daemons = self.daemons();
        // Runs of five keep a caller with several targets from sending each to a daemon of its own.
        let turn = (self.requests.fetch_add(1, Ordering::Relaxed) / 5).checked_rem(daemons.len())?;
        Some(daemons.swap_remove(turn))
    }

    /// The policy version that the daemon uses.
    #[must_use]
    pub fn version(&self) -> Option<u64> {
        Some(self.daemon()?.core.active().version)
    }

    /// Cluster time as the member knows it.
    #[must_use]
    pub fn cluster_time(&self) -> Option<Micros> {
        let daemon = self.daemon()?;
        daemon.machine.with_clocks(|| daemon.core.time().now())
    }

    /// The lease requests that the member has sent since it started.
    #[must_use]
    pub fn lease_requests(&self) -> u64 {
        self.daemon().map_or(0, |daemon| daemon.core.metrics().lease_requests.get())
    }

    /// The buckets whose books the member has mended since it started.
    #[must_use]
    pub fn mended_buckets(&self) -> u64 {
        self.daemon().map_or(0, |daemon| daemon.core.metrics().balances_corrected.get())
    }

    pub(super) fn daemon(&self) -> Option<Daemon> {
        self.lock().as_ref().map(|(daemon, _)| daemon.clone())
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<(Daemon, watch::Sender<bool>)>> {
        lock(&self.daemon)
    }
}
