//! Max-min fair shares of a pool's rate and burst, computed from the regions' recorded demands, as earlier
//! releases did for timed leases. A *lender* is a region that has lent the pool some of its reserve, the rate
//! that it has without a lease.

use crate::allocate::offer::max_min;
use crate::capacity::PoolCapacity;
use crate::entry::RegionId;
use crate::ledger::Ledger;
use crate::record::LeaseRecord;
use quorate_quota::amount::{Micros, Rate, Tokens};

/// A region gets this percentage of its demand as rate, so that small fluctuations need no lease request.
const HEADROOM_PERCENT: i64 = 125;

/// A region that holds more than its fair share and has sent no request for this long is presumed
/// partitioned.
const UNRESPONSIVE_AFTER: Micros = Micros::seconds(2);

/// From this feature level on, a region that has lent rate and needs it again is served before the others.
const LENDERS_FIRST: u32 = 5;

/// Limits slower than this get tokens on demand instead of rate, unless the region's bucket can hold four
/// requests.
const SLOW_RATE: Rate = Rate::per_second(2);

/// A region's max-min fair share of the pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct MaxMinShare {
    /// The rate without headroom.
    pub(super) bare: Rate,
    /// The rate with as much headroom as the pool can spare.
    pub(super) rate: Rate,
    pub(super) burst: Tokens,
}

/// The rate and burst that a region needs beyond its reserve.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LegacyNeed {
    /// The demand beyond the reserve's rate.
    pub(super) bare: Rate,
    /// The part of `bare` that the region has itself lent to the pool.
    own: Rate,
    /// The additional rate for headroom.
    headroom: Rate,
    pub(super) burst: Tokens,
}

/// Each region's fair share, as the region `me` sees it, in the order of the ledger's records.
///
/// A connected region returns its excess as soon as it sees that others need it. A region that keeps its
/// excess is presumed partitioned, and the others share the rest.
pub(super) fn fair_shares(capacity: &PoolCapacity<'_>, ledger: &Ledger, me: RegionId) -> Vec<MaxMinShare> {
    let whole = ((capacity.rate + capacity.loans.rate(ledger.at)).or_zero(), capacity.burst.or_zero());
    let all = shares(capacity, ledger, whole, |_| true);
    let negligible = capacity.division.rate.percent(1);
    let keeps_excess = |r: &LeaseRecord, due: &MaxMinShare| {
        let too_much = r.rate > due.rate + due.rate.percent(5) + negligible;
        too_much && r.state.live && r.region != me && ledger.at - r.requested_at >= UNRESPONSIVE_AFTER
    };
    let unresponsive: Vec<RegionId> = ledger
        .records
        .iter()
        .zip(&all)
        .filter(|(r, due)| keeps_excess(r, due))
        .map(|(r, _)| r.region)
        .collect();
    if unresponsive.is_empty() {
        return all;
    }
    let kept = ledger.records.iter().filter(|r| unresponsive.contains(&r.region));
    let (rate, burst) = kept.fold(whole, |(rate, burst), r| (rate - r.rate, burst - r.burst));
    let rest =
        shares(capacity, ledger, (rate.or_zero(), burst.or_zero()), |r| !unresponsive.contains(&r.region));
    let each = ledger.records.iter().zip(all.into_iter().zip(rest));
    each.map(|(r, (all, rest))| if unresponsive.contains(&r.region) { all } else { rest }).collect()
}

/// Divides rate and burst among the selected records: lenders first, then demand, then headroom.
fn shares(
    capacity: &PoolCapacity<'_>,
    ledger: &Ledger,
    (pool_rate, pool_burst): (Rate, Tokens),
    selected: impl Fn(&LeaseRecord) -> bool,
) -> Vec<MaxMinShare> {
    let needs = |r: &LeaseRecord| if selected(r) { need(capacity, ledger, r) } else { LegacyNeed::default() };
    let needs: Vec<LegacyNeed> = ledger.records.iter().map(needs).collect();
    let own = max_min(pool_rate.0, needs.iter().map(|n| n.own.0));
    let beyond = max_min(pool_rate.0.saturating_sub(sum(&own)), needs.iter().map(|n| (n.bare - n.own).0));
    let bare: Vec<i64> = own.iter().zip(beyond).map(|(own, beyond)| own.saturating_add(beyond)).collect();
    let left = pool_rate.0.saturating_sub(sum(&bare));
    let headroom = max_min(left, needs.iter().map(|n| n.headroom.0));
    let burst = max_min(pool_burst.0, needs.iter().map(|n| n.burst.0));
    let mut rate: Vec<i64> = bare.iter().zip(&headroom).map(|(b, h)| b.saturating_add(*h)).collect();
    // With almost no burst left in the pool, its refill would overflow. Hand out the remaining rate instead.
    if Tokens(sum(&burst)) >= pool_burst - pool_burst.percent(10) {
        let all = sum(&rate);
        let rest = Rate(pool_rate.0.saturating_sub(all));
        for r in &mut rate {
            *r = r.saturating_add(rest.mul_div(*r, all).0);
        }
    }
    let rates = bare.into_iter().zip(rate);
    rates
        .zip(burst)
        .map(|((b, r), t)| MaxMinShare { bare: Rate(b), rate: Rate(r), burst: Tokens(t) })
        .collect()
}

/// A region's need beyond its reserve.
pub(super) fn need(capacity: &PoolCapacity<'_>, ledger: &Ledger, record: &LeaseRecord) -> LegacyNeed {
    if !record.demand.is_positive() {
        return LegacyNeed::default();
    }
    // A lender cannot use the lent rate until the loan ends, even if the loan is void.
    let lent = capacity.loans.kept(ledger.at).find(|loan| loan.region == record.region);
    let lent = lent.map_or(Rate::ZERO, |loan| loan.rate);
    let reserve = (capacity.share_of(record.region).rate - lent).or_zero();
    let with_headroom = (record.demand.percent(HEADROOM_PERCENT) - reserve).or_zero();
    let bare = (record.demand - reserve).or_zero().min(with_headroom);
    let any = with_headroom.is_positive() || record.need.wanted().is_positive();
    let burst = if any { record.need.wanted().max(record.largest_cost) } else { Tokens::ZERO };
    let loan =
        capacity.loans.by(record.region, ledger.at).filter(|_| capacity.feature_level >= LENDERS_FIRST);
    let own = loan.map_or(Rate::ZERO, |loan| loan.rate.min(bare));
    LegacyNeed { bare, own, headroom: with_headroom - bare, burst }
}

/// Whether to grant tokens on demand instead of rate.
///
/// Rate is useless in a bucket that barely holds one request. A slow limit can afford a proposal per request,
/// so only a large bucket justifies tying up its burst.
pub(super) fn on_demand(capacity: &PoolCapacity<'_>, record: &LeaseRecord, burst: Tokens) -> bool {
    let cap = capacity.share_of(record.region).cap() + burst;
    let largest_cost = record.largest_cost;
    cap < largest_cost + largest_cost.percent(50)
        || capacity.division.rate < SLOW_RATE && cap < Tokens(largest_cost.0.saturating_mul(4))
}

fn sum(amounts: &[i64]) -> i64 {
    amounts.iter().copied().fold(0, i64::saturating_add)
}
