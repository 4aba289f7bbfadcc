//! Publishes the state of the region's main daemon (the *member*) in Redis, for its replicas. An *edition* is
//! a numbered set of policies, and the *bulletin* has the state that changes often. The store's *gate*
//! refuses calls made under an edition that is too old.
//!
//! A change takes three steps. The store admits the new edition beside the old. Replicas get [`ADOPT_WITHIN`]
//! to read it. Then the gate excludes the old edition, and the lease loop may acknowledge the change.
//!
//! Cluster time reaches replicas in the bulletin, and they keep it running while the member is away. It may
//! then be ahead of the time that the next member learns. Member and replicas remember that, so that a quota
//! window which replicas have entered does not start again.

#[cfg(test)]
mod tests;

use super::customers::CustomersWriter;
use super::edition::{CustomerChangesSinceEdition, Edition};
use super::history::{ReplicaHistory, ReplicaHistoryFile};
use super::messages::{
    Bulletin, Debt, KnownFaults, NewBuckets, NewsBatch, PUBLISH_PERIOD, SILENT_AFTER, decode, encode,
};
use super::roster::Roster;
use futures::future::join_all;
use quorate_clock as clock;
use quorate_leases::LoopProgress;
use quorate_limiter::Core;
use quorate_limiter::active::ActivePolicies;
use quorate_limiter::new_buckets::NewBucketConfig;
use quorate_limiter::replica_state::Enforced;
use quorate_pool::UncoveredDebt;
use quorate_quota::amount::Micros;
use quorate_store::accounts::Accounts;
use quorate_store::link::{
    Mailbox, OtherDaemons, Publication, REPLICA_GATE_LIFETIME_MAX, ReplicaGate, ReplicaLink, SharedClock,
};
use quorate_store::{Session, SessionState, StoreError};
use quorate_usage::ReplicaUsage;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::watch;

/// How long the store still accepts calls under replaced policies, so that replicas can read the new ones. It
/// exceeds [`PUBLISH_PERIOD`].
const ADOPT_WITHIN: Micros = Micros::millis(2_000);
/// A region that has had no replica for this long is treated as a single daemon again.
const RETIRE_AFTER: Micros = Micros::seconds(600);
/// Up to this many replicas are told of a change at once. More would hold Redis up by reading together.
const NOTIFIED_MAX: usize = 32;
/// The most debts of other regions in one bulletin. A replica that misses one still spends only its region's
/// own tokens and overdraft.
const DEBTS_MAX: usize = 1_024;
/// Buckets that callers have newly paused cause an extra publication at most this often.
const PAUSES_GAP: Micros = Micros::millis(250);

/// The member's settings that concern its replicas.
#[derive(Clone, Debug)]
pub struct HostConfig {
    /// The URL of the member's admin listener, to which replicas refer operators.
    pub admin_url: String,
    /// The limits on new buckets, for all daemons of the region together.
    pub new_buckets: NewBucketConfig,
    /// The lease loop's progress.
    pub progress: watch::Receiver<LoopProgress>,
    /// The state of the member's session with the store: see
    /// [`RegionStore::session`](quorate_store::RegionStore::session).
    pub sessions: watch::Receiver<SessionState>,
    pub usage: Arc<ReplicaUsage>,
}

/// Writes the member's policies, customers and bulletin to the store, for its replicas.
pub(super) struct Publisher<S, H> {
    pub store: S,
    pub core: Arc<Core>,
    pub accounts: Option<Arc<Accounts>>,
    pub roster: Arc<Roster>,
    history: H,
    /// Whether the region has or had replicas, as last read from `history` or written to it.
    known_history: ReplicaHistory,
    pub config: HostConfig,
    /// The state of the last publication. `None` before the first one of a session.
    published: Option<LastPublication>,
    /// The member has had policies. If they become unknown after that, the region was removed.
    had_policies: bool,
    /// Since when the member has published without hearing a replica.
    alone_since: Option<Micros>,
    /// How many new buckets the member's own callers brought in the last period, and when that ended.
    new_buckets: (u64, Micros),
}

/// What the member last published in the store for its replicas.
struct LastPublication {
    session: Session,
    /// The number of the oldest edition of the policies that the store accepts. `None` if nothing is
    /// published.
    oldest: Option<u64>,
    newest: u64,
    /// The policies of the newest edition. `None` if another session wrote it, or a publication failed.
    active: Option<Arc<ActivePolicies>>,
    bulletin: Bulletin,
    debt_changes: u64,
    pause_changes: u64,
    at: Micros,
    /// The published editions, each with the time from which the store must refuse all older ones.
    edition_cutoffs: VecDeque<(Micros, u64, Enforced)>,
    /// Writes the customers to the store. `None` until the member may publish.
    customers: Option<CustomersWriter>,
}

