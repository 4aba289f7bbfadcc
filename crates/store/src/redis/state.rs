//! The state of the Redis store that its control task (which keeps it connected) and the worker threads
//! share.
//!
//! A *shard* is a single Redis server, or one of the hash slots that hold the buckets in a Redis Cluster. A
//! *dataset* is the store's data since it was last empty, and a *session* is one daemon's exclusive use of
//! it. The *member* is the region's main daemon, which votes in Raft. A *replica* is a further daemon that
//! uses the same Redis. A *standby* takes over if the member fails.

use super::checkpoint::{ClockCheckpoint, MachineClocks};
use super::clock::{ClockBounds, TOLERANCE, TimeRange};
use super::connection::{Address, Connection};
use super::deployment::Deployment;
use super::error::CallError;
use super::handover::ShardAtStop;
use super::memo::ServerRecord;
use super::migration::Migration;
use super::placement::{Placement, PlacementRule};
use super::primary::PrimaryWatch;
use super::receipt_room::ReceiptRoom;
use super::server_info::ServerInfo;
use super::slots::slot;
use super::timeouts::{BACKGROUND_TIMEOUT, DAEMON_STALL_MAX};
use super::wire::{KeyPrefix, SessionKeys};
use super::writers::Writers;
use crate::Consent;
use crate::accounts::Accounts;
use crate::installation::InstallationCheck;
use crate::link::OtherDaemons;
use crate::{Session, SessionState, StopNote, StoreHealth, StoredCount};
use arc_swap::ArcSwapOption;
use fred::clients::Client;
use quorate_quota::amount::{DRIFT_PPM, Micros};
use quorate_quota::bucket::{DatasetOrigin, Liveness};
use quorate_telemetry::metrics::{StoreCall, StoreMetrics};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, SetOnce, watch};
use tokio::time::Instant;

const TWO_MASTERS: &str = "its shards are on two masters; unless the Cluster has a third, it stops as a whole \
                           when one dies, since the other is no majority";

/// The state of the Redis store that is common to all shards.
pub(super) struct RedisState {
    pub(super) deployment: Arc<Deployment>,
    /// The shards: one for a single server, and several for a Redis Cluster.
    pub(super) shards: Vec<Arc<ShardState>>,
    pub(super) session: watch::Sender<SessionState>,
    /// Set when the daemon stops, before `closed`. Each shard's supervisor holds a receiver until its last
    /// call.
    pub(super) stopping: watch::Sender<bool>,
    /// Set once the daemon has made its last calls. It ends the tasks of all handles.
    pub(super) closed: watch::Sender<bool>,
    pub(super) server_record: ServerRecord,
    pub(super) stop_note: Arc<StopNote>,
    /// The data in Redis counts as lost. See [`ShardState::lost`].
    pub(super) lost: Arc<AtomicBool>,
    pub(super) metrics: Arc<OnceLock<StoreMetrics>>,
    pub(super) accounts: OnceLock<Arc<Accounts>>,
    pub(super) sharing: StoreSharing,
    /// The check of who owns Redis. Only a member has one.
    pub(super) installation: Option<Arc<InstallationCheck>>,
    pub(super) primary: PrimaryWatch,
    pub(super) placement_rule: PlacementRule,
    pub(super) receipt_room: ReceiptRoom,
    /// See [`RegionStore::hides_failovers`](crate::RegionStore::hides_failovers).
    pub(super) hides_failovers: AtomicBool,
    /// The shards are on two masters of a Redis Cluster.
    pub(super) has_two_masters: AtomicBool,
    /// An attempt to connect and open a session has failed, or a session has ended.
    pub(super) has_failed: AtomicBool,
    /// The unreported usage counts that were rescued from a lost dataset, with its id. See
    /// [`RegionStore::salvaged`](crate::RegionStore::salvaged).
    pub(super) salvaged: Mutex<Option<(u64, Vec<StoredCount>)>>,
    /// On a Redis Cluster: the last liveness (the deadline of the region's leases) that was written, in store
    /// time, and its session.
    liveness: Mutex<Option<(Session, Liveness)>>,
    /// See [`Self::clock_offset`].
    clock_offset: OnceLock<Micros>,
    rtt_us: AtomicU64,
}

