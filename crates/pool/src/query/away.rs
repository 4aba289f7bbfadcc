//! What a quota's pool may allot beyond its level, because regions that are [away](crate::presence) hold it.
//!
//! The level then falls below zero, as after a lowered quota. So a region that is back returns what it has
//! left, and what both sides have spent stays owed until the window ends.

use super::reach::Viewpoint;
use super::views::QuotaView;
use crate::Pool;
use crate::allocate::allotments;
use crate::capacity::KnownCapacity;
use crate::entry::RegionId;
use crate::record::LeaseRecord;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;

impl Pool {
    /// [`Self::quota`], in which the tokens of regions that are away count as the pool's.
    #[must_use]
    pub fn quota_in_reach(
        &self,
        of: (u32, BucketId, KnownCapacity<'_>),
        raft_time: Micros,
        me: RegionId,
    ) -> Option<QuotaView> {
        let view = self.quota(of, raft_time, me)?;
        let Some(mut viewpoint) = self.viewpoint_if_region_away(of, raft_time, me) else { return Some(view) };
        let unspent = |region| {
            let reserve = || self.limits.reserve(&viewpoint.capacity, region).burst;
            viewpoint.ledger.record(region).map_or_else(reserve, LeaseRecord::unspent)
        };
        let elsewhere = (view.elsewhere - viewpoint.away().map(unspent).sum()).or_zero();
        let held = viewpoint.held_by_away();
        viewpoint.ledger.level.tokens += held;
        let left = allotments::available_to(&viewpoint.capacity, &viewpoint.ledger, Some(me));
        let overdrawn = viewpoint.ledger.level.tokens < Tokens::ZERO;
        Some(QuotaView {
            left,
            elsewhere,
            overdrawn,
            is_drained: view.is_drained && !left.is_positive(),
            ..view
        })
    }

    /// What regions that are away hold of a quota's window, as far as the pool may allot it to `me`.
    pub(crate) fn held_by_away(&self, of: (u32, BucketId, KnownCapacity<'_>), me: RegionId) -> Tokens {
        self.viewpoint_if_region_away(of, self.cluster.raft_time, me)
            .map_or(Tokens::ZERO, |viewpoint| viewpoint.held_by_away())
    }

    /// The bucket as `me` sees it. `None` unless another region is away and the policy lets the others use
    /// its part.
    fn viewpoint_if_region_away<'a>(
        &'a self,
        (policy, bucket, known): (u32, BucketId, KnownCapacity<'a>),
        raft_time: Micros,
        me: RegionId,
    ) -> Option<Viewpoint<'a>> {
        self.limits.policies.policy(policy).filter(|policy| policy.spares_away_regions())?;
        self.cluster.away(raft_time).find(|region| *region != me)?;
        let (capacity, ledger) = self.ledger_knowing(policy, bucket, raft_time, known)?;
        Some(Viewpoint { pool: self, capacity, ledger, bucket, me })
    }
}

impl Viewpoint<'_> {
    /// Whether `me` may be allotted what this region holds. Only a live region knows that the others renew.
    pub(super) fn may_use(&self, region: RegionId) -> bool {
        region != self.me
            && self.capacity.is_away(region, self.ledger.at)
            && self.capacity.liveness.incarnation(self.me).is_some()
    }

    fn away(&self) -> impl Iterator<Item = RegionId> {
        self.pool.cluster.holders().map(|member| member.id).filter(|region| self.may_use(*region))
    }

    fn held_by_away(&self) -> Tokens {
        self.away().map(|region| self.balance_of(region).0.or_zero()).sum()
    }
}
