//! Lists the leases that a region holds, as far as the pool knows, so that the region can renew or resize
//! them.

use super::keeping::Failovers;
use crate::Pool;
use crate::entry::RegionId;
use crate::ledger::Ledger;
use crate::policies::slot::PolicySlot;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;

/// One region's lease of a token bucket or sliding limit, with the reasons why it may need resizing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLease {
    pub policy: u32,
    /// The Raft time of its region's last request.
    pub requested_at: Micros,
    /// The window length, if this is a sliding limit whose leases are not [sized for
    /// partitions](Pool::plans_to_keep).
    pub unkept_window: Option<Micros>,
    /// The bucket's leases exceed its pool under the newest policies.
    pub is_oversized: bool,
    /// The part of the lease that would outlast a partition differs from what the policy and the regions'
    /// demand call for.
    pub has_wrong_kept_part: bool,
    /// The region is the only one that serves, and its lease differs from its
    /// [`TargetStock`](crate::TargetStock).
    pub needs_stock_adjustment: bool,
}

impl Pool {
    /// The leases with a fixed expiry that the region's earlier daemons took and that its store still has.
    /// Returns each one's bucket and policy id.
    pub fn resumable_leases(&self, me: RegionId) -> impl Iterator<Item = (BucketId, u32)> {
        let (epoch, _) = self.cluster.members.epoch(me);
        let has_earlier = self.cluster.dataset_first_epoch(me).is_some_and(|since| since < epoch);
        let ledgers = has_earlier.then(|| self.ledgers.buckets.iter()).into_iter().flatten();
        ledgers.filter_map(move |(bucket, ledger)| {
            let record = self.cluster.lease_in(ledger, me)?;
            (record.epoch < epoch && record.tied_incarnation().is_none()).then_some((*bucket, ledger.policy))
        })
    }

    /// The buckets with a ledger, starting after `after`, each with the region's lease of a token bucket.
    pub fn rate_leases(
        &self,
        me: RegionId,
        failovers: Failovers,
        after: Option<BucketId>,
    ) -> impl Iterator<Item = (BucketId, Option<RateLease>)> {
        self.ledgers.buckets.after(after).map(move |(bucket, ledger)| {
            // A timed lease becomes tied to the region's liveness with its next request.
            let leases_rate =
                || self.limits.policies.slot(ledger.policy).is_some_and(PolicySlot::leases_rate);
            let record =
                self.cluster.lease_in(ledger, me).filter(|r| r.tied_incarnation().is_some() || leases_rate());
            let due = || self.lease_retention(ledger.policy, *bucket, me, failovers).own;
            let lease = record.map(|record| RateLease {
                policy: ledger.policy,
                requested_at: record.requested_at,
                unkept_window: record
                    .extra
                    .slots()
                    .map(|slots| slots.window)
                    .filter(|_| !self.plans_to_keep(ledger.policy)),
                is_oversized: self.is_oversized(*bucket, ledger),
                needs_stock_adjustment: self.needs_stock_adjustment(ledger.policy, *bucket, record),
                has_wrong_kept_part: record.kept.burst != due().at_most(self.cluster.held(record)).burst,
            });
            (*bucket, lease)
        })
    }

    fn is_oversized(&self, bucket: BucketId, ledger: &Ledger) -> bool {
        let capacity = self.capacity(ledger.policy, bucket, self.cluster.raft_time);
        let is_away =
            |region| capacity.as_ref().is_some_and(|c| c.ignores_lease_of(region, self.cluster.raft_time));
        let (rate, burst) = capacity
            .as_ref()
            .filter(|c| c.slot.has_liveness_leases())
            .map(|c| c.settled())
            .unwrap_or_default();
        let leases = || ledger.records.iter().filter(|r| !is_away(r.region)).map(|r| self.cluster.held(r));
        leases().map(|r| r.rate).sum::<Rate>() > rate || leases().map(|r| r.burst).sum::<Tokens>() > burst
    }
}
