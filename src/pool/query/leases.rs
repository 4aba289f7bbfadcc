//! The leases that a region's store holds, as far as the pool knows.

use super::keeping::Failovers;
use crate::pool::Pool;
use crate::pool::entry::RegionId;
use crate::pool::ledger::Ledger;
use crate::pool::liveness::Fate;
use crate::pool::policies::slot::PolicySlot;
use crate::pool::record::LeaseRecord;
use crate::quota::amount::{Micros, Rate, Tokens};
use crate::quota::bucket::{BucketId, Part};

/// A lease of a token bucket, as a walk over the ledgers finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLease {
    pub policy: u32,
    /// The Raft time of its region's last request.
    pub requested_at: Micros,
    /// The bucket's leases exceed its pool under the newest policies.
    pub is_oversized: bool,
    /// Its kept part is not what the policy asks for.
    pub is_miskept: bool,
}

impl Pool {
    pub(in crate::pool) fn lease_in<'a>(&self, ledger: &'a Ledger, me: RegionId) -> Option<&'a LeaseRecord> {
        let (epoch, _) = self.members.epoch(me);
        let since = self.datasets.first_epoch_with_data(me, epoch).unwrap_or(epoch);
        ledger.record(me).filter(|record| record.epoch >= since && self.held(record).is_any())
    }

    /// The timed leases of the region's earlier epochs that its store still has, each with its policy.
    pub fn resumable_leases(&self, me: RegionId) -> impl Iterator<Item = (BucketId, u32)> {
        let (epoch, _) = self.members.epoch(me);
        let has_earlier = self.datasets.first_epoch_with_data(me, epoch).is_some_and(|since| since < epoch);
        let ledgers = has_earlier.then(|| self.buckets.iter()).into_iter().flatten();
        ledgers.filter_map(move |(bucket, ledger)| {
            let record = self.lease_in(ledger, me)?;
            (record.epoch < epoch && record.stays_in().is_none()).then_some((*bucket, ledger.policy))
        })
    }

    /// The buckets with a ledger, starting after `after`, each with the region's lease of a token bucket.
    pub fn rate_leases(
        &self,
        me: RegionId,
        failovers: Failovers,
        after: Option<BucketId>,
    ) -> impl Iterator<Item = (BucketId, Option<RateLease>)> {
        self.buckets.after(after).map(move |(bucket, ledger)| {
            // A timed lease stays from its next request on.
            let leases_rate = || self.policies.slot(ledger.policy).is_some_and(PolicySlot::leases_rate);
            let record =
                self.lease_in(ledger, me).filter(|record| record.stays_in().is_some() || leases_rate());
            let lease = record.map(|record| RateLease {
                policy: ledger.policy,
                requested_at: record.requested_at,
                is_oversized: self.is_oversized(*bucket, ledger),
                is_miskept: record.kept.burst
                    != self
                        .keeping(ledger.policy, *bucket, me, failovers)
                        .own
                        .at_most(self.held(record))
                        .burst,
            });
            (*bucket, lease)
        })
    }

    fn is_oversized(&self, bucket: BucketId, ledger: &Ledger) -> bool {
        let slot = self.policies.slot(ledger.policy).filter(|slot| slot.leases_rate());
        let (rate, burst) =
            slot.and_then(|slot| self.capacity(slot, bucket)).map(|c| c.settled()).unwrap_or_default();
        let leases = || ledger.records.iter().map(|record| self.held(record));
        leases().map(|r| r.rate).sum::<Rate>() > rate || leases().map(|r| r.burst).sum::<Tokens>() > burst
    }

    /// The Raft time at which the lease's kept part ends, if its region still has one.
    #[must_use]
    pub fn kept_end(&self, record: &LeaseRecord) -> Option<Micros> {
        if !record.kept.is_any() || !self.held(record).is_any() {
            return None;
        }
        self.liveness.run_end(record.region)
    }

    /// What the record's region can still renew or return of its lease.
    #[must_use]
    pub fn held(&self, record: &LeaseRecord) -> Part {
        match record.stays_in().map(|incarnation| self.liveness.fate(record.region, incarnation)) {
            Some(Fate::Live) => record.held(),
            Some(Fate::Kept) => record.kept,
            None if record.expires > self.raft_time && !record.is_allotment() => record.held(),
            Some(Fate::Ended { .. }) | None => Part::NONE,
        }
    }
}