/// How this daemon shares the store with others of its region.
#[derive(Default)]
pub(super) struct StoreSharing {
    pub(super) is_replica: bool,
    pub(super) is_standby: bool,
    /// Replicas may be using the store. See [`OtherDaemons`].
    pub(super) expects_replicas: AtomicBool,
    pub(super) consent: Consent,
    /// The daemon has taken the store back from another, and charges nothing until it calls
    /// [`RegionStore::read_note`](crate::RegionStore::read_note).
    pub(super) must_read_note: AtomicBool,
    /// When the member sent the last heartbeat that a shard has stored. A standby takes over no sooner than
    /// `TAKEOVER_AFTER` later.
    pub(super) heartbeat_stored_at: Mutex<Option<Instant>>,
    /// Some `INFO` has shown that Redis is replicated.
    pub(super) saw_replication: AtomicBool,
    /// The servers are several masters of a Redis Cluster, which stop serving when they are partitioned.
    pub(super) stops_old_primaries: AtomicBool,
    /// The index of the shard on which the member has last published the policies for its replicas.
    pub(super) publication_shard: AtomicUsize,
    /// The connection for blocking reads of this daemon's mailbox, kept here between two reads.
    pub(super) mailbox_connection: tokio::sync::Mutex<Option<(Connection, Arc<ShardSession>)>>,
}

impl StoreSharing {
    pub(super) fn expecting(other_daemons: OtherDaemons) -> Self {
        let sharing = Self::default();
        sharing.expect_daemons(other_daemons);
        sharing
    }

    pub(super) fn expect_daemons(&self, other_daemons: OtherDaemons) {
        self.expects_replicas.store(other_daemons != OtherDaemons::None, Ordering::SeqCst);
        self.consent.require(other_daemons == OtherDaemons::Standby);
    }
}

/// The state of one shard: a single server, or one hash slot of a Redis Cluster.
pub(super) struct ShardState {
    /// How long Redis may take to answer a decision.
    pub(super) timeout: Duration,
    pub(super) deployment: Arc<Deployment>,
    pub(super) prefix: KeyPrefix,
    /// The session that worker threads use on this shard. It outlives its connections and servers, and ends
    /// when the data is lost.
    pub(super) attached: watch::Sender<Option<Arc<ShardSession>>>,
    /// Makes the control task send a heartbeat at once.
    pub(super) check_now: Notify,
    /// The data cannot be trusted: for example, its clock stepped. All shards share this flag.
    pub(super) lost: Arc<AtomicBool>,
    pub(super) metrics: Arc<OnceLock<StoreMetrics>>,
    /// The number of connections with an overdue call, over all shards.
    overdue: Arc<AtomicUsize>,
    clock: Mutex<Option<ClockBounds>>,
    health: Mutex<StoreHealth>,
    /// A lock-free copy of whether `health` reports the shard as down.
    is_down: AtomicBool,
    /// The server's run id and [`ServerInfo::evicted`] at the last look.
    evicted: Mutex<Option<(String, u64)>>,
    /// Set from when a server says that the shard's slot is moving, until the shard is found elsewhere.
    migration: Mutex<Option<Migration>>,
    /// The daemon's numbered and remembered calls on the current dataset and on the previous one. The answers
    /// to the previous calls show the usage that was lost with their dataset.
    writers: Mutex<[Option<Arc<Writers>>; 2]>,
    predecessor: Mutex<Option<ShardAtStop>>,
}

/// A session as established on one shard and one server.
pub(super) struct ShardSession {
    pub(super) session: Session,
    pub(super) keys: SessionKeys,
    pub(super) server: ServerInfo,
    pub(super) address: Address,
    /// A number that identifies this `ShardSession`. Each later one has a higher number.
    pub(super) generation: u64,
    start: Micros,
    /// How far the server's clock was ahead of the daemon's when the session began.
    pub(super) clock_offset: Micros,
    /// Numbers and remembers the daemon's calls. `None` on a standalone daemon.
    pub(super) writers: Option<Arc<Writers>>,
    /// Absent buckets count as full.
    full: AtomicBool,
    /// The daemon has stopped using this server.
    over: AtomicBool,
}

impl ShardSession {
    pub(super) fn new(
        session: Session,
        keys: SessionKeys,
        (server, address): (&ServerInfo, &Address),
        (DatasetOrigin { start, full }, clock_offset): (DatasetOrigin, Micros),
        writers: Option<Arc<Writers>>,
    ) -> Self {
        static GENERATIONS: AtomicU64 = AtomicU64::new(1);
        let generation = GENERATIONS.fetch_add(1, Ordering::Relaxed);
        let (server, address, full, over) = (server.clone(), address.clone(), full.into(), false.into());
        Self { session, keys, server, address, generation, start, clock_offset, writers, full, over }
    }

