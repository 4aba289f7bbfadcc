//! Allotments: the tokens that the pool hands a region from a quota's window. Each token of a window exists
//! once, and belongs either to one region or to the pool. A region spends them from its *store* (its Redis),
//! along with its *reserve*, the tokens that it has without asking.
//!
//! **Protocol.** A lease request reports one number, [`LeaseRequest::held_burst`]: the region's total
//! allotment minus its returns, as its store counts it. The pool keeps the same count. If the pool's count is
//! higher, the region returned tokens, or missed an answer that the store's fence now rejects. Either way the
//! difference is free again, so a lost message loses no tokens. A partitioned region keeps spending its
//! allotment and returns the rest when it reconnects.
//!
//! **Data loss.** When a store loses its data, its allotment is presumed spent. A region identifies its
//! store's data with [`NameDataset`](crate::NameDataset) before its first request in an epoch. A store
//! also forgets a bucket whose window outlasts the key's expiry. It then starts from the pool's count
//! ([`Pool::allotment`](crate::Pool::allotment)), so that allotment is presumed spent too.
//!
//! **Amounts.** A sole requester gets what its waiting callers need, and in a short window enough for a spike
//! that has just begun. With several requesters, each gets what its waiting callers need, or up to a fair
//! share of the remainder. When the pool is empty, regions with unspent tokens see in their local pools that
//! callers wait elsewhere, and return them. The same entry allots them to the waiting regions.

use super::offer::{LeaseEffect, max_min, note_demand};
use crate::capacity::PoolCapacity;
use crate::entry::{LEVEL_LIVENESS_LEASES, LEVEL_REGION_BALANCES, LeaseRequest, RegionId};
use crate::ledger::{Ledger, RequestingRegion};
use crate::record::{CountedReserve, LeaseFlags, LeaseRecord, LeaseTenure, RecordExtension, RegionNeed};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Scale, Tokens};

/// Only regions that sent a lease request this recently count for fair shares. An active region requests a
/// few seconds' worth of tokens at a time.
const ACTIVE_REQUESTER_TTL: Micros = Micros::seconds(10);

/// How long the pool remembers tokens that waiting callers lacked and did not get. By then the callers have
/// given up or the region has requested again.
const SHORTFALL_TTL: Micros = Micros::seconds(1);
/// The extra tokens allotted for a possible traffic spike never exceed this percentage of the remaining
/// quota.
const SPIKE_CEILING_PERCENT: i64 = 80;
/// The usual allotment for a possible traffic spike, as a percentage of the remaining quota. It is small, so
/// a region that is partitioned right afterwards strands few tokens.
const SPIKE_USUAL_PERCENT: i64 = 12;
/// A spike allotment covers at least this many requests, if the ceiling allows.
const SPIKE_REQUESTS_MIN: i64 = 64;

/// The facts about a quota's window that decide how much one lease request is allotted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WindowFacts {
    /// The quota has long windows, so a region gets no more than it asks for.
    pub(crate) is_budget: bool,
    /// The region's store still has its reserve for this window.
    pub(crate) has_reserve: bool,
    /// The tokens that unreachable regions hold and that others may use. The pool may allot this much beyond
    /// its own level.
    pub(crate) held_by_away: Tokens,
}

