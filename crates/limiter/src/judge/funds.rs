//! `Funds` says where a bucket's tokens are, as one region sees them. This file also has the rules that turn
//! funds into a verdict.
//!
//! The *store* is the region's Redis, or its in-memory substitute. The *reserve* is the part of a limit that
//! a region may spend without a lease. The *overdraft* is the extra tokens that `approximate` mode lets a
//! region spend before it has leased them.

use super::growth::{Growth, IdleBucket};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::verdict::{LimitVerdict, Reason, ReportedLimit};

/// The longest retry time after a denial that a fault has caused.
const FAULT_RETRY_MAX: Micros = Micros::seconds(60);
/// The retry time if refill alone would take longer than `FAULT_RETRY_MAX`, so that only the end of the fault
/// can help.
const FAULT_RETRY: Micros = Micros::seconds(10);

/// The retry time for a denial during a fault, which may end at any moment. `by_itself` is the time until the
/// cost fits if the fault goes on.
pub(super) fn retry_in_fault(by_itself: Option<Micros>) -> Micros {
    by_itself.filter(|time| *time <= FAULT_RETRY_MAX).unwrap_or(FAULT_RETRY)
}

/// The tokens of one bucket, divided by how surely a request can get them. The amounts from `here` to
/// `withheld` do not overlap, and can be added. Some depend on the cost.
///
/// `leasable` is certain and `maybe_leasable` is not. The verdict's `remaining` counts only the first, so
/// that it never overstates. A denial counts both, so that a guess never denies.
#[derive(Clone, Debug, Default)]
pub struct Funds {
    /// Tokens in the region's store, without its overdraft. Negative in debt.
    pub here: Tokens,
    /// Tokens that a lease certainly brings. Negative if other regions owe more than the pool has.
    pub leasable: Tokens,
    /// Tokens that are on their way to the store, or that other regions may return. Negative if the region
    /// leaves some of `leasable` to other regions.
    pub maybe_leasable: Tokens,
    /// Tokens that the tenant has not spent, but that a fault keeps from this region. Never negative.
    pub stranded: Tokens,
    /// Tokens that count as spent after a data loss or a policy change, although the tenant may not have
    /// spent them. Never negative.
    pub withheld: Tokens,
    /// Tokens in reach that the request must leave to other classes and tenants. They are not included in
    /// `here`, `leasable` or the other amounts.
    pub kept_back: Tokens,
    /// The reserves of other regions, as far as nothing shows them to be spent. For a quota, `maybe_leasable`
    /// includes them.
    pub unseen_reserves: Tokens,
    /// The overdraft that may be spent on top of a lease, on the assumption that `unseen_reserves` are
    /// unspent.
    pub overdraft: Tokens,
    /// The largest cost that can ever pass.
    pub largest_cost: Tokens,
    /// What to expect of a lease request. `None` if no lease can come.
    pub lease: Option<ExpectedLease>,
    /// Whether the store is down, so that the in-memory buckets of `on_store_failure: local` decide. A denial
    /// for stranded tokens then has the reason `store_unavailable`.
    pub is_store_down: bool,
    /// Whether callers read `remaining` as a prepaid balance, so that it must include tokens that a fault
    /// puts out of reach.
    pub is_balance: bool,
    /// How the tokens in the region's store grow without a new lease.
    pub own_growth: Growth,
    /// How the tenant's tokens grow in the whole limit.
    pub growth: Growth,
    /// The time until `here + leasable` grows, or zero.
    pub reset: Micros,
    /// The time until the bucket has its whole limit again, if that is known.
    pub until_full: Option<Micros>,
}

/// How long a lease request will take, and what may keep it from bringing tokens.
#[derive(Clone, Copy, Debug)]
pub struct ExpectedLease {
    /// The usual time until a lease request is answered.
    pub time: Micros,
    /// The part of `leasable + maybe_leasable` that other regions must first return.
    pub from_others: Tokens,
    /// Tokens that the tenant's requests in other regions are waiting for, and may yet leave unspent.
    pub contested: Tokens,
    /// Whether the pool has refused tokens that seemed available. The tenant's other requests must then have
    /// taken them.
    pub is_taken_by_others: bool,
}

