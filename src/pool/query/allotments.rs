//! What the pool has allotted of a quota's window.

use super::balance;
use crate::bugs::{Bug, planted};
use crate::pool::entry::RegionId;
use crate::pool::state::PoolState;
use crate::quota::amount::Tokens;
use crate::quota::bucket::BucketId;
use crate::quota::calendar::Window;
use crate::quota::policy::Share;

/// Implements [`Pool::allotment`](crate::pool::Pool::allotment).
pub(in crate::pool) fn total(
    state: &PoolState,
    bucket: BucketId,
    region: RegionId,
    epoch: u64,
) -> Option<Tokens> {
    let since = state.stores.first_epoch_with_data(region, epoch)?;
    let record = state.record(bucket, region).filter(|_| !planted(Bug::AllotmentBackAfterLoss));
    Some(record.filter(|r| r.is_allotment_since(since) && !r.is_unasked()).map_or(Tokens::ZERO, |r| r.burst))
}

/// A region's standing allotment in one window, until it sends a lease request there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// What the region's store may add to the window's bucket.
    pub usable: Tokens,
    /// The most that it may have added.
    pub counted: Tokens,
}

/// Implements [`Pool::standing`](crate::pool::Pool::standing).
pub(in crate::pool) fn standing(
    state: &PoolState,
    (policy, name): (u32, Option<BucketId>),
    (bucket, window): (BucketId, Window),
    me: RegionId,
) -> Option<Standing> {
    let slot = state.policies.slot(policy).filter(|slot| slot.has_standing_allotments())?;
    // The ledger of an ended window is gone, and with it what other regions have got.
    state.cluster_time(state.raft_time).filter(|now| *now < window.end)?;
    let counted = match state.buckets.get(&bucket) {
        Some(ledger) => {
            let since = state.stores.first_epoch_with_data(me, state.members.epoch(me).0)?;
            ledger.record(me).filter(|r| r.is_unasked() && r.is_allotment_since(since))?.burst
        }
        None => match name {
            Some(name) => {
                state.standing.counted(name, window).find(|(of, _)| *of == me).unwrap_or_default().1
            }
            None => slot.capacity().filter(|_| state.standing.may_apply_to(window))?.burst,
        },
    };
    let usable = name.zip(state.standing_revision(slot, window));
    let usable = usable.map_or(Tokens::ZERO, |(name, revision)| state.standing.held(name, revision, me));
    let most = if planted(Bug::StandingBeyondCover) { Tokens::MAX } else { counted };
    Some(Standing { usable: usable.min(most), counted })
}

/// Implements [`Pool::overdrawn_window`](crate::pool::Pool::overdrawn_window).
pub(in crate::pool) fn overdrawn_window(state: &PoolState, policy: u32, bucket: BucketId) -> Option<Window> {
    let window = state.windows.get(bucket)?.window;
    let shares = &state.policies.slot(policy)?.capacity()?.division.shares;
    // The pool gets this much back once all regions have acknowledged their smaller reserves.
    let withheld = state.policies.reserved(policy)?.1 - shares.iter().map(Share::cap).sum();
    let free = balance::free(state, policy, bucket, state.raft_time);
    (free + withheld < Tokens::ZERO).then_some(window)
}
