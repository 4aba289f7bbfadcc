//! Lets regions take turns at a token bucket that is too small to divide among them. A *turn* is a span of
//! time in which one region gets whatever is free in the pool. Each region books its turn behind all others.
//! Bookings are advisory: a lease shrinks only when its region returns it.

use super::rate;
use crate::capacity::PoolCapacity;
use crate::entry::{LEVEL_ONE_TURN_PER_REGION, RegionId, TurnBooking};
use crate::ledger::Ledger;
use crate::liveness::LeaseValidity;
use crate::record::{LeaseRecord, Shortage};
use quorate_quota::amount::{Micros, Tokens};

/// The longest turn that a region can book.
const TURN_MAX: Micros = Micros::seconds(8);
/// A region that has booked no turn still gets a small lease if it has asked within this time, which is
/// longer than a usual turn.
const TURNLESS_REQUEST_TTL: Micros = Micros::seconds(5);

/// Replaces `booking` with `Same` if the region already has a turn. A retried request repeats its booking,
/// which would otherwise move the region to the back of the queue and give its time to another.
pub(super) fn deduplicate_booking(
    capacity: &PoolCapacity<'_>,
    ledger: &Ledger,
    region: RegionId,
    booking: TurnBooking,
) -> TurnBooking {
    let has_turn = booked(capacity, ledger).any(|record| record.region == region);
    if has_turn && capacity.feature_level >= LEVEL_ONE_TURN_PER_REGION { TurnBooking::Same } else { booking }
}

/// Books the region's turn behind all others. Call this after its record has been renewed.
pub(super) fn book(capacity: &PoolCapacity<'_>, ledger: &mut Ledger, region: RegionId, booking: TurnBooking) {
    let begins = last_end(capacity, ledger);
    let Some(record) = ledger.record_mut(region) else { return };
    record.state.shortage = Shortage::Turn;
    if let TurnBooking::New(length) = booking {
        record.expires = record.expires.max(begins + length.clamp(Micros::ZERO, TURN_MAX));
    }
}

/// The records of the regions whose turn is running or booked.
pub(crate) fn booked<'a>(
    capacity: &'a PoolCapacity<'_>,
    ledger: &'a Ledger,
) -> impl Iterator<Item = &'a LeaseRecord> {
    ledger.records.iter().filter(|record| {
        record.has_booked_turn(ledger.at) && is_live(capacity, record) && ledger.counts(capacity, record)
    })
}

/// The end of the last booked turn, which is when a turn booked now would begin.
pub(crate) fn last_end(capacity: &PoolCapacity<'_>, ledger: &Ledger) -> Micros {
    booked(capacity, ledger).map(|record| record.expires).fold(ledger.at, Micros::max)
}

/// The most burst that a `region` may hold while others take turns. Room is left for the largest request of
/// any region with a turn, and the rest is divided equally. Zero if that part plus the region's reserve
/// cannot hold its own request's `cost`.
pub(crate) fn burst_without_turn(
    capacity: &PoolCapacity<'_>,
    ledger: &Ledger,
    (region, cost): (RegionId, Tokens),
) -> Tokens {
    let largest = booked(capacity, ledger).map(|record| record.largest_cost).max().unwrap_or_default();
    let regions = i64::try_from(capacity.division.shares.len()).unwrap_or(i64::MAX);
    let part = (capacity.burst - largest).or_zero().mul_div(1, regions);
    if part + capacity.share_of(region).burst >= cost { part } else { Tokens::ZERO }
}

/// Grants a small lease to each region without a turn, and the rest to the region whose turn it is. Returns
/// the requester and the other regions served, or `None` if no turn is booked.
pub(super) fn serve(
    capacity: &PoolCapacity<'_>,
    ledger: &mut Ledger,
    requester: RegionId,
) -> Option<Vec<RegionId>> {
    let holder = booked(capacity, ledger).min_by_key(|record| record.expires)?.region;
    let is_beside = |r: &&LeaseRecord| {
        let has_asked = r.demand.is_positive() && ledger.at - r.requested_at < TURNLESS_REQUEST_TTL;
        has_asked && !r.has_booked_turn(ledger.at) && is_live(capacity, r)
    };
    let lacked = |r: &LeaseRecord| {
        (r.region, burst_without_turn(capacity, ledger, (r.region, r.largest_cost)) - r.burst)
    };
    let wants: Vec<_> =
        ledger.records.iter().filter(is_beside).map(lacked).chain([(holder, Tokens::MAX)]).collect();
    let mut regions = vec![requester];
    for (region, wanted) in wants {
        let burst = wanted.min(ledger.free(capacity).1);
        if burst.is_positive() && !ledger.frozen {
            let tokens = ledger.level.tokens.min(burst);
            regions.extend(rate::lease(capacity, ledger, (region, requester), (burst, tokens)));
        }
    }
    ledger.clip(capacity);
    Some(regions)
}

fn is_live(capacity: &PoolCapacity<'_>, record: &LeaseRecord) -> bool {
    record
        .tied_incarnation()
        .is_some_and(|incarnation| capacity.liveness.fate(record.region, incarnation) == LeaseValidity::Live)
}
