//! The pool's record of one region's lease on one bucket. A bucket's *ledger* has one such record per region.
//!
//! A region's *store* is its Redis. Its *reserve* is what it may spend without a lease. Its *liveness* is a
//! deadline that it keeps renewing, and an *incarnation* is one unbroken stretch of that. The *kept part* of
//! a lease outlasts the incarnation, so that a partitioned region can go on serving. An *allotment* is the
//! lease of a quota. An *orphaned* lease is one that the region can no longer return, but may still be using.

mod extension;
mod occupancy;
mod orphan;
mod reserve;
mod wire;

pub use extension::RecordExtension;
pub use occupancy::Occupancy;
pub(super) use occupancy::SLOTS_SAVED_FOR_STARVED;
pub use orphan::OrphanedLease;
pub use reserve::CountedReserve;

use super::capacity::PoolCapacity;
use super::demand_mix::RegionDemand;
use super::entry::{LEVEL_ON_PARTITION, RegionId};
use super::liveness::LeaseValidity;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{DRIFT_PPM, Micros, Rate, Tokens};
use quorate_quota::bucket::{Incarnation, Lease, LeaseEnd, RateAndBurst};
use quorate_quota::lease_times::CATCH_UP_MAX;
use serde::{Deserialize, Serialize};

/// The pool drops lease requests older than this, in Raft time. It keeps a record at least this long to
/// recognize late duplicates.
pub const REQUEST_AGE_MAX: Micros = Micros::seconds(30);

/// A region's lease on one bucket, as the pool keeps it. The record is also the reply to the lease request:
/// the region reads it from its own copy of the pool, any number of times.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseRecord {
    pub region: RegionId,
    pub state: LeaseFlags,
    /// How often the pool has added to this lease unasked since it answered the request [`Self::seq`].
    pub push: u32,
    /// The region's epoch when it sent the request. The epoch rises whenever the region's daemon or store has
    /// lost its state.
    pub epoch: u64,
    /// The sequence number of the lease request that this record answers.
    pub seq: u64,
    /// The most burst that the region may hold, now or once it has read this record. The pool counts this
    /// *liability* as taken.
    pub burst: Tokens,
    /// The most refill rate that the region may hold, now or once it has read this record.
    pub rate: Rate,
    /// The kept part: the most that the region may still use once its liveness has lapsed. At most `burst`
    /// and `rate`. It falls only to what the region has left in its store when preparing a lease request.
    pub kept: RateAndBurst,
    /// [`Self::timed_offer`] for a timed lease, and otherwise [`Self::stated_balance`]. They share a field
    /// because snapshots store one number for both.
    pub(super) offer_or_balance: Tokens,
    /// The rate that the region should hold after reading this record. At most `rate`.
    pub offer_rate: Rate,
    /// Tokens granted under `seq`. The count is cumulative, so reading it twice adds nothing.
    pub granted: Tokens,
    pub tenure: LeaseTenure,
    /// The Raft time at which the pool reclaims a timed lease. A lease tied to an incarnation lasts at least
    /// as long.
    pub expires: Micros,
    /// The Raft time of the lease request. The advisory fields expire relative to it, and so does the record
    /// once its lease has ended.
    pub requested_at: Micros,
    /// Advisory: the rate at which the region's callers ask for tokens, as its lease request stated.
    pub demand: Rate,
    /// Advisory: the region's unmet demand.
    pub need: RegionNeed,
    /// Advisory: the cost of the largest request that the region has reported, and at least one token.
    pub largest_cost: Tokens,
    pub extra: RecordExtension,
}

/// A region's unmet demand, in tokens or burst. Below feature level 7, a negative value is a debt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RegionNeed(pub(super) Tokens);

impl RegionNeed {
    pub(super) fn wanting(tokens: Tokens) -> Self {
        Self(tokens.or_zero())
    }

    /// For a timed lease, the request's `want` less the spare permits that it got. Otherwise the tokens that
    /// the region requested and was not granted.
    #[must_use]
    pub fn wanted(self) -> Tokens {
        self.0.or_zero()
    }

    /// Reduces the unmet demand by `tokens` that the region is granted. A debt stays as it was reported.
    pub(super) fn meet(&mut self, tokens: Tokens) {
        self.0 -= self.wanted().min(tokens);
    }
}

/// How long the lease in a record lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseTenure {
    /// For this many microseconds. The region counts from before it sent the request, the pool from the
    /// entry's stamp. Zero keeps the end of the current lease.
    Timed(u32),
    /// Until the region fails to renew its liveness in time, which ends this incarnation.
    WithLiveness(Incarnation),
    /// Until the quota's window ends. [`LeaseRecord::burst`] is then the total allotted.
    Allotment(CountedReserve),
}

