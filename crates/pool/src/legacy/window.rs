//! Timed leases of a quota's tokens. A cluster uses them only until all its members support
//! [allotments](crate::allocate::allotments).

use crate::allocate::offer::Allocation;
use crate::capacity::PoolCapacity;
use crate::ledger::Ledger;
use crate::record::LeaseRecord;
use quorate_quota::amount::{Rate, Tokens};

/// Grants only the tokens that a region is about to spend, because a quota does not refill.
///
/// A partition must strand few tokens, and the first requester must not take all of the last ones. So the
/// grant is at most 1% of the quota and half a fair share of the remainder. These caps always allow one
/// request.
pub(crate) fn decide(
    capacity: &PoolCapacity<'_>,
    ledger: &Ledger,
    record: &LeaseRecord,
    level: Tokens,
    shortfall: Tokens,
) -> Allocation {
    let reserve = capacity.share_of(record.region);
    let (left, largest_cost) = (ledger.level.tokens.or_zero(), record.largest_cost);
    let recipients = ledger.records.iter().filter(|r| r.demand.is_positive()).count().max(1);
    let share = left.mul_div(1, i64::try_from(recipients).unwrap_or(i64::MAX).saturating_mul(2));
    let most = share
        .min(capacity.division.burst.percent(1))
        .max(largest_cost)
        .max(shortfall.min(Tokens(largest_cost.0.saturating_mul(4))));
    let has = level + reserve.cap() - reserve.overdraft;
    let lacks = (record.need.wanted() - has).max(shortfall).or_zero();
    let (_, free_burst) = ledger.free(capacity);
    // Grant whole tokens, because fractions would be stranded in every region.
    let whole = |tokens: Tokens| Tokens::whole(tokens.floor());
    let lacks = lacks.ceil_to_whole();
    // Grant the last tokens even if they are below the largest cost: cheaper requests can use them.
    let tokens = whole(lacks.min(most).min(left).min(free_burst)).or_zero();
    Allocation { rate: Rate::ZERO, burst: record.burst + tokens, tokens, lease: capacity.division.lease }
}