    /// A copy of this session for another server.
    pub(super) fn on(&self, server: &ServerInfo, address: &Address) -> Self {
        let origin = (self.dataset_origin(), self.clock_offset);
        Self::new(self.session, self.keys.clone(), (server, address), origin, self.writers.clone())
    }

    /// Whether the daemon has stopped using this server. A sender must compute its call's time range before
    /// this check, so that the wait returned by [`ShardState::end_session`] covers the call.
    pub(super) fn is_over(&self) -> bool {
        self.over.load(Ordering::SeqCst)
    }

    pub(super) fn dataset_origin(&self) -> DatasetOrigin {
        DatasetOrigin { start: self.start, full: self.full.load(Ordering::SeqCst) }
    }

    /// Notes that Redis has the mark by which absent buckets count as full: see [`DatasetOrigin::full`].
    pub(super) fn note_dataset_full(&self, is_full: bool) {
        self.full.fetch_or(is_full, Ordering::SeqCst);
    }
}

/// A connection that is verified to reach the session's buckets.
pub(super) struct LiveConnection {
    pub(super) client: Client,
    /// The session under which calls on this connection run.
    pub(super) attached: Arc<ShardSession>,
    /// Tells the task that owns the connection to drop it.
    pub(super) broken: Notify,
    /// Redis has refused `SETRANGE` in a script, so later scripts do not try it.
    pub(super) lacks_setrange: AtomicBool,
    /// A script has found no idempotency records in the format of 0.4.0 or older, which had a key each. So
    /// later calls leave out those keys.
    pub(super) lacks_legacy_receipt_keys: AtomicBool,
}

impl LiveConnection {
    pub(super) fn new(client: Client, attached: Arc<ShardSession>) -> Arc<Self> {
        let (broken, lacks_setrange, lacks_legacy_receipt_keys) = Default::default();
        Arc::new(Self { client, attached, broken, lacks_setrange, lacks_legacy_receipt_keys })
    }
}

/// Holds a handle's current connection to one shard. The control task or a worker's task fills it, and calls
/// read it.
#[derive(Default)]
pub(super) struct ConnectionCell {
    pub(super) live: ArcSwapOption<LiveConnection>,
    /// Set once the first connection has been opened.
    pub(super) opened: SetOnce<()>,
    /// The circuit breaker is open: a call has timed out, and nothing is sent until it completes.
    pub(super) overdue: AtomicBool,
}

impl ConnectionCell {
    /// Makes a connection available to calls.
    pub(super) fn open(&self, live: Arc<LiveConnection>) {
        self.live.store(Some(live));
        // Fails harmlessly for every connection but the first.
        let _ = self.opened.set(());
    }

    /// Keeps further calls off a broken connection until its owner replaces it.
    fn retire(&self, live: &Arc<LiveConnection>) {
        if self.live.load().as_ref().is_some_and(|current| Arc::ptr_eq(current, live)) {
            self.live.store(None);
        }
    }
}

impl RedisState {
    pub(super) fn new(
        timeout: Duration,
        deployment: Deployment,
        prefix: impl Fn(usize) -> KeyPrefix,
    ) -> Self {
        let (deployment, lost) = (Arc::new(deployment), Arc::<AtomicBool>::default());
        let (metrics, overdue) = (Arc::<OnceLock<StoreMetrics>>::default(), Arc::<AtomicUsize>::default());
        let shard = |index| ShardState {
            timeout,
            deployment: Arc::clone(&deployment),
            prefix: prefix(index),
            attached: watch::Sender::new(None),
            check_now: Notify::new(),
            lost: Arc::clone(&lost),
            metrics: Arc::clone(&metrics),
            overdue: Arc::clone(&overdue),
            clock: Mutex::new(None),
            health: Mutex::default(),
            evicted: Mutex::default(),
            is_down: AtomicBool::new(false),
            migration: Mutex::default(),
            writers: Mutex::default(),
            predecessor: Mutex::default(),
        };
        let shards = (0..deployment.shards()).map(|index| Arc::new(shard(index))).collect();
        let why = "not connected to Redis yet".to_owned();
        Self {
            deployment,
            shards,
            session: watch::Sender::new(SessionState::Detached { why }),
            stopping: watch::Sender::new(false),
            closed: watch::Sender::new(false),
            server_record: ServerRecord::default(),
            stop_note: Arc::default(),
            salvaged: Mutex::default(),
            liveness: Mutex::default(),
            lost,
            metrics,
            accounts: OnceLock::new(),
            sharing: StoreSharing::default(),
            installation: None,
            primary: PrimaryWatch::default(),
            placement_rule: PlacementRule::default(),
            receipt_room: ReceiptRoom::default(),
            hides_failovers: AtomicBool::new(false),
            has_two_masters: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
            clock_offset: OnceLock::new(),
            rtt_us: AtomicU64::new(0),
        }
    }

