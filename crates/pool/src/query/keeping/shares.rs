//! Divides among the regions the part of a bucket that they may go on using in a partition. Each region's
//! portion is the *kept part* of its lease.

use crate::allocate::offer::max_min;
use crate::allocate::rate::burst_for;
use crate::capacity::PoolCapacity;
use crate::record::LeaseRecord;
use quorate_quota::amount::{Micros, Tokens};
use std::cmp::Reverse;

/// How long the demand that a region has reported stays valid. A busy region reports twice in this time.
const REPORTED_DEMAND_TTL: Micros = Micros::seconds(10);
/// A region's need is this percentage of its demand, which leaves it some headroom.
const HEADROOM_PERCENT: i64 = 125;
/// Each region gets at least this percentage of an even share, since light demand goes unreported.
const UNREPORTED_PERCENT: i64 = 50;
/// Kept parts are redistributed only if some region has less than this percentage of its fair share.
const SHORT_PERCENT: i64 = 80;

/// One region's figures for dividing the kept parts. All are amounts of burst, or slots of a sliding limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct RegionKeptShare {
    /// The kept part that the region should have.
    pub(super) due: Tokens,
    /// The kept part that the region has now.
    kept: Tokens,
    /// The region's lease, which no kept part exceeds.
    held: Tokens,
    /// The smallest kept part that would serve one of the region's requests.
    least: Tokens,
    /// The kept part that would serve the region's demand.
    needed: Tokens,
}

impl RegionKeptShare {
    /// The amounts of a region whose lease is `held`, with nothing due yet.
    pub(super) fn of(capacity: &PoolCapacity<'_>, record: &LeaseRecord, held: Tokens, now: Micros) -> Self {
        let reserve = capacity.share_of(record.region);
        let is_known = now < record.requested_at + REPORTED_DEMAND_TTL;
        let demand = record.demand.percent(if is_known { HEADROOM_PERCENT } else { 0 });
        let needed = match capacity.slides_over {
            Some(window) => demand.during(window) - reserve.burst,
            None => burst_for(capacity, demand - reserve.rate),
        };
        let least = (record.largest_cost - reserve.burst).or_zero();
        Self { due: Tokens::ZERO, kept: record.kept.burst.min(held), held, least, needed: needed.or_zero() }
    }

    /// Whether the region keeps so much less than it is due that others should give some up.
    pub(super) fn is_short(&self) -> bool {
        self.kept < self.due && (self.kept < self.due.percent(SHORT_PERCENT) || self.kept < self.least)
    }
}

/// Divides the burst `all` among the regions, and sets each one's `due`. There are three rounds: room for one
/// request, then for the region's demand, then for the rest of its lease. If not every region can have room
/// for a request, busy regions go first, and then those that keep most already.
pub(super) fn divide(all: Tokens, shares: &mut [RegionKeptShare]) {
    let mut served: Vec<&mut RegionKeptShare> = shares.iter_mut().collect();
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
