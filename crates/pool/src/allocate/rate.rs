//! Leases parts of a token bucket's pool to regions. A lease has the same fraction of the pool's rate as of
//! its burst. It lasts until its region returns it or stops renewing its [liveness](crate::liveness).
//!
//! If [only one region](crate::sole) serves, it also gets the rest of the rate, and all burst that holds no
//! tokens.
//!
//! The pool only ever adds to what a region says it holds, and only from what is free. Tokens are granted
//! together with burst that can hold them. What a region requests and is not granted stays on its lease
//! record as a *claim*. The other regions see the claim in their own copies of the pool and return something.
//! The pool then *pushes* that to the claiming region in the same log entry, without a new request.

use super::offer::{LeaseEffect, max_min, note_demand};
use super::{refunds, turns};
use crate::capacity::PoolCapacity;
use crate::demand_mix::{self, DemandMix, RegionDemand};
use crate::entry::{
    LEVEL_EXPLAINS_SHORTAGES, LEVEL_PARTIAL_DEBT_GRANTS, LEVEL_REGION_BALANCES, LeaseRequest, RateRequest,
    RegionId, TokenLeaseOptions,
};
use crate::ledger::{Breach, Ledger, RequestingRegion};
use crate::record::{LeaseFlags, LeaseRecord, LeaseTenure, RegionNeed, Shortage};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::{Incarnation, RateAndBurst};

/// How long the pool tries to serve a region's unmet request. A region that is silent for longer may be
/// partitioned, and would keep what it gets until its liveness lapses.
const CLAIM_TTL: Micros = Micros::millis(1_500);
/// Rate that becomes free goes to a region only this soon after its lease request. Rate that is stranded in a
/// partitioned region costs the others far more than stranded tokens.
const RATE_CLAIM_TTL: Micros = Micros::millis(700);
/// A region's fair share of the rate is this percentage of its demand, if the pool has enough for all.
const HEADROOM_PERCENT: i64 = 125;

/// Takes back what the region releases, and divides what is free among all regions' claims.
pub(crate) fn answer(
    capacity: &PoolCapacity<'_>,
    ledger: &mut Ledger,
    (RateRequest { request, debt, refund }, terms, mix): (
        &RateRequest,
        TokenLeaseOptions,
        Option<&DemandMix>,
    ),
    (sender, incarnation): (RequestingRegion, Incarnation),
) -> Option<LeaseEffect> {
    let TokenLeaseOptions { keeping, booking, .. } = terms;
    let is_sole = capacity.is_sole() && sender.is_active;
    let booking =
        booking.map(|booking| turns::deduplicate_booking(capacity, ledger, request.region, booking));
    // After a limit is lowered, the pool may have more tokens than its free burst can hold. If only one
    // region serves, the excess goes into its lease like a refund.
    let overflow = (ledger.level.tokens - ledger.free(capacity).1.or_zero()).or_zero();
    let (now, before) = (ledger.at, ledger.level.tokens);
    let released = ledger.release(capacity, request, sender)?;
    let overflow =
        if is_sole { overflow.min(before + released.returned - ledger.level.tokens) } else { Tokens::ZERO };
    let refund = refunds::due(capacity, *refund, sender, released) + overflow;
    let excess = refunds::add_to_pool(capacity, ledger, refund);
    let (free_before, tokens_before) = (ledger.free(capacity), ledger.level.tokens);

    let claims = |amount: Tokens| if sender.is_active { amount } else { Tokens::ZERO };
    let demand = if sender.is_active { request.demand } else { Rate::ZERO };
    let record = ledger.record_mut(request.region)?;
    record.tenure = LeaseTenure::WithLiveness(incarnation);
    record.kept = record.kept.at_most(record.held()).at_most(keeping.own);
    (record.epoch, record.seq, record.push) = (request.epoch, request.seq, 0);
    let state = LeaseFlags { live: true, shortage: shortage(capacity, request, *debt) };
    (record.state, record.expires) = (state, released.expires);
    (record.offer_rate, record.granted) = (record.rate, Tokens::ZERO);
    record.clear_debt();
    note_demand(record, capacity, now, demand, claims(request.shortfall.max(*debt)), request.largest_cost);
    let mix = mix.filter(|_| demand.is_positive()).map(|mix| DemandMix::of(mix.parts().iter().copied()));
    record.extra.set_mix(mix);
    if let Some(booking) = booking
        && sender.is_active
    {
        turns::book(capacity, ledger, request.region, booking);
    }

    let granted = |ledger: &Ledger| ledger.records.iter().map(|record| record.granted).sum::<Tokens>();
    let granted_before = granted(ledger);
    let mut regions = turns::serve(capacity, ledger, request.region).unwrap_or_else(|| {
        // The requester's record shows its debt only once the grant is known.
        let is_debtor = debt.is_positive() && capacity.feature_level >= LEVEL_PARTIAL_DEBT_GRANTS;
        // If only one region serves, refill there makes up the rest of a request's cost, so a partial grant
        // helps.
        let regions_to_skip = regions_to_skip(ledger, (is_debtor || is_sole).then_some(request.region));
        serve_claims(capacity, ledger, (request.region, claims(request.want)), &regions_to_skip)
    });
    if is_sole && request.want.is_positive() && !ledger.frozen {
        let (rate, burst) = ledger.free(capacity);
        let empty = (burst - ledger.level.tokens).or_zero();
        grant(ledger.record_mut(request.region)?, (rate.or_zero(), empty), Tokens::ZERO, Tokens::ZERO);
    }
    if sender.is_active {
        ledger.keep(request.region, keeping.all);
    }
    let record = ledger.record_mut(request.region)?;
    record.set_stated_balance((request.level + record.granted).min(record.burst).or_zero());
    if capacity.feature_level < LEVEL_REGION_BALANCES {
        record.need = RegionNeed::after_grant(record.need.wanted(), claims(*debt), record.granted);
    } else if claims(*debt) > record.granted {
        record.set_stated_balance(record.granted - *debt);
    }

    let (rate, burst) = ledger.free(capacity);
    let balance = if tokens_before > before + released.returned + refund
        || ledger.level.tokens + granted(ledger) - granted_before > tokens_before
    {
        Err(Breach::Tokens)
    } else if rate < free_before.0.min(Rate::ZERO) || burst < free_before.1.min(Tokens::ZERO) {
        Err(Breach::Overcommitted)
    } else {
        Ok(())
    };
    refunds::add_to_leases(capacity, ledger, request, excess, &mut regions);
    Some(LeaseEffect { regions, balance })
}