    pub(super) fn is_standalone(&self) -> bool {
        self.shards.iter().any(|shard| shard.prefix.is_standalone())
    }

    /// Counts the data as lost, and returns the error that ends its session.
    pub(super) fn declare_lost(&self, why: &str) -> CallError {
        self.lost.store(true, Ordering::SeqCst);
        CallError::Lost(why.to_owned())
    }

    /// Announces that the store is unusable, because the control task has a connection to no shard.
    pub(super) fn detach(&self, why: &CallError) {
        let now = SessionState::Detached { why: why.to_string() };
        let before = self.session.send_replace(now.clone());
        self.has_failed.store(true, Ordering::Relaxed);
        let is_news = before != now && matches!(why, CallError::Lost(_) | CallError::Refused(_));
        if before.session().is_some() || is_news {
            quorate_logging::warn!(fault = %why, "detached from Redis");
        }
    }

    pub(super) fn liveness(&self) -> Option<(Session, Liveness)> {
        *lock(&self.liveness)
    }

    pub(super) fn set_liveness(&self, session: Session, liveness: Liveness) {
        *lock(&self.liveness) = Some((session, liveness));
    }

    /// Whether this shard is down while another is not, so that the lease loop goes on without it.
    pub(super) fn is_away(&self, shard: &ShardState) -> bool {
        shard.is_down() && !self.shards.iter().all(|shard| shard.is_down())
    }

    /// The rule that assigns the dataset's buckets to shards. `None` without a session.
    pub(super) fn placement(&self) -> Option<Placement> {
        Some(self.shards.first()?.attached.borrow().as_ref()?.keys.placement)
    }

    /// Whether another server may take a primary's place.
    pub(super) fn can_fail_over(&self) -> bool {
        self.deployment.primary_may_move() || self.sharing.saw_replication.load(Ordering::SeqCst)
    }

    /// Whether a primary can go on serving after it was replaced. Redis Cluster stops such a primary itself.
    pub(super) fn may_have_two_primaries(&self) -> bool {
        self.can_fail_over() && !self.sharing.stops_old_primaries.load(Ordering::SeqCst)
    }

    /// The store's condition, with the first problem of each kind on any shard. The store is down only if all
    /// shards are.
    pub(super) fn health(&self) -> StoreHealth {
        let mut all = StoreHealth::default();
        let (mut addresses, mut limitations) = (BTreeSet::new(), BTreeSet::new());
        let mut down = Vec::<((String, String), Vec<String>)>::new();
        for (index, shard) in self.shards.iter().enumerate() {
            let (is_away, health) = (self.is_away(shard), shard.health());
            match health.down.clone() {
                Some(why) if is_away => {
                    let (trouble, slot) =
                        ((health.address.clone().unwrap_or_default(), why), slot(index).to_string());
                    match down.iter_mut().find(|(other, _)| *other == trouble) {
                        Some((_, slots)) => slots.push(slot),
                        None => down.push((trouble, vec![slot])),
                    }
                }
                why => all.down = all.down.or(why),
            }
            all.evicts = all.evicts.or_else(|| health.evicts.clone());
            all.version = all.version.or_else(|| health.version.clone());
            addresses.extend(health.address.clone());
            limitations.extend(health.limitations.iter().cloned());
        }
        all.address = addresses.into_iter().reduce(|all, next| format!("{all},{next}"));
        let describe = |((address, why), slots): ((String, String), Vec<String>)| {
            format!(
                "{} {} on {address}: {why}",
                if slots.len() == 1 { "slot" } else { "slots" },
                slots.join(", ")
            )
        };
        all.away = down.into_iter().map(describe).collect();
        limitations.extend(self.has_two_masters.load(Ordering::Relaxed).then(|| TWO_MASTERS.to_owned()));
        all.limitations = limitations.into_iter().collect();
        all.placement = self.placement().filter(|_| self.shards.len() > 1);
        match &*self.session.borrow() {
            SessionState::Detached { why } => StoreHealth { down: Some(why.clone()), ..all },
            SessionState::Attached(_) => all,
        }
    }

