//! The Redis store's public handle, which starts its tasks and routes each operation.
//!
//! The *member* is the region's main daemon, which votes in Raft. A *replica* is a further daemon that uses
//! the same Redis. A *standby* is a daemon that takes the region over if the member fails. A daemon is
//! *attached* while it has a *session*: the use of the data in Redis. The *control task* keeps it attached.

use super::attach::LastSessionState;
use super::batch_delay::{Arrivals, BatchDelay};
use super::config::{RedisConfig, RedisConfigError};
use super::deployment::Deployment;
use super::lane::Lane;
use super::memo::ServerRecord;
use super::owner::{OwnerObservation, OwnerWatch};
use super::placement::Placement;
use super::shards::Shards;
use super::split::by_shard;
use super::state::{ConnectionCell, RedisState, StoreSharing, lock};
use super::timeouts::{META_TTL, QUEUE_WAIT_MAX};
use super::wire::{DatasetMark, KeyPrefix};
use super::{batcher, control, installation, slots, stop, succession, worker};
use crate::accounts::{self, AccountedStore, Accounts, Dataset};
use crate::installation::{Folder, InstallationCheck, InstallationRefusal, Traces};
use crate::link::OtherDaemons;
use crate::resend::Answers;
use crate::{
    Contender, CountPage, CountStatus, Install, KeyCursor, Listing, Prepare, Prepared, Session, SessionState,
    StopNote, Store, StoreError, StoreHealth, StoredCount, Take, Taken, Unreported,
};
use futures::future::{join_all, try_join_all};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{BucketId, DatasetOrigin, Liveness};
use quorate_quota::matching::CHARGES_MAX;
use quorate_telemetry::metrics::StoreMetrics;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// A handle to a region's Redis. Clones share its connection; [`RedisStore::worker`] makes one for another
/// thread.
#[derive(Clone)]
pub struct RedisStore {
    pub(super) shards: Shards,
}

