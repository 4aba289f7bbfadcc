//! Decides a region's timed lease of a token bucket (its rate, burst and tokens), as earlier releases did.
//!
//! To *push* is to add to a region's lease without a new request from it. A *loan* is rate that a region has
//! lent to the pool from its reserve, the part of the limit that it has without a lease.

use super::contention::{PUSH_WINDOW, SHARES_TOKENS, lacks_tokens, others_lack_tokens};
use super::fair_share::{MaxMinShare, fair_shares, need, on_demand};
use crate::allocate::offer::Allocation;
use crate::capacity::PoolCapacity;
use crate::entry::RegionId;
use crate::ledger::Ledger;
use crate::record::LeaseRecord;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::lease_times::LEASE_MIN;

/// A lease is shortened to get more rate only if it gains at least this part of the fair share, in parts per
/// million.
const LEASE_GAIN_PPM: i64 = 2_000;

/// The length of a lease that grants only tokens and no rate: long enough for them to arrive and be spent.
const LEASE_ON_DEMAND: Micros = Micros::seconds(3);

/// Rounding makes successive shares of a burst differ by up to this much.
const ROUNDING_SLACK: Tokens = Tokens(8);

/// Grants the region its fair share as far as that is free, or tokens on demand where rate is useless.
pub(crate) fn decide(
    capacity: &PoolCapacity<'_>,
    ledger: &Ledger,
    region: RegionId,
    level: Tokens,
    shortfall: Tokens,
) -> Allocation {
    let fair = fair_shares(capacity, ledger, region);
    let mut pairs = ledger.records.iter().zip(&fair);
    let Some((record, due)) = pairs.find(|(r, _)| r.region == region) else { return Allocation::default() };
    let largest_cost = record.largest_cost;
    if on_demand(capacity, record, due.burst) {
        let lease = lease_length_for(capacity, ledger, record, Rate::ZERO, LEASE_ON_DEMAND);
        let (_, free_burst) = ledger.free_for(capacity, record, ledger.at + lease);
        let share = due.burst.max(shortfall.min(Tokens(largest_cost.0.saturating_mul(4)))).max(largest_cost);
        let mut tokens =
            shortfall.min(share).min(ledger.level.tokens).min(free_burst - record.burst).or_zero();
        if tokens < shortfall.min(largest_cost) {
            tokens = Tokens::ZERO; // Less than one request's cost is useless.
        }
        let burst = (record.burst + tokens).min(free_burst.or_zero());
        return Allocation { rate: Rate::ZERO, burst, tokens, lease };
    }
    let lease = lease_length_for(capacity, ledger, record, due.rate, capacity.division.lease);
    let (free_rate, free_burst) = ledger.free_for(capacity, record, ledger.at + lease);
    let least = largest_cost.min(need(capacity, ledger, record).burst);
    let mut burst = due.burst.max(least).min(free_burst.or_zero());
    let mut rate = due.rate.min(free_rate.or_zero());
    if burst < largest_cost {
        // A burst below one request's cost is useless, so leave the capacity to other regions.
        burst = burst.min(record.burst);
        rate = rate.min(record.rate);
    }
    // The pool is overcommitted when a new Raft term cancels loans or a limit shrinks. The first requester
    // should not bear the whole loss, so it keeps its fair share until its current lease ends.
    let retained = due.rate.min(record.rate);
    let (rate, lease) =
        if rate < retained && record.expires > ledger.at { (retained, Micros::ZERO) } else { (rate, lease) };
    let missing = if burst >= largest_cost { (burst - level).or_zero() } else { Tokens::ZERO };
    // A region does not stock up while others lack tokens.
    let scarce = others_lack_tokens(ledger, region);
    let missing = if scarce { missing.min(shortfall) } else { missing };
    let tokens = missing.min(ledger.level.tokens);
    if rate == Rate::ZERO || scarce {
        burst = burst.min(record.burst + tokens); // Leave unfilled burst in the pool.
    }
    if capacity.feature_level >= SHARES_TOKENS {
        burst = burst.min(record.burst + tokens + ledger.unfilled_burst(capacity));
    }
    Allocation { rate, burst, tokens, lease }
}