    /// How far a Redis Cluster's store time is ahead of the daemon's clock. It is the first shard's
    /// [offset](ShardState::offset) at first use, and never changes.
    pub(super) fn clock_offset(&self) -> Option<Micros> {
        if let Some(clock_offset) = self.clock_offset.get() {
            return Some(*clock_offset);
        }
        let (low, _) = self.shards.first()?.offset()?;
        Some(*self.clock_offset.get_or_init(|| low))
    }

    pub(super) fn rtt(&self) -> Duration {
        Duration::from_micros(self.rtt_us.load(Ordering::Relaxed))
    }

    /// Adds a sample to the round-trip time, which is smoothed over about eight exchanges.
    pub(super) fn observe_rtt(&self, rtt: Duration) {
        let new = u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX).min(60_000_000);
        let old = self.rtt_us.load(Ordering::Relaxed);
        let smooth = if old == 0 { new } else { (old * 7 + new).div_ceil(8) };
        self.rtt_us.store(smooth, Ordering::Relaxed);
    }

    /// Resolves when the store is closed.
    pub(super) async fn until_closed(&self) {
        let mut closed = self.closed.subscribe();
        // Cannot fail, because `self` owns the sender.
        let _ = closed.wait_for(|closed| *closed).await;
    }
}

impl ShardState {
    /// Counts the data as lost if the server has evicted keys since the last check, because an evicted bucket
    /// would count as full. Returns whether it has. Standalone daemons, which promise no bound, ignore
    /// evictions.
    pub(super) fn check_evictions(&self, info: &ServerInfo) -> bool {
        let before = lock(&self.evicted).replace((info.run_id.clone(), info.evicted));
        let before = before.filter(|(run_id, _)| *run_id == info.run_id);
        let has_evicted = before.map_or(info.may_have_evicted(), |(_, before)| info.evicted > before)
            && !self.prefix.is_standalone();
        self.lost.fetch_or(has_evicted, Ordering::SeqCst);
        has_evicted
    }

    /// The timeout for calls outside the decision path, such as those for leases. [`Self::longest_call`]
    /// covers that too.
    pub(super) fn background_timeout(&self) -> Duration {
        self.timeout.max(BACKGROUND_TIMEOUT)
    }

    /// Bounds on how far this server's clock is ahead of the daemon's.
    pub(super) fn offset(&self) -> Option<(Micros, Micros)> {
        let now = quorate_clock::now();
        self.time_range(now, Duration::ZERO).map(|(low, high)| (low - now, high - now))
    }

    pub(super) fn clock_checkpoint(&self) -> Option<ClockCheckpoint> {
        let now = quorate_clock::now();
        let (low, high) = self.time_range(now, Duration::ZERO)?;
        Some(ClockCheckpoint::new(MachineClocks::read(), (low - now, high - now), now))
    }

    /// When a call may run on Redis' clock: see [`ClockBounds::time_range`]. `None` until that clock has been
    /// read.
    pub(super) fn time_range(&self, sent: Micros, within: Duration) -> Option<TimeRange> {
        self.clock().map(|clock| clock.time_range(sent, Micros::from_duration(within)))
    }

    /// When a call may run, in the form that scripts take: see [`ClockBounds::call_range`]. `None` until
    /// Redis' clock has been read.
    pub(super) fn call_range(&self, sent: Micros, within: Duration) -> Option<TimeRange> {
        self.clock().map(|clock| clock.call_range(sent, Micros::from_duration(within)))
    }