impl<S: ReplicaLink, H: ReplicaHistoryFile> Publisher<S, H> {
    pub fn new(
        store: S,
        core: Arc<Core>,
        accounts: Option<Arc<Accounts>>,
        history: H,
        config: HostConfig,
    ) -> Self {
        let known_history = history.read();
        let mut publisher = Self {
            store,
            core,
            accounts,
            roster: Arc::new(Roster::new(Arc::clone(&config.usage))),
            history,
            known_history,
            config,
            published: None,
            had_policies: false,
            alone_since: None,
            new_buckets: (0, clock::now()),
        };
        publisher.apply(known_history);
        publisher
    }

    /// Tells the store, the limiter and the accounts of `split` quotas whether the region has, or has had,
    /// replicas.
    fn apply(&mut self, history: ReplicaHistory) {
        self.known_history = history;
        self.store.expect_daemons(history.other_daemons());
        self.core.expect_replicas(history.other_daemons() != OtherDaemons::None);
        if let Some(accounts) = self.accounts.as_ref().filter(|_| history != ReplicaHistory::Never) {
            accounts.grant_advances();
        }
    }

    /// Returns once the region has replicas, and that fact is saved on disk.
    pub async fn wait_for_replicas(&mut self) {
        let mut is_recorded = self.core.replicas().are_expected();
        let mut sessions = self.config.sessions.clone();
        while !is_recorded {
            if self
                .store
                .read_publication()
                .await
                .is_ok_and(|publication| publication.has_mail || publication.gate.is_some())
            {
                self.apply(ReplicaHistory::Present);
                match self.history.write(ReplicaHistory::Present).await {
                    Ok(()) => {
                        quorate_logging::info!(
                            "this region has replicas, so `on_store_failure: local` now means `deny`"
                        );
                        is_recorded = true;
                        continue;
                    }
                    Err(error) => {
                        quorate_logging::warn!(%error, "replicas cannot start until data_dir is writable")
                    }
                }
            }
            tokio::select! {
                biased;
                Ok(()) = sessions.changed() => {}
                () = tokio::time::sleep(PUBLISH_PERIOD.to_duration()) => {}
            }
        }
    }

    /// Saves on disk whether the region has a standby. Only after that may the lease loop allow the standby
    /// to go on with the store's data.
    async fn follow_standby(&mut self) {
        let has_standby = self.config.progress.borrow().has_standby;
        let history =
            has_standby.map(|has| if has { ReplicaHistory::Standby } else { ReplicaHistory::Present });
        if let Some(history) = history.filter(|history| *history != self.known_history)
            && self.history.write(history).await.is_ok()
        {
            self.apply(history);
        }
    }

    /// Publishes if something has changed or the last publication is a period old.
    pub async fn step(&mut self) -> Result<(), StoreError> {
        self.follow_standby().await;
        let alone_since = self.alone_since.take().filter(|_| self.known_history != ReplicaHistory::Standby);
        let session = self.config.sessions.borrow().session().ok_or(StoreError::Unavailable)?;
        let mut published = match self.published.take().filter(|published| published.session == session) {
            Some(published) => published,
            None => self.read(session).await?,
        };
        let result = self.publish(&mut published).await;
        self.published = Some(published);
        result?;
        let now = clock::now();
        self.alone_since = alone_since.or(Some(now)).filter(|_| self.core.replicas().alive() == 0);
        if self.alone_since.is_some_and(|since| now >= since + RETIRE_AFTER) {
            let customers = self.published.take().and_then(|published| published.customers);
            self.alone_since = None;
            if !self.store.publish(session, None).await? {
                return Err(StoreError::Unavailable);
            }
            if self.history.write(ReplicaHistory::Past).await.is_ok() {
                quorate_logging::info!("this region no longer has replicas");
            }
            self.apply(ReplicaHistory::Past);
            self.core.time().set_published(None, Micros::ZERO);
            self.core.new_buckets().set_limits(self.config.new_buckets);
            if let Some(customers) = customers {
                customers.remove(&self.store).await?;
            }
        }
        Ok(())
    }

    /// Deletes the publication, so that no replica can start serving before the next member does. It stays if
    /// a standby may need the replicas. Returns whether it was deleted.
    pub async fn withdraw(&mut self) -> bool {
        let session =
            self.config.sessions.borrow().session().filter(|_| self.known_history != ReplicaHistory::Standby);
        let Some(session) = session.filter(|_| self.config.progress.borrow().has_standby == Some(false))
        else {
            return false;
        };
        self.published = None;
        self.store.publish(session, None).await == Ok(true)
    }

