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
    Some(record.filter(|record| record.is_allotment_since(since)).map_or(Tokens::ZERO, |record| record.burst))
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
