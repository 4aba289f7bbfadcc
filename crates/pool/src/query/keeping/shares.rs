//! Divides what all regions keep of a bucket among those that hold its leases.

use crate::allocate::offer::max_min;
use crate::allocate::rate::burst_for;
use crate::capacity::PoolCapacity;
use crate::record::LeaseRecord;
use quorate_quota::amount::{Micros, Tokens};
use std::cmp::Reverse;

/// A reported demand counts for this long. A busy region repeats it twice as often.
const DEMAND_LASTS: Micros = Micros::seconds(10);
/// A region's need is this percentage of its demand, which leaves it some headroom.
const HEADROOM_PERCENT: i64 = 125;
/// Each region gets at least this percentage of an even share, since light demand goes unreported.
const UNREPORTED_PERCENT: i64 = 50;
/// Kept parts move only for a region that has less than this part of its share.
const SHORT_PERCENT: i64 = 80;

/// One region's amounts when kept parts are divided. All are bursts, or slots.
#[derive(Clone, Copy, Debug)]
pub(super) struct RegionPart {
    /// The kept part that the region should have.
    pub(super) due: Tokens,
    kept: Tokens,
    /// The region's lease, which no kept part exceeds.
    held: Tokens,
    /// The smallest kept part that would serve one of the region's requests.
    least: Tokens,
    /// The kept part that would serve the region's demand.
    needed: Tokens,
}

impl RegionPart {
    /// The amounts of a region whose lease is `held`, with nothing due yet.
    pub(super) fn of(capacity: &PoolCapacity<'_>, record: &LeaseRecord, held: Tokens, now: Micros) -> Self {
        let reserve = capacity.share_of(record.region);
        let is_known = now < record.requested_at + DEMAND_LASTS;
        let demand = record.demand.percent(if is_known { HEADROOM_PERCENT } else { 0 });
        let needed = match capacity.slides_over {
            Some(window) => demand.during(window) - reserve.burst,
            None => burst_for(capacity, demand - reserve.rate),
        };
        let least = (record.largest_cost - reserve.burst).or_zero();
        Self { due: Tokens::ZERO, kept: record.kept.burst.min(held), held, least, needed: needed.or_zero() }
    }

    pub(super) fn is_short(&self) -> bool {
        self.kept < self.due && (self.kept < self.due.percent(SHORT_PERCENT) || self.kept < self.least)
    }
}

/// Divides `all` in three rounds: room for one request, then demand, then the rest of the leases. If there is
/// no room for a request in every region, busy ones go first, and then those that keep most already.
pub(super) fn divide(all: Tokens, shares: &mut [RegionPart]) {
    let mut served: Vec<&mut RegionPart> = shares.iter_mut().collect();
    served.sort_by_key(|share| (!share.needed.is_positive(), Reverse(share.kept)));
    let mut left = all;
    served.retain_mut(|share| {
        let fits = share.least <= left.min(share.held);
        share.due = if fits { share.least } else { Tokens::ZERO };
        left -= share.due;
        fits
    });
    let even = all.mul_div(1, i64::try_from(served.len()).unwrap_or(i64::MAX).max(1));
    for floor in [even.percent(UNREPORTED_PERCENT), Tokens::MAX] {
        let wanted = served.iter().map(|share| (share.needed.max(floor).min(share.held) - share.due).0);
        let parts = max_min(left.0, wanted);
        for (share, more) in served.iter_mut().zip(parts) {
            share.due += Tokens(more);
            left -= Tokens(more);
        }
    }
}
