//! The region that the lease loop works for: its Raft log, its store (Redis or memory), its limiter and its
//! identity. A *session* is one daemon's unbroken use of the store. For each, the region joins the cluster
//! and gets a new *epoch*, the number under which it leases.
//!
//! The loop's parts in `quorate_leases` and `quorate_usage` all read one [`Region`], and keep one [`pace`].

pub mod pace;
mod takeover;

pub use takeover::Takeover;

use quorate_bugs::{Bug, planted};
use quorate_clock as clock;
use quorate_limiter::Core;
use quorate_pool::{Failovers, Pool, RegionId};
use quorate_quota::amount::Micros;
use quorate_quota::policy::RegionName;
use quorate_raft::{Log, PoolGuard, SharedPool};
use quorate_store::{RegionStore, Session};
use std::sync::Arc;

/// The region's log, store, limiter and identity. Only the lease loop itself changes this; its parts read it.
pub struct Region<L, S> {
    raft: L,
    pool: SharedPool,
    store: S,
    core: Arc<Core>,
    name: RegionName,
    /// Set on a standby daemon that has taken the region over from its main daemon.
    takeover: Option<Takeover>,
    /// The Raft node id for which `id` was looked up.
    node: Option<u64>,
    id: Option<RegionId>,
    session: Option<Session>,
    epoch: Option<u64>,
}

impl<L: Log, S: RegionStore> Region<L, S> {
    pub fn new(raft: L, store: S, core: Arc<Core>, name: RegionName) -> Self {
        let (pool, (takeover, node, id, session, epoch)) = (raft.pool(), Default::default());
        Self { raft, pool, store, core, name, takeover, node, id, session, epoch }
    }

    pub fn raft(&self) -> &L {
        &self.raft
    }

    /// Locks the local pool. Raft applies nothing meanwhile, and a second lock could deadlock.
    pub fn pool(&self) -> PoolGuard<'_> {
        self.pool.read()
    }

    /// The Raft time at `now`, extrapolated from the last entry that the locked `pool` has applied.
    pub fn raft_time(&self, pool: &Pool, now: Micros) -> Micros {
        self.raft.applied_at().raft_time(pool, now)
    }

    pub fn store(&self) -> &S {
        &self.store
    }

    /// The store, restricted to the session that the loop knows.
    pub fn session_store(&self) -> S {
        self.session.map_or_else(|| self.store.clone(), |session| self.store.only_in(session))
    }

    pub fn core(&self) -> &Arc<Core> {
        &self.core
    }

    pub fn name(&self) -> &RegionName {
        &self.name
    }

    /// The region's id in the pool, while it belongs to the cluster.
    pub fn id(&self) -> Option<RegionId> {
        self.id
    }

    /// The id under which the daemon reports its wall clock: the region's, or a standby's own.
    pub fn clock_id(&self) -> Option<RegionId> {
        self.id.map(|id| self.takeover.as_ref().map_or(id, Takeover::own_id))
    }

    pub fn session(&self) -> Option<Session> {
        self.session
    }

    /// The number under which the region leases, once it has joined under its current store session.
    pub fn epoch(&self) -> Option<u64> {
        self.epoch
    }

    /// The region's id and epoch, once it has both.
    pub fn joined(&self) -> Option<(RegionId, u64)> {
        self.id.zip(self.epoch)
    }

    pub fn is_standby(&self) -> bool {
        self.takeover.is_some()
    }

    /// Whether this is a standby that may serve only while the main daemon's offer of its Redis data stands.
    pub fn is_on_offer(&self) -> bool {
        self.takeover.as_ref().is_some_and(Takeover::is_on_offer)
    }

    /// Whether the store is attached under the session that the loop knows.
    pub fn is_attached(&self) -> bool {
        self.session.is_some() && self.store.session().borrow().session() == self.session
    }

    /// Whether the region may already spend from the store's current data. New data starts after a delay,
    /// during which replicas on a replaced Redis server may still use the reserves.
    pub fn has_dataset_started(&self) -> bool {
        self.store.dataset_origin().start <= self.store.now()
    }

    /// What a failover of the region's store does to the parts of leases that are kept in a partition.
    pub fn failovers(&self) -> Failovers {
        if self.store.hides_failovers() {
            Failovers::Hidden
        } else if self.store.can_fail_over() && self.core.replicas().are_expected() {
            Failovers::Strand
        } else {
            Failovers::Harmless
        }
    }

    /// Whether the region must keep renewing its liveness, the common deadline of its leases. It must if it
    /// may hold leases that last until then, or if its replicas rely on it.
    pub fn needs_liveness(&self) -> bool {
        let is_in_use = self.core.active().needs_liveness || self.is_on_offer();
        let pool = self.pool();
        // The parts of leases kept for a partition outlast the removal of the last token bucket policy, and
        // only a live region can return them.
        let must_return = || {
            pool.unacked(pool.version()).any(|late| Some(late) == self.id)
                && !pool.outdated_policies().is_empty()
        };
        pool.cluster().can_lease() && (is_in_use || must_return())
    }

    /// Whether the daemon's Raft node id has changed since `read_id`, as when peers report the region as
    /// removed.
    pub fn has_node_id_changed(&self) -> bool {
        self.raft.node_id() != self.node
    }

    /// Looks the region up in the local pool. Returns whether its membership has changed.
    pub fn read_id(&mut self) -> bool {
        self.node = self.raft.node_id();
        let member = self.node.map(|own| self.takeover.as_ref().map_or(own, Takeover::member));
        let id = member.and_then(|node| self.pool().region_of_node(&self.name, node));
        if std::mem::replace(&mut self.id, id) == id {
            return false;
        }
        if id.is_none() {
            quorate_logging::warn!(
                region = %self.name,
                "the region has left the cluster and now denies all requests"
            );
        }
        self.read_epoch();
        true
    }

    /// Begins a new session, under which the region must join again.
    pub fn set_session(&mut self, session: Session) {
        self.session = Some(session);
        self.epoch = self.epoch.filter(|_| planted(Bug::NoEpoch));
        self.read_epoch();
    }

    /// Adopts the pool's epoch for this region if it belongs to the current session.
    pub fn read_epoch(&mut self) {
        let (Some(id), Some(session)) = (self.id, self.session) else { return };
        if (planted(Bug::NoEpoch) || planted(Bug::TwoSessions)) && self.epoch.is_some() {
            return;
        }
        let (epoch, nonce) = self.pool().epoch(id);
        let joined = (nonce == session.nonce && epoch > 0).then_some(epoch);
        // A region has no data to lose before its first epoch.
        if joined != self.epoch && joined > Some(1) && !session.kept {
            self.core.metrics().store_data_losses.inc();
        }
        self.epoch = joined;
    }

    /// Makes this the region of a standby that has taken over from its member.
    pub fn take_over(&mut self, takeover: Takeover) {
        self.takeover = Some(takeover);
    }

    /// Why a standby's takeover has ended, if it has. `current` is the store's session.
    pub fn takeover_end(&mut self, current: Option<Session>) -> Option<&'static str> {
        self.takeover.as_mut()?.end(&self.pool.read(), self.id, current, clock::now())
    }
}