/// The tokens needed by a charge that did not fit.
#[derive(Clone, Copy, Debug)]
pub struct UnmetCharge {
    /// The tokens that the charge needs now. This leaves out an unconditional cost, which the store has taken
    /// already.
    pub needed_now: Tokens,
    /// What the caller's retry will cost.
    pub retry_cost: Tokens,
}

impl Funds {
    /// The funds of a token bucket without a pool.
    #[must_use]
    pub fn of_bucket(level: Tokens, rate: Rate, cap: Tokens) -> Self {
        let refill = IdleBucket { level, rate, cap };
        Self {
            here: level,
            largest_cost: cap,
            own_growth: Growth::Rate(refill, Micros::ZERO),
            reset: refill.until_next_token(),
            until_full: refill.time_for(cap),
            ..Self::default()
        }
    }

    /// The tokens that the region has or can lease.
    #[must_use]
    pub fn in_reach(&self) -> Tokens {
        self.here + self.leasable + self.maybe_leasable
    }

    /// What the tenant has not spent, as far as the region knows.
    #[must_use]
    pub fn unspent(&self) -> Tokens {
        self.in_reach() + self.stranded
    }

    /// The tenant's remaining tokens, which cap the region's use of its overdraft: those that `remaining`
    /// shows, plus `unseen_reserves`. A region that can get no lease uses its last known total.
    #[must_use]
    pub fn known_left(&self) -> Tokens {
        let left = if self.lease.is_some() {
            self.here + self.leasable + self.unseen_reserves
        } else {
            self.unspent()
        };
        left.min(self.largest_cost)
    }

    /// Whether a lease would make this `cost` fit.
    #[must_use]
    pub fn lease_covers(&self, cost: Tokens) -> bool {
        self.lease.is_some() && cost <= self.in_reach() + self.overdraft
    }

    /// Caps `stranded` and `withheld`, so that they do not raise the sum of all amounts above the tokens that
    /// the tenant has `left`.
    pub(super) fn at_most(mut self, left: Tokens) -> Self {
        self.stranded = self.stranded.min(left - self.in_reach()).or_zero();
        self.withheld = self.withheld.min(left - self.unspent()).or_zero();
        self
    }

    /// The verdict on a `cost`, of which the store has said whether it `fits`.
    #[must_use]
    pub fn verdict(
        &self,
        reported: ReportedLimit<'_>,
        descriptor: usize,
        cost: Tokens,
        fits: bool,
    ) -> LimitVerdict {
        let unmet = UnmetCharge { needed_now: cost, retry_cost: cost };
        self.verdict_on(reported, descriptor, (!fits).then_some(unmet))
    }

