//! Answers requests for leases of token buckets and quotas that expire at a fixed time, as earlier releases
//! did.

use crate::allocate::offer::{Allocation, LeaseEffect, note_demand, write};
use crate::capacity::PoolCapacity;
use crate::entry::{LeaseRequest, RegionId};
use crate::ledger::{Breach, Ledger, RequestingRegion};
use crate::legacy::{contention, rate, window};
use crate::record::RegionNeed;
use crate::resets::Reset;
use quorate_quota::amount::{Rate, Tokens};

/// From this feature level on, the pool tracks debts and accepts refunds. Below it, only the region's store
/// knows a debt.
const TRACKS_DEBTS: u32 = 5;

/// Takes back what the region releases, allocates, writes the record, and offers freed capacity to other
/// regions.
///
/// During an operator's `reset`, the region keeps granted tokens that it has not installed yet. Those count
/// towards its level, as do the tokens that the reset adds to its reserve. So the lease leaves room for both.
pub(crate) fn answer(
    capacity: &PoolCapacity<'_>,
    ledger: &mut Ledger,
    request: &LeaseRequest,
    sender: RequestingRegion,
    reset: Option<&Reset>,
) -> Option<LeaseEffect> {
    let plain = without_debt(request, capacity).filter(|_| capacity.feature_level >= TRACKS_DEBTS);
    let debt = plain.as_ref().filter(|_| sender.is_active).map(|_| -request.want);
    let request = plain.as_ref().unwrap_or(request);
    let now = ledger.at;
    let before = ledger.level.tokens;
    let released = ledger.release(capacity, request, sender)?;
    let refunded = refunded(request, capacity);
    ledger.level.tokens += refunded;
    ledger.clip(capacity);
    let (free_before, least_before) = (ledger.free(capacity), ledger.least_free_rate(capacity));
    let record = ledger.record_mut(request.region)?;
    (record.epoch, record.seq, record.push, record.state.live) = (request.epoch, request.seq, 0, true);
    record.granted = Tokens::ZERO;
    let active = sender.is_active;
    let (demand, want) = if active { (request.demand, request.want) } else { Default::default() };
    note_demand(record, capacity, now, demand, want, request.largest_cost);
    let held = record.burst;
    let granted_before: Tokens = ledger.records.iter().map(|r| r.granted).sum();
    let reset = reset.filter(|_| active);
    let kept = if reset.is_some() { released.kept } else { Tokens::ZERO };
    let level = request.level + kept + reset.map_or(Tokens::ZERO, |reset| reset.unreported(request));
    let mut allocation = match active {
        true => decide(capacity, ledger, request.region, level, (request.shortfall - kept).or_zero()),
        false => Allocation::default(),
    };
    if reset.is_some() {
        // Do not shrink the burst while tokens in transit need it.
        allocation.burst = allocation.burst.max(level.min(held));
    }
    let record = ledger.record_mut(request.region)?;
    write(record, now, released.expires, &allocation);
    let waits = active
        && contention::leaves_waiting(capacity, request.shortfall - kept, record.largest_cost, &allocation);
    record.state.set_waits(waits);
    record.granted += kept;
    ledger.level.tokens -= allocation.tokens;
    ledger.clip(capacity);
    let mut regions = vec![request.region];
    regions.extend(distribute(capacity, ledger, request.region));
    let granted = ledger.records.iter().map(|r| r.granted).sum::<Tokens>() - granted_before;
    let (rate, burst) = ledger.free(capacity);
    // Checks that every lease backed by a loan ends before the loan does.
    let least = ledger.least_free_rate(capacity);
    let balance = if ledger.level.tokens + granted > before + released.returned + kept + refunded {
        Err(Breach::Tokens)
    } else if rate < free_before.0.min(Rate::ZERO)
        || burst < free_before.1.min(Tokens::ZERO)
        || least < least_before.min(Rate::ZERO)
    {
        Err(Breach::Overcommitted)
    } else {
        Ok(())
    };
    debt.into_iter().for_each(|debt| ledger.note_debt(request.region, debt));
    Some(LeaseEffect { regions, balance })
}

/// Allocates to a region whose record already has its holdings and demand. `level` and `shortfall` come from
/// its lease request.
fn decide(
    capacity: &PoolCapacity<'_>,
    ledger: &Ledger,
    region: RegionId,
    level: Tokens,
    shortfall: Tokens,
) -> Allocation {
    let Some(record) = ledger.records.iter().find(|r| r.region == region) else {
        return Allocation::default();
    };
    if ledger.frozen || !capacity.division.pooled {
        return Allocation::default();
    }
    if capacity.windowed {
        return window::decide(capacity, ledger, record, level, shortfall);
    }
    rate::decide(capacity, ledger, region, level, shortfall)
}

/// Pushes free capacity to regions other than `requester`. Returns the regions served.
fn distribute(capacity: &PoolCapacity<'_>, ledger: &mut Ledger, requester: RegionId) -> Vec<RegionId> {
    if ledger.frozen || ledger.records.len() < 2 || capacity.windowed {
        return Vec::new();
    }
    rate::distribute(capacity, ledger, requester)
}

/// Tokens that callers refunded and the lease request passes on to the pool, as a negative `shortfall`.
fn refunded(request: &LeaseRequest, capacity: &PoolCapacity<'_>) -> Tokens {
    let accepted = capacity.feature_level >= TRACKS_DEBTS && !capacity.windowed;
    if accepted { (-request.shortfall).or_zero() } else { Tokens::ZERO }
}

/// A negative `want` reports a debt. Returns the request with an ordinary `want`, or `None` without a debt.
fn without_debt(request: &LeaseRequest, capacity: &PoolCapacity<'_>) -> Option<LeaseRequest> {
    // A token bucket must want some burst, or it gets no rate to pay the debt with.
    let want = if capacity.windowed { Tokens::ZERO } else { (-request.want).min(capacity.division.burst) };
    (request.want < Tokens::ZERO).then(|| LeaseRequest { want, ..request.clone() })
}

impl Ledger {
    /// Records the debt that the request reports.
    fn note_debt(&mut self, region: RegionId, debt: Tokens) {
        if let Some(record) = self.record_mut(region).filter(|_| debt.is_positive()) {
            record.need = RegionNeed::owing(debt);
        }
    }
}

impl Reset {
    /// The tokens that this reset gives the region and that its lease request's `level` does not include,
    /// because the request predates the reset.
    fn unreported(&self, request: &LeaseRequest) -> Tokens {
        if request.seen.raft_time >= self.at {
            return Tokens::ZERO;
        }
        let taken = || self.taken(request.region, request.epoch);
        self.pending_for(request.region).or_else(taken).unwrap_or_default()
    }
}