impl RedisStore {
    /// Starts the control task on the current runtime and returns at once. [`Self::session`] shows when the
    /// store is attached.
    ///
    /// # Errors
    /// If the configuration is invalid.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn connect(config: &RedisConfig) -> Result<Self, RedisConfigError> {
        Self::connect_as(config, 0, OtherDaemons::None)
    }

    /// Like [`Self::connect`], with the same errors, for the member with this Raft node id. Its sessions
    /// inherit that node's leases. `other_daemons` names the other daemons to
    /// [expect](crate::link::ReplicaLink::expect_daemons) at first.
    pub fn connect_as(
        config: &RedisConfig,
        node: u64,
        other_daemons: OtherDaemons,
    ) -> Result<Self, RedisConfigError> {
        Self::connect_member(config, node, other_daemons, None, None)
    }

    /// Like [`Self::connect_as`], with the same errors, but uses Redis only if the ownership `check` allows
    /// it.
    ///
    /// `folder` is the data folder, which records which server has all data, and its stop note. The store
    /// reads the last member's calls from that note, and leaves its own there when it is closed.
    pub fn connect_member(
        config: &RedisConfig,
        node: u64,
        other_daemons: OtherDaemons,
        check: Option<Arc<InstallationCheck>>,
        folder: Option<(&Path, Arc<StopNote>)>,
    ) -> Result<Self, RedisConfigError> {
        let mut state = Self::configure(config)?;
        (state.sharing, state.installation) = (StoreSharing::expecting(other_daemons), check);
        if let Some((data_dir, stop_note)) = folder {
            (state.server_record, state.stop_note) = (ServerRecord::open(data_dir), stop_note);
            succession::read_note(&state);
        }
        Ok(Self::run(state, LastSessionState::new(Contender { node, standby: false }, Vec::new())))
    }

    /// Checks whether the ownership check would refuse a member on this data `folder`, and changes nothing.
    /// If not, returns the value for [`Folder::silent`].
    ///
    /// # Errors
    /// If the configuration is invalid.
    pub async fn preview(
        config: &RedisConfig,
        folder: &Folder,
    ) -> Result<Result<Option<Traces>, InstallationRefusal>, RedisConfigError> {
        Ok(installation::preview(&Self::configure(config)?, folder).await)
    }

    /// Like [`Self::connect_as`], with the same errors, for the standby that takes over from the member
    /// `node`. It attaches only to the servers that it has `seen`, and only if the daemon that owns them is
    /// silent.
    pub fn take_over(
        config: &RedisConfig,
        node: u64,
        seen: OwnerObservation,
    ) -> Result<Self, RedisConfigError> {
        let sharing = StoreSharing { is_standby: true, ..StoreSharing::expecting(OtherDaemons::Replicas) };
        Self::start(config, sharing, LastSessionState::new(Contender { node, standby: true }, seen.run_ids))
    }

    /// Like [`Self::connect`], with the same errors, for a replica.
    pub fn follow(config: &RedisConfig) -> Result<Self, RedisConfigError> {
        Self::start(
            config,
            StoreSharing { is_replica: true, ..StoreSharing::default() },
            LastSessionState::default(),
        )
    }

    /// Lets a standby watch the daemon that owns the buckets. Only a standby with a `data_dir` can take part
    /// in the recovery after a failover.
    ///
    /// # Errors
    /// If the configuration is invalid.
    pub fn watch_owner(
        config: &RedisConfig,
        data_dir: Option<&Path>,
    ) -> Result<OwnerWatch, RedisConfigError> {
        let mut state = Self::configure(config)?;
        state.server_record = data_dir.map(ServerRecord::open).unwrap_or_default();
        Ok(OwnerWatch { state, connections: Vec::new() })
    }

    fn configure(config: &RedisConfig) -> Result<RedisState, RedisConfigError> {
        // Only the first provider installed in a process counts, and `main` installs the same one.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let deployment = Deployment::parse(config)?;
        for (what, name) in [("cluster.name", &config.cluster), ("region", &config.region)] {
            let legal = |b: u8| b.is_ascii_alphanumeric() || b".-_".contains(&b);
            if name.is_empty() || name.len() > 64 || !name.bytes().all(legal) {
                return Err(RedisConfigError::Name { what, name: name.clone() });
            }
        }
        if config.timeout < Duration::from_millis(1) || config.timeout > Duration::from_secs(10) {
            return Err(RedisConfigError::Timeout);
        }
        let tagged = deployment.shards() > 1;
        let tag = |shard| tagged.then(|| slots::tag(shard));
        let prefix = |shard| KeyPrefix::new(&config.cluster, &config.region, tag(shard));
        let mut state = RedisState::new(config.timeout, deployment, prefix);
        state.placement_rule = config.placement;
        Ok(state)
    }

    fn start(
        config: &RedisConfig,
        sharing: StoreSharing,
        history: LastSessionState,
    ) -> Result<Self, RedisConfigError> {
        let mut state = Self::configure(config)?;
        state.sharing = sharing;
        Ok(Self::run(state, history))
    }

    fn run(state: RedisState, history: LastSessionState) -> Self {
        let (store, batchers) = Self::from_state(Arc::new(state));
        let state = store.shards.state.clone();
        let cells: Vec<Arc<ConnectionCell>> =
            store.shards.lanes.iter().map(|lane| lane.cell.clone()).collect();
        tokio::spawn(async move {
            tokio::select! {
                () = control::supervise(&state, &cells, history) => {}
                _ = join_all(batchers) => {}
                () = state.until_closed() => {}
            }
            cells.iter().for_each(|cell| cell.live.store(None));
        });
        store
    }

    /// A handle with its own connections on the current runtime. They close when its last clone is dropped.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    #[must_use]
    pub fn worker(&self) -> Self {
        let (store, batchers) = Self::from_state(self.shards.state.clone());
        for (lane, batcher) in store.shards.lanes.iter().zip(batchers) {
            let (state, shard, cell) = (store.shards.state.clone(), lane.shard.clone(), lane.cell.clone());
            tokio::spawn(async move {
                tokio::select! {
                    () = worker::supervise(&shard, &cell) => {}
                    () = batcher => {}
                    () = state.until_closed() => {}
                }
                cell.live.store(None);
            });
        }
        store
    }

    fn from_state(state: Arc<RedisState>) -> (Self, Vec<impl Future<Output = ()> + Send + 'static>) {
        let (mut lanes, mut batchers) = (Vec::new(), Vec::new());
        let arrivals = Arrivals::default();
        for shard in &state.shards {
            let (jobs, queue) = mpsc::channel(batcher::QUEUE_MAX);
            let (shard, cell) = (shard.clone(), Arc::<ConnectionCell>::default());
            let (batch_delay, arrivals) = (BatchDelay::new(arrivals.clone()), arrivals.clone());
            lanes.push(Lane {
                shard: shard.clone(),
                cell: cell.clone(),
                jobs,
                only_in: None,
                required_placement: None,
                arrivals,
            });
            batchers.push(async move { batcher::run_batcher(&shard, &cell, queue, batch_delay).await });
        }
        (Self { shards: Shards { state, lanes: lanes.into() } }, batchers)
    }

    /// The current session, or the reason why there is none. If only the control task has lost its
    /// connection, the state is detached but workers still serve requests.
    #[must_use]
    pub fn session(&self) -> watch::Receiver<SessionState> {
        self.shards.state.session.subscribe()
    }

    /// See [`RegionStore::only_in`](crate::RegionStore::only_in).
    #[must_use]
    pub fn only_in(&self, session: Session) -> Self {
        let lanes = self.shards.lanes.iter().map(|lane| Lane { only_in: Some(session), ..lane.clone() });
        Self { shards: Shards { state: Arc::clone(&self.shards.state), lanes: lanes.collect() } }
    }

    /// When the data began, and whether absent buckets count as full, as far as that holds on every shard.
    /// Without a session, absent buckets are empty.
    #[must_use]
    pub fn dataset_origin(&self) -> DatasetOrigin {
        let each: Option<Vec<DatasetOrigin>> =
            self.shards.lanes.iter().map(|lane| self.shards.dataset_origin_of(lane)).collect();
        let start = each.iter().flatten().map(|dataset_origin| dataset_origin.start).max();
        let full = each.is_some_and(|each| each.iter().all(|dataset_origin| dataset_origin.full));
        DatasetOrigin { start: start.unwrap_or_else(|| self.now()), full }
    }

    /// See [`RegionStore::mark_full`](crate::RegionStore::mark_full), also for errors.
    pub async fn mark_full(&self, session: Session) -> Result<(), StoreError> {
        for lane in &*self.shards.lanes {
            lane.mark(session, DatasetMark::Full).await?;
        }
        self.accounts().inspect(|accounts| accounts.mark_nothing_spent());
        Ok(())
    }

    /// See [`RegionStore::renew`](crate::RegionStore::renew), also for errors.
    pub async fn renew(&self, session: Session, liveness: Option<Liveness>) -> Result<Micros, StoreError> {
        match &*self.shards.lanes {
            _ if self.shards.state.sharing.is_replica => Err(StoreError::Fenced),
            [lane] => lane.renew(session, liveness).await,
            _ => self.shards.renew(session, liveness).await,
        }
    }

    /// See [`RegionStore::can_fail_over`](crate::RegionStore::can_fail_over).
    #[must_use]
    pub fn can_fail_over(&self) -> bool {
        self.shards.state.can_fail_over()
    }

    /// See [`RegionStore::hides_failovers`](crate::RegionStore::hides_failovers).
    #[must_use]
    pub fn hides_failovers(&self) -> bool {
        self.shards.state.hides_failovers.load(Ordering::SeqCst)
    }

    /// See [`RegionStore::generation`](crate::RegionStore::generation).
    #[must_use]
    pub fn generation(&self) -> u64 {
        let of = |lane: &Lane| lane.shard.attached.borrow().as_ref().map(|attached| attached.generation);
        self.shards.lanes.iter().filter_map(of).max().unwrap_or_default()
    }

    /// Whether Redis is down after a failure, as opposed to not tried yet.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        let state = &self.shards.state;
        state.has_failed.load(Ordering::Relaxed) && state.health().down.is_some()
    }

    /// See [`RegionStore::now`](crate::RegionStore::now).
    #[must_use]
    pub fn now(&self) -> Micros {
        self.shards.now()
    }

    /// See [`RegionStore::write_note`](crate::RegionStore::write_note), also for errors.
    pub async fn write_note(&self, note: Vec<u8>) -> Result<(), StoreError> {
        self.write_value(None, |keys, _| keys.note(), note.into(), META_TTL).await
    }

    /// See [`RegionStore::read_note`](crate::RegionStore::read_note), also for errors.
    pub async fn read_note(&self) -> Result<Vec<u8>, StoreError> {
        self.shards.state.sharing.must_read_note.store(false, Ordering::SeqCst);
        Ok(self.get(self.first_lane()?.live()?.attached.keys.note()).await?.into())
    }

    /// See [`RegionStore::unreported`](crate::RegionStore::unreported), also for errors.
    pub async fn unreported(&self, max: usize, listing: Listing) -> Result<Unreported, StoreError> {
        let shards = self.shards.lanes.len();
        let each = self.shards.present().map(|(_, lane)| lane.unreported(max.div_ceil(shards), listing));
        let each = try_join_all(each).await?;
        let backlog = each.iter().map(|shard| shard.backlog).max().unwrap_or_default();
        let is_partial = each.len() < shards;
        Ok(Unreported {
            counts: each.into_iter().flat_map(|shard| shard.counts).collect(),
            backlog,
            is_partial,
        })
    }

    /// See [`RegionStore::is_away`](crate::RegionStore::is_away).
    #[must_use]
    pub fn is_away(&self, bucket: &BucketId) -> bool {
        let state = &self.shards.state;
        let shard = || state.shards.get(state.placement()?.shard_of(bucket));
        state.shards.len() > 1 && shard().is_some_and(|shard| state.is_away(shard))
    }

    /// See [`RegionStore::salvaged`](crate::RegionStore::salvaged).
    #[must_use]
    pub fn salvaged(&self) -> Option<(u64, Vec<StoredCount>)> {
        lock(&self.shards.state.salvaged).take()
    }

    /// See [`RegionStore::find_counts`](crate::RegionStore::find_counts), also for errors.
    pub async fn find_counts(&self, from: KeyCursor) -> Result<CountPage, StoreError> {
        let lanes = &self.shards.lanes;
        lanes.get(from.shard).ok_or(StoreError::Unavailable)?.find_counts(from, lanes.len()).await
    }

    /// See [`RegionStore::mark_counts`](crate::RegionStore::mark_counts), also for errors.
    pub async fn mark_counts(&self, counts: Vec<StoredCount>, mark: CountStatus) -> Result<(), StoreError> {
        let lanes = match &*self.shards.lanes {
            [lane] => return lane.mark_counts(&counts, mark).await,
            lanes => lanes,
        };
        let placement = self.shards.placement_for(&counts)?;
        let each = by_shard(placement, counts, |count| &count.bucket).into_iter().map(
            |(shard, (_, counts))| async move {
                lanes
                    .get(shard)
                    .ok_or(StoreError::Unavailable)?
                    .placed(placement)
                    .mark_counts(&counts, mark)
                    .await
            },
        );
        // The other shards' counts get their status even if one shard fails.
        join_all(each).await.into_iter().collect()
    }

    /// Sets the accounts on disk, which carry the spending of `split` quotas over a loss of Redis' data.
    pub fn set_accounts(&self, accounts: Arc<Accounts>) {
        // The first call wins.
        let _ = self.shards.state.accounts.set(accounts);
    }

    #[must_use]
    pub fn accounts(&self) -> Option<&Arc<Accounts>> {
        self.shards.state.accounts.get()
    }

    pub fn set_metrics(&self, metrics: StoreMetrics) {
        // The first call wins.
        let _ = self.shards.state.metrics.set(metrics);
    }

    /// The smoothed round trip of the control task's heartbeat.
    #[must_use]
    pub fn rtt(&self) -> Duration {
        self.shards.state.rtt()
    }

    /// The store's condition, as `/readyz` reports it.
    #[must_use]
    pub fn health(&self) -> StoreHealth {
        self.shards.state.health()
    }

    /// Closes all connections of this handle and its workers. First hands the daemon's recent calls to a
    /// member, which can resend them after a failover. A replica waits up to `within` for Redis and its
    /// member; other daemons ignore that time.
    pub async fn close(&self, within: Duration) {
        stop::close(&self.shards, within).await;
    }
}

