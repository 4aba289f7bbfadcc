//! What the pool has allotted of a quota's window.

use crate::bugs::{Bug, planted};
use crate::pool::Pool;
use crate::pool::entry::RegionId;
use crate::pool::members::MemberPhase;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::BucketId;
use crate::quota::calendar::Window;
use crate::quota::policy::Share;

/// A region's standing allotment in one window, until it sends a lease request there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// What the region's store may add to the window's bucket.
    pub usable: Tokens,
    /// The most that it may have added.
    pub counted: Tokens,
}

impl Pool {
    /// The total allotted to the data that the region's store has in `epoch`, once it has identified that.
    /// Leaves out a [standing allotment](Self::standing) that the store may not have taken.
    #[must_use]
    pub fn allotment(&self, bucket: BucketId, region: RegionId, epoch: u64) -> Option<Tokens> {
        let since = self.datasets.first_epoch_with_data(region, epoch)?;
        let record = self.record(bucket, region).filter(|_| !planted(Bug::AllotmentBackAfterLoss));
        Some(
            record
                .filter(|r| r.is_allotment_since(since) && !r.is_unasked())
                .map_or(Tokens::ZERO, |r| r.burst),
        )
    }

    /// The region's standing allotment of `bucket`, which is the bucket `name` in this `window`.
    #[must_use]
    pub fn standing(
        &self,
        (policy, name): (u32, Option<BucketId>),
        (bucket, window): (BucketId, Window),
        region: RegionId,
    ) -> Standing {
        self.find_standing((policy, name), (bucket, window), region).unwrap_or_default()
    }

    fn find_standing(
        &self,
        (policy, name): (u32, Option<BucketId>),
        (bucket, window): (BucketId, Window),
        me: RegionId,
    ) -> Option<Standing> {
        let slot = self.policies.slot(policy).filter(|slot| self.may_have_standing(slot))?;
        // The ledger of an ended window is gone, and with it what other regions have got.
        self.cluster_time(self.raft_time).filter(|now| *now < window.end)?;
        let counted = match self.buckets.get(&bucket) {
            Some(ledger) => {
                let since = self.datasets.first_epoch_with_data(me, self.members.epoch(me).0)?;
                ledger.record(me).filter(|r| r.is_unasked() && r.is_allotment_since(since))?.burst
            }
            None => match name {
                Some(name) => {
                    self.standing.counted(name, window).find(|(of, _)| *of == me).unwrap_or_default().1
                }
                None => self.capacity(slot, bucket).filter(|_| self.standing.may_apply_to(window))?.burst,
            },
        };
        let usable = name.zip(self.standing_revision(slot, window));
        let usable = usable.map_or(Tokens::ZERO, |(name, revision)| self.standing.held(name, revision, me));
        let most = if planted(Bug::StandingBeyondCover) { Tokens::MAX } else { counted };
        Some(Standing { usable: usable.min(most), counted })
    }

    /// The start of a quota bucket's window. Without a ledger that is the one which runs at `raft_time`.
    pub(in crate::pool) fn window_start(
        &self,
        policy: u32,
        bucket: BucketId,
        raft_time: Micros,
    ) -> Option<Micros> {
        let policy = self.policies.slot(policy)?.policy()?;
        let running = || self.customers().window_at(policy, bucket, self.cluster_time(raft_time)?);
        Some(self.window_of(bucket).or_else(running)?.start)
    }

    /// Whether the region serves, with a store that has seen all of the window that begins at `start`.
    pub(in crate::pool) fn has_reserve(&self, region: RegionId, start: Micros) -> bool {
        let lost_until = self.gaps(region).and_then(|gaps| gaps.store);
        self.members.phase(region) == MemberPhase::Active && lost_until.is_none_or(|until| until < start)
    }

    /// What the region has spent of the window that begins at `start`, if its usage tells that.
    pub(in crate::pool) fn reported_use(
        &self,
        id: u32,
        (bucket, start): (BucketId, Micros),
        region: RegionId,
    ) -> Option<Tokens> {
        let policy = self.policies.slot(id)?.policy()?;
        if policy.keeps_usage.is_none()
            || !self.given_back.has_counted(id, start)
            || !self.has_reserve(region, start)
        {
            return None;
        }
        Some(
            policy.scale.tokens(
                self.dataset_id(region).map_or(0, |data| self.usage.of_source(bucket, (region, data))),
            ),
        )
    }

    /// Whether the region has used more of a running `window` than a lowered quota leaves it, and has not
    /// said so.
    #[must_use]
    pub fn has_untold_debt(&self, policy: u32, (bucket, window): (BucketId, Window), me: RegionId) -> bool {
        let Some(used) = self.reported_use(policy, (bucket, window.start), me) else { return false };
        let allotted = self.record(bucket, me).map_or(Tokens::ZERO, |record| record.burst);
        used > allotted
            && self.cluster_time(self.raft_time).is_some_and(|now| now < window.end)
            && self.division_of(policy, bucket).is_some_and(|division| division.pooled)
            && used
                > allotted + self.reserve(policy, bucket, me).burst + self.debt_of(me, bucket, self.raft_time)
    }

    /// The window of a quota's bucket, if the pool or a region has used more than a lowered quota leaves it.
    #[must_use]
    pub fn overdrawn_window(&self, policy: u32, bucket: BucketId) -> Option<Window> {
        let window = self.windows.get(bucket)?.window;
        let shares = &self.division(policy)?.shares;
        // The pool gets this much back once all regions have acknowledged their smaller reserves.
        let withheld = match self.own_capacity(policy, bucket) {
            Some(_) => Tokens::ZERO,
            None => self.policies.reserved(policy)?.1 - shares.iter().map(Share::cap).sum(),
        };
        let ledger = self.bucket(bucket)?;
        (ledger.level + withheld < Tokens::ZERO || ledger.records.iter().any(|record| record.has_debt()))
            .then_some(window)
    }
}
