//! Regions' debts, as other regions see them.
//!
//! Usage charged afterwards can take a region's bucket below zero. The region then requests tokens and
//! reports the debt as a negative [`want`](crate::pool::LeaseRequest::want). Granted tokens pay it off, and
//! the rest stays on the record. Other regions read it there and deny requests that their own share does not
//! cover.
//!
//! A token bucket's debt shrinks as the bucket refills, and expires like the other advisory fields. A quota's
//! debt stays until the region updates it or the window ends.

use super::balance;
use crate::pool::entry::RegionId;
use crate::pool::record::LeaseRecord;
use crate::pool::state::PoolState;
use crate::quota::amount::{DRIFT_PPM, Micros, Rate, Tokens};
use crate::quota::bucket::BucketId;

/// The debt of other regions that the pool's level does not cover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UncoveredDebt {
    pub tokens: Tokens,
    /// The rate at which refill pays the debt off.
    pub rate: Rate,
    /// The time until the debt is gone.
    pub lasts: Micros,
}

/// Implements [`Pool::debt_of`](crate::pool::Pool::debt_of).
pub(in crate::pool) fn debt_of(
    state: &PoolState,
    region: RegionId,
    bucket: BucketId,
    raft_time: Micros,
) -> Tokens {
    let record = state.record(bucket, region);
    record.map_or(Tokens::ZERO, |record| remaining_debt(state, record, bucket, raft_time).0)
}

/// Implements [`Pool::uncovered_debt`](crate::pool::Pool::uncovered_debt).
pub(in crate::pool) fn uncovered_debt(
    state: &PoolState,
    me: RegionId,
    bucket: BucketId,
    raft_time: Micros,
) -> Option<UncoveredDebt> {
    let ledger = state.buckets.get(&bucket)?;
    let others = ledger.records.iter().filter(|record| record.region != me && record.want < Tokens::ZERO);
    let debt = others.map(|record| remaining_debt(state, record, bucket, raft_time)).fold(
        UncoveredDebt::default(),
        |all, (tokens, rate)| UncoveredDebt { tokens: all.tokens + tokens, rate: all.rate + rate, ..all },
    );
    if !debt.tokens.is_positive() {
        return None;
    }
    let tokens = debt.tokens - balance::free(state, ledger.policy, bucket, raft_time);
    let refilled = debt.rate.time_for(tokens).unwrap_or(Micros::MAX);
    let window = state.windows.get(bucket).zip(state.cluster_time(raft_time));
    let lasts = window.map_or(refilled, |(open, cluster_time)| (open.window.end - cluster_time).or_zero());
    tokens.is_positive().then_some(UncoveredDebt { tokens, lasts, ..debt })
}

/// A region's remaining debt and its bucket's refill rate.
fn remaining_debt(
    state: &PoolState,
    record: &LeaseRecord,
    bucket: BucketId,
    raft_time: Micros,
) -> (Tokens, Rate) {
    let debt = record.debt();
    if state.windows.get(bucket).is_some() {
        return (debt, Rate::ZERO);
    }
    let policy = state.buckets.get(&bucket).map_or(0, |ledger| ledger.policy);
    let reserve = state.usable_reserve(policy, record.region).unwrap_or_default().rate;
    let rate = (reserve + record.offer_rate).discount(DRIFT_PPM);
    ((debt - rate.during((raft_time - record.requested_at).or_zero())).or_zero(), rate)
}
