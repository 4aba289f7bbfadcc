//! Predictions from the local pool, with which a region decides whether to send a lease request.

use crate::pool::allocate::offer::{Allocation, note_demand};
use crate::pool::allocate::{self, allotments, contention, permits};
use crate::pool::capacity::PoolCapacity;
use crate::pool::entry::RegionId;
use crate::pool::members::{Member, MemberPhase};
use crate::pool::record::LeaseRecord;
use crate::pool::state::PoolState;
use crate::quota::amount::{Micros, Rate, Tokens};
use crate::quota::bucket::BucketId;

/// A loan is useful when other regions need more than this part of the pool's own rate.
const SHORT_PERCENT: i64 = 97;

/// A hypothetical [`LeaseRequest`](crate::pool::LeaseRequest). Fields of the same name have the same meaning.
#[derive(Clone, Copy, Debug, Default)]
pub struct PreviewRequest {
    pub region: RegionId,
    pub demand: Rate,
    /// Added to `demand` while the pool is uncontended.
    pub refill: Rate,
    /// Added to `demand` while the pool is contended.
    pub steer: Rate,
    pub want: Tokens,
    pub level: Tokens,
    pub shortfall: Tokens,
    pub largest_cost: Tokens,
    pub held_burst: Tokens,
    pub held_rate: Rate,
}

/// The answer that a lease request would get, and the needs of other regions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Preview {
    /// The rate that the region would hold.
    pub rate: Rate,
    /// The burst that the region would hold.
    pub burst: Tokens,
    /// The tokens that the region would get.
    pub tokens: Tokens,
    /// The lease length.
    pub lease: Micros,
    /// The most rate available for a full-length lease. Any further rate depends on loans that end sooner.
    pub steady_rate: Rate,
    /// Another region holds less than its fair share.
    pub others_short: bool,
    /// Another region holds less than half of its fair share, or too little for one request.
    pub others_starve: bool,
    /// The rate that other regions lack, divided by the number of regions that hold some rate.
    pub others_rate_shortfall: Rate,
    /// Another region has a quota debt, or recently got no tokens and cannot serve a request without some.
    pub others_wait: bool,
    /// Another region recently needed tokens of a slowly refilling bucket, and the pool had too few.
    pub others_lack_tokens: bool,
    /// The recorded demand exceeds the pool's rate.
    pub contended: bool,
    /// The pool's level has reached its free burst, so refill is being lost.
    pub full: bool,
    /// The rate at which the pool refills.
    pub free_rate: Rate,
    /// The pool's free burst that holds no tokens.
    pub unfilled_burst: Tokens,
    /// Some region has a live lease or recent demand on this bucket.
    pub known: bool,
    /// The demand that the request would report.
    pub reported_demand: Rate,
    /// The demand that this region last reported.
    pub demand_on_record: Rate,
    /// The rate above the last offer, which the pool counts until the region's next request releases it.
    pub unreleased_rate: Rate,
    /// The burst above the last offer, which the pool counts in the same way.
    pub unreleased_burst: Tokens,
    /// The region would get tokens on demand instead of rate.
    pub on_demand: bool,
}

/// A quota's bucket as a region sees it when deciding whether to request or return tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuotaView {
    /// Tokens that can be allotted.
    pub left: Tokens,
    /// A caller waits in another region, and the pool had no tokens for it.
    pub others_wait: bool,
    /// An upper bound on other regions' unspent tokens, which they may return.
    pub elsewhere: Tokens,
    /// This region's unspent tokens, as far as the pool knows.
    pub claimed: Tokens,
    /// This region's debt, or its recent unmet shortfall.
    pub unmet: Tokens,
    /// Regions hold more than the quota has left, so each must return all its tokens.
    pub overdrawn: bool,
}

/// A bucket's permits as a region sees them when deciding whether to request or return some.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PermitsView {
    /// Unleased permits.
    pub free: Tokens,
    /// Other regions' recent unmet demand, or the excess leased over a lowered limit.
    pub missing: Tokens,
    /// This region's recent unmet demand.
    pub unmet: Tokens,
    /// Permits leased to other regions.
    pub elsewhere: Tokens,
}