/// `Waits` if callers in the region wait for more tokens than it has. The lease request's `level` already has
/// their cost deducted.
fn shortage(capacity: &PoolCapacity<'_>, request: &LeaseRequest, debt: Tokens) -> Shortage {
    let lacks = -request.level - capacity.share_of(request.region).burst;
    if capacity.feature_level >= LEVEL_EXPLAINS_SHORTAGES && lacks > debt {
        Shortage::Waits
    } else {
        Shortage::None
    }
}

/// Ends the region's lease on a bucket that no longer has a pool, if the region says it holds nothing.
/// Returns whether it did.
pub(crate) fn take_back(ledger: &mut Ledger, request: &LeaseRequest, since: u64) -> bool {
    let is_older = |r: &LeaseRecord| r.epoch >= since && (r.epoch, r.seq) < (request.epoch, request.seq);
    let holds_nothing = (request.held_burst, request.held_rate) == Default::default();
    let record = ledger.records.iter_mut().find(|r| r.region == request.region && is_older(r));
    let Some(record) = record.filter(|record| holds_nothing && record.tied_incarnation().is_some()) else {
        return false;
    };
    (record.epoch, record.seq, record.push) = (request.epoch, request.seq, 0);
    (record.burst, record.rate, record.offer_or_balance, record.offer_rate) = Default::default();
    record.kept = RateAndBurst::NONE;
    (record.granted, record.demand, record.need) = Default::default();
    record.extra.set_mix(None);
    true
}