    /// The verdict on a charge. `unmet` is `None` if the charge fits, and otherwise what it needs.
    pub(super) fn verdict_on(
        &self,
        reported: ReportedLimit<'_>,
        descriptor: usize,
        unmet: Option<UnmetCharge>,
    ) -> LimitVerdict {
        debug_assert!(self.stranded >= Tokens::ZERO && self.withheld >= Tokens::ZERO, "{self:?}");
        debug_assert!(
            self.lease.is_some() || (self.unseen_reserves, self.overdraft) == Default::default(),
            "{self:?}"
        );
        debug_assert!(self.lease.is_none() || !self.is_store_down, "{self:?}");
        let mut verdict = LimitVerdict::unlimited(reported, descriptor);
        let mut left = self.here + self.leasable + if self.is_balance { self.stranded } else { Tokens::ZERO };
        (verdict.reset, verdict.until_full) = (self.reset, self.until_full);
        match unmet.map(|unmet| (unmet, self.reason_and_retry(unmet))) {
            None => {}
            Some(_) if reported.shadow => verdict.reason = Reason::Shadow,
            Some((unmet, (reason, retry))) => {
                debug_assert!(retry.is_some() || reason == Reason::OverLimit, "a fault ends: {self:?}");
                (verdict.allowed, verdict.reason, verdict.retry_after) = (false, reason, retry);
                if reason != Reason::OverLimit && self.is_balance {
                    left = self.unspent();
                } else if reason == Reason::NoLease {
                    left = left.min(self.here);
                } else if unmet.retry_cost.is_positive() && !self.is_balance {
                    // Report less than the denied cost: the tenant's other requests are about to take the
                    // rest.
                    left = left.min(unmet.retry_cost - Tokens(1));
                }
                // If `remaining` leaves out tokens that the retry will find, then `remaining` grows by the
                // retry time. So `reset` must be no later.
                let grows = reason == Reason::NoLease || left < self.here + self.leasable;
                if let Some(retry) = retry.filter(|_| self.kept_back.is_positive()) {
                    verdict.reset = retry;
                } else if let Some(retry) = retry.filter(|_| grows || reason == Reason::StoreUnavailable) {
                    verdict.reset = if self.reset.is_positive() { self.reset.min(retry) } else { retry };
                }
            }
        }
        verdict.remaining = u64::try_from(reported.scale.count(left)).unwrap_or(0).min(verdict.burst);
        verdict
    }

    /// Why a charge does not fit, and when to retry. The reason depends on which tokens would cover the cost.
    /// They are tried in this order: those that the region has or can lease, then `stranded`, `withheld` and
    /// `kept_back`.
    fn reason_and_retry(&self, unmet: UnmetCharge) -> (Reason, Option<Micros>) {
        if unmet.retry_cost > self.largest_cost {
            return (Reason::OverLimit, None);
        }
        let by_itself = self.own_growth.time_for(unmet.retry_cost);
        let sooner =
            |time: Option<Micros>| time.into_iter().chain(by_itself).min().map(|time| time.max(Micros(1)));
        let lease = self.lease.filter(|lease| !lease.is_taken_by_others);
        if let Some(lease) = lease.filter(|_| unmet.needed_now <= self.in_reach() + self.overdraft) {
            // Allow twice the usual lease time, since a lease is often late. Allow four times if another
            // region must first return tokens.
            let trips =
                if unmet.needed_now <= self.in_reach() + self.overdraft - lease.from_others { 2 } else { 4 };
            return (Reason::NoLease, sooner(Some(lease.time.mul_div(trips, 1).min(FAULT_RETRY_MAX))));
        }
        let contested = self.lease.map_or(Tokens::ZERO, |lease| lease.contested);
        let in_time = match self.growth.is_by_turns() {
            // Ignore `own_growth`, since the region's refill ends with its turn at the bucket.
            true => self.growth.time_for(unmet.retry_cost),
            false => sooner(self.growth.time_for(unmet.retry_cost - contested)),
        };
        // A fault may end at any time.
        let in_fault = if self.lease.is_some() { in_time } else { sooner(None) };
        let in_fault = Some(retry_in_fault(in_fault));
        let is_lacking = self.lease.is_none() || unmet.needed_now > self.in_reach();
        if is_lacking && self.stranded.is_positive() && unmet.needed_now <= self.unspent() {
            return (if self.is_store_down { Reason::StoreUnavailable } else { Reason::NoLease }, in_fault);
        }
        if is_lacking && self.withheld.is_positive() && unmet.needed_now <= self.unspent() + self.withheld {
            return (Reason::Withheld, in_fault);
        }
        let yields = self.kept_back.is_positive() && unmet.needed_now <= self.in_reach() + self.kept_back;
        (if yields && in_time.is_some() { Reason::Yielded } else { Reason::OverLimit }, in_time)
    }
}
