//! Reads the *allotments* of a quota's window: the tokens that the pool has handed each region to spend from
//! its store (its Redis). A *standing* allotment is one that a region gets in every window without asking.

use crate::Pool;
use crate::entry::RegionId;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;

/// The tokens that a region has in one window without asking. Applies until it sends a lease request for that
/// window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StandingAllotment {
    /// The tokens that the region's store may add to the window's bucket.
    pub usable: Tokens,
    /// The most tokens that the store may have added, which is what the pool counts.
    pub counted: Tokens,
}

impl Pool {
    /// The total allotted to the data that the region's store has in `epoch`. `None` until the region has
    /// identified that data. Leaves out a [standing allotment](Self::standing) that the store may not have
    /// taken.
    #[must_use]
    pub fn allotment(&self, bucket: BucketId, region: RegionId, epoch: u64) -> Option<Tokens> {
        let since = self.cluster.datasets.first_epoch_with_data(region, epoch)?;
        let record = self.record(bucket, region).filter(|_| !planted(Bug::AllotmentBackAfterLoss));
        let record = record.filter(|record| record.is_allotment_since(since) && !record.is_only_standing());
        Some(record.map_or(Tokens::ZERO, |record| record.burst))
    }

    /// The region's standing allotment in one `window`. `bucket` is the id for that window, and `name` the
    /// bucket's id without a window. `pool` is the pool's part of the limit, as the region knows that limit.
    #[must_use]
    pub fn standing(
        &self,
        (policy, name): (u32, Option<BucketId>),
        (bucket, window): (BucketId, Window),
        region: RegionId,
        pool: Tokens,
    ) -> StandingAllotment {
        let Some(counted) = self.counted_standing((policy, name), (bucket, window), region) else {
            return StandingAllotment::default();
        };
        let revision =
            self.limits.policies.slot(policy).and_then(|slot| self.limits.standing_revision(slot, window));
        let usable = name.zip(revision).map_or(Tokens::ZERO, |(name, revision)| {
            self.ledgers.standing.usable((name, window), (revision, pool), region)
        });
        let most = if planted(Bug::StandingBeyondCover) { Tokens::MAX } else { counted };
        StandingAllotment { usable: usable.min(most), counted }
    }

    /// The standing tokens that the pool counts for the region `me` in this window. `None` if no standing
    /// allotment applies.
    fn counted_standing(
        &self,
        (policy, name): (u32, Option<BucketId>),
        (bucket, window): (BucketId, Window),
        me: RegionId,
    ) -> Option<Tokens> {
        self.limits.policies.slot(policy).filter(|slot| self.limits.may_have_standing(slot))?;
        // The ledger of an ended window is gone, so the pool no longer knows what other regions have got.
        self.cluster.now().filter(|now| *now < window.end)?;
        if let Some(ledger) = self.ledgers.buckets.get(&bucket) {
            let since = self.cluster.dataset_first_epoch(me)?;
            return Some(
                ledger.record(me).filter(|r| r.is_only_standing() && r.is_allotment_since(since))?.burst,
            );
        }
        let standing = &self.ledgers.standing;
        match name {
            Some(name) => {
                Some(standing.counted(name, window).find(|(of, _)| *of == me).unwrap_or_default().1)
            }
            None if standing.may_apply_to(policy, window) => {
                Some(self.capacity(policy, bucket, self.cluster.raft_time)?.burst)
            }
            None => None,
        }
    }

    /// The `reductions` that the region should send in an [`AckKept`](crate::AckKept), if one is due.
    #[must_use]
    pub fn reductions_to_ack(&self, me: RegionId) -> Option<u64> {
        let mut awaited = self.ledgers.standing.awaited(self.cluster.now()?);
        awaited.find_map(|(region, reductions)| (region == me).then_some(reductions))
    }

    /// The tokens that the region's present store data has spent in the window that begins at `start`. `None`
    /// unless usage was counted for the whole window. Includes the drift that the region has reported between
    /// its bucket and its usage count, for which the pool's level is already adjusted.
    pub(crate) fn reported_use(
        &self,
        id: u32,
        (bucket, start): (BucketId, Micros),
        region: RegionId,
    ) -> Option<Tokens> {
        let policy = self.limits.policies.policy(id).filter(|policy| policy.keeps_usage.is_some())?;
        if !self.limits.given_back.has_counted(id, start) {
            return None;
        }
        let used = self
            .cluster
            .dataset_id(region)
            .map_or(0, |dataset_id| self.usage.total_of_source(bucket, (region, dataset_id)));
        Some(policy.scale.tokens(used) + self.stated_drift(bucket, region))
    }

    /// Whether the region has used more of a running `window` than a lowered quota leaves it, and has not
    /// reported that debt.
    #[must_use]
    pub fn has_unreported_debt(
        &self,
        policy: u32,
        (bucket, window): (BucketId, Window),
        me: RegionId,
    ) -> bool {
        if !window.is_budget() && self.ledgers.window(bucket).is_none() {
            // The region may have used a standing allotment. Opening the ledger needs the bucket's id without
            // a window, which usage does not have.
            return false;
        }
        let Some(used) = self.reported_use(policy, (bucket, window.start), me) else { return false };
        let allotted = self.record(bucket, me).map_or(Tokens::ZERO, |record| record.burst);
        used > allotted
            && self.cluster.has_reserve(me, window.start)
            && self.cluster.now().is_some_and(|now| now < window.end)
            && self.division_of(policy, bucket).is_some_and(|division| division.pooled)
            && used
                > allotted
                    + self.reserve(policy, bucket, me).burst
                    + self.debt_of(me, bucket, self.cluster.raft_time)
    }

    /// The window of a quota's bucket, if the pool or a region has used more than a lowered quota leaves it.
    #[must_use]
    pub fn overdrawn_window(&self, policy: u32, bucket: BucketId) -> Option<Window> {
        let window = self.ledgers.window(bucket)?;
        let (capacity, ledger) = self.ledger_at(policy, bucket, self.cluster.raft_time)?;
        // The pool gets this much back once all regions have acknowledged their smaller reserves.
        let due =
            if capacity.has_layout() { Tokens::ZERO } else { capacity.settled().1 - capacity.slot.pool.1 };
        let is_overdrawn = ledger.level.tokens + due < Tokens::ZERO;
        (is_overdrawn || ledger.has_debt()).then_some(window)
    }
}