impl LeaseTenure {
    pub(super) fn timed(length: Micros) -> Self {
        Self::Timed(u32::try_from(length.or_zero().0).unwrap_or(u32::MAX))
    }
}

impl Default for LeaseTenure {
    fn default() -> Self {
        Self::Timed(0)
    }
}

/// Whether a lease is still live, and why its bucket lacks tokens. Serialized as one byte, so that snapshots
/// with a plain `live` boolean decode too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u8", into = "u8")]
pub struct LeaseFlags {
    /// True until the lease expires; then the record is a tombstone.
    pub live: bool,
    pub shortage: Shortage,
}

/// Why a token bucket lacks tokens, as far as one lease tells. Advisory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Shortage {
    #[default]
    None,
    /// Callers were waiting for this lease, and the record counts them as served. For a timed lease: the pool
    /// had too few tokens.
    Waits,
    /// The lease ends unreturned because its region's liveness has ended. Nobody knows whether its tokens
    /// were spent.
    Forfeit,
    /// The region has booked a turn at using a bucket that is too small to divide. The turn ends at
    /// [`LeaseRecord::expires`].
    Turn,
}

impl From<u8> for LeaseFlags {
    fn from(byte: u8) -> Self {
        let shortage = match byte >> 1 {
            1 => Shortage::Waits,
            2 => Shortage::Forfeit,
            3 => Shortage::Turn,
            _ => Shortage::None,
        };
        Self { live: byte & 1 != 0, shortage }
    }
}

impl From<LeaseFlags> for u8 {
    fn from(state: LeaseFlags) -> Self {
        let shortage = match state.shortage {
            Shortage::None => 0,
            Shortage::Waits => 1,
            Shortage::Forfeit => 2,
            Shortage::Turn => 3,
        };
        Self::from(state.live) | shortage << 1
    }
}

impl LeaseRecord {
    /// The rate and burst that the region may be using, including orphaned leases.
    #[must_use]
    pub fn liability(&self) -> (Rate, Tokens) {
        let orphan = self.extra.orphan().unwrap_or_default();
        let burst = if self.extra.slots().is_some() { self.counted_slots() } else { self.burst };
        (self.rate + orphan.rate, burst + orphan.burst)
    }

    #[must_use]
    pub fn is_allotment(&self) -> bool {
        matches!(self.tenure, LeaseTenure::Allotment(_))
    }

    /// Whether the record holds only a standing allotment: the tokens that a region gets in every window
    /// without asking. False once the region has sent a lease request in this window.
    pub(super) fn is_only_standing(&self) -> bool {
        self.is_allotment() && self.seq == 0
    }

    /// The incarnation that the lease lasts for. `None` for a timed lease or an allotment.
    #[must_use]
    pub fn tied_incarnation(&self) -> Option<Incarnation> {
        if let LeaseTenure::WithLiveness(incarnation) = self.tenure { Some(incarnation) } else { None }
    }

    /// The burst that the region should hold after reading this record, at most `burst`. Only for timed
    /// leases.
    #[must_use]
    pub fn timed_offer(&self) -> Tokens {
        self.offer_or_balance
    }

    pub(super) fn set_timed_offer(&mut self, burst: Tokens) {
        self.offer_or_balance = burst;
    }

    /// The tokens that the region had at its last lease request, plus those granted since. Negative in debt.
    /// Only for an allotment or a lease tied to an incarnation. Those always offer all of `burst`, so they
    /// store no separate offer.
    pub(super) fn stated_balance(&self) -> Tokens {
        self.offer_or_balance
    }

    pub(super) fn set_stated_balance(&mut self, tokens: Tokens) {
        self.offer_or_balance = tokens;
    }

    /// The rate and burst that the region should hold after reading this. For an allotment, the total.
    #[must_use]
    pub fn offer(&self) -> (Rate, Tokens) {
        (
            self.offer_rate,
            if let LeaseTenure::Timed(_) = self.tenure { self.timed_offer() } else { self.burst },
        )
    }

    /// The lease that the region's store should install after reading this record. Its rates are slightly
    /// reduced to allow for clock drift.
    #[must_use]
    pub fn lease(&self, end: LeaseEnd) -> Lease {
        let ((rate, burst), &Self { seq, push, granted, .. }) = (self.offer(), self);
        Lease { seq, push, granted, burst, rate: rate.discount(DRIFT_PPM), end, kept: self.kept.discounted() }
    }

    /// The tokens that the region had at its last lease request, plus those granted since. For an allotment
    /// this includes the region's reserve.
    #[must_use]
    pub fn unspent(&self) -> Tokens {
        if let LeaseTenure::Timed(_) = self.tenure { self.granted } else { self.stated_balance().or_zero() }
    }