    /// Reads the publication that an earlier session has left in the store, and takes over its cluster time
    /// and its orders to fail open.
    async fn read(&self, session: Session) -> Result<LastPublication, StoreError> {
        // Replicas must not find tokens in the store that the member has spent during an outage.
        self.core.repay_local_buckets(&self.store).await?;
        let publication = self.store.read_publication().await?;
        let bulletin: Bulletin = decode(&publication.bulletin).unwrap_or_default();
        let shared = self.store.shared_clock().ok_or(StoreError::Unavailable)?;
        self.core.time().set_published(bulletin.time.as_ref(), shared.ahead_of_daemon.0);
        self.core.replicas().set_found_version(session, bulletin.version);
        self.core.faults().merge_fail_opens(bulletin.faults.openings.clone(), shared.ahead_of_daemon.0);
        let absence = publication.gate.map_or(Micros::ZERO, |gate| shared.now() - gate.published_at);
        if absence > SILENT_AFTER {
            self.core.faults().note_absence(absence - SILENT_AFTER);
        }
        Ok(LastPublication {
            session,
            oldest: publication.gate.map(|ReplicaGate { oldest, .. }| oldest),
            newest: publication.gate.map_or(0, |ReplicaGate { newest, .. }| newest),
            active: None,
            bulletin,
            debt_changes: 0,
            pause_changes: 0,
            at: Micros::ZERO,
            edition_cutoffs: VecDeque::new(),
            customers: None,
        })
    }

    /// Whether the member may replace the policies that are published in the store. A starting member may do
    /// so once it has joined, or if its own policies are at least as new.
    fn may_publish(&mut self, active: &ActivePolicies, published: &LastPublication) -> bool {
        self.had_policies |= active.is_known();
        if !active.is_known() {
            return self.had_policies;
        }
        let has_caught_up = self.config.progress.borrow().epoch.is_some();
        !active.awaits_store && (has_caught_up || active.version >= published.bulletin.version)
    }

    async fn write_customers(&mut self, published: &mut LastPublication) -> Result<(), StoreError> {
        let (active, policies) = (self.core.active(), self.config.progress.borrow().policies);
        // The lease loop tells its progress just after it has activated the first policies.
        if !self.may_publish(&active, published) || active.is_known() && policies == 0 {
            return Err(StoreError::Unavailable);
        }
        let (session, customer_map) = (published.session, &active.customers.customer_map);
        published
            .customers
            .get_or_insert_with(|| CustomersWriter::new(session, customer_map))
            .step(&self.store, customer_map)
            .await;
        Ok(())
    }

    /// Publishes the bulletin if it has news or is due, and a new edition if the policies have changed.
    async fn publish(&mut self, published: &mut LastPublication) -> Result<(), StoreError> {
        self.write_customers(published).await?;
        let now = clock::now();
        let active = self.core.active();
        let shared = self.store.shared_clock().ok_or(StoreError::Unavailable)?;
        let spend_until = self.config.progress.borrow().replicas_may_spend_until;
        let lasts = spend_until
            .map_or(REPLICA_GATE_LIFETIME_MAX, |until| (until - now).min(REPLICA_GATE_LIFETIME_MAX));
        if !self.may_publish(&active, published) || !lasts.is_positive() {
            return Err(StoreError::Unavailable);
        }
        let is_new = !published.active.as_ref().is_some_and(|last| last.has_policies_of(&active));
        let recent =
            published.customers.as_ref().map(|customers| customers.recent(&active.customers.customer_map));
        let last_recent = published.bulletin.recent_customers.as_ref();
        let has_changes = recent.as_ref().is_some_and(|recent| recent.is_news(last_recent));
        let debt_changes = self.core.pool().debts().changes();
        let has_first_time = published.bulletin.time.is_none() && self.core.time().now().is_some();
        let (faults, last_faults) = (self.core.faults(), &published.bulletin.faults);
        let has_faults = faults.link().is_cut_off() != last_faults.is_cut_off
            || self.config.progress.borrow().is_slow != published.bulletin.is_slow
            || faults.fail_opens(Micros::ZERO).revision != last_faults.openings.revision
            || !faults.losses().withheld.keys().eq(last_faults.losses.withheld.keys());
        let pause_changes = self.core.pauses().revision();
        let has_pauses = pause_changes != published.pause_changes && now >= published.at + PAUSES_GAP;
        let is_news = is_new
            || has_pauses
            || has_faults
            || has_changes
            || has_first_time
            || debt_changes != published.debt_changes;
        let due_move = published.edition_cutoffs.iter().rfind(|(at, ..)| *at <= now).copied();
        let moves_gate = due_move.is_some_and(|(_, number, _)| Some(number) != published.oldest);
        if !is_news && !moves_gate && now < published.at + PUBLISH_PERIOD {
            return Ok(());
        }
        let session = published.session;
        if is_new {
            // Edition numbers come from the clock, so they grow across sessions. The dataset's id keeps those
            // of two datasets apart.
            let by_clock = session.dataset_id / 2 + shared.now().0.unsigned_abs();
            published.newest = by_clock.max(published.newest + 1);
        }
        let newest = published.newest;
        let oldest = due_move.map(|(_, number, _)| number).or(published.oldest).unwrap_or(newest);
        let edition = is_new.then(|| Edition::of(newest, &active, &self.core, shared).encode());
        self.core.time().set_published(published.bulletin.time.as_ref(), shared.ahead_of_daemon.0);
        let bulletin = Bulletin {
            recent_customers: recent,
            ..self.bulletin(active.version, shared, &published.bulletin)
        };
        (published.oldest, published.active) = (Some(oldest), None);
        let is_everywhere = self
            .store
            .publish(
                session,
                Some(Publication { oldest, newest, edition, bulletin: encode(&bulletin), lasts }),
            )
            .await?;

        // Until the store's new data starts, replicas on a replaced Redis server may use any edition. So may
        // those on an unreachable shard.
        let has_started = self.store.dataset().is_some_and(|d| now + d.clock_offset >= d.origin.start);
        if let Some((.., enforced)) = due_move.filter(|_| has_started && is_everywhere) {
            self.core.replicas().set_enforced(enforced);
        }
        published.edition_cutoffs.retain(|(at, ..)| *at > now);
        let enforced = Enforced { session, version: active.version };
        published.edition_cutoffs.push_back((clock::now() + ADOPT_WITHIN, newest, enforced));
        (published.active, published.bulletin) = (Some(active), bulletin);
        (published.debt_changes, published.pause_changes, published.at) = (debt_changes, pause_changes, now);
        if is_news && self.core.replicas().alive() <= NOTIFIED_MAX {
            let news = encode(&NewsBatch { has_published: true, ..NewsBatch::default() });
            let ids = self.roster.ids().into_iter();
            join_all(ids.map(|id| self.store.send(Mailbox::Replica(id), news.clone()))).await;
        }
        Ok(())
    }

