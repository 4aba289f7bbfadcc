//! The stand-in for a Redis server: sessions, faults, and read access for the checkers.

use super::disk::AccountsDisk;
use super::spent::{Fill, Spent};
use super::state::{StoreState, StoredData};
use crate::lock::lock;
use crate::machine::{Clock, TrueTime, sleep};
use crate::rng::SimRng;
use quorate_bugs::{Bug, planted};
use quorate_pool::{LeaseTenure, Pool};
use quorate_quota::amount::{DRIFT_PPM, Micros, Rate, Tokens};
use quorate_quota::bucket::{
    self, AbsentBucket, BucketCharge, BucketId, ClockInterval, DatasetOrigin, DebtRule, LeaseEnd, Liveness,
    ReserveShape,
};
use quorate_quota::lease_times::LEASE_MAX;
use quorate_quota::policy::RegionName;
use quorate_store::Take;
use quorate_store::link::{FAILOVER_GRACE, Mailbox};
use quorate_store::{Session, SessionOwner, StoreError};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// The longest that the daemon waits for an answer.
pub(super) const TIMEOUT: Duration = Duration::from_millis(20);
/// The store ignores a command that arrives later than this after it was sent.
const COMMAND_EXPIRY: Micros = Micros::millis(500);

/// Called for every spend, with the true time.
pub type OnSpent = Arc<dyn Fn(Micros, &Spent) + Send + Sync>;
/// Called before every fill after a correction, and again if it is refused.
pub type OnFill = Box<dyn Fn(&Fill) + Send + Sync>;

/// Called for every call that has run, with what it has spent.
pub type OnTake = Box<dyn Fn(&Take, &[Spent]) + Send + Sync>;

/// Called when a recovery has ended, before any other call runs.
pub type OnResent = Box<dyn Fn() + Send + Sync>;

/// How a command and its answer travel to and from a slow store.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trip {
    pub outbound: Micros,
    pub inbound: Micros,
    pub is_lost: bool,
    is_unanswered: bool,
}

impl Trip {
    pub(super) fn is_answered_in_time(self) -> bool {
        !self.is_lost && !self.is_unanswered && (self.outbound + self.inbound).to_duration() <= TIMEOUT
    }
}

/// A region's store, which outlives its daemons.
pub struct StoreServer {
    pub(super) time: TrueTime,
    pub(super) rng: SimRng,
    state: Mutex<StoreState>,
    /// Wakes the attached daemon to check its session.
    pub changed: Notify,
    doorbells: Mutex<BTreeMap<Mailbox, Arc<Notify>>>,
    /// The daemon's own disk, kept here because it also outlives daemons.
    pub disk: AccountsDisk,
    pub(super) on_spent: OnSpent,
    pub on_fill: OnceLock<OnFill>,
    pub on_take: OnceLock<OnTake>,
    pub on_resent: OnceLock<OnResent>,
    /// Set if its daemons number their calls: how many each remembers.
    pub calls_remembered: OnceLock<usize>,
    /// The last id of a server or a daemon. Replaced primaries share it.
    last_id: Arc<AtomicU64>,
}

impl std::fmt::Debug for StoreServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreServer").field("state", &self.state).finish_non_exhaustive()
    }
}

impl StoreServer {
    /// An empty store with a clock of its own. Session numbers start after `sessions`.
    #[must_use]
    pub fn new(time: TrueTime, rng: SimRng, clock: Clock, sessions: u64, on_spent: OnSpent) -> Arc<Self> {
        let state = StoreState {
            identity: 0,
            clock,
            clock_steps: 0,
            data: StoredData::default(),
            saved: StoredData::default(),
            session: None,
            sessions,
            up: true,
            can_fail_over: false,
            replica_spends: 0,
            scripts: 0,
            lagging_copies: 0,
            recoveries: 0,
            resent: 0,
            delay_max: Micros::ZERO,
            lost_percent: 0,
            prepared: BTreeMap::new(),
            overdrafts: BTreeMap::new(),
            refunded: BTreeMap::new(),
            read_debts: BTreeMap::new(),
            last_refund: None,
        };
        Self::with_state(time, rng, state, on_spent, Arc::default())
    }

    fn with_state(
        time: TrueTime,
        rng: SimRng,
        state: StoreState,
        on_spent: OnSpent,
        last_id: Arc<AtomicU64>,
    ) -> Arc<Self> {
        let (state, changed, disk) = (Mutex::new(state), Notify::new(), AccountsDisk::default());
        Arc::new(Self {
            time,
            rng,
            state,
            changed,
            doorbells: Mutex::default(),
            disk,
            on_spent,
            on_fill: OnceLock::new(),
            on_take: OnceLock::new(),
            on_resent: OnceLock::new(),
            calls_remembered: OnceLock::new(),
            last_id,
        })
    }