/// Frees the tokens that the region no longer holds and allots what it needs.
pub(crate) fn answer(
    capacity: &PoolCapacity<'_>,
    ledger: &mut Ledger,
    request: &LeaseRequest,
    sender: RequestingRegion,
    WindowFacts { is_budget, has_reserve, held_by_away }: WindowFacts,
) -> Option<LeaseEffect> {
    let now = ledger.at;
    let record = ledger.record_mut(request.region)?;
    if record.epoch == request.epoch && request.seq <= record.seq && !planted(Bug::NoSeqCheck) {
        return None;
    }
    let known = record.is_allotment_since(sender.since);
    let counted = if known { record.burst } else { Tokens::ZERO };
    let expects_spike = !is_budget && (!known || !record.demand.is_positive());
    let held = request.held_burst;
    *record = LeaseRecord {
        region: request.region,
        state: LeaseFlags { live: held != Tokens::ZERO, ..LeaseFlags::default() },
        epoch: request.epoch,
        seq: request.seq,
        burst: held,
        tenure: tenure(capacity, request.region, has_reserve),
        // A record with a net allotment of zero may expire.
        expires: if held == Tokens::ZERO { now } else { Micros::MAX },
        extra: RecordExtension::of(record.take_lost(), None),
        ..LeaseRecord::default()
    };
    let wants = if sender.is_active { (request.demand, request.want) } else { Default::default() };
    note_demand(record, capacity, now, wants.0, Tokens::ZERO, request.largest_cost);
    ledger.level.tokens += counted - held;
    // Below feature level 8, the new record no longer counts the reserve that a lost dataset had returned, so
    // the level may be too high.
    ledger.clip(capacity);
    let owed = if planted(Bug::AwayTokensAllottedTwice) {
        ledger.level.tokens.min(Tokens::ZERO)
    } else {
        Tokens::ZERO
    };
    let held_by_away = held_by_away - owed;
    ledger.level.tokens += held_by_away;
    let shortfall = if sender.is_active { request.lacking() } else { Tokens::ZERO };
    let left = available_to(capacity, ledger, Some(request.region));
    let lacks = (wants.1 - request.level).max(shortfall);
    let more = share((ledger, capacity.scale), (request.region, left), lacks, shortfall, expects_spike);
    let record = ledger.record_mut(request.region)?;
    let may_owe = capacity.feature_level >= LEVEL_REGION_BALANCES && sender.is_active;
    record.set_stated_balance(if may_owe { request.level } else { request.level.or_zero() });
    record.need = match capacity.feature_level {
        LEVEL_REGION_BALANCES.. => RegionNeed::wanting(shortfall - more),
        LEVEL_LIVENESS_LEASES.. => RegionNeed::after_grant(shortfall - more, -request.level, more),
        _ if request.want < Tokens::ZERO => RegionNeed::owing(-request.want),
        _ => RegionNeed::wanting(shortfall - more),
    };
    allot(record, more);
    ledger.level.tokens -= more;
    let mut regions = vec![request.region];
    regions.extend(distribute(capacity, ledger, Some(request.region)));
    ledger.level.tokens -= held_by_away;
    Some(LeaseEffect { regions, balance: Ok(()) })
}

/// Takes a region's standing allotment out of a new ledger, even if that overdraws it: the region may have
/// spent it already.
pub(crate) fn allot_standing(
    capacity: &PoolCapacity<'_>,
    ledger: &mut Ledger,
    (region, epoch): (RegionId, u64),
    tokens: Tokens,
) {
    let now = ledger.at;
    let Some(record) = ledger.record_mut(region) else { return };
    (record.epoch, record.tenure, record.requested_at) = (epoch, tenure(capacity, region, true), now);
    record.set_stated_balance(capacity.share_of(region).burst);
    allot(record, tokens);
    ledger.level.tokens -= tokens;
}

/// The tenure of a new allotment. It records the size of the region's reserve if the balance must follow
/// changes of that size.
fn tenure(capacity: &PoolCapacity<'_>, region: RegionId, has_reserve: bool) -> LeaseTenure {
    let follows = has_reserve && capacity.has_layout() && capacity.feature_level >= LEVEL_REGION_BALANCES;
    let reserve = CountedReserve::of(capacity.share_of(region).burst);
    LeaseTenure::Allotment(if follows { reserve } else { CountedReserve::NONE })
}

/// Adds `more` tokens to the record's allotment.
fn allot(record: &mut LeaseRecord, more: Tokens) {
    record.burst += more;
    record.set_stated_balance(record.stated_balance() + more);
    record.granted += more;
    if more.is_positive() {
        (record.state.live, record.expires) = (true, Micros::MAX);
    }
}