/// The longest lease, up to `full`, under which the region can have its fair rate `due`.
///
/// A loan cannot back a lease that outlasts it. That also applies to the rate already held, which the region
/// may use until it reads its record. The pool counts that rate until the lease ends.
fn lease_length_for(
    capacity: &PoolCapacity<'_>,
    ledger: &Ledger,
    record: &LeaseRecord,
    due: Rate,
    full: Micros,
) -> Micros {
    let free = |lease: Micros| ledger.free_for(capacity, record, ledger.at + lease).0;
    let least = due.min(free(Micros::ZERO));
    let enough = |lease: &Micros| free(*lease).min(due) >= least - due.mul_div(LEASE_GAIN_PPM, 1_000_000);
    let held = record.rate.min(free(Micros::ZERO));
    let fits = |lease: &Micros| free(*lease) >= held;
    if fits(&full) && enough(&full) {
        return full;
    }
    let ends = capacity.loans.valid_after(ledger.at).map(|loan| loan.until - ledger.at);
    let shorter: Vec<Micros> = ends.filter(|lease| *lease < full && fits(lease)).collect();
    let worthwhile = shorter.iter().filter(|lease| **lease >= LEASE_MIN && enough(lease)).max();
    let longest = if fits(&full) { Some(full) } else { shorter.iter().max().copied() };
    // The held rate always fits until the current lease ends.
    worthwhile.copied().or(longest).unwrap_or_else(|| (record.expires - ledger.at).or_zero().min(full))
}

/// Pushes free capacity to regions below their fair share, except `requester`. Their records keep their
/// expiry and get the next push number. Returns the regions served.
pub(crate) fn distribute(
    capacity: &PoolCapacity<'_>,
    ledger: &mut Ledger,
    requester: RegionId,
) -> Vec<RegionId> {
    let mut pushed = Vec::new();
    let fair = fair_shares(capacity, ledger, requester);
    let due = ledger.records.iter().zip(&fair);
    let mut recipients =
        due.filter(|(r, due)| lease_increase_for(capacity, ledger, r, requester, **due).is_some()).count();
    for (at, due) in fair.into_iter().enumerate() {
        let Some(mut push) =
            ledger.records.get(at).and_then(|r| lease_increase_for(capacity, ledger, r, requester, due))
        else {
            continue;
        };
        if capacity.feature_level >= SHARES_TOKENS {
            let each = ledger.level.tokens.mul_div(1, i64::try_from(recipients.max(1)).unwrap_or(i64::MAX));
            push.tokens = push.tokens.min(each);
            push.burst = push.burst.min(push.tokens + ledger.unfilled_burst(capacity));
        }
        recipients = recipients.saturating_sub(1);
        let Some(record) = ledger.records.get_mut(at) else { continue };
        record.rate += push.rate;
        record.burst += push.burst;
        record.offer_rate = record.rate;
        record.set_timed_offer(record.burst);
        record.granted += push.tokens;
        record.push = record.push.saturating_add(1);
        record.state.set_waits(record.state.waits() && !push.tokens.is_positive());
        pushed.push(record.region);
        ledger.level.tokens -= push.tokens;
        ledger.clip(capacity);
    }
    pushed
}

/// The rate, burst and tokens to add unasked to this record's lease, to bring it towards its fair share
/// `due`. `None` if the region cannot take more now, or the amount is too small to be useful.
fn lease_increase_for(
    capacity: &PoolCapacity<'_>,
    ledger: &Ledger,
    record: &LeaseRecord,
    requester: RegionId,
    due: MaxMinShare,
) -> Option<Allocation> {
    // Skip a record until its region confirms that it shrank to the last offer.
    let confirmed = record.burst - record.timed_offer() <= ROUNDING_SLACK && record.offer_rate == record.rate;
    let recent = ledger.at - record.requested_at < PUSH_WINDOW;
    if record.region == requester
        || !record.state.live
        || !confirmed
        || !recent
        || on_demand(capacity, record, due.burst)
    {
        return None;
    }
    let (free_rate, free_burst) = ledger.free_for(capacity, record, record.expires);
    let rate = (due.rate.min(free_rate) - record.rate).or_zero();
    let mut burst = (due.burst.min(free_burst) - record.burst).or_zero();
    if lacks_tokens(ledger, record) {
        // Tokens in transit count as leased burst, even if the region's own bucket could hold them.
        let room = due.burst.min(free_burst - record.burst).or_zero();
        burst = burst.max(room.min(ledger.level.tokens));
    }
    let tokens = ledger.level.tokens.min(burst);
    let more = rate > due.rate.percent(2) || burst > due.burst.percent(10);
    let useful = record.burst + burst >= record.largest_cost
        && (more || lacks_tokens(ledger, record) && tokens >= record.largest_cost);
    useful.then_some(Allocation { rate, burst, tokens, ..Allocation::default() })
}