    pub fn set_can_fail_over(&self, can_fail_over: bool) {
        self.state().can_fail_over = can_fail_over;
    }

    pub fn can_fail_over(&self) -> bool {
        self.state().can_fail_over
    }

    /// Whether a new session would start new data, beside which another primary may run.
    pub(super) fn would_replace_primary(&self) -> bool {
        let state = self.state();
        state.can_fail_over && state.data.dataset_origin.is_none()
    }

    /// Makes this a new primary without valid data. Returns the old one, which keeps running.
    pub fn fail_over(&self) -> Arc<Self> {
        let old = self.split_off();
        self.lose_data();
        old
    }

    /// Returns this server as it is, to run on as a replaced primary. This one becomes another.
    pub(super) fn split_off(&self) -> Arc<Self> {
        let mut state = self.state();
        let old = StoreState { up: true, lagging_copies: 1, ..state.clone() };
        // The two servers must not give out the same session numbers.
        state.sessions += 1 << 16;
        state.identity = self.new_id();
        let (on_spent, last_id) = (Arc::clone(&self.on_spent), Arc::clone(&self.last_id));
        Self::with_state(self.time, self.rng.clone(), old, on_spent, last_id)
    }

    pub(super) fn new_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub fn numbers_calls(&self) -> bool {
        self.calls_remembered.get().is_some()
    }

    /// Whether the member has yet to end a recovery here, or to declare the data lost.
    pub fn is_in_doubt(&self) -> bool {
        let state = self.state();
        state.data.membership.named != Some(state.identity)
    }

    /// The recoveries that have ended without data loss, and the calls that they have resent.
    pub fn recoveries_and_resent(&self) -> (u64, u64) {
        let state = self.state();
        (state.recoveries, state.resent)
    }

    pub fn stored_buckets(&self) -> Vec<(BucketId, ReserveShape)> {
        self.state().data.buckets.iter().map(|(id, bucket)| (*id, bucket.shape())).collect()
    }

    /// What a bucket lacks at the store time `at`, and its lease. An absent one lacks nothing.
    pub fn lack_and_lease(&self, id: BucketId, shape: ReserveShape, at: Micros) -> (Tokens, (Rate, Tokens)) {
        let state = self.state();
        let Some(session) = state.session.filter(|_| state.data.buckets.contains_key(&id)) else {
            return Default::default();
        };
        let bucket = state.advanced(id, shape, AbsentBucket::Full, session.nonce, at);
        (bucket.cap() - bucket.level(), bucket.leased())
    }

    /// Whether the dataset has started, so that its reserves may refill.
    pub fn has_started(&self) -> bool {
        let now = self.now();
        self.state().data.dataset_origin.is_some_and(|dataset_origin| dataset_origin.start <= now)
    }

    /// What a standby sees.
    pub fn owner(&self) -> Option<SessionOwner> {
        let (now, state) = (self.now(), self.state());
        let replica_gate_open_for = state.data.gate.map(|gate| gate.until - now);
        Some(SessionOwner {
            dataset_id: state.session?.dataset_id,
            silent_for: now - state.data.heartbeat,
            replica_gate_open_for,
        })
    }

    pub fn replica_spends(&self) -> u64 {
        self.state().replica_spends
    }

    /// Notified for each message to this mailbox.
    pub(super) fn doorbell(&self, mailbox: Mailbox) -> Arc<Notify> {
        Arc::clone(lock(&self.doorbells).entry(mailbox).or_default())
    }

    pub fn lose_data(&self) {
        let mut state = self.state();
        state.data = StoredData::default();
        state.session = None;
        drop(state);
        self.changed.notify_one();
    }

    /// Drops all buckets, as if their keys had expired.
    pub fn expire_all(&self) {
        self.state().data.buckets.clear();
    }

    /// Saves a copy of the data for [`Self::roll_back`].
    pub fn save(&self) {
        let mut state = self.state();
        state.saved = state.data.clone();
    }

    /// Rolls back to the saved copy. The real daemon detects this by an old heartbeat or a new server id, and
    /// treats it as a data loss.
    pub fn roll_back(&self) {
        if planted(Bug::RollbackUndetected) {
            let mut state = self.state();
            state.data.buckets = state.saved.buckets.clone();
            return;
        }
        self.lose_data();
    }

