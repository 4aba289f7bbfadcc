//! Leases the slots of a sliding-window limit to regions. Each admitted token occupies one *slot* for the
//! length of the window. A lease has neither rate nor tokens, and lasts as long as the region renews its
//! liveness (its heartbeat). [`Occupancy`] says how the pool counts it. A *claim* is a region's unmet request
//! for slots.
//!
//! A busy region would reuse its slots indefinitely. So a region that has more slots than a *starved* one
//! (which keeps denying requests) gives up some occupied slots. When they become free, the pool briefly saves
//! them for the starved region.

use super::offer::LeaseEffect;
use super::rate::has_recent_request;
use crate::capacity::PoolCapacity;
use crate::entry::{LEVEL_COUNTS_CORRECTED_SLOTS, RegionId, SlotRequest};
use crate::ledger::{Breach, Ledger, PendingCorrection, RequestingRegion};
use crate::record::{LeaseRecord, LeaseTenure, Occupancy, RegionNeed};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{DRIFT_PPM, Micros, Tokens};
use quorate_quota::bucket::{Forecast, Incarnation};

/// Takes back the slots that the region gives up, serves the claims oldest first, and then grants the region
/// spare slots.
pub(crate) fn answer(
    capacity: &PoolCapacity<'_>,
    ledger: &mut Ledger,
    op: &SlotRequest,
    (sender, incarnation): (RequestingRegion, Incarnation),
) -> Option<LeaseEffect> {
    let SlotRequest { request, keeping, .. } = op;
    let record = ledger.record_mut(request.region)?;
    if record.epoch < sender.since && !planted(Bug::LeaseResumedAfterLoss) {
        record.orphan_slots();
    }
    ledger.release(capacity, request, sender)?;
    let (now, leased_before) = (ledger.at, leased(capacity, ledger));
    let record = ledger.record_mut(request.region)?;
    record.tenure = LeaseTenure::WithLiveness(incarnation);
    note_request(record, capacity, (op, sender), now);
    if !sender.is_active {
        record.need = RegionNeed::default();
    }

    let regions = serve_claims(capacity, ledger, request.region);
    if sender.is_active {
        stock_up(capacity, ledger, request.region, request.want);
        ledger.keep(request.region, keeping.all);
    }
    ledger.clip(capacity);
    let is_overcommitted = leased(capacity, ledger) > capacity.burst.max(leased_before);
    Some(LeaseEffect { regions, balance: if is_overcommitted { Err(Breach::Overcommitted) } else { Ok(()) } })
}

fn leased(capacity: &PoolCapacity<'_>, ledger: &Ledger) -> Tokens {
    ledger.records.iter().filter(|record| ledger.counts(capacity, record)).map(|record| record.burst).sum()
}

/// Writes a lease request's figures into the region's record, including when its occupied slots become free.
fn note_request(
    record: &mut LeaseRecord,
    capacity: &PoolCapacity<'_>,
    (op, sender): (&SlotRequest, RequestingRegion),
    now: Micros,
) {
    let (request, before) = (&op.request, record.extra.slots().cloned().unwrap_or_default());
    (record.epoch, record.seq, record.push, record.state.live) = (request.epoch, request.seq, 0, true);
    (record.requested_at, record.demand, record.largest_cost) = (now, request.demand, request.largest_cost);
    record.kept = record.kept.at_most(record.held()).at_most(op.keeping.own);
    record.need = RegionNeed::wanting(request.shortfall);
    // The region's store lengthens its durations to allow for a fast clock. The Raft clock never runs fast,
    // so take that margin out.
    let on_raft_clock =
        |time: Micros| now + time.mul_div(1_000_000, DRIFT_PPM.saturating_add(1_000_000)) + Micros(1);
    let is_starved = op.is_denying && (request.shortfall.is_positive() || before.starved_since.is_some());
    let reported = Forecast::of(op.forecast.steps()).converted(on_raft_clock);
    let reserve = if op.has_reserve { capacity.share_of(request.region).burst } else { Tokens::ZERO };
    // The store may not yet have occupied the slots that an operator's correction assigns to it.
    let lacks_correction = sender.correction != PendingCorrection::None
        && capacity.feature_level >= LEVEL_COUNTS_CORRECTED_SLOTS
        && (reported.occupied_at(now) - reserve).or_zero() < before.above_reserve;
    let (forecast, has_reserve) =
        if lacks_correction { (before.forecast, before.has_reserve) } else { (reported, op.has_reserve) };
    record.extra.set_slots(Some(Occupancy {
        window: capacity.slides_over.unwrap_or_default(),
        forecast,
        has_reserve,
        awaited: op.waiting,
        starved_since: is_starved.then(|| before.starved_since.unwrap_or(now)),
        // The store frees slots before this record does. Keeping the old count lets `advance_slots` notice
        // the slots that the region has given up, and save them for starved regions.
        above_reserve: before.above_reserve,
        saved: before.saved,
        ..Occupancy::default()
    }));
    record.advance_slots(capacity, now);
}

