//! The background task of a *replica*: a daemon that serves from its region's Redis, but takes no part in
//! Raft. It adopts what the *member*, the region's main daemon, publishes there, and reports its own status.
//!
//! A *publication* has an *edition* (a numbered set of policies), a *bulletin* (state that changes often) and
//! a *gate* (the editions that the store still accepts). A *dataset* is the store's data since it was last
//! empty.

use super::customers::{CustomersReader, RecentCustomerChanges};
use super::edition::{CustomerChangesSinceEdition, Edition};
use super::liveness_socket::LivenessSocket;
use super::messages::{
    Bulletin, Debt, PUBLISH_PERIOD, ReplicaReport, ReplicaStatus, SILENT_AFTER, decode, encode,
};
use super::reporter::Reporter;
use super::roster::take_outcomes;
use super::store::ReplicaStore;
use super::usage_watermark::UsageWatermark;
use quorate_clock as clock;
use quorate_limiter::active::ActivePolicies;
use quorate_limiter::denial_log::Minute;
use quorate_limiter::new_buckets::NewBucketConfig;
use quorate_limiter::remote_pool::RemotePool;
use quorate_limiter::{Core, alone};
use quorate_pool::UncoveredDebt;
use quorate_quota::amount::Micros;
use quorate_store::StoreError;
use quorate_store::accounts::RemoteAccounts;
use quorate_store::link::{Mailbox, REPLICA_GATE_LIFETIME_MAX, ReplicaGate, ReplicaLink, SharedClock};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// A replica treats its region's main daemon as away once that has published nothing for this long.
const AWAY_AFTER: Micros = Micros::seconds(3);
/// How soon a replica that cannot serve yet reads the member's publication again. The pause doubles up to
/// half of `PUBLISH_PERIOD`.
const RETRY_MIN: Micros = Micros::millis(10);
/// How many of its busiest buckets a replica lists in a status.
const HOT_BUCKETS_MAX: usize = 32;

/// How long sending statuses must fail before Redis counts as refusing them. Sending fails briefly at each
/// change of Redis primary.
const REFUSED_AFTER: Micros = Micros::seconds(2);

const NO_MESSAGES: &str =
    "Redis takes no messages for it; is Redis full, or are +rpush +ltrim +lpop +blpop missing?";
const NOT_REPORTED: &str =
    "this replica has yet to report to it, which takes a moment after a start or a failover of Redis";
const NO_EDITION: &str = "it has not published its policies for replicas; is it ready?";
const READS_CUSTOMERS: &str = "this replica is still reading its customers";
const OTHER_FORMAT: &str = "its policies cannot be read; run the same version on all daemons of a region";
const OTHER_REDACTION: &str = "its `redact` or `redact_key` differs; use the same on all daemons";

/// How a replica appears to its member.
#[derive(Clone, Debug)]
pub struct ReplicaIdentity {
    /// The replica's id, which is new with each process. See [`LivenessSocket`].
    pub id: u64,
    /// The name that operators see.
    pub name: String,
}

/// Runs on a replica in place of the lease loop: follows the member's policies, and sends it the replica's
/// demand.
#[derive(Debug)]
pub struct Follower<S> {
    store: S,
    core: Arc<Core>,
    identity: ReplicaIdentity,
    usage_watermark: UsageWatermark,
    pool: Arc<RemotePool>,
    accounts: Arc<RemoteAccounts>,
    published: Notify,
    started_at: Micros,
    state: Mutex<FollowerState>,
}