    /// Builds the next bulletin. Also sets the member's own part of the rate of new buckets.
    fn bulletin(&mut self, version: u64, shared: SharedClock, before: &Bulletin) -> Bulletin {
        let (core, now) = (&self.core, clock::now());
        if now >= self.new_buckets.1 + PUBLISH_PERIOD {
            self.new_buckets = (core.new_buckets().take_requested_buckets(), now);
            core.new_buckets().add_requested_buckets(self.roster.new_buckets());
        }
        let replicas = u32::try_from(core.replicas().alive()).unwrap_or(u32::MAX);
        let NewBucketConfig { per_second, stored_max } = self.config.new_buckets;
        let wanted = self.roster.new_buckets().saturating_add(self.new_buckets.0);
        let new_buckets = NewBuckets { per_second, stored_max, stored: core.new_buckets().stored(), wanted };
        let per_second = new_buckets.share(replicas, self.new_buckets.0);
        core.new_buckets().set_limits(NewBucketConfig { per_second, stored_max });
        let debt = |(bucket, UncoveredDebt { tokens, rate, lasts })| Debt { bucket, tokens, rate, lasts };
        let debts = core.pool().debts().list(DEBTS_MAX).into_iter().map(debt).collect();
        // A restarted member keeps the replicas' pauses until it knows the time again.
        let mut pauses =
            core.time().now().map_or_else(|| before.pauses.clone(), |time| core.pauses().running(time));
        pauses.retain(|_, pause| {
            pause.values = Arc::default();
            true
        });
        Bulletin {
            pauses,
            version,
            admin_url: self.config.admin_url.clone(),
            // A restarted member needs a quorum to learn the time. The store's clock has kept it meanwhile.
            time: core.time().export(shared.ahead_of_daemon.0).or_else(|| before.time.clone()),
            is_partitioned: core.link().is_pool_stale(),
            lease_latency: core.pool().lease_latency(),
            quickest_lease: core.pool().quickest_lease(),
            replicas,
            new_buckets,
            debts,
            unused: Vec::new(),
            customers: CustomerChangesSinceEdition::default(),
            recent_customers: None,
            second_unused_flag: false,
            unused_flag: false,
            is_slow: self.config.progress.borrow().is_slow,
            lacks_memory: core.faults().lacks_memory(),
            holds_estimates: core.estimates().are_held(),
            room_in: core.new_buckets().room_in(),
            faults: KnownFaults {
                is_cut_off: core.link().is_cut_off(),
                losses: Arc::unwrap_or_clone(core.faults().losses()),
                openings: core.faults().fail_opens(shared.ahead_of_daemon.0),
            },
        }
    }
}