impl AccountedStore for RedisStore {
    fn dataset(&self) -> Option<Dataset> {
        let attached = &self.shards.lanes.first()?.shard.attached;
        let (id, of_first) =
            attached.borrow().as_ref().map(|of| (of.keys.dataset_id, of.dataset_origin()))?;
        let origin = if self.shards.lanes.len() == 1 { of_first } else { self.dataset_origin() };
        let now = quorate_clock::now();
        Some(Dataset { id, origin, clock_offset: self.shards.time_at(now) - now })
    }

    async fn take_direct(&self, take: Take) -> Result<Taken, StoreError> {
        let started_at = take.accounts.started_at.unwrap_or_else(Instant::now);
        let until = started_at + self.shards.timeout().max(QUEUE_WAIT_MAX);
        if take.charges.len() > CHARGES_MAX
            || self.shards.state.sharing.must_read_note.load(Ordering::Acquire)
        {
            return Err(StoreError::Unavailable);
        }
        match &*self.shards.lanes {
            [lane] => lane.take(take, Placement::ByBucket, until).await,
            _ => Box::pin(self.shards.take(take, until)).await,
        }
    }
}

impl Store for RedisStore {
    async fn take(&self, take: Take) -> Result<Taken, StoreError> {
        match self.accounts().filter(|_| !take.accounts.windows.is_empty()) {
            Some(accounts) => Box::pin(accounts::take(self, accounts, take)).await,
            None => self.take_direct(take).await,
        }
    }

