//! The leases that a region's store holds, as far as the pool knows.

use crate::pool::entry::RegionId;
use crate::pool::ledger::Ledger;
use crate::pool::policies::slot::PolicySlot;
use crate::pool::record::LeaseRecord;
use crate::pool::state::PoolState;
use crate::quota::amount::{Micros, Rate, Tokens};
use crate::quota::bucket::BucketId;

/// A lease of a token bucket, as a walk over the ledgers finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StayingLease {
    pub policy: u32,
    /// The Raft time of its region's last request.
    pub requested_at: Micros,
    /// The bucket's leases exceed its pool under the newest policies.
    pub is_oversized: bool,
}

/// Implements [`Pool::lease`](crate::pool::Pool::lease).
pub(in crate::pool) fn held<'a>(
    state: &PoolState,
    ledger: &'a Ledger,
    me: RegionId,
) -> Option<&'a LeaseRecord> {
    let (epoch, _) = state.members.epoch(me);
    let since = state.stores.first_epoch_with_data(me, epoch).unwrap_or(epoch);
    ledger.record(me).filter(|record| record.epoch >= since && record.holds_any() && lasts(state, record))
}

/// Implements [`Pool::resumable_leases`](crate::pool::Pool::resumable_leases).
pub(in crate::pool) fn resumable(state: &PoolState, me: RegionId) -> impl Iterator<Item = (BucketId, u32)> {
    let (epoch, _) = state.members.epoch(me);
    let has_earlier = state.stores.first_epoch_with_data(me, epoch).is_some_and(|since| since < epoch);
    let ledgers = has_earlier.then(|| state.buckets.iter()).into_iter().flatten();
    ledgers.filter_map(move |(bucket, ledger)| {
        let record = held(state, ledger, me)?;
        (record.epoch < epoch && record.stays_in().is_none()).then_some((*bucket, ledger.policy))
    })
}

/// Implements [`Pool::staying_leases`](crate::pool::Pool::staying_leases).
pub(in crate::pool) fn staying(
    state: &PoolState,
    me: RegionId,
    after: Option<BucketId>,
) -> impl Iterator<Item = (BucketId, Option<StayingLease>)> {
    state.buckets.after(after).map(move |(bucket, ledger)| {
        // A timed lease stays from its next request on.
        let leases_rate = || state.policies.slot(ledger.policy).is_some_and(PolicySlot::leases_rate);
        let record = held(state, ledger, me).filter(|record| record.stays_in().is_some() || leases_rate());
        let lease = record.map(|record| StayingLease {
            policy: ledger.policy,
            requested_at: record.requested_at,
            is_oversized: is_oversized(state, ledger),
        });
        (*bucket, lease)
    })
}

fn is_oversized(state: &PoolState, ledger: &Ledger) -> bool {
    let slot = state.policies.slot(ledger.policy).filter(|slot| slot.leases_rate());
    let (rate, burst) = slot.and_then(|slot| slot.capacity()).map(|c| c.division.pool()).unwrap_or_default();
    let leases = || ledger.records.iter().filter(|record| lasts(state, record));
    leases().map(|r| r.rate).sum::<Rate>() > rate || leases().map(|r| r.burst).sum::<Tokens>() > burst
}

/// Whether the record's region can still renew its lease.
fn lasts(state: &PoolState, record: &LeaseRecord) -> bool {
    match record.stays_in() {
        Some(incarnation) => state.liveness.incarnation(record.region) == Some(incarnation),
        None => record.expires > state.raft_time && !record.is_allotment(),
    }
}