    /// Like [`Self::unspent`], but negative while the region is in debt.
    #[must_use]
    pub fn balance(&self) -> Tokens {
        self.stated_balance() - self.need.owed()
    }

    /// Whether the region has reported a debt. Refill may have paid it since.
    pub(super) fn has_debt(&self) -> bool {
        self.need.owed().is_positive()
            || self.stated_balance() < Tokens::ZERO
            || self.free_slots() < Tokens::ZERO
    }

    pub(super) fn clear_debt(&mut self) {
        (self.need, self.offer_or_balance) =
            (RegionNeed::wanting(self.need.wanted()), self.offer_or_balance.or_zero());
    }

    /// Changes an allotment's balance by as much as the region's `reserve` has changed. The region's store
    /// does the same, so tokens that were spent stay spent.
    pub(super) fn rebase_balance_on_reserve(&mut self, reserve: Tokens) {
        if let LeaseTenure::Allotment(counted) = &mut self.tenure
            && let Some(before) = counted.tokens()
        {
            *counted = CountedReserve::of(reserve);
            self.set_stated_balance(self.stated_balance() + (reserve - before));
        }
    }

    /// The reserve that an allotment's balance is known to include.
    pub(super) fn reserve(&self) -> Tokens {
        let LeaseTenure::Allotment(counted) = self.tenure else { return Tokens::ZERO };
        counted.tokens().unwrap_or_default()
    }

    /// Notes that the region's reserve is gone, so that later changes of its size leave the balance alone.
    pub(super) fn lose_reserve(&mut self) {
        if let LeaseTenure::Allotment(counted) = &mut self.tenure {
            *counted = CountedReserve::NONE;
        }
    }

    /// Whether the region holds any rate or burst under this record.
    #[must_use]
    pub fn holds_rate_or_burst(&self) -> bool {
        (self.rate, self.burst) != Default::default()
    }

    /// The Raft time at which the pool reclaims the lease, unless it is tied to an incarnation or has ended.
    pub(super) fn timed_end(&self) -> Option<Micros> {
        (self.state.live && self.tied_incarnation().is_none()).then_some(self.expires)
    }

    /// The Raft time at which the region's turn ends, or has ended.
    #[must_use]
    pub fn turn_end(&self) -> Option<Micros> {
        (self.state.shortage == Shortage::Turn && self.tied_incarnation().is_some()).then_some(self.expires)
    }

    /// Whether the region has booked a turn at the bucket that has not ended by `raft_time`.
    pub(super) fn has_booked_turn(&self, raft_time: Micros) -> bool {
        self.turn_end().is_some_and(|end| end > raft_time)
    }