    fn emptied_at(&self) -> Option<Micros> {
        self.dataset()?.emptied_at()
    }

    fn last_usage_totals(&self, dataset_id: u64, span: Micros) -> Option<Answers> {
        let [lane] = &*self.shards.lanes else { return None };
        let writers = lane.shard.writers_of(dataset_id)?;
        Some(writers.journal().own_calls.answers(dataset_id, span))
    }

    async fn contains(&self, buckets: Vec<BucketId>) -> Result<(u64, Vec<bool>), StoreError> {
        match &*self.shards.lanes {
            [lane] => lane.contains(&buckets).await.map(|(keys, held)| (keys.without_receipts(), held)),
            _ => self.shards.contains(&buckets).await,
        }
    }

    async fn prepare(&self, prepares: Vec<Prepare>) -> Result<(Micros, Vec<Prepared>), StoreError> {
        match &*self.shards.lanes {
            [lane] => {
                let (now, prepared) = lane.prepare(prepares).await?;
                Ok((now.unwrap_or_else(|| self.now()), prepared))
            }
            _ => self.shards.prepare(prepares).await,
        }
    }

    async fn install(&self, installs: Vec<Install>) -> Result<Vec<Tokens>, StoreError> {
        match &*self.shards.lanes {
            [lane] => lane.install(installs).await,
            _ => self.shards.install(installs).await,
        }
    }
}
