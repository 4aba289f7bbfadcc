//! Tells from a bucket's lease records whether regions are short of tokens. Only the logs of earlier releases
//! need this.

use crate::allocate::offer::Allocation;
use crate::capacity::PoolCapacity;
use crate::entry::RegionId;
use crate::ledger::Ledger;
use crate::record::LeaseRecord;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::policy::Division;

/// Offer free capacity only to regions that sent a request this recently: a partitioned region would hold it
/// until its lease expires. Other regions see the free capacity and request it.
pub(super) const PUSH_WINDOW: Micros = Micros::millis(1_500);

/// A bucket refills fast if it goes from empty to full within this time.
const FAST_REFILL: Micros = Micros::seconds(3);

/// Whether the bucket refills so slowly that moving tokens between regions beats waiting for refill.
fn refills_slowly(division: &Division) -> bool {
    division.rate.during(FAST_REFILL) < division.burst
}

/// Whether another region recently needed tokens that the pool did not have.
pub(crate) fn others_lack_tokens(ledger: &Ledger, me: RegionId) -> bool {
    ledger.records.iter().any(|r| r.region != me && lacks_tokens(ledger, r))
}

pub(super) fn lacks_tokens(ledger: &Ledger, record: &LeaseRecord) -> bool {
    record.state.waits() && ledger.at - record.requested_at < PUSH_WINDOW
}

/// Whether the allocation leaves a region's callers waiting on a slowly refilling token bucket.
pub(crate) fn leaves_waiting(
    capacity: &PoolCapacity<'_>,
    shortfall: Tokens,
    largest_cost: Tokens,
    allocation: &Allocation,
) -> bool {
    let shares = capacity.feature_level >= SHARES_TOKENS && !capacity.permits && !capacity.windowed;
    shares
        && refills_slowly(&capacity.division)
        && shortfall.is_positive()
        && allocation.tokens < shortfall.min(largest_cost)
}

/// From this feature level on, tokens that the pool grants unasked are divided among all regions that need
/// them. Below it, the first region may get them all.
pub(super) const SHARES_TOKENS: u32 = 5;
