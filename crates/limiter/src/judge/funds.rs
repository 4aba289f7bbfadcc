//! Where a tenant's tokens are, and the rules that turn them into a verdict.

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
/// `withheld` add up. Some depend on the cost.
///
/// `sure` and `maybe` are apart because `remaining` must not overstate, and a guess must not deny.
#[derive(Clone, Debug, Default)]
pub struct Funds {
    /// Tokens in the region's store, without its overdraft. Negative in debt.
    pub here: Tokens,
    /// Tokens that a lease certainly brings. Negative if other regions owe more than the pool has.
    pub sure: Tokens,
    /// Tokens that are on their way, or that others may return. Negative if the region leaves some of `sure`
    /// to them.
    pub maybe: Tokens,
    /// Tokens that are the tenant's, but out of the region's reach. Never negative.
    pub stranded: Tokens,
    /// Tokens that count as spent, although the tenant may not have spent them. Never negative.
    pub withheld: Tokens,
    /// Tokens in reach that the request must leave to others. They are not included in `here`, `sure` or the
    /// other amounts.
    pub kept_back: Tokens,
    /// Other regions' reserves that nothing shows to be spent. Those of a quota are also in `maybe`.
    pub unseen: Tokens,
    /// The overdraft that can be spent in place of the `unseen` reserves, on top of a lease.
    pub overdraft: Tokens,
    /// The largest cost that can ever pass.
    pub most: Tokens,
    /// `None` if no lease can come.
    pub lease: Option<ExpectedLease>,
    /// Whether the store is down and the local buckets decide. They hold the stranded tokens back.
    pub is_store_down: bool,
    /// Whether callers read `remaining` as a prepaid balance, so that it must include tokens that a fault
    /// puts out of reach.
    pub is_balance: bool,
    /// How the region's store grows by itself, and how the tenant's limit does.
    pub own_growth: Growth,
    pub growth: Growth,
    /// The time until `here + sure` grows, or zero.
    pub reset: Micros,
    pub until_full: Option<Micros>,
}

/// What to expect of a lease request.
#[derive(Clone, Copy, Debug)]
pub struct ExpectedLease {
    /// The usual time until a lease request is answered.
    pub time: Micros,
    /// The part of `sure + maybe` that other regions must first return.
    pub from_others: Tokens,
    /// Tokens that the tenant's requests in other regions are waiting for, and may yet leave unspent.
    pub contested: Tokens,
    /// The pool has refused what seems to be in reach, so the tenant's other requests have it.
    pub is_spoken_for: bool,
}

/// What a charge that did not fit asks for.
#[derive(Clone, Copy, Debug)]
pub struct UnmetCharge {
    /// The tokens that the charge needs now. An unconditional cost is in the level already.
    pub now: Tokens,
    /// What the caller's retry will cost.
    pub again: Tokens,
}

impl Funds {
    /// A token bucket that has nothing outside it.
    #[must_use]
    pub fn of_bucket(level: Tokens, rate: Rate, cap: Tokens) -> Self {
        let refill = IdleBucket { level, rate, cap };
        Self {
            here: level,
            most: cap,
            own_growth: Growth::Rate(refill, Micros::ZERO),
            reset: refill.until_next_token(),
            until_full: refill.time_for(cap),
            ..Self::default()
        }
    }

    /// What the region has or can lease.
    #[must_use]
    pub fn in_reach(&self) -> Tokens {
        self.here + self.sure + self.maybe
    }

    /// What the tenant has not spent, as far as the region knows.
    #[must_use]
    pub fn unspent(&self) -> Tokens {
        self.in_reach() + self.stranded
    }

    /// The tenant's remaining tokens that the overdraft may be spent against: all that a read would show,
    /// plus the unseen reserves. A region that can get no lease goes by what it last knew.
    #[must_use]
    pub fn known_left(&self) -> Tokens {
        let left = if self.lease.is_some() { self.here + self.sure + self.unseen } else { self.unspent() };
        left.min(self.most)
    }

    /// Whether a lease would make this `cost` fit.
    #[must_use]
    pub fn lease_covers(&self, cost: Tokens) -> bool {
        self.lease.is_some() && cost <= self.in_reach() + self.overdraft
    }

    /// Caps the stranded and withheld tokens, so that they do not raise the total above the tokens that the
    /// tenant has `left`.
    pub(super) fn at_most(mut self, left: Tokens) -> Self {
        self.stranded = self.stranded.min(left - self.in_reach()).or_zero();
        self.withheld = self.withheld.min(left - self.unspent()).or_zero();
        self
    }

