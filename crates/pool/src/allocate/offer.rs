//! Types and steps that are shared by the code that grants leases for each kind of limit.

use crate::capacity::PoolCapacity;
use crate::entry::RegionId;
use crate::ledger::Breach;
use crate::record::{LeaseRecord, LeaseTenure, RegionNeed};
use quorate_quota::amount::{MICROS_PER_TOKEN, Micros, Rate, Tokens};

/// The lease that the pool offers one region: refill rate, burst, tokens and duration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Allocation {
    pub(crate) rate: Rate,
    pub(crate) burst: Tokens,
    pub(crate) tokens: Tokens,
    /// The lease length, counted from the request. Zero keeps the end of the current lease.
    pub(crate) lease: Micros,
}

/// The effect of one lease request on a ledger.
pub(crate) struct LeaseEffect {
    /// The regions whose records changed.
    pub(crate) regions: Vec<RegionId>,
    /// An error if the pool granted more than it had.
    pub(crate) balance: Result<(), Breach>,
}

/// Stores the advisory fields of a lease request, clamped to valid ranges.
pub(crate) fn note_demand(
    record: &mut LeaseRecord,
    capacity: &PoolCapacity<'_>,
    now: Micros,
    demand: Rate,
    want: Tokens,
    largest_cost: Tokens,
) {
    let one = Tokens(MICROS_PER_TOKEN);
    record.requested_at = now;
    record.demand = demand.or_zero();
    record.need = RegionNeed::wanting(want);
    record.largest_cost = largest_cost.clamp(one, capacity.division.burst.max(one));
}

/// Writes a timed lease into the region's record.
///
/// The pool keeps counting the larger of the old and the new lease, until the region's next request confirms
/// that it shrank. Tokens in transit add to the held burst, because the region can meanwhile refill to its
/// old cap and spend that. The expiry never precedes `older`, the end of the previous lease, because the
/// region may use that lease until it reads this record.
pub(crate) fn write(record: &mut LeaseRecord, now: Micros, older: Micros, allocation: &Allocation) {
    record.set_timed_offer(allocation.burst);
    record.offer_rate = allocation.rate;
    record.granted = allocation.tokens;
    record.burst = (record.burst + allocation.tokens).max(allocation.burst);
    record.rate = record.rate.max(allocation.rate);
    record.tenure = LeaseTenure::timed(allocation.lease);
    record.expires = (now + allocation.lease).max(older);
}

/// Divides `total` among `needs`, max-min fair, by progressive filling (Bertsekas and Gallager, Data
/// Networks, 6.5.2). The shares never add up to more than `total`.
pub(crate) fn max_min(total: i64, needs: impl Iterator<Item = i64>) -> Vec<i64> {
    let needs: Vec<i64> = needs.collect();
    let mut shares = vec![0; needs.len()];
    let mut by_need: Vec<(i64, &mut i64)> = needs.iter().copied().zip(&mut shares).collect();
    by_need.retain(|(need, _)| *need > 0);
    by_need.sort_by_key(|(need, _)| *need);
    let mut left = total;
    let mut count = i64::try_from(by_need.len()).unwrap_or(i64::MAX);
    for (need, share) in by_need {
        *share = need.min(left.checked_div(count).unwrap_or(0));
        left = left.saturating_sub(*share);
        count = count.saturating_sub(1);
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_max_min_fair() {
        let shares = |total, needs: &[i64]| max_min(total, needs.iter().copied());
        assert_eq!(shares(100, &[10, 100, 100]), [10, 45, 45]);
        assert_eq!(shares(100, &[0, 30, 20]), [0, 30, 20]);
        assert_eq!(shares(10, &[7, 7, 7]), [3, 3, 4]);
        assert_eq!(shares(0, &[7]), [0]);
        assert_eq!(shares(i64::MAX, &[i64::MAX, i64::MAX]), [i64::MAX / 2, i64::MAX / 2 + 1]);
    }
}
