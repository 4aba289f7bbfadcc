//! Lets a quota's pool allot the tokens of regions that are [away](crate::presence), meaning unreachable, to
//! the other regions. Only policies that accept such an overshoot do this.
//!
//! The pool's level then falls below zero, as after a lowered quota. So a region that comes back returns what
//! it has left. Whatever was spent twice remains a debt until the window ends.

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
    /// Like [`Self::quota`], but counts the tokens of unreachable regions as the pool's, if the policy allows
    /// that.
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

    /// The tokens of a quota's window that unreachable regions hold, and that the pool may allot to `me` as
    /// well.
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
        self.limits.policies.policy(policy).filter(|policy| policy.reuses_away_regions_parts())?;
        self.cluster.away(raft_time).find(|region| *region != me)?;
        let (capacity, ledger) = self.ledger_with_known_capacity(policy, bucket, raft_time, known)?;
        Some(Viewpoint { pool: self, capacity, ledger, bucket, me })
    }
}

impl Viewpoint<'_> {
    /// Whether `me` may be allotted the tokens of `region`, because that is unreachable. `me` must be live
    /// itself, or it could not know which regions still send heartbeats.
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
