//! What the pool has allotted of a quota's window.

use crate::bugs::{Bug, planted};
use crate::pool::Pool;
use crate::pool::entry::RegionId;
use crate::quota::amount::Tokens;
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
        let slot = self.policies.slot(policy).filter(|slot| slot.has_standing_allotments())?;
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
                None => slot.capacity().filter(|_| self.standing.may_apply_to(window))?.burst,
            },
        };
        let usable = name.zip(self.standing_revision(slot, window));
        let usable = usable.map_or(Tokens::ZERO, |(name, revision)| self.standing.held(name, revision, me));
        let most = if planted(Bug::StandingBeyondCover) { Tokens::MAX } else { counted };
        Some(Standing { usable: usable.min(most), counted })
    }

    /// The window of a quota's bucket, if the pool has allotted more of it than a lowered quota allows.
    #[must_use]
    pub fn overdrawn_window(&self, policy: u32, bucket: BucketId) -> Option<Window> {
        let window = self.windows.get(bucket)?.window;
        let shares = &self.division(policy)?.shares;
        // The pool gets this much back once all regions have acknowledged their smaller reserves.
        let withheld = match self.own_capacity(policy, bucket) {
            Some(_) => Tokens::ZERO,
            None => self.policies.reserved(policy)?.1 - shares.iter().map(Share::cap).sum(),
        };
        let free = self.free(policy, bucket, self.raft_time);
        (free + withheld < Tokens::ZERO).then_some(window)
    }
}