#[derive(Debug, Default)]
struct FollowerState {
    /// Which editions of the policies the store accepts calls under, as last read.
    gate: Option<ReplicaGate>,
    /// The id of the store's data from which `gate` was read.
    dataset_id: u64,
    /// The number of the edition that was read last.
    edition: u64,
    /// Why the edition that was read last is not in use.
    refusal: Option<&'static str>,
    /// The replica cannot adopt its first policies yet, because it is still reading the customers.
    reads_customers: bool,
    admin_url: Option<String>,
    /// The store accepted the last status. On an idle replica, no other call would show that the store
    /// refuses writes.
    has_sent: bool,
    /// The id of the store's data in which sending statuses fails, and since when it has failed.
    refused_since: Option<(u64, Micros)>,
    /// When the last status was sent, whether it said that the replica is ready, and the requests allowed and
    /// denied until then.
    status: Option<(Micros, bool, [u64; 2])>,
    /// How many new buckets the replica's callers brought, as reported in the last status.
    new_buckets: u64,
}

impl<S: ReplicaLink> Follower<S> {
    /// Creates the follower. `core` must come from [`Core::for_replica`].
    pub fn new(store: S, core: Arc<Core>, identity: ReplicaIdentity) -> Self {
        let pool = core.pool().remote().cloned().unwrap_or_default();
        let (accounts, published, state) = Default::default();
        let usage_watermark = UsageWatermark::new(identity.id);
        Self {
            store,
            core,
            identity,
            usage_watermark,
            pool,
            accounts,
            published,
            started_at: clock::now(),
            state,
        }
    }

    /// Lets a member on the same host learn through this `liveness_socket` when the replica ends.
    #[must_use]
    pub fn with_liveness_socket(mut self, liveness_socket: Arc<LivenessSocket>) -> Self {
        self.usage_watermark.liveness_socket = Some(liveness_socket);
        self
    }

    /// Wraps a worker's connection to the store, for use by that worker's limiter.
    pub fn store(&self, store: S) -> ReplicaStore<S> {
        let (accounts, pool) = (Arc::clone(&self.accounts), Arc::clone(&self.pool));
        ReplicaStore { store, accounts, pool, liveness_socket: self.usage_watermark.liveness_socket.clone() }
    }

    /// Follows the member and reports to it, until the future is dropped.
    pub async fn run(&self) -> Infallible {
        let Self { store, core, pool, accounts, published, .. } = self;
        let reporter = Reporter { id: self.identity.id, store, core, pool, accounts, published };
        // Biased, so that simulations are reproducible.
        tokio::select! {
            biased;
            never = self.follow() => never,
            never = reporter.run() => never,
            never = self.hand_back() => never,
            never = self.usage_watermark.run(store, core) => never,
        }
    }

    /// Makes the replica read the member's publication now, for example because it has just connected to the
    /// store.
    pub fn wake(&self) {
        self.published.notify_one();
    }

    /// Tells the member that this replica has stopped. Waits up to `within` for an unreachable store.
    pub async fn sign_off(&self, within: Duration) {
        self.usage_watermark.sign_off(&self.store, &self.core, within).await;
        self.send_status(true).await;
    }

    /// The member's admin listener, once it is known.
    pub fn admin_url(&self) -> Option<String> {
        self.state().admin_url.clone()
    }

    /// The age of the last publication that the replica has seen.
    pub fn member_silence(&self) -> Option<Micros> {
        Some((self.store.shared_clock()?.now() - self.state().gate?.published_at).or_zero())
    }

    /// Why the replica cannot serve, in terms of what it lacks from its member. `None` if it can, provided
    /// that the store answers.
    pub fn problem(&self) -> Option<String> {
        let (state, active) = (self.state(), self.core.active());
        let dataset_id = self.store.dataset().map(|dataset| dataset.id);
        if !state.has_sent {
            let lasts = |(id, since)| Some(id) == dataset_id && clock::now() > since + REFUSED_AFTER;
            return Some(
                if state.refused_since.is_some_and(lasts) { NO_MESSAGES } else { NOT_REPORTED }.into(),
            );
        }
        let is_current = dataset_id == Some(state.dataset_id);
        let Some(gate) = state.gate.filter(|gate| is_current && gate.admits(state.edition, gate.until))
        else {
            return Some(if state.reads_customers { READS_CUSTOMERS } else { NO_EDITION }.into());
        };
        if let Some(refusal) = state.refusal {
            return Some(refusal.into());
        }
        if self.store.shared_clock().is_none_or(|shared| shared.now() > gate.until) {
            let limit = REPLICA_GATE_LIFETIME_MAX.to_duration();
            return Some(format!(
                "it has been away for over {limit:?}, and this Redis may have been replaced; start it"
            ));
        }
        if !active.is_known() {
            return Some("the region has been removed from the cluster".into());
        }
        let lacks_time = active.has_windows && self.core.time().now().is_none();
        lacks_time
            .then(|| "it does not know the cluster time yet, which quotas need; is there a leader?".into())
    }