    /// Steps the store's clock by so much that the real daemon treats it as a data loss.
    pub fn step_clock(&self, by: Micros) {
        let now = self.time.now();
        self.state().clock.step(now, by);
        self.state().clock_steps += 1;
        self.lose_data();
    }

    pub fn set_drift(&self, ppm: i64) {
        let now = self.time.now();
        self.state().clock.set_drift(now, ppm);
    }

    pub fn set_up(&self, up: bool) {
        self.state().up = up;
        self.changed.notify_one();
    }

    /// Sets the delay and the loss rate of commands and answers, in each direction.
    pub fn set_slow(&self, delay_max: Micros, lost_percent: i64) {
        let mut state = self.state();
        (state.delay_max, state.lost_percent) = (delay_max, lost_percent);
    }

    /// Records the region's overdraft for [`Bug::OverdraftForgottenOnLoss`].
    pub fn set_overdraft(&self, bucket: BucketId, overdraft: Tokens) {
        self.state().overdrafts.insert(bucket, overdraft);
    }

    /// Drops expired buckets, as Redis does. A quota's debt ends with its bucket, so the checkers see it as
    /// refunded.
    pub fn expire(&self) {
        let mut state = self.state();
        let now = state.clock.at(self.time.now());
        let data = state.data.name;
        let mut debts = Vec::new();
        state.data.buckets.retain(|id, bucket| {
            let expires = bucket.keep_until() <= now;
            if expires && bucket.shape().is_windowed() && bucket.level() < Tokens::ZERO {
                debts.push(Spent {
                    bucket: *id,
                    cost: bucket.level(),
                    written_off: Tokens::ZERO,
                    reported: true,
                    data,
                });
            }
            !expires
        });
        drop(state);
        for debt in &debts {
            (self.on_spent)(self.time.now(), debt);
        }
    }

    /// The tokens that a request could take now.
    #[must_use]
    pub fn spendable(&self, bucket: BucketId, shape: ReserveShape, initial: AbsentBucket) -> Tokens {
        let state = self.state();
        let Some(session) = state.session else { return Tokens::ZERO };
        state.advanced(bucket, shape, initial, session.nonce, state.clock.at(self.time.now())).spendable()
    }

    /// All tokens that refunds have added to the bucket.
    #[must_use]
    pub fn refunded(&self, bucket: BucketId) -> Tokens {
        self.state().refunded.get(&bucket).copied().unwrap_or_default()
    }

    /// The store's time.
    #[must_use]
    pub fn now(&self) -> Micros {
        self.state().clock.at(self.time.now())
    }

    /// The rate and burst of the bucket's installed lease.
    #[must_use]
    pub fn lease(&self, bucket: BucketId, shape: ReserveShape, initial: AbsentBucket) -> (Rate, Tokens) {
        let state = self.state();
        let Some(session) = state.session else { return Default::default() };
        let now = state.clock.at(self.time.now());
        let bucket = state.advanced(bucket, shape, initial, session.nonce, now);
        bucket.leased()
    }

    /// The tokens that the committed `pool` has granted to `region` and that this store may still install.
    #[must_use]
    pub fn in_transit(
        &self,
        id: BucketId,
        shape: ReserveShape,
        initial: AbsentBucket,
        pool: &Pool,
        region: &RegionName,
    ) -> Tokens {
        let state = self.state();
        let (Some(session), Some(region)) = (state.session, pool.region(region)) else { return Tokens::ZERO };
        let record = pool.record(id, region).filter(|record| {
            pool.epoch(region) == (record.epoch, session.nonce) && record.granted.is_positive()
        });
        let prepared = state.prepared.get(&id);
        let Some((record, (_, asked))) =
            record.and_then(|record| Some((record, prepared.filter(|(seq, _)| *seq == record.seq)?)))
        else {
            return Tokens::ZERO;
        };
        let now = state.clock.at(self.time.now());
        let lease = record.lease(match record.tenure {
            LeaseTenure::Timed(length) => LeaseEnd::At(*asked + Micros(length.into()).discount(DRIFT_PPM)),
            LeaseTenure::WithLiveness(incarnation) => {
                let liveness = pool
                    .cluster()
                    .liveness(region, record.epoch)
                    .filter(|live| live.incarnation == incarnation);
                let until = liveness.map_or(now, |live| live.until.min(*asked + LEASE_MAX));
                LeaseEnd::WithLiveness(Liveness::new(incarnation, until))
            }
            LeaseTenure::Allotment(_) => LeaseEnd::At(now),
        });
        // The worst case: callers empty the bucket just before the lease arrives.
        let mut bucket = [state.advanced(id, shape, initial, session.nonce, now)];
        let all =
            BucketCharge { bucket: 0, cost: bucket[0].spendable(), enforce: true, debt: DebtRule::default() };
        bucket::take(&mut bucket, &[all]);
        bucket[0].install(&lease, session.nonce, ClockInterval::at(now));
        bucket[0].spendable()
    }

