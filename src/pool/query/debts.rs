//! Regions' debts, as other regions see them.
//!
//! Usage charged afterwards, and requests admitted on credit, take a region's bucket below zero. The region
//! then requests tokens and reports the debt. Granted tokens pay it off, and the rest stays on the record. Other
//! regions read it there and deny requests that their own share does not cover. Once the debts exceed all that
//! is left anywhere, no region gives credit.
//!
//! A token bucket's debt shrinks as the bucket refills. A quota's stays until the region updates it or the
//! window ends.

use super::{balance, views};
use crate::pool::entry::RegionId;
use crate::pool::record::LeaseRecord;
use crate::pool::state::PoolState;
use crate::quota::amount::{Micros, Rate, Tokens};
use crate::quota::bucket::{BucketId, KEEP_MAX};

/// The debt of other regions that the pool's level does not cover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UncoveredDebt {
    pub tokens: Tokens,
    /// The rate at which refill pays the debt off.
    pub rate: Rate,
    /// The time until the debt is gone.
    pub lasts: Micros,
    /// The credit that this region must not give meanwhile.
    pub closed_credit: Tokens,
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
    let others = ledger.records.iter().filter(|record| record.region != me && record.need.is_debt());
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

/// Implements [`Pool::closes_credit`](crate::pool::Pool::closes_credit).
pub(in crate::pool) fn closes_credit(
    state: &PoolState,
    bucket: BucketId,
    raft_time: Micros,
    is_closed: bool,
) -> Option<Micros> {
    let stored = state.buckets.get(&bucket)?;
    let slot = state.policies.slot(stored.policy)?;
    let capacity = state.capacity(slot, bucket).filter(|c| c.division.overshoot().is_positive())?;
    let ledger = state.ledger_at(slot, &capacity, bucket, raft_time);
    let debt = |record: &LeaseRecord| remaining_debt(state, record, bucket, raft_time);
    let unspent = |region: RegionId| match ledger.record(region) {
        None => capacity.share_of(region).burst,
        Some(record) if debt(record).0.is_positive() => -debt(record).0,
        // Tokens that pay a debt are spent on arrival.
        Some(record) if capacity.windowed => record.unspent() - record.need.owed(),
        Some(record) => capacity.share_of(region).burst + views::spare(&ledger, record),
    };
    let owed = -(ledger.level.tokens + state.members.all().map(|member| unspent(member.id)).sum());
    if let Some(open) = state.windows.get(bucket) {
        return Some(open.window.end - state.cluster_time(raft_time)?).filter(|_| owed.is_positive());
    }
    // Otherwise a flood would get credit again and again, and nothing while it repays that.
    let is_flooded = ledger.records.iter().map(|r| r.demand).sum::<Rate>() > capacity.division.rate;
    let repaid_in = capacity.division.rate.time_for(owed.or_zero()).unwrap_or(KEEP_MAX);
    (owed.is_positive() || is_closed && is_flooded)
        .then(|| repaid_in + if is_flooded { views::DEMAND_KNOWN_FOR } else { Micros::ZERO })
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
    record.debt_at(raft_time, reserve)
}