    async fn follow(&self) -> Infallible {
        let (mut retry, mut dataset_id, mut customers) = (RETRY_MIN, None, None);
        loop {
            let read = self.read(&mut customers).await;
            if let Err(error) = read {
                quorate_logging::debug!(%error, "the member's publication cannot be read");
            }
            let silence = self.member_silence().unwrap_or(REPLICA_GATE_LIFETIME_MAX);
            let is_away = silence > AWAY_AFTER;
            // The member may have run for another period after its last publication.
            self.pool.set_member_is_away(is_away, silence - PUBLISH_PERIOD);
            if is_away {
                self.core.faults().set_pool_stale(true);
            }
            self.send_status(false).await;
            let pause = if read.is_ok() && self.problem().is_none() {
                retry = RETRY_MIN;
                // The next look comes when the member would count as silent.
                if silence < SILENT_AFTER {
                    PUBLISH_PERIOD.min(SILENT_AFTER - silence + RETRY_MIN)
                } else {
                    PUBLISH_PERIOD
                }
            } else {
                retry = (retry + retry).min(PUBLISH_PERIOD.percent(50));
                retry
            };
            let _ = tokio::time::timeout(pause.to_duration(), self.published.notified()).await;
            let before = std::mem::replace(&mut dataset_id, self.store.dataset().map(|dataset| dataset.id));
            if dataset_id != before {
                // The store has a new dataset, in which the member is about to publish.
                retry = RETRY_MIN;
            }
        }
    }

    /// Regularly reports to the pool what the replica has admitted without it, as during a partition.
    async fn hand_back(&self) -> Infallible {
        let store = self.store(self.store.clone());
        loop {
            tokio::time::sleep(PUBLISH_PERIOD.percent(50).to_duration()).await;
            alone::hand_back(&self.core, &store).await;
        }
    }

    /// Reads the member's last publication, and applies it. `customers` is set while the member publishes the
    /// customers separately from the policies.
    async fn read(&self, customers: &mut Option<CustomersReader>) -> Result<(), StoreError> {
        let dataset_id = self.store.dataset().ok_or(StoreError::Unavailable)?.id;
        let publication = self.store.read_publication().await?;
        let shared = self.store.shared_clock().ok_or(StoreError::Unavailable)?;
        let mut gate = publication.gate;
        let mut read = None;
        if let Some(gate) = &mut gate {
            let (mut later, mut recent) = (CustomerChangesSinceEdition::default(), None);
            if let Some(mut bulletin) = decode::<Bulletin>(&publication.bulletin) {
                (later, recent) = (std::mem::take(&mut bulletin.customers), bulletin.recent_customers.take());
                self.apply(bulletin, (shared.now() - gate.published_at).or_zero(), shared);
            }
            self.read_customers(customers, recent).await;
            if gate.newest == self.state().edition {
                self.core.change_customers(|active| match customers {
                    Some(reader) => reader
                        .changed_customer_map()
                        .map(|customer_map| active.customers.customer_map = customer_map.clone())
                        .is_some(),
                    None => later.apply_to(active),
                });
            } else if customers.as_ref().is_none_or(|reader| reader.customer_map().is_some()) {
                read =
                    self.adopt(&self.store.read_edition().await?, (&later, customers), gate.newest, shared);
                // The member may have published again in between.
                gate.newest = gate.newest.max(read.map_or(0, |(number, _)| number));
            }
        }
        let mut state = self.state();
        (state.gate, state.dataset_id) = (gate, dataset_id);
        state.reads_customers = customers.as_ref().is_some_and(|reader| reader.customer_map().is_none());
        (state.edition, state.refusal) = read.unwrap_or((state.edition, state.refusal));
        Ok(())
    }