/// The pool's tokens that are available to `region` once the other regions' debts are paid. With `None`,
/// those available for paying the debts. If a region returned its reserve and the reserve then shrank, the
/// pool withholds the excess.
pub(crate) fn available_to(capacity: &PoolCapacity<'_>, ledger: &Ledger, region: Option<RegionId>) -> Tokens {
    let missing = |r: &LeaseRecord| {
        let (excess, debt) =
            (-(capacity.share_of(r.region).cap() + r.burst), (-r.stated_balance()).or_zero());
        if region.is_some() { excess.max(debt) } else { (excess - debt).or_zero() }
    };
    let others = ledger.records.iter().filter(|r| r.is_allotment() && Some(r.region) != region);
    (ledger.level.tokens - others.map(missing).sum()).or_zero()
}

/// How many tokens to allot to a region that needs `lacks` tokens, `shortfall` of them for waiting callers.
/// `left` is what the pool has available for it.
fn share(
    (ledger, scale): (&Ledger, Scale),
    (region, left): (RegionId, Tokens),
    lacks: Tokens,
    shortfall: Tokens,
    expects_spike: bool,
) -> Tokens {
    let Some(record) = ledger.record(region) else { return Tokens::ZERO };
    if ledger.frozen || !lacks.is_positive() {
        return Tokens::ZERO;
    }
    let largest_cost = record.largest_cost;
    let is_active =
        |r: &&LeaseRecord| r.demand.is_positive() && ledger.at - r.requested_at < ACTIVE_REQUESTER_TTL;
    let others = ledger.records.iter().filter(|r| r.region != region).filter(is_active).count();
    let amount = if others == 0 {
        let spike = spike_allotment(left, largest_cost);
        // Callers that wait without earlier demand suggest the start of a spike.
        let lacks = if expects_spike && shortfall.is_positive() { lacks.max(spike) } else { lacks };
        lacks.min(spike).max(shortfall)
    } else {
        let regions = i64::try_from(others).unwrap_or(i64::MAX).saturating_add(1);
        // Callers that wait here outrank those that may arrive elsewhere.
        lacks.min(left.mul_div(1, regions).max(shortfall))
    };
    // Allot whole tokens, because fractions would be stranded in every region.
    scale.down(scale.up(amount).min(left))
}

/// Allots remaining tokens to regions with waiting callers or debts. Returns the regions served.
pub(crate) fn distribute(
    capacity: &PoolCapacity<'_>,
    ledger: &mut Ledger,
    requester: Option<RegionId>,
) -> Vec<RegionId> {
    let left = available_to(capacity, ledger, None);
    let needs: Vec<i64> = ledger.records.iter().map(|r| unmet_demand(ledger, r).0).collect();
    if ledger.frozen || needs.iter().all(|need| *need <= 0) {
        return Vec::new();
    }
    let mut pushed = Vec::new();
    let mut given = Tokens::ZERO;
    let shares = max_min(left.0, needs.into_iter());
    for (record, share) in ledger.records.iter_mut().zip(shares) {
        // Rounding favours the earlier records.
        let more = capacity.scale.down(capacity.scale.up(Tokens(share)).min(left - given));
        if Some(record.region) == requester || !more.is_positive() {
            continue;
        }
        allot(record, more);
        record.need.meet(more);
        record.push = record.push.saturating_add(1);
        given += more;
        pushed.push(record.region);
    }
    ledger.level.tokens -= given;
    pushed
}

/// A region's debt or its recent unmet shortfall, whichever is larger.
pub(crate) fn unmet_demand(ledger: &Ledger, record: &LeaseRecord) -> Tokens {
    let recent = record.is_allotment() && ledger.at - record.requested_at < SHORTFALL_TTL;
    record.debt().max(if recent { record.need.wanted() } else { Tokens::ZERO })
}

/// The most of a quota's `remaining` tokens that the pool allots to a lone requesting region, beyond the
/// needs of its waiting requests. The surplus covers a spike that may have just begun.
fn spike_allotment(remaining: Tokens, largest_cost: Tokens) -> Tokens {
    let floor = Tokens(largest_cost.0.saturating_mul(SPIKE_REQUESTS_MIN));
    remaining.percent(SPIKE_CEILING_PERCENT).min(remaining.percent(SPIKE_USUAL_PERCENT).max(floor))
}