    pub fn is_refill_delayed(&self, bucket: BucketId) -> bool {
        let now = self.now();
        let data = &self.state().data;
        data.dataset_origin.is_some_and(|dataset_origin| dataset_origin.start > now)
            || data.buckets.get(&bucket).is_some_and(|bucket| bucket.refills_from() > now)
    }

    /// Dumps the stored bucket, for failure messages.
    #[must_use]
    pub fn describe(&self, bucket: BucketId) -> String {
        let state = self.state();
        let now = state.clock.at(self.time.now());
        let StoredData { buckets, dataset_origin, liveness, .. } = &state.data;
        format!("at {now:?} {:?}, {dataset_origin:?}, {liveness:?}", buckets.get(&bucket))
    }

    /// Starts a session and fences the previous one; `None` if the store is down.
    pub(super) fn attach(&self, has_replicas: bool) -> Option<Session> {
        let mut state = self.state();
        if !state.up {
            return None;
        }
        let kept = state.data.dataset_origin.is_some();
        if !kept {
            let grace = if has_replicas && state.can_fail_over { FAILOVER_GRACE } else { Micros::ZERO };
            let start = state.clock.at(self.time.now()) + grace;
            state.data.dataset_origin = Some(DatasetOrigin { start, ..DatasetOrigin::default() });
            // Real ids are random, and the numbers of editions rely on that.
            state.data.name = (state.sessions + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 12;
        }
        state.sessions += 1;
        let session = Session { nonce: state.sessions, kept, dataset_id: state.data.name };
        state.session = Some(session);
        if planted(Bug::ResetTwice)
            && let Some(refund) = state.last_refund.clone()
        {
            let now = state.clock.at(self.time.now());
            state.take(&refund, session, now);
        }
        Some(session)
    }

    pub(super) fn state(&self) -> MutexGuard<'_, StoreState> {
        lock(&self.state)
    }

    /// Sends a command and waits for the answer. The command may execute after the wait times out.
    pub(super) async fn call<T: Send + 'static>(
        self: &Arc<Self>,
        session: Option<Session>,
        work: impl FnOnce(&mut StoreState, Session, Micros) -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        let session = session.ok_or(StoreError::Unavailable)?;
        let Some(Trip { outbound, inbound, is_lost, is_unanswered }) = self.draw_trip() else {
            return self.execute(session, work);
        };
        let sent = self.time.now();
        let (reply, answer) = oneshot::channel();
        let server = Arc::clone(self);
        tokio::spawn(async move {
            sleep(outbound).await;
            if is_lost || server.time.now() - sent > COMMAND_EXPIRY {
                return;
            }
            let done = server.execute(session, work);
            sleep(inbound).await;
            if !is_unanswered {
                // The daemon may have timed out.
                let _ = reply.send(done);
            }
        });
        match tokio::time::timeout(TIMEOUT, answer).await {
            Ok(Ok(done)) => done,
            Ok(Err(_)) | Err(_) => Err(StoreError::Unknown),
        }
    }

    /// `None` if the store answers at once.
    pub(super) fn draw_trip(&self) -> Option<Trip> {
        let (delay_max, lost_percent) = {
            let state = self.state();
            (state.delay_max, state.lost_percent)
        };
        (delay_max != Micros::ZERO || lost_percent != 0).then(|| Trip {
            outbound: self.rng.time(Micros::ZERO, delay_max),
            inbound: self.rng.time(Micros::ZERO, delay_max),
            is_lost: self.rng.percent(lost_percent),
            is_unanswered: self.rng.percent(lost_percent),
        })
    }

    pub(super) fn execute<T>(
        &self,
        session: Session,
        work: impl FnOnce(&mut StoreState, Session, Micros) -> T,
    ) -> Result<T, StoreError> {
        let mut state = self.state();
        if !state.up {
            return Err(StoreError::Unavailable);
        }
        let session = state.serving(session).ok_or(StoreError::Fenced)?;
        let now = state.clock.at(self.time.now());
        Ok(work(&mut state, session, now))
    }
}