/// Divides the free burst and tokens max-min fairly among the regions with unmet requests. The requester
/// wants to hold a burst of `want`. Returns the requester and the other regions served.
fn serve_claims(
    capacity: &PoolCapacity<'_>,
    ledger: &mut Ledger,
    (requester, want): (RegionId, Tokens),
    regions_to_skip: &[RegionId],
) -> Vec<RegionId> {
    let mut regions = vec![requester];
    let (free_burst, level) = (ledger.free(capacity).1.or_zero(), ledger.level.tokens);
    let is_crowded = ledger.records.iter().any(|r| r.region != requester && has_recent_request(ledger, r));
    let is_served = |record: &LeaseRecord| {
        let is_open = record.tied_incarnation().is_some() && has_recent_request(ledger, record);
        is_open && !ledger.frozen && !regions_to_skip.contains(&record.region)
    };
    let asked = |(record, due): (&LeaseRecord, Rate)| {
        let lacks = unmet_claim(ledger, record);
        let wanted = match record.region == requester {
            // Regions that start together each ask for half of the same free burst.
            true if is_crowded && !lacks.is_positive() => (want - record.burst).min(free_burst.percent(50)),
            true => (want - record.burst).max(lacks.min(level)),
            // Grant more than was claimed, since further requests have probably queued up since.
            false => {
                (lacks + lacks).max(if lacks.is_positive() { level.percent(50) } else { lacks }).min(level)
            }
        };
        let due = if has_recent_rate_claim(ledger, record) { due } else { Rate::ZERO };
        if is_served(record) { wanted.max(burst_for(capacity, due) - record.burst).0 } else { 0 }
    };
    let dues = fair_rates(capacity, ledger.records.iter().map(|r| (r.region, r.region_demand())));
    let asked: Vec<i64> = ledger.records.iter().zip(dues).map(asked).collect();
    // Serve waiting callers first, and then the regions that only want spare tokens.
    let lacked =
        ledger.records.iter().zip(&asked).map(|(record, asked)| unmet_claim(ledger, record).0.min(*asked));
    let urgent = max_min(level.min(free_burst).0, lacked);
    let spent: Tokens = urgent.iter().copied().map(Tokens).sum();
    let bursts = max_min(
        (free_burst - spent).0,
        asked.iter().zip(&urgent).map(|(a, urgent)| a.saturating_sub(*urgent)),
    );
    let stock = max_min((level - spent).0, bursts.iter().copied());
    for (at, ((burst, urgent), stock)) in bursts.into_iter().zip(urgent).zip(stock).enumerate() {
        let (burst, tokens) = (Tokens(urgent) + Tokens(burst), Tokens(urgent) + Tokens(stock));
        let Some(region) = ledger.records.get(at).map(|record| record.region) else { continue };
        if burst.is_positive() || region == requester {
            regions.extend(lease(capacity, ledger, (region, requester), (burst, tokens)));
        }
    }
    ledger.clip(capacity);
    regions
}

/// The regions that get nothing this time, because a partial grant would admit no request there. They ask
/// only for tokens, and after earlier claims the pool has too few for their next request. A region in debt is
/// never skipped, since any grant pays part of the debt. Nor is `exempt`, which has a debt or is the only
/// region.
fn regions_to_skip(ledger: &Ledger, exempt: Option<RegionId>) -> Vec<RegionId> {
    let mut claims: Vec<_> = ledger.records.iter().filter(|record| record.demand == Rate::ZERO).collect();
    claims.sort_by_key(|record| record.requested_at);
    let mut left = ledger.level.tokens;
    claims.retain(|record| {
        let needs = unmet_claim(ledger, record).min(record.largest_cost);
        let fits = needs <= left || record.debt().is_positive() || exempt == Some(record.region);
        left -= if fits { needs.min(left) } else { Tokens::ZERO };
        !fits
    });
    claims.into_iter().map(|record| record.region).collect()
}

/// Adds free `burst` to the region's lease, with the matching part of the rate and these `tokens`. Returns
/// the region if it is not the requester, and so must be told of the grant.
pub(super) fn lease(
    capacity: &PoolCapacity<'_>,
    ledger: &mut Ledger,
    (region, requester): (RegionId, RegionId),
    (burst, tokens): (Tokens, Tokens),
) -> Option<RegionId> {
    let free_rate = if ledger.frozen { Rate::ZERO } else { ledger.free(capacity).0.or_zero() };
    let (record, is_push) = (ledger.record_mut(region)?, region != requester);
    let rate = (rate_for(capacity, record.burst + burst) - record.rate).or_zero().min(free_rate);
    let is_awaited = is_push && record.need.wanted().min(tokens) > record.debt();
    if is_awaited
        && record.state.shortage == Shortage::None
        && capacity.feature_level >= LEVEL_EXPLAINS_SHORTAGES
    {
        record.state.shortage = Shortage::Waits;
    }
    let fills_reserve = is_awaited && capacity.feature_level >= LEVEL_EXPLAINS_SHORTAGES;
    let lacked_in_reserve = if fills_reserve { capacity.share_of(region).burst } else { Tokens::ZERO };
    grant(record, (rate, burst), tokens, lacked_in_reserve);
    record.push = record.push.saturating_add(is_push.into());
    ledger.level.tokens -= tokens;
    is_push.then_some(region)
}

