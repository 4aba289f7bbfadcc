//! What the lease loop proposes for the whole cluster while its region is the Raft leader.

use quorate_pool::{FEATURE_LEVEL, Op};
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerId;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::{LastOccurrence, RETRY_INTERVAL};
use quorate_store::RegionStore;

/// When the leader last proposed each of its cluster-wide operations.
#[derive(Debug, Default)]
pub(super) struct LeaderDuties {
    ticked: LastOccurrence,
    raised_level: LastOccurrence,
    /// The earliest scheduled customer change that was due when `Op::MakeDueChanges` was last proposed.
    /// `made_changes` is when that was.
    due: Option<(Micros, CustomerId)>,
    made_changes: LastOccurrence,
}

impl LeaderDuties {
    /// Whether to propose an entry, even an empty one, so that the pool's clock advances: see
    /// [`Pool::needs_ticks`](quorate_pool::Pool::needs_ticks).
    pub(super) fn needs_tick(&mut self, region: &Region<impl Log, impl RegionStore>, now: Micros) -> bool {
        // After an election, the pool's clock (Raft time) resumes from the last entry, so it falls behind the
        // wall clock. Regions notice that only when they apply a new entry. Until they report their clocks
        // again, the pool may refuse requests for the current window, and scheduled changes are late.
        let needs_time = || region.core().active().has_windows || region.pool().scheduled().count() > 0;
        let has_lost_time = || region.raft().is_new_leader_without_entry() && needs_time();
        !self.ticked.is_within(RETRY_INTERVAL, now)
            && (has_lost_time() || region.pool().needs_ticks())
            && region.raft().is_leader()
            && self.ticked.retry(now)
    }

    /// The operation that applies the customer changes whose scheduled date has come. One operation applies
    /// only some of them, so the next follows as soon as it has taken effect.
    pub(super) fn make_due_changes(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        now: Micros,
    ) -> Option<Op> {
        let due = {
            let pool = region.pool();
            (pool.scheduled().count() > 0).then_some(())?;
            pool.scheduled().due_by(pool.cluster().time(region.raft_time(&pool, now))?).next()?
        };
        let is_awaited = self.due == Some(due) && self.made_changes.is_within(RETRY_INTERVAL, now);
        (!is_awaited && region.raft().is_leader()).then_some(())?;
        self.due = Some(due);
        self.made_changes.set(now);
        Some(Op::MakeDueChanges)
    }

    /// Raises the cluster's feature level, if its log is from a release without leases. It waits until every
    /// member supports this release's level, and the log's loans (the forerunner of leases) have ended.
    pub(super) fn raise_level(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        now: Micros,
    ) -> Option<Op> {
        let is_below = {
            let pool = region.pool();
            !pool.regions().is_empty()
                && !pool.cluster().can_lease()
                && !pool.has_loans(region.raft_time(&pool, now))
        };
        let is_due =
            is_below && region.raft().is_leader() && region.raft().all_members_support(FEATURE_LEVEL);
        (is_due && self.raised_level.retry(now)).then_some(Op::RaiseFeatureLevel(FEATURE_LEVEL))
    }
}