    /// The verdict on a `cost` that fits or not.
    #[must_use]
    pub fn verdict(
        &self,
        reported: ReportedLimit<'_>,
        descriptor: usize,
        cost: Tokens,
        fits: bool,
    ) -> LimitVerdict {
        let ask = UnmetCharge { now: cost, again: cost };
        self.verdict_on(reported, descriptor, (!fits).then_some(ask))
    }

    /// The verdict on a charge. `ask` is `None` if the charge fits, and otherwise what it needs.
    pub(super) fn verdict_on(
        &self,
        reported: ReportedLimit<'_>,
        descriptor: usize,
        ask: Option<UnmetCharge>,
    ) -> LimitVerdict {
        debug_assert!(self.stranded >= Tokens::ZERO && self.withheld >= Tokens::ZERO, "{self:?}");
        debug_assert!(
            self.lease.is_some() || (self.unseen, self.overdraft) == Default::default(),
            "{self:?}"
        );
        debug_assert!(self.lease.is_none() || !self.is_store_down, "{self:?}");
        let mut verdict = LimitVerdict::unlimited(reported, descriptor);
        let mut left = self.here + self.sure + if self.is_balance { self.stranded } else { Tokens::ZERO };
        (verdict.reset, verdict.until_full) = (self.reset, self.until_full);
        match ask.map(|ask| (ask, self.ladder(ask))) {
            None => {}
            Some(_) if reported.shadow => verdict.reason = Reason::Shadow,
            Some((ask, (reason, retry))) => {
                debug_assert!(retry.is_some() || reason == Reason::OverLimit, "a fault ends: {self:?}");
                (verdict.allowed, verdict.reason, verdict.retry_after) = (false, reason, retry);
                if reason != Reason::OverLimit && self.is_balance {
                    left = self.unspent();
                } else if reason == Reason::NoLease {
                    left = left.min(self.here);
                } else if ask.again.is_positive() && !self.is_balance {
                    // The tenant's other requests are about to take the rest.
                    left = left.min(ask.again - Tokens(1));
                }
                // Where `remaining` lacks what the retry finds, it grows by then.
                let grows = reason == Reason::NoLease || left < self.here + self.sure;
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

    /// Why a charge does not fit, and when to retry. Tries the tokens in reach, then the stranded, the
    /// withheld and those kept back. The first kind that covers the cost gives the reason.
    fn ladder(&self, ask: UnmetCharge) -> (Reason, Option<Micros>) {
        if ask.again > self.most {
            return (Reason::OverLimit, None);
        }
        let by_itself = self.own_growth.time_for(ask.again);
        let sooner =
            |time: Option<Micros>| time.into_iter().chain(by_itself).min().map(|time| time.max(Micros(1)));
        let lease = self.lease.filter(|lease| !lease.is_spoken_for);
        if let Some(lease) = lease.filter(|_| ask.now <= self.in_reach() + self.overdraft) {
            // A lease often takes longer than usual, and a return from another region takes two more.
            let trips = if ask.now <= self.in_reach() + self.overdraft - lease.from_others { 2 } else { 4 };
            return (Reason::NoLease, sooner(Some(lease.time.mul_div(trips, 1).min(FAULT_RETRY_MAX))));
        }
        let contested = self.lease.map_or(Tokens::ZERO, |lease| lease.contested);
        let in_time = match self.growth.is_by_turns() {
            // The region's own refill ends with its turn.
            true => self.growth.time_for(ask.again),
            false => sooner(self.growth.time_for(ask.again - contested)),
        };
        // A fault may end at any time.
        let in_fault = if self.lease.is_some() { in_time } else { sooner(None) };
        let in_fault = Some(retry_in_fault(in_fault));
        let is_lacking = self.lease.is_none() || ask.now > self.in_reach();
        if is_lacking && self.stranded.is_positive() && ask.now <= self.unspent() {
            return (if self.is_store_down { Reason::StoreUnavailable } else { Reason::NoLease }, in_fault);
        }
        if is_lacking && self.withheld.is_positive() && ask.now <= self.unspent() + self.withheld {
            return (Reason::Withheld, in_fault);
        }
        let yields = self.kept_back.is_positive() && ask.now <= self.in_reach() + self.kept_back;
        (if yields && in_time.is_some() { Reason::Yielded } else { Reason::OverLimit }, in_time)
    }
}
