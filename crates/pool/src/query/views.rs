//! What a region sees of a bucket in its own copy of the pool, when it decides whether to send a lease
//! request.
//!
//! There is one view each for token buckets, quotas and permits (concurrency slots). A region's *reserve* is
//! what it may spend without a lease. *Elsewhere* means in the other regions, and *on record* means as of a
//! region's last lease request.

use crate::Pool;
use crate::allocate::{allotments, permits, rate};
use crate::capacity::{KnownCapacity, PoolCapacity};
use crate::demand_mix::{RegionDemand, keeps_to_fair_rate_share};
use crate::entry::RegionId;
use crate::ledger::Ledger;
use crate::members::Member;
use crate::record::LeaseRecord;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::{Fraction, TenantInClass};

/// A token bucket as one region sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RateView {
    /// The pool's rate and burst once policy changes have settled.
    pub whole: (Rate, Tokens),
    /// The rate and burst that other regions hold.
    pub held_elsewhere: (Rate, Tokens),
    /// The unleased burst.
    pub free_burst: Tokens,
    /// The tokens in the unleased burst.
    pub free_tokens: Tokens,
    /// The tokens that other regions probably have beyond their reserves.
    pub spare_elsewhere: Tokens,
    /// The burst of this region's fair share.
    pub due: Tokens,
    /// The burst of this region's fair share, leaving out what it cannot get: leases that nobody can return,
    /// and those of regions that seem partitioned.
    pub attainable_fair_burst: Tokens,
    /// Another region has recently sent a lease request for this bucket.
    pub is_shared: bool,
    /// The demand of all regions exceeds the pool's rate.
    pub is_contended: bool,
    /// This region's fair share covers its demand.
    pub is_met: bool,
    /// The part of `spare_elsewhere` that other regions need to keep their fair shares.
    pub needed_elsewhere: Tokens,
    /// The tokens that other regions have recently requested and not been granted.
    pub lacked_elsewhere: Tokens,
    /// The most burst that any other region with an unmet lease request lacks to hold one of its callers'
    /// requests.
    pub room_lacked_elsewhere: Tokens,
    /// The burst that other regions lack of their fair shares, and have recently requested without success.
    pub short_elsewhere: Tokens,
    /// Some region below its fair share is not [served by rate](keeps_to_fair_rate_share), so
    /// `short_elsewhere` says little about what it needs.
    pub is_shortage_vague: bool,
    /// Another region has booked a turn at using the bucket, which is too small to divide.
    pub is_booked_elsewhere: bool,
    /// The tokens that this region has recently requested and not been granted.
    pub lacked_here: Tokens,
    /// The tokens that other regions think this one has beyond its reserve.
    pub spare_on_record: Tokens,
}

impl RateView {
    /// Whether another region has a recent unmet request for tokens or for its fair share.
    #[must_use]
    pub fn is_claimed(&self) -> bool {
        self.lacked_elsewhere.is_positive() || self.short_elsewhere.is_positive()
    }
}

/// A quota's bucket as a region sees it when deciding whether to request or return tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuotaView {
    /// Tokens that can be allotted.
    pub left: Tokens,
    /// A caller waits in another region, and the pool had no tokens for it.
    pub others_wait: bool,
    /// The pool is empty, and another region may soon need this region's tokens. In a short window that
    /// requires steady requests there or an overdrawn pool, since the window usually ends first.
    pub is_drained: bool,
    /// An upper bound on other regions' unspent tokens, which they may return.
    pub elsewhere: Tokens,
    /// This region's unspent tokens, as far as the pool knows.
    pub unspent_here: Tokens,
    /// This region's debt, or its recent unmet shortfall.
    pub unmet: Tokens,
    /// Each region must return all its tokens. Either regions hold more than the quota has left, or the
    /// tokens are needed to repay prepaid credit.
    pub overdrawn: bool,
    /// The quota's windows last over a minute.
    pub is_budget: bool,
    /// The quota is prepaid credit, so no new window would make up for lost tokens.
    pub is_prepaid: bool,
    /// Another region has asked in this window.
    pub is_shared: bool,
}

