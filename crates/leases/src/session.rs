//! Joins the region to the cluster for each new *session*: one daemon's unbroken use of the store. The join
//! gives it a new *epoch*, the number under which it then leases.
//!
//! The region also tells the pool which *dataset* it has (the store's data since it was last empty), and
//! tells the store whether buckets without a key are full.

use quorate_bugs::{Bug, planted};
use quorate_pool::{DescribeDataset, Gaps, Join, MemberPhase, NameDataset, Op, RegionId, TakeOver};
use quorate_quota::amount::Micros;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::LastOccurrence;
use quorate_store::RegionStore;

/// Whether an earlier daemon of the region may have used a store, and so spent from the reserves.
pub(super) fn may_have_had_session(raft: &impl Log) -> bool {
    raft.acknowledged_version() > 0
}

/// Records on disk that the region has used a store, by acknowledging policy version 1. Acknowledging that
/// version promises nothing else.
pub(super) async fn remember_session(raft: &impl Log) {
    if !may_have_had_session(raft)
        && let Err(error) = raft.acknowledge(1).await
    {
        quorate_logging::debug!(%error, "the first session with the store cannot be noted yet");
    }
}

/// The cluster time. A region that is leaving takes it from its local pool, since the pool ignores that
/// region's clock reports.
fn cluster_time(region: &Region<impl Log, impl RegionStore>, me: RegionId, now: Micros) -> Option<Micros> {
    region.core().time().now().or_else(|| {
        let pool = region.pool();
        let is_leaving = pool.members().any(|member| member.id == me && member.phase != MemberPhase::Active);
        if is_leaving { pool.cluster().time(region.raft_time(&pool, now)) } else { None }
    })
}

/// The region's progress in joining the cluster under one session.
#[derive(Debug, Default)]
pub(super) struct Joining {
    joined: LastOccurrence,
    /// When the region last proposed the id of the store's data.
    named_dataset: LastOccurrence,
    /// When the region last proposed which counts the store's data lacks.
    described: LastOccurrence,
    /// Buckets without a key in the store must not be marked as full. Either that is done already, or an
    /// earlier session may have spent from them.
    marked_full: bool,
}

impl Joining {
    /// If the region `had_session`, it may have spent its reserves even without joining, so it never marks
    /// absent buckets as full.
    pub(super) fn new(had_session: bool) -> Self {
        let forgets = planted(Bug::FullAfterLoss) || planted(Bug::NoEpoch);
        Self { marked_full: had_session && !forgets, ..Self::default() }
    }

    /// When the join was last proposed.
    pub(super) fn joined(&self) -> LastOccurrence {
        self.joined
    }

    /// The operation that joins under the current session, until the pool has applied it.
    pub(super) fn join(&mut self, region: &Region<impl Log, impl RegionStore>, now: Micros) -> Option<Op> {
        let (me, session) = (region.id()?, region.session()?);
        let (previous, nonce) = region.pool().epoch(me);
        if nonce == session.nonce || planted(Bug::TwoSessions) && region.epoch().is_some() {
            return None;
        }
        // A daemon that has been displaced from the store must not end the epoch of the daemon that took
        // over.
        if !region.is_attached() || !self.joined.retry(now) {
            return None;
        }
        let join = Join { region: me, previous, nonce: session.nonce };
        Some(if region.is_on_offer() {
            Op::TakeOver(TakeOver { join, dataset_id: session.dataset_id })
        } else {
            Op::Join(join)
        })
    }

    /// The operation that tells the pool the id of the store's data, with or after the join. Every lease
    /// needs that id, so a region leases nothing from the log of an older release. `reported` is the epoch in
    /// which the last daemon stopped, if it had reported all usage.
    pub(super) fn name_dataset(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        reported: Option<u64>,
        now: Micros,
    ) -> Option<Op> {
        let (me, session, pool) = (region.id()?, region.session()?, region.pool());
        let is_known = pool.epoch(me).1 == session.nonce && pool.cluster().knows_dataset(me);
        let is_due = pool.cluster().can_lease() && !is_known && self.named_dataset.retry(now);
        let name = NameDataset { region: me, nonce: session.nonce, dataset_id: session.dataset_id };
        is_due.then_some(Op::NameDataset { name, stopped_in: reported })
    }

    /// Tells the pool for which windows the store, and the member's accounts of `split` quotas, do not know
    /// what was spent. Operators then see how many tokens that withholds.
    pub(super) fn describe_dataset(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        now: Micros,
    ) -> Option<Op> {
        let ((me, _), session, store) = (region.joined()?, region.session()?, region.store());
        let known = {
            let pool = region.pool();
            (pool.cluster().can_lease()
                && pool.cluster().knows_dataset(me)
                && !self.awaits_marking_buckets_full(region))
            .then(|| pool.cluster().gaps(me))?
        };
        let (origin, time) = (store.dataset_origin(), cluster_time(region, me, now)?);
        let starts_in = origin.start - store.now();
        let lost_until =
            || region.core().time().latest_lost_window_start(now + starts_in).unwrap_or(time + starts_in);
        let until = known.map_or_else(|| (!origin.full).then(lost_until), |known| known.store);
        // A standby has no accounts of `split` quotas, so it keeps what the pool knows of them.
        let accounts = store.accounts_coverage().or(known.map(|known| (known.accounts, known.has_advances)));
        let (accounts, has_advances) = accounts.unwrap_or((Micros::MAX, true));
        let gaps = Gaps { store: until, accounts: accounts.min(until.unwrap_or_default()), has_advances };
        let is_due = known != Some(gaps) && region.is_attached() && self.described.retry(now);
        let starts_in = known.is_none().then_some(starts_in);
        is_due.then_some(Op::DescribeDataset(DescribeDataset {
            region: me,
            nonce: session.nonce,
            gaps,
            starts_in,
        }))
    }

    /// Whether the region has joined for the first time, and its buckets are still empty.
    pub(super) fn awaits_marking_buckets_full(&self, region: &Region<impl Log, impl RegionStore>) -> bool {
        region.epoch() == Some(1)
            && !self.marked_full
            && region.session().is_some_and(|session| !session.kept)
    }

    /// On the region's first join, tells the store that buckets without a key are full. It does not if an
    /// earlier session may have spent from them.
    pub(super) async fn mark_full(&mut self, region: &Region<impl Log, impl RegionStore>) {
        let (Some(session), Some(epoch)) = (region.session(), region.epoch()) else { return };
        if self.marked_full || session.kept || epoch != 1 && !planted(Bug::FullAfterLoss) {
            return;
        }
        region.core().store_is_new();
        let marked = region.store().mark_full(session).await;
        region.core().denials().invalidate_all();
        match marked {
            Ok(()) => self.marked_full = true,
            Err(error) => quorate_logging::debug!(%error, "buckets cannot be marked as full yet"),
        }
    }
}