    async fn read_customers(
        &self,
        customers: &mut Option<CustomersReader>,
        recent: Option<RecentCustomerChanges>,
    ) {
        let Some(recent) = recent else {
            *customers = None;
            return;
        };
        let reader = customers.get_or_insert_with(|| {
            let active = self.core.active();
            CustomersReader::new(active.is_known().then(|| active.customers.customer_map.clone()))
        });
        match reader.step(&self.store, &recent).await {
            Ok(true) => self.wake(),
            Ok(false) => {}
            // The store will soon refuse the old policies, so adopting new ones must not wait for the
            // customers.
            Err(error) => quorate_logging::debug!(%error, "the customers cannot be read"),
        }
    }

    /// Activates an encoded edition of the policies. Returns its number and, if it cannot be used, why.
    /// `None` if it is newer than the bulletin that was read, and needs customers that only its own
    /// publication has.
    fn adopt(
        &self,
        edition: &[u8],
        (later, customers): (&CustomerChangesSinceEdition, &mut Option<CustomersReader>),
        newest: u64,
        shared: SharedClock,
    ) -> Option<(u64, Option<&'static str>)> {
        let core = &self.core;
        let refusal = match Edition::decode(edition) {
            None => OTHER_FORMAT,
            Some(edition) if edition.redaction != core.redaction().fingerprint() => OTHER_REDACTION,
            Some(mut edition) => {
                let number = edition.number;
                if edition.lacks_customers {
                    edition = edition.with_customers(customers.as_ref()?.customer_map()?.clone());
                } else {
                    *customers = None;
                }
                edition.adopt(later, core, shared);
                return Some((number, None));
            }
        };
        core.activate(ActivePolicies::none(false, core.metrics()));
        Some((newest, Some(refusal)))
    }

    /// Passes a `bulletin` of this `age` on to the replica's limiter.
    fn apply(&self, bulletin: Bulletin, age: Micros, shared: SharedClock) {
        let (core, mut state) = (&self.core, self.state());
        state.admin_url = Some(bulletin.admin_url);
        if let Some(time) = &bulletin.time {
            core.time().import(time, shared.ahead_of_daemon.0);
        }
        core.faults().set_pool_stale(bulletin.is_partitioned || age > AWAY_AFTER);
        core.faults().set_cut_off(bulletin.faults.is_cut_off || age > SILENT_AFTER);
        if bulletin.is_slow {
            core.faults().note_slowness();
        }
        core.estimates().set_held(bulletin.holds_estimates);
        if bulletin.lacks_memory {
            core.faults().note_lack_of_memory();
        }
        core.faults().set_fail_opens(bulletin.faults.openings, shared.ahead_of_daemon.0);
        if let Some(dataset) = self.store.dataset() {
            core.faults().set_losses(bulletin.faults.losses, dataset.origin);
        }
        core.pool().set_lease_times(bulletin.lease_latency, bulletin.quickest_lease);
        core.replicas().set_alive(usize::try_from(bulletin.replicas).unwrap_or(usize::MAX));
        core.pauses().follow(bulletin.pauses);
        let limits = bulletin.new_buckets;
        let per_second = limits.share(bulletin.replicas.max(1), state.new_buckets);
        core.new_buckets().set_limits(NewBucketConfig { per_second, stored_max: limits.stored_max });
        if age <= AWAY_AFTER {
            core.new_buckets().set_stored(limits.stored);
            core.new_buckets().set_room_in(bulletin.room_in);
        }
        let mut paid: BTreeSet<_> = core.pool().debts().buckets().into_iter().collect();
        for Debt { bucket, tokens, rate, lasts } in bulletin.debts {
            paid.remove(&bucket);
            let debt = UncoveredDebt { tokens: tokens - rate.during(age), rate, lasts: lasts - age };
            core.pool().debts().set(bucket, Some(debt));
        }
        paid.into_iter().for_each(|bucket| core.pool().debts().set(bucket, None));
    }