/// A bucket's permits as a region sees them when deciding whether to request or return some.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PermitsView {
    /// The region's permits that were unused at its last lease request.
    pub unused: Tokens,
    /// The part of `unused` that other regions count on getting.
    pub spare: Tokens,
    /// Unleased permits.
    pub free: Tokens,
    /// The permits that other regions recently asked for and the pool cannot supply, or the excess leased
    /// over a lowered limit.
    pub missing: Tokens,
    /// This region's recent unmet demand.
    pub unmet: Tokens,
    /// For a shadow policy, which never waits for a lease: the permits in use beyond the lease at the
    /// region's last lease request.
    pub unleased: Tokens,
    /// The permits that the pool offers the region. Zero if its store has since lost its data.
    pub offered: Tokens,
    /// Permits leased to other regions.
    pub elsewhere: Tokens,
}

/// The fair shares of the rate that regions can really get: without orphaned leases, and without the rate of
/// regions that seem partitioned. The order is that of `dues`: the other regions, then `me`.
///
/// A connected region soon gives back what exceeds its fair share. One that keeps it may be partitioned.
fn attainable_rates(
    capacity: &PoolCapacity<'_>,
    ledger: &Ledger,
    me: (RegionId, RegionDemand<'_>),
    dues: &[Rate],
) -> Vec<Rate> {
    let others =
        || ledger.records.iter().filter(|r| r.region != me.0 && ledger.counts(capacity, r)).zip(dues);
    let is_silent = |(r, due): (&LeaseRecord, &Rate)| {
        r.rate.percent(SHORT_PERCENT) > *due && !rate::has_recent_request(ledger, r)
    };
    let silent = others().filter(|other| is_silent(*other)).map(|(r, _)| r.rate);
    let counted = ledger.records.iter().filter(|r| ledger.counts(capacity, r));
    let kept: Rate = silent.chain(counted.filter_map(|r| Some(r.extra.orphan()?.rate))).sum();
    let demands = others().map(|(r, due)| {
        let rate = if is_silent((r, due)) { Rate::ZERO } else { r.demand };
        (r.region, RegionDemand { rate, ..r.region_demand() })
    });
    rate::fair_rates(&PoolCapacity { rate: capacity.rate - kept, ..capacity.clone() }, demands.chain([me]))
}

/// How long a reported demand is trusted. A region that uses all of its rate reports more often than this.
pub(super) const DEMAND_KNOWN_FOR: Micros = Micros::seconds(5);
/// A region is busy if its requests come at least this often.
const BUSY_REQUEST_INTERVAL: Micros = Micros::seconds(1);
/// A region with less than this percentage of its fair share of the rate counts as short of it.
const SHORT_PERCENT: i64 = 90;
/// Replaces `SHORT_PERCENT` for a region that reports its demand by tenant, so that tenants get fair shares
/// across regions.
const SHORT_OF_MIX_PERCENT: i64 = 95;

impl Pool {
    /// A token bucket as `region` sees it at `raft_time` if its demand is `demand`. `None` if the policy
    /// leases no rate.
    #[must_use]
    pub fn rate(
        &self,
        policy: u32,
        bucket: BucketId,
        raft_time: Micros,
        me: RegionId,
        demand: RegionDemand<'_>,
    ) -> Option<RateView> {
        let (capacity, ledger) =
            self.ledger_at(policy, bucket, raft_time).filter(|(c, _)| c.slot.leases_rate())?;
        let others = || ledger.records.iter().filter(|r| r.region != me && ledger.counts(&capacity, r));
        let demands = || others().map(|r| (r.region, r.region_demand())).chain([(me, demand)]);
        let dues = rate::fair_rates(&capacity, demands());
        let attainable = attainable_rates(&capacity, &ledger, (me, demand), &dues);
        let short = |(r, due): (&LeaseRecord, &Rate)| {
            // Give up rate for an old claim only once, since its region may be partitioned by now. For a
            // recent claim, do so even if this region has sent a lease request since: that may have left
            // before the claim arrived.
            let is_exact = keeps_to_fair_rate_share(capacity.rate, r.largest_cost, r.extra.mix());
            let is_new = is_exact && rate::has_recent_rate_claim(&ledger, r)
                || ledger.record(me).is_none_or(|own| own.requested_at <= r.requested_at);
            let least =
                due.percent(if r.extra.mix().is_some() { SHORT_OF_MIX_PERCENT } else { SHORT_PERCENT });
            let is_short = is_new && rate::has_recent_request(&ledger, r) && r.rate < least.min(r.demand);
            is_short.then(|| (rate::burst_for(&capacity, *due - r.rate).max(Tokens(1)), is_exact))
        };
        let shortages = || others().zip(&attainable).filter_map(short);
        let heard =
            |r: &LeaseRecord| if self.cluster.is_silent(r) { Tokens::ZERO } else { spare(&ledger, r) };
        let needed = |(r, due): (&LeaseRecord, &Rate)| {
            (heard(r) - (r.burst - rate::burst_for(&capacity, *due)).or_zero()).or_zero()
        };
        let own_rate = dues.last().copied().unwrap_or_default() + capacity.share_of(me).rate;
        let lacking = || others().filter(|r| rate::unmet_claim(&ledger, r).is_positive());
        let room = |r: &LeaseRecord| (r.largest_cost - capacity.share_of(r.region).cap() - r.burst).or_zero();
        let held = |(rate, burst): (Rate, Tokens), (r, b)| (rate + r, burst + b);
        let own_due = |dues: &[Rate]| rate::burst_for(&capacity, dues.last().copied().unwrap_or_default());
        let own = ledger.record(me);
        Some(RateView {
            whole: capacity.settled(),
            held_elsewhere: others().map(LeaseRecord::liability).fold(Default::default(), held),
            free_burst: ledger.free(&capacity).1.or_zero(),
            free_tokens: ledger.level.tokens,
            spare_elsewhere: others().map(heard).sum(),
            due: own_due(&dues),
            attainable_fair_burst: own_due(&attainable),
            is_shared: others().next().is_some(),
            is_contended: demands().map(|(_, demand)| demand.rate).sum::<Rate>() > capacity.division.rate,
            is_met: own_rate >= demand.rate.percent(99),
            needed_elsewhere: others().zip(&dues).map(needed).sum(),
            lacked_elsewhere: others().map(|r| rate::unmet_claim(&ledger, r)).sum(),
            room_lacked_elsewhere: lacking().map(room).max().unwrap_or_default(),
            short_elsewhere: shortages().map(|(lacked, _)| lacked).sum(),
            is_shortage_vague: shortages().any(|(_, is_exact)| !is_exact),
            is_booked_elsewhere: others().any(|r| r.has_booked_turn(ledger.at)),
            lacked_here: own.map_or(Tokens::ZERO, |r| rate::unmet_claim(&ledger, r)),
            spare_on_record: own.map_or(Tokens::ZERO, |r| spare(&ledger, r)),
        })
    }

    /// See [`RegionDemand::parts_here`], for the `demand` of the region `me`.
    #[must_use]
    pub fn parts_here(
        &self,
        (policy, bucket): (u32, BucketId),
        raft_time: Micros,
        me: RegionId,
        demand: RegionDemand<'_>,
    ) -> Vec<(TenantInClass, Fraction)> {
        let Some((_, ledger)) = self.ledger_at(policy, bucket, raft_time) else { return Vec::new() };
        let others = ledger.records.iter().filter(|record| record.region != me);
        demand.parts_here(&Vec::from_iter(others.map(LeaseRecord::region_demand)))
    }

    /// A quota's bucket as `region` sees it at `raft_time`, or `None` if the pool does not allot it.
    #[must_use]
    pub fn quota(
        &self,
        (policy, bucket, known): (u32, BucketId, KnownCapacity<'_>),
        raft_time: Micros,
        region: RegionId,
    ) -> Option<QuotaView> {
        let (capacity, ledger) = self.ledger_with_known_capacity(policy, bucket, raft_time, known)?;
        if !capacity.windowed || !capacity.division.pooled || !self.cluster.allots_quotas() {
            return None;
        }
        // A region without a record may still have its whole reserve.
        let reserve = |region| self.limits.reserve(&capacity, region).burst;
        let unspent = |m: &Member| ledger.record(m.id).map_or_else(|| reserve(m.id), LeaseRecord::unspent);
        let (mine, others): (Vec<_>, Vec<_>) =
            self.members().filter(Member::serves).partition(|m| m.id == region);
        let waits =
            |r: &&LeaseRecord| r.region != region && allotments::unmet_demand(&ledger, r).is_positive();
        let left = allotments::available_to(&capacity, &ledger, Some(region));
        let is_budget = capacity.slot.policy().is_some_and(|policy| !policy.has_short_windows());
        let is_busy = |r: &LeaseRecord| {
            r.region != region
                && !r.is_only_standing()
                && r.demand.during(BUSY_REQUEST_INTERVAL) >= r.largest_cost
        };
        Some(QuotaView {
            is_drained: !left.is_positive()
                && (is_budget || ledger.level.tokens < Tokens::ZERO || ledger.records.iter().any(is_busy)),
            unmet: ledger.record(region).map_or(Tokens::ZERO, |r| allotments::unmet_demand(&ledger, r)),
            left,
            others_wait: ledger.records.iter().find(waits).is_some(),
            elsewhere: others.iter().map(unspent).sum(),
            unspent_here: mine.iter().map(unspent).sum(),
            overdrawn: ledger.level.tokens < Tokens::ZERO || self.is_awaited_for_credit(bucket),
            is_shared: ledger.records.iter().any(|r| r.region != region && !r.is_only_standing()),
            is_budget,
            is_prepaid: capacity.slot.policy().is_some_and(|policy| policy.is_prepaid()),
        })
    }

    /// A bucket's permits as `region` sees them at `raft_time`, or `None` if the policy leases none.
    #[must_use]
    pub fn permits(
        &self,
        policy: u32,
        bucket: BucketId,
        raft_time: Micros,
        region: RegionId,
    ) -> Option<PermitsView> {
        let (capacity, ledger) = self.ledger_at(policy, bucket, raft_time).filter(|(c, _)| c.permits)?;
        let (_, free) = ledger.free(&capacity);
        let others = || ledger.records.iter().filter(|r| r.region != region);
        let lack = others().map(|r| permits::unmet_demand(&ledger, r)).sum::<Tokens>();
        let is_shadow = capacity.slot.policy().is_some_and(|policy| policy.shadow);
        let of_shadow = ledger.record(region).filter(|record| is_shadow && record.state.live);
        Some(PermitsView {
            unleased: of_shadow.map_or(Tokens::ZERO, |r| (r.need.wanted() - r.timed_offer()).or_zero()),
            unmet: ledger.record(region).map_or(Tokens::ZERO, |r| permits::unmet_demand(&ledger, r)),
            unused: ledger.record(region).map_or(Tokens::ZERO, unused_permits),
            spare: ledger.record(region).map_or(Tokens::ZERO, spare_permits),
            free: free.or_zero(),
            offered: self
                .lease(bucket, region)
                .and(ledger.record(region))
                .map_or(Tokens::ZERO, |r| r.timed_offer()),
            missing: (lack - free.or_zero()).or_zero().max(-free.min(Tokens::ZERO)),
            elsewhere: others().filter(|r| r.state.live).map(|r| r.burst).sum(),
        })
    }
}

/// The permits that a region held at its last request, beyond those in use or wanted.
pub(super) fn unused_permits(record: &LeaseRecord) -> Tokens {
    if record.state.live { (record.timed_offer() - record.need.wanted()).or_zero() } else { Tokens::ZERO }
}

/// A region's unused permits, or zero if it has demand, since its callers may have taken them since.
pub(super) fn spare_permits(record: &LeaseRecord) -> Tokens {
    if record.demand.is_positive() { Tokens::ZERO } else { unused_permits(record) }
}

/// The tokens that a record's region probably has beyond its reserve. That is what it last reported, plus the
/// refill since then that its demand has not used. Zero while it has booked a turn.
pub(crate) fn spare(ledger: &Ledger, record: &LeaseRecord) -> Tokens {
    spare_after(ledger, record, record.debt())
}

/// The tokens that a record's region probably has beyond its reserve, if the refill first pays this `debt`.
pub(crate) fn spare_after(ledger: &Ledger, record: &LeaseRecord, debt: Tokens) -> Tokens {
    if record.has_booked_turn(ledger.at) {
        return Tokens::ZERO;
    }
    let age = ledger.at - record.turn_end().unwrap_or_default().max(record.requested_at);
    // A region in debt serves no demand.
    let in_debt_for = if debt.is_positive() { record.rate.time_for(debt) } else { None };
    let served_for = (age.min(DEMAND_KNOWN_FOR) - in_debt_for.unwrap_or_default()).or_zero();
    let refilled = record.rate.during(age) - record.demand.min(record.rate).during(served_for);
    (record.unspent() + refilled - debt).min(record.burst).or_zero()
}