/// Implements [`Pool::preview`](crate::pool::Pool::preview).
pub(in crate::pool) fn preview(
    state: &PoolState,
    policy: u32,
    bucket: BucketId,
    raft_time: Micros,
    request: &PreviewRequest,
) -> Option<Preview> {
    let slot = state.policies.slot(policy)?;
    let capacity = state.capacity(slot, bucket).filter(|capacity| capacity.division.pooled)?;
    let capacity = PoolCapacity { feature_level: state.feature_level(), ..capacity };
    let mut ledger = state.ledger_at(slot, &capacity, bucket, raft_time);
    let known = ledger.records.iter().any(|r| r.state.live || r.demand.is_positive());
    let contended = contention::contended(&capacity, &ledger);
    let shortfall = contention::others_shortfall(&capacity, &ledger, request.region);
    let others_wait = contention::others_wait(&capacity, &ledger, request.region);
    let others_lack_tokens = contention::others_lack_tokens(&ledger, request.region);
    let full = ledger.level.tokens >= ledger.free(&capacity).1;
    let (free_rate, unfilled_burst) = (ledger.free(&capacity).0, ledger.unfilled_burst(&capacity));
    let now = ledger.at;
    let record = ledger.record_mut(request.region)?;
    let demand_on_record = record.demand;
    let (unreleased_rate, unreleased_burst) = if record.state.live {
        (record.rate - record.offer_rate, record.burst - record.offer_burst)
    } else {
        Default::default()
    };
    record.burst = request.held_burst.or_zero().min(record.burst);
    record.rate = request.held_rate.or_zero().min(record.rate);
    record.state.live = true;
    let reported_demand = (request.demand + if contended { request.steer } else { request.refill }).or_zero();
    note_demand(record, &capacity, now, reported_demand, request.want, request.largest_cost);
    let steady_rate =
        ledger.free_rate_until(&capacity, request.region, now + capacity.division.lease).or_zero();
    let allocation = if state.members.phase(request.region) == MemberPhase::Active {
        allocate::decide(&capacity, &ledger, request.region, request.level, request.shortfall)
    } else {
        Allocation::default()
    };
    Some(Preview {
        rate: allocation.rate,
        burst: allocation.burst,
        tokens: allocation.tokens,
        lease: allocation.lease,
        steady_rate,
        others_short: shortfall.any,
        others_starve: shortfall.severe,
        others_rate_shortfall: shortfall.rate,
        others_wait,
        others_lack_tokens,
        contended,
        full,
        free_rate,
        unfilled_burst,
        known,
        reported_demand,
        demand_on_record,
        unreleased_rate,
        unreleased_burst,
        on_demand: allocation.on_demand,
    })
}

/// Implements [`Pool::wants_loan`](crate::pool::Pool::wants_loan).
pub(in crate::pool) fn wants_loan(
    state: &PoolState,
    policy: u32,
    bucket: BucketId,
    region: RegionId,
    raft_time: Micros,
) -> bool {
    let Some(ledger) = state.buckets.get(&bucket).filter(|ledger| ledger.policy == policy) else {
        return false;
    };
    let Some(slot) = state.policies.slot(policy) else { return false };
    let capacity = state
        .capacity(slot, bucket)
        .filter(|capacity| capacity.division.pooled && !capacity.windowed && !capacity.permits);
    capacity.is_some_and(|capacity| {
        let needed = contention::needed_by_others(&capacity, ledger, region, raft_time);
        !ledger.frozen && needed > capacity.rate.percent(SHORT_PERCENT)
    })
}

/// Implements [`Pool::quota`](crate::pool::Pool::quota).
pub(in crate::pool) fn quota(
    state: &PoolState,
    policy: u32,
    bucket: BucketId,
    raft_time: Micros,
    region: RegionId,
) -> Option<QuotaView> {
    let slot = state.policies.slot(policy).filter(|_| state.allots_quotas())?;
    let capacity =
        state.capacity(slot, bucket).filter(|capacity| capacity.windowed && capacity.division.pooled)?;
    let ledger = state.ledger_at(slot, &capacity, bucket, raft_time);
    let unspent = |member: &Member| {
        let record = ledger.records.iter().find(|r| r.region == member.id);
        // A region without a record may still have its whole reserve.
        record.map_or_else(|| slot.usable(member.id).unwrap_or_default().burst, |r| r.offer_burst)
    };
    let serving = state.members.all().filter(|m| m.phase == MemberPhase::Active && !m.witness);
    let (mine, others): (Vec<_>, Vec<_>) = serving.partition(|member| member.id == region);
    let waits = |r: &&LeaseRecord| r.region != region && allotments::unmet_demand(&ledger, r).is_positive();
    let own = ledger.records.iter().find(|r| r.region == region);
    Some(QuotaView {
        unmet: own.map_or(Tokens::ZERO, |r| allotments::unmet_demand(&ledger, r)),
        left: allotments::left_for(&capacity, &ledger, Some(region)),
        others_wait: ledger.records.iter().find(waits).is_some(),
        elsewhere: others.iter().map(unspent).sum(),
        claimed: mine.iter().map(unspent).sum(),
        overdrawn: ledger.level.tokens < Tokens::ZERO,
    })
}

/// Implements [`Pool::permits`](crate::pool::Pool::permits).
pub(in crate::pool) fn permits(
    state: &PoolState,
    policy: u32,
    bucket: BucketId,
    raft_time: Micros,
    region: RegionId,
) -> Option<PermitsView> {
    let slot = state.policies.slot(policy)?;
    let capacity = slot.capacity().filter(|capacity| capacity.permits)?;
    let ledger = state.ledger_at(slot, &capacity, bucket, raft_time);
    let (_, free) = ledger.free(&capacity);
    let others = || ledger.records.iter().filter(|r| r.region != region);
    let lack = others().map(|r| permits::unmet_demand(&ledger, r)).sum::<Tokens>();
    let own = ledger.records.iter().find(|r| r.region == region);
    Some(PermitsView {
        unmet: own.map_or(Tokens::ZERO, |r| permits::unmet_demand(&ledger, r)),
        free: free.or_zero(),
        missing: (lack - free.or_zero()).or_zero().max(-free.min(Tokens::ZERO)),
        elsewhere: others().filter(|r| r.state.live).map(|r| r.burst).sum(),
    })
}