    async fn send_status(&self, has_stopped: bool) {
        let Some(shared) = self.store.shared_clock() else { return };
        let Some(status) = self.status(has_stopped) else { return };
        // The member normally counts the store's keys. While it is away, the replica does.
        if self.pool.member_is_away()
            && status.new_buckets > 0
            && let Ok((stored, _)) = self.store.contains(Vec::new()).await
        {
            self.core.new_buckets().set_stored(stored);
        }
        let ((denials, particulars), bucket_denials) = match self.pool.member_is_away() {
            true => Default::default(),
            false => (self.core.denial_log().take(), self.core.bucket_denials().take()),
        };
        let report = ReplicaReport {
            from: self.identity.id,
            sent_at: shared.now(),
            status: Some(status),
            denials,
            particulars,
            bucket_denials,
            outcomes: take_outcomes(&self.core),
            unmatched: self.core.metrics().unmatched_requests.take(),
            usage: self.usage_watermark.status(&self.store, &self.core),
            ..ReplicaReport::default()
        };
        let sent = self.store.send(Mailbox::Member, encode(&report)).await;
        if sent != Err(StoreError::Unknown) {
            self.note_sent(sent.is_ok());
            if sent.is_err() {
                self.core.denial_log().merge(
                    (&report.denials, &report.particulars),
                    &self.core.active().customers.customer_map,
                    Minute::now(),
                );
                self.core.bucket_denials().merge(report.bucket_denials);
            }
        }
    }

    fn note_sent(&self, is_sent: bool) {
        let refused_in = self.store.dataset().map(|dataset| dataset.id).filter(|_| !is_sent);
        let mut state = self.state();
        let earlier = state.refused_since.filter(|(id, _)| Some(*id) == refused_in);
        state.refused_since = earlier.or(refused_in.map(|id| (id, clock::now())));
        state.has_sent = is_sent;
    }

    /// The replica's next status for the member. `None` if none is due.
    fn status(&self, has_stopped: bool) -> Option<ReplicaStatus> {
        let (core, now, mut state) = (&self.core, clock::now(), self.state());
        let is_ready = core.metrics().ready.get() == 1;
        let (since, was_ready, before) = state.status.unwrap_or((self.started_at, false, [0; 2]));
        if state.has_sent && !has_stopped && is_ready == was_ready && now < since + PUBLISH_PERIOD.percent(90)
        {
            return None;
        }
        let requests = core.metrics().requests();
        state.status = Some((now, is_ready, requests));
        state.new_buckets = core.new_buckets().take_requested_buckets();
        let mut traffic = core.meter().read();
        let mut rank = 0;
        traffic.buckets.retain(|bucket| {
            rank += 1;
            // Without its refunds, a bucket that was hot a moment ago would seem to exceed its bound.
            rank <= HOT_BUCKETS_MAX && bucket.idle == 0 || bucket.refunded.is_positive()
        });
        traffic.buckets.truncate(2 * HOT_BUCKETS_MAX);
        Some(ReplicaStatus {
            name: self.identity.name.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            is_ready,
            has_stopped,
            policies_version: core.active().version,
            uptime: now - self.started_at,
            span: now - since,
            requests: [0, 1].map(|result| requests[result].saturating_sub(before[result])),
            new_buckets: state.new_buckets,
            decisions: std::mem::take(&mut traffic.decisions),
            traffic,
        })
    }

    fn state(&self) -> MutexGuard<'_, FollowerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