fn grant(record: &mut LeaseRecord, (rate, burst): (Rate, Tokens), tokens: Tokens, lacked_in_reserve: Tokens) {
    // The granted tokens pay the debt first, then serve the waiting callers, and then refill the region's
    // reserve. Other regions can get none of those back.
    let lacked = ((record.need.wanted() + lacked_in_reserve).min(tokens) - record.debt()).or_zero();
    record.rate += rate;
    record.offer_rate = record.rate;
    record.burst += burst;
    record.granted += tokens;
    record.set_stated_balance((record.stated_balance() + tokens - lacked).min(record.burst));
    record.need.meet(tokens);
}

/// Whether the record's region asked so recently that it counts as connected.
pub(crate) fn has_recent_request(ledger: &Ledger, record: &LeaseRecord) -> bool {
    ledger.at - record.requested_at < CLAIM_TTL
}

/// Whether the record's region asked so recently that the pool still grants it rate that becomes free.
pub(crate) fn has_recent_rate_claim(ledger: &Ledger, record: &LeaseRecord) -> bool {
    ledger.at - record.requested_at < RATE_CLAIM_TTL
}

/// The tokens that the record's region has recently requested and not been granted.
pub(crate) fn unmet_claim(ledger: &Ledger, record: &LeaseRecord) -> Tokens {
    match record.tenure {
        _ if !has_recent_request(ledger, record) => Tokens::ZERO,
        LeaseTenure::WithLiveness(_) => record.need.wanted().max(record.debt()),
        LeaseTenure::Timed(_) if record.state.waits() => record.largest_cost,
        LeaseTenure::Timed(_) | LeaseTenure::Allotment(_) => Tokens::ZERO,
    }
}

/// Each region's fair share of the pool's rate for these demands, with as much headroom as the pool can
/// spare. Shares are max-min fair among the regions. If regions report their demand by tenant, [`demand_mix`]
/// divides the rate instead.
pub(crate) fn fair_rates<'a>(
    capacity: &PoolCapacity<'_>,
    demands: impl Iterator<Item = (RegionId, RegionDemand<'a>)> + Clone,
) -> Vec<Rate> {
    let in_reserve =
        |(region, demand): (RegionId, RegionDemand<'_>)| capacity.share_of(region).rate.min(demand.rate);
    let bare: Vec<Rate> = if demands.clone().any(|(_, demand)| demand.mix.is_some()) {
        let total = capacity.rate.or_zero() + demands.clone().map(in_reserve).sum();
        let shares = demand_mix::divide(total, &Vec::from_iter(demands.clone().map(|(_, demand)| demand)));
        shares.into_iter().zip(demands).map(|(share, of)| (share - in_reserve(of)).or_zero()).collect()
    } else {
        let beyond_reserves = demands.map(|of| (of.1.rate - in_reserve(of)).0);
        max_min(capacity.rate.or_zero().0, beyond_reserves).into_iter().map(Rate).collect()
    };
    let all: Rate = bare.iter().copied().sum();
    let with_headroom = all.percent(HEADROOM_PERCENT).min(capacity.rate.or_zero());
    bare.into_iter().map(|rate| rate.mul_div(with_headroom.0, all.0)).collect()
}

/// The burst of a lease with this `rate`. A lease has the same fraction of the pool's rate and burst.
pub(crate) fn burst_for(capacity: &PoolCapacity<'_>, rate: Rate) -> Tokens {
    capacity.burst.or_zero().mul_div(rate.0, capacity.rate.0)
}

/// The rate of a lease with this `burst`. A lease has the same fraction of the pool's rate and burst.
fn rate_for(capacity: &PoolCapacity<'_>, burst: Tokens) -> Rate {
    capacity.rate.or_zero().mul_div(burst.0, capacity.burst.0)
}
