//! Hooks for tests, which read or deliberately damage a pool's private state.

use crate::legacy::peaks::Peaks;
use crate::{LeaseRecord, Pool, RegionId, UsageRow};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use std::cell::Cell;

thread_local! {
    static WORK: Cell<usize> = const { Cell::new(0) };
}

/// Counts one unit of work for [`take_work`].
pub(crate) fn note_work() {
    WORK.set(WORK.get().saturating_add(1));
}

/// How often this thread has read a usage row or computed a bucket's capacity since the last call. Tests use
/// it to bound the work of an operation.
#[must_use]
pub fn take_work() -> usize {
    WORK.take()
}

/// How long a region's loan of its reserve to the pool lasts, in logs of release 0.2.0.
pub const LOAN_LENGTH: Micros = crate::legacy::loans::LOAN_LENGTH;

/// The refill rate that `region` lends the pool from its reserve of this bucket, under the first policy.
#[must_use]
pub fn lent(pool: &Pool, bucket: BucketId, region: RegionId) -> Option<Rate> {
    let loans = pool.limits.loans.of(bucket, pool.policies().next()?.id, pool.cluster.term);
    let loan = loans.kept(pool.raft_time()).find(|loan| loan.region == region);
    loan.map(|loan| loan.rate).filter(|rate| rate.is_positive())
}

/// Whether the pool remembers a former size of any quota.
#[must_use]
pub fn has_peaks(pool: &Pool) -> bool {
    pool.limits.caps.peaks != Peaks::default()
}

/// The tokens in a bucket's ledger at `raft_time`, also if the policy has no pool.
#[must_use]
pub fn ledger_level(pool: &Pool, policy: u32, bucket: BucketId, raft_time: Micros) -> Option<Tokens> {
    pool.ledger_at(policy, bucket, raft_time).map(|(_, ledger)| ledger.level.tokens)
}

/// A lease record's shared field: the burst offered to a lease with its own expiry, or else the tokens that
/// the region last had left.
#[must_use]
pub fn offer_or_balance(record: &LeaseRecord) -> Tokens {
    record.offer_or_balance
}

/// Whether a bucket's recorded usage shows its customer's present plan, and not a stored former one.
#[must_use]
pub fn shows_current_plan(pool: &Pool, row: &UsageRow<'_>) -> bool {
    pool.former_terms.shows_current_plan(row)
}

/// Gives a bucket a ledger that no region has asked for.
pub fn open_ledger(pool: &mut Pool, policy: u32, bucket: BucketId, window: Option<Window>) {
    pool.ledger_mut(policy, bucket, window);
}

/// Overwrites the offered burst in a bucket's first lease record, so that its ledger fails the consistency
/// check.
pub fn corrupt_offer(pool: &mut Pool, bucket: BucketId, offer: Tokens) {
    if let Some(record) = pool.ledgers.buckets.get_mut(&bucket).and_then(|ledger| ledger.records.first_mut())
    {
        record.offer_or_balance = offer;
    }
}

/// Sets a region's epoch back to none.
pub fn forget_epoch(pool: &mut Pool, region: RegionId) {
    if let Some(state) = pool.cluster.members.states.get_mut(usize::from(region.0)) {
        state.epoch = (0, 0);
    }
}
