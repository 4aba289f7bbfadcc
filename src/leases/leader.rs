//! What the lease loop proposes for the whole cluster while its region is the Raft leader.

use super::pace::{Last, RETRY_INTERVAL};
use super::region::Region;
use crate::pool::{FEATURE_LEVEL, Op};
use crate::quota::amount::Micros;
use crate::raft::{Log, PEER_LEVEL_MIN};
use crate::store::RegionStore;

#[derive(Debug, Default)]
pub(super) struct Leader {
    ticked: Last,
    raised_level: Last,
}

impl Leader {
    /// Whether to propose an entry, even an empty one: see
    /// [`Pool::needs_ticks`](crate::pool::Pool::needs_ticks).
    pub(super) fn ticks(&mut self, region: &Region<impl Log, impl RegionStore>, now: Micros) -> bool {
        // An election loses the Raft time since the last entry. Regions notice that only from a new stamp.
        // Until they report their clocks again, the pool may refuse requests for the current window.
        let has_lost_time = || region.raft().is_clock_new() && region.core().active().has_windows;
        !self.ticked.is_within(RETRY_INTERVAL, now)
            && (has_lost_time() || region.pool().needs_ticks())
            && region.raft().is_leader()
            && self.ticked.retry(now)
    }

    /// Raises the feature level once all members support it. New rules thus start at the same log entry on
    /// every member.
    pub(super) fn raise_level(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        now: Micros,
    ) -> Option<Op> {
        let (current, newest) = {
            let pool = region.pool();
            if pool.regions().is_empty() || pool.feature_level() >= FEATURE_LEVEL {
                return None;
            }
            // The newest level knows no loans. Leases need only the one before it.
            let is_lent = pool.has_loans(region.raft_time(&pool, now));
            (pool.feature_level(), if is_lent { PEER_LEVEL_MIN } else { FEATURE_LEVEL })
        };
        let mut levels = (PEER_LEVEL_MIN..=newest).rev().filter(|_| region.raft().is_leader());
        let level = levels.find(|level| *level > current && region.raft().all_members_support(*level))?;
        self.raised_level.retry(now).then_some(Op::RaiseFeatureLevel(level))
    }
}
