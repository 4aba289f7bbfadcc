//! Leases permits, the slots of a concurrency limit, to regions. Such a lease has only a burst, which is its
//! number of permits, and neither rate nor tokens.
//!
//! Every unleased permit is available, so the pool's level equals its free burst. The pool offers a region
//! less than it holds only after the limit shrinks. A region with idle permits sees in its copy of the pool
//! that another region waits, and returns them. The pool then *pushes* them to the waiting region: it grants
//! them without a new request. [`quorate_quota::counted`] enforces the limit in each region's Redis.

use super::offer::{Allocation, LeaseEffect, max_min, note_demand, write};
use crate::capacity::PoolCapacity;
use crate::entry::{LEVEL_EXPLAINS_SHORTAGES, LeaseRequest, RegionId};
use crate::ledger::{Breach, Ledger, RequestingRegion};
use crate::record::LeaseRecord;
use quorate_quota::amount::{Micros, Rate, Tokens};

/// Callers that got nothing are presumed to keep retrying for this long.
const RETRY_WINDOW: Micros = Micros::seconds(3);

/// Takes back what the region releases, renews its lease, and offers what is free to other regions.
pub(crate) fn answer(
    capacity: &PoolCapacity<'_>,
    ledger: &mut Ledger,
    request: &LeaseRequest,
    sender: RequestingRegion,
) -> Option<LeaseEffect> {
    let (now, released) = (ledger.at, ledger.release(capacity, request, sender)?);
    let (_, free_before) = ledger.free(capacity);
    let record = ledger.record_mut(request.region)?;
    (record.epoch, record.seq, record.push, record.state.live) = (request.epoch, request.seq, 0, true);
    let (demand, want) = if sender.is_active { (request.demand, request.want) } else { Default::default() };
    note_demand(record, capacity, now, demand, want, request.largest_cost);
    let allocation = match sender.is_active && !ledger.frozen {
        true => decide(capacity, ledger, ledger.record(request.region)?, request.lacking()),
        false => Allocation::default(),
    };
    let record = ledger.record_mut(request.region)?;
    write(record, now, released.expires, &allocation);
    if capacity.feature_level >= LEVEL_EXPLAINS_SHORTAGES && allocation.burst >= want {
        // The region returns spare permits on demand, so other regions must not count them as in use.
        record.need.meet(request.spares());
    }
    let regions = distribute(capacity, ledger, request.region);
    let is_overcommitted = ledger.free(capacity).1 < free_before.min(Tokens::ZERO);
    Some(LeaseEffect { regions, balance: if is_overcommitted { Err(Breach::Overcommitted) } else { Ok(()) } })
}

/// Grants free permits up to the region's shortfall or its fair share, whichever is larger.
fn decide(
    capacity: &PoolCapacity<'_>,
    ledger: &Ledger,
    record: &LeaseRecord,
    shortfall: Tokens,
) -> Allocation {
    let (_, free) = ledger.free(capacity);
    let whole = capacity.burst.or_zero();
    let held = record.burst;
    let burst = if free < Tokens::ZERO {
        // The limit shrank. Lower the offer, but not below the fair share.
        let others = ledger.records.iter().filter(|r| r.region != record.region);
        let offered: Tokens =
            others.map(|r| r.timed_offer() + orphaned_burst(r)).sum::<Tokens>() + orphaned_burst(record);
        held.min(share(whole, ledger, record.region, |r| r.burst).max(whole - offered)).or_zero()
    } else {
        let due = share(whole, ledger, record.region, |r| wants(r).max(r.burst));
        held + (due - held).max(shortfall).min(wants(record) - held).min(free).or_zero()
    };
    let burst = Tokens::whole(burst.floor());
    Allocation { rate: Rate::ZERO, burst, tokens: Tokens::ZERO, lease: capacity.division.lease }
}

/// Pushes free permits to waiting regions other than `requester`. Returns `requester` and the regions served.
fn distribute(capacity: &PoolCapacity<'_>, ledger: &mut Ledger, requester: RegionId) -> Vec<RegionId> {
    let mut pushed = vec![requester];
    for at in 0..ledger.records.len() {
        let (_, free) = ledger.free(capacity);
        let Some(record) = ledger.records.get(at) else { break };
        // Skip a record until its region confirms that it shrank to the last offer.
        let confirmed = record.state.live && record.timed_offer() == record.burst;
        let more = Tokens::whole(unmet_demand(ledger, record).min(free).floor());
        if ledger.frozen || record.region == requester || !confirmed || !more.is_positive() {
            continue;
        }
        let Some(record) = ledger.records.get_mut(at) else { break };
        record.burst += more;
        record.set_timed_offer(record.burst);
        record.push = record.push.saturating_add(1);
        pushed.push(record.region);
    }
    ledger.clip(capacity);
    pushed
}

/// The permits that the record's region wants to hold. Zero if it has reported no demand.
fn wants(record: &LeaseRecord) -> Tokens {
    if record.demand.is_positive() { record.need.wanted() } else { Tokens::ZERO }
}

/// The permits that the region has recently asked for and not been offered.
pub(crate) fn unmet_demand(ledger: &Ledger, record: &LeaseRecord) -> Tokens {
    let recent = ledger.at - record.requested_at < RETRY_WINDOW;
    if recent { (wants(record) - record.timed_offer()).or_zero() } else { Tokens::ZERO }
}

fn orphaned_burst(record: &LeaseRecord) -> Tokens {
    record.extra.orphan().map_or(Tokens::ZERO, |orphan| orphan.burst)
}

/// The region's max-min fair share of `whole` permits, given each record's `need`.
fn share(whole: Tokens, ledger: &Ledger, region: RegionId, need: impl Fn(&LeaseRecord) -> Tokens) -> Tokens {
    let shares = max_min(whole.0, ledger.records.iter().map(|r| need(r).0));
    let mut all = ledger.records.iter().zip(shares);
    all.find(|(r, _)| r.region == region).map_or(Tokens::ZERO, |(_, share)| Tokens(share))
}