    pub(super) fn clock(&self) -> MutexGuard<'_, Option<ClockBounds>> {
        lock(&self.clock)
    }

    pub(super) fn health(&self) -> MutexGuard<'_, StoreHealth> {
        lock(&self.health)
    }

    pub(super) fn is_down(&self) -> bool {
        self.is_down.load(Ordering::Relaxed)
    }

    pub(super) fn set_down(&self, why: Option<String>) {
        self.is_down.store(why.is_some(), Ordering::Relaxed);
        self.health().down = why;
    }

    pub(super) fn migration(&self) -> MutexGuard<'_, Option<Migration>> {
        lock(&self.migration)
    }

    pub(super) fn note_migration(&self, error: &CallError, on: &ShardSession) {
        if error.is_migration() && !on.is_over() {
            let begin = || {
                quorate_logging::info!(server = %on.address, why = %error, "a shard of Redis is moving");
                Migration::away_from(on.server.clone())
            };
            self.migration().get_or_insert_with(begin).note_target(error);
        }
    }

    /// The shard's state when the last member stopped, if that member has left its calls in the data folder.
    pub(super) fn predecessor(&self) -> MutexGuard<'_, Option<ShardAtStop>> {
        lock(&self.predecessor)
    }

    /// The daemon's numbered and remembered calls on the latest dataset.
    pub(super) fn writers(&self) -> Option<Arc<Writers>> {
        lock(&self.writers)[0].clone()
    }

    /// The daemon's numbered and remembered calls on this dataset, if it is one of the last two.
    pub(super) fn writers_of(&self, dataset_id: u64) -> Option<Arc<Writers>> {
        lock(&self.writers).iter().flatten().find(|writers| writers.dataset_id == dataset_id).cloned()
    }

    /// Makes `new` the daemon's numbered calls, and keeps those of the previous dataset.
    pub(super) fn use_writers(&self, new: Arc<Writers>) -> Arc<Writers> {
        let [last, before] = &mut *lock(&self.writers);
        if let Some(former) = last.replace(Arc::clone(&new)).filter(|of| of.dataset_id != new.dataset_id) {
            *before = Some(former);
        }
        new
    }

    /// Puts the control `connection` into its `cell`, and lets workers use its server.
    pub(super) fn open(&self, cell: &ConnectionCell, connection: &Connection, attached: &Arc<ShardSession>) {
        cell.open(LiveConnection::new(connection.client.clone(), Arc::clone(attached)));
        self.attached.send_if_modified(|now| {
            !now.replace(Arc::clone(attached)).is_some_and(|old| Arc::ptr_eq(&old, attached))
        });
        self.set_down(None);
    }

    /// Stops all calls to the present server, and refuses its further answers. The session may go on.
    pub(super) fn leave(&self) {
        self.attached
            .send_if_modified(|now| now.as_ref().is_some_and(|now| !now.over.swap(true, Ordering::SeqCst)));
    }

    /// Ends the session, even for workers that have not yet seen the change. Returns how long calls already
    /// sent may still run.
    pub(super) fn end_session(&self) -> Micros {
        self.leave();
        self.attached.send_replace(None);
        self.longest_call()
    }

    /// How long Redis may still run a batch that has been sent.
    pub(super) fn longest_call(&self) -> Micros {
        let time_range = self.time_range(quorate_clock::now(), self.timeout + DAEMON_STALL_MAX);
        let Some((low, high)) = time_range else { return Micros::ZERO };
        let longest = high - low + TOLERANCE;
        longest + longest.mul_div(DRIFT_PPM, 1_000_000)
    }

    /// Opens or closes a connection's circuit breaker.
    pub(super) fn set_overdue(&self, cell: &ConnectionCell, overdue: bool) {
        if cell.overdue.swap(overdue, Ordering::Relaxed) == overdue {
            return;
        }
        let metrics = self.metrics.get();
        if overdue {
            let others = self.overdue.fetch_add(1, Ordering::Relaxed);
            metrics.inspect(|m| m.breaker_opened());
            if others == 0 {
                self.check_now.notify_one();
                quorate_logging::warn!(timeout = ?self.timeout, "Redis does not answer in time: `on_store_failure` decides requests");
            }
        } else {
            let open = self.overdue.fetch_sub(1, Ordering::Relaxed);
            metrics.inspect(|m| m.breaker_closed());
            if open == 1 {
                quorate_logging::info!("Redis answers again, or its connection was closed");
            }
        }
    }

    /// Records the duration of a call that was answered or abandoned.
    pub(super) fn observe_call(&self, call: StoreCall, began: Instant) {
        if let Some(metrics) = self.metrics.get() {
            metrics.called(call, began.elapsed());
        }
    }

    /// Handles a failed call on `live`: retires a useless connection, and alerts the tasks that must react.
    pub(super) fn report_error(&self, error: &CallError, cell: &ConnectionCell, live: &Arc<LiveConnection>) {
        if error.ends_connection() {
            cell.retire(live);
        }
        self.note_migration(error, &live.attached);
        if error.doubts_server()
            || matches!(error, CallError::Fenced | CallError::ReplicaBlocked | CallError::Clock)
        {
            self.check_now.notify_one();
        }
        if error.ends_connection() {
            live.broken.notify_one();
        }
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