    pub(super) fn region_demand(&self) -> RegionDemand<'_> {
        RegionDemand { rate: self.demand, mix: self.extra.mix() }
    }

    /// The leased rate and burst, without orphans.
    #[must_use]
    pub fn held(&self) -> RateAndBurst {
        RateAndBurst { rate: self.rate, burst: self.burst }
    }

    /// Once the region's liveness has lapsed or ended, gives the lease a fixed expiry. Its kept part may last
    /// longer. Idempotent.
    pub(super) fn note_liveness(&mut self, capacity: &PoolCapacity<'_>) {
        let (lives, Some(incarnation)) = (capacity.liveness, self.tied_incarnation()) else { return };
        let fate = lives.fate(self.region, incarnation);
        if fate == LeaseValidity::Live {
            return;
        }
        let until = self.expires.max(lives.deadline(self.region, incarnation));
        let kept = self.kept;
        let is_forfeit = self.holds_rate_or_burst() && capacity.feature_level >= LEVEL_ON_PARTITION;
        match fate {
            LeaseValidity::Kept if kept.is_any() => {
                // Drop the unread tokens together with the burst that holds them. If they stayed on the
                // record, the pool would take them for a refund and grant them again.
                self.granted = (self.granted - (self.burst - kept.burst)).or_zero();
                let halved = RateAndBurst { rate: self.rate.percent(50), burst: self.burst.percent(50) };
                self.orphan_all_except(if planted(Bug::HalvedAtEachLapse) { halved } else { kept }, until);
                return;
            }
            LeaseValidity::Ended { kept_until } if kept.is_any() && !planted(Bug::KeptOrphansEndEarly) => {
                self.orphan_all_except(RateAndBurst::NONE, until);
                self.extra.orphan_or_new().keep(kept, kept_until);
            }
            _ => {}
        }
        if is_forfeit {
            self.state.shortage = Shortage::Forfeit;
        }
        (self.tenure, self.offer_or_balance, self.expires) = (LeaseTenure::default(), self.burst, until);
    }

    /// Brings forward the expiry of a token bucket's forfeited and orphaned leases, once the pool knows when
    /// the region's store stopped using its former leases.
    pub(super) fn shorten_lost_leases(&mut self, capacity: &PoolCapacity<'_>) {
        let (lives, region) = (capacity.liveness, self.region);
        if self.state.shortage == Shortage::Forfeit && self.timed_end().is_some() {
            self.expires = self.expires.min(lives.former_until(region));
        }
        if let Some(orphan) = self.extra.orphan_mut().filter(|orphan| !orphan.is_marker()) {
            orphan.end_by(lives.former_until(region));
        }
    }

    /// Ends a timed lease of permits (concurrency slots) early if the region has become unreachable, or its
    /// liveness has lapsed, since it requested the lease.
    pub(super) fn end_permits_if_unreachable(&mut self, capacity: &PoolCapacity<'_>, raft_time: Micros) {
        let away = capacity.away_from(self.region).filter(|from| *from <= raft_time);
        let ends = away.into_iter().chain(capacity.liveness.lapsed_at(self.region));
        let lapsed = ends.filter(|at| self.requested_at < *at).min();
        if let Some((end, lapsed)) = self.timed_end().zip(lapsed) {
            self.expires = end.min(lapsed);
        }
    }

    /// The time from the expiry of a forfeited (unreturned) lease to `raft_time`. `None` if the lease was not
    /// forfeited, or too long ago to explain why the pool lacks tokens.
    pub(super) fn time_since_forfeit(&self, raft_time: Micros) -> Option<Micros> {
        let since = (raft_time - self.expires).or_zero();
        (self.state.shortage == Shortage::Forfeit && since < CATCH_UP_MAX).then_some(since)
    }

    /// Like [`Self::time_since_forfeit`], but also considers an earlier lease of the region that ended
    /// unreturned.
    pub(super) fn time_since_lease_loss(&self, raft_time: Micros) -> Option<Micros> {
        let earlier = self.extra.orphan().and_then(OrphanedLease::ended_at);
        self.time_since_forfeit(raft_time).or(earlier.map(|end| (raft_time - end).or_zero()))
    }

    /// Shrinks the lease to `rest`, and counts the remainder as an orphaned lease `until` a Raft time.
    pub(super) fn orphan_all_except(&mut self, rest: RateAndBurst, until: Micros) {
        let orphaned = self.held().less(rest);
        // An empty lease must not extend an earlier orphaned lease.
        if orphaned.is_any() {
            self.extra.orphan_or_new().add(orphaned, until);
        }
        (self.rate, self.burst, self.kept) = (rest.rate, rest.burst, self.kept.at_most(rest));
        (self.offer_rate, self.offer_or_balance) = (rest.rate, self.offer_or_balance.min(rest.burst));
    }

    /// Whether this record is an allotment that was made in epoch `since` or later. Callers pass the first
    /// epoch of the store's present data, to leave out allotments that were lost.
    pub(super) fn is_allotment_since(&self, since: u64) -> bool {
        self.is_allotment() && self.epoch >= since
    }

    /// The region's unpaid debt. For a token bucket, this ignores refill since the lease request.
    #[must_use]
    pub fn debt(&self) -> Tokens {
        (self.need.owed() - self.granted).max(-self.stated_balance()).or_zero()
    }

    /// The debt that refill has not yet paid off at `raft_time`, and the rate of that refill.
    pub(super) fn debt_at(&self, raft_time: Micros, capacity: &PoolCapacity<'_>) -> (Tokens, Rate) {
        let rate = (capacity.share_of(self.region).rate + self.offer_rate).discount(DRIFT_PPM);
        ((self.debt() - rate.during((raft_time - self.requested_at).or_zero())).or_zero(), rate)
    }

    /// The Raft time from which the pool may drop this record.
    pub(super) fn obsolete_at(&self, advisory_ttl: Micros) -> Micros {
        if self.tied_incarnation().is_some() && self.holds_rate_or_burst() {
            return Micros::MAX;
        }
        let orphan = self.extra.orphan().map_or(Micros(i64::MIN), |orphan| orphan.until);
        if planted(Bug::TombstoneDroppedEarly) {
            return self.expires.max(orphan);
        }
        let occupied = self.extra.slots().map_or(orphan, |slots| slots.forecast.end());
        self.expires.max(orphan).max(occupied).max(self.requested_at + advisory_ttl.max(REQUEST_AGE_MAX))
    }

    /// Ends the lease. Its rate and burst become free, and its tokens are presumed spent.
    pub(super) fn end(&mut self) {
        self.state.live = false;
        (self.burst, self.rate, self.offer_or_balance, self.offer_rate, self.kept) = Default::default();
    }
}