/// Grants slots to the regions that lack them, oldest claim first. Returns the `requester` and the other
/// regions served.
fn serve_claims(capacity: &PoolCapacity<'_>, ledger: &mut Ledger, requester: RegionId) -> Vec<RegionId> {
    let claims = ledger.records.iter().filter(|record| unmet_claim(ledger, record).is_positive());
    let mut claims: Vec<_> = claims.map(|record| (record.requested_at, record.region)).collect();
    claims.sort_unstable();
    let (now, mut regions) = (ledger.at, vec![requester]);
    for (_, region) in claims {
        let room = room(capacity, ledger, region);
        let Some(record) = ledger.record_mut(region) else { continue };
        let wanted = record.need.wanted();
        // Grant nothing unless it completes a request. A request that is already charged needs only its debt
        // paid.
        let free = record.free_slots();
        let is_in_debt = free + capacity.share_of(region).overdraft < Tokens::ZERO;
        if room < wanted.min(if is_in_debt { -free } else { record.largest_cost - free }).max(Tokens(1)) {
            continue;
        }
        // Grant another region more than it claimed, since further requests have probably queued up there.
        let more = if region == requester { wanted } else { wanted.max(room.percent(50)) }.min(room);
        record.burst += more;
        record.need.meet(more);
        record
            .extra
            .slots_mut()
            .into_iter()
            .flat_map(|slots| &mut slots.starved_since)
            .for_each(|since| *since = now);
        if region != requester {
            record.push = record.push.saturating_add(1);
            regions.push(region);
        }
    }
    regions
}

/// Raises the region's free slots to `want`, using only slots that no region has claimed.
fn stock_up(capacity: &PoolCapacity<'_>, ledger: &mut Ledger, region: RegionId, want: Tokens) {
    let claimed: Tokens = ledger.records.iter().map(|record| unmet_claim(ledger, record)).sum();
    let room = room(capacity, ledger, region) - claimed;
    if let Some(record) = ledger.record_mut(region).filter(|_| want.is_positive()) {
        record.burst += (want - record.free_slots()).min(room).or_zero();
    }
}

/// How many slots the region's lease may grow by. It may lease again the slots that it still occupies.
pub(crate) fn room(capacity: &PoolCapacity<'_>, ledger: &Ledger, region: RegionId) -> Tokens {
    let (_, free) = ledger.free(capacity);
    let own = ledger.record(region).map_or(Tokens::ZERO, |record| record.counted_slots() - record.burst);
    if ledger.frozen {
        Tokens::ZERO
    } else {
        free + own - slots_saved_for_starved(capacity, ledger, region).0
    }
}

/// The free slots that this region must leave to starved regions, and until when.
pub(crate) fn slots_saved_for_starved(
    capacity: &PoolCapacity<'_>,
    ledger: &Ledger,
    region: RegionId,
) -> (Tokens, Micros) {
    if !ledger.records.iter().any(|other| owed(ledger.record(region), other).is_positive()) {
        return Default::default();
    }
    let saved = || ledger.records.iter().filter_map(|record| record.extra.slots()).map(|slots| slots.saved);
    let tokens: Tokens = saved().map(|(tokens, _)| tokens).sum();
    (tokens.min(ledger.free(capacity).1).or_zero(), saved().map(|(_, until)| until).max().unwrap_or_default())
}

/// How many slots the region with the record `own` should give up to the region with the record `other`. Zero
/// unless that region is starved. Each step doubles the starved region's part, until both parts are equal. If
/// there are too few slots for both, they take turns.
pub(crate) fn owed(own: Option<&LeaseRecord>, other: &LeaseRecord) -> Tokens {
    let starved_since = |record: &LeaseRecord| record.extra.slots()?.starved_since;
    let part =
        |r: &LeaseRecord| r.counted_slots() + r.extra.slots().map_or(Tokens::ZERO, |slots| slots.saved.0);
    let Some(since) = starved_since(other) else { return Tokens::ZERO };
    let (mine, theirs, cost) = (own.map_or(Tokens::ZERO, part), part(other), other.largest_cost);
    if mine >= theirs + cost + cost {
        return (mine - theirs).percent(50).min(theirs.max(mine.percent(10))).max(cost);
    }
    let is_next = mine >= cost || own.and_then(starved_since).is_none_or(|own| since < own);
    if theirs < cost && is_next { cost } else { Tokens::ZERO }
}

/// The slots that the record's region has recently requested and not been granted.
pub(crate) fn unmet_claim(ledger: &Ledger, record: &LeaseRecord) -> Tokens {
    let is_live = record.extra.slots().is_some_and(|slots| slots.ended.is_none());
    if is_live && has_recent_request(ledger, record) { record.need.wanted() } else { Tokens::ZERO }
}
