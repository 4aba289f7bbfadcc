//! Computes the [`Funds`] of a sliding limit that has a pool. An admitted token occupies a *slot* for one
//! window. The store knows when the region's own slots become free, and the pool forecasts that for the other
//! regions.
//!
//! The *store* is the region's Redis, or its in-memory substitute. A *view* is what the region knows of a
//! bucket beyond the store's answer, such as the pool's level. The *reserve* is the part of a limit that a
//! region may spend without a lease. The *overdraft* is the extra tokens that `approximate` mode lets a
//! region spend before it has leased them.

use super::funds::Funds;
use super::growth::{FreeingSlots, Growth};
use super::view::View;
use crate::line::{Line, StoreAnswer, TokenSource};
use quorate_pool::SlotProspect;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::Forecast;
use quorate_quota::lease_times::{LOOP_PAUSE_MAX, PUBLISH_EVERY};
use quorate_quota::policy::Share;

/// The longest time until every daemon sees that another region's debt has shrunk: one turn of the lease
/// loop, one publication to the replicas, and a margin for calls of the store.
const DEBT_SEEN_WITHIN: Micros = Micros(LOOP_PAUSE_MAX.0 + PUBLISH_EVERY.0 + Micros::millis(150).0);

/// The funds of a line's sliding limit. Without a forecast from the pool, the pool is presumed full.
pub fn funds(line: &Line<'_>, stored: &StoreAnswer, view: &View) -> Funds {
    let here = stored.level - line.policy.share.overdraft;
    let own = Funds { here, reset: stored.next_free, ..Funds::default() };
    let Some((prospect, age)) = &view.prospect else {
        if line.passes() && !line.terms.is_alone() {
            let leasable = if view.is_blocked { Tokens::ZERO } else { view.level_or_guess(line) };
            return Funds { leasable, ..own };
        }
        let full = SlotProspect { leasable: line.policy.pool_capacity, ..SlotProspect::default() };
        return SlidingBucket { line, stored, view, prospect: &full, age: Micros::ZERO }.funds(own);
    };
    SlidingBucket { line, stored, view, prospect, age: *age }.funds(own)
}

/// What the region knows of one sliding limit: the store's answer, and the pool's forecasts, which are `age`
/// old.
struct SlidingBucket<'a> {
    line: &'a Line<'a>,
    stored: &'a StoreAnswer,
    view: &'a View,
    prospect: &'a SlotProspect,
    age: Micros,
}

impl SlidingBucket<'_> {
    /// Completes the `own` funds, which have only the store's tokens, with those in the pool and in other
    /// regions.
    fn funds(&self, own: Funds) -> Funds {
        let Self { line, stored, view, prospect, .. } = *self;
        let (policy, is_alone, freeing) = (&*line.policy, line.terms.is_alone(), self.freeing());
        let outside = freeing.level.min(self.unused()) - own.here;
        let unsettled =
            policy.settled_pool + policy.settled_share.burst - policy.pool_capacity - policy.share.burst;
        let next = freeing.time_for(line.scale().down(freeing.level.or_zero()) + line.scale().one());
        let is_solvent = own.here >= Tokens::ZERO && own.here + outside >= Tokens::ZERO;
        let own_next = Some(stored.next_free).filter(|time| time.is_positive() && is_solvent);
        let funds = Funds {
            stranded: prospect.stranded,
            withheld: (prospect.lost + self.lost_here().burst + unsettled).or_zero(),
            largest_cost: if is_alone { line.size() } else { self.largest_cost() },
            own_growth: stored.until_fits.into(),
            reset: next.into_iter().chain(own_next).min().unwrap_or(stored.next_free),
            growth: self.growth(freeing),
            ..own
        };
        let funds = match line.terms.source {
            TokenSource::Owing { up_to, .. } if is_alone && up_to.is_positive() => {
                // The region decides alone. A lease may have come since `up_to` was set, so cap the sum at
                // what is left of the limit.
                let here = self.unused().min(stored.level - line.overdraft() + up_to);
                Funds { here, stranded: Tokens::ZERO, withheld: Tokens::ZERO, ..funds }
            }
            _ if line.has_remote_debt() => {
                let leasable = outside.min(-line.owed);
                Funds { leasable, stranded: Tokens::ZERO, withheld: Tokens::ZERO, ..funds }
            }
            _ if view.is_blocked || is_alone => {
                let stranded = outside.or_zero() + prospect.stranded;
                Funds {
                    leasable: (self.unused() - funds.here).min(Tokens::ZERO),
                    stranded,
                    reset: if own.here < Tokens::ZERO { funds.reset } else { stored.next_free },
                    ..funds
                }
            }
            _ => {
                // A lease must cover the whole cost of a request, so the overdraft cannot be added to it.
                let unseen_reserves =
                    (self.unused() - own.here - outside - funds.stranded - funds.withheld).or_zero();
                Funds { leasable: outside, unseen_reserves, lease: Some(view.lease(line)), ..funds }
            }
        };
        funds.at_most(self.unused())
    }

    /// Forecasts when enough slots will be free. The pool's forecast of this region's slots may be old. So if
    /// no slots can come from other regions, the wait is at least the one that the store has reported.
    fn growth(&self, freeing: FreeingSlots) -> Growth {
        let here = self.stored.level - self.line.policy.share.overdraft;
        let has_all = freeing.level <= here && freeing.elsewhere.end() <= self.age;
        let forecast = Growth::Forecast(Box::new(freeing));
        match self.stored.until_fits.filter(|_| has_all && !self.line.has_remote_debt()) {
            Some(time) => Growth::Both(Box::new([forecast, Growth::After(time)])),
            None => forecast,
        }
    }

    /// The largest cost that can pass. A lease must cover a whole request, so a cost can use the reserve with
    /// either the pool or the overdraft, but not with both.
    fn largest_cost(&self) -> Tokens {
        let policy = &*self.line.policy;
        let with = |share: Share, pool: Tokens| share.burst + pool.max(share.overdraft);
        with(policy.share, policy.pool_capacity).max(with(policy.settled_share, policy.settled_pool))
    }

    /// The length of the sliding window.
    fn span(&self) -> Micros {
        self.line.policy.shape.slide().map_or(Micros::ZERO, |slide| slide.span)
    }

    /// The reserve, if it counts as occupied because the store has lost its data.
    fn lost_here(&self) -> Share {
        if self.view.losses.is_within(self.span()) { self.line.policy.share } else { Share::default() }
    }

    /// The slots that this region's requests occupy, without those that a data loss only presumes occupied.
    fn occupied_here(&self) -> Tokens {
        self.stored.cap - self.stored.level - self.lost_here().cap()
    }

    /// The free slots of the whole limit, as far as this region knows.
    fn unused(&self) -> Tokens {
        self.line.size() - self.occupied_here() - self.prospect.elsewhere.occupied_at(self.age)
    }

    /// The free slots that the region holds or could lease, without its overdraft, and when more become free.
    fn freeing(&self) -> FreeingSlots {
        let Self { line, stored, view, prospect, age } = *self;
        let (level, elsewhere) = if line.terms.is_alone() {
            (self.unused(), &prospect.elsewhere)
        } else {
            let gained = prospect.gains.occupied_at(Micros::ZERO) - prospect.gains.occupied_at(age);
            let reserve = line.policy.share.burst - self.lost_here().burst;
            (reserve + prospect.leasable + gained - self.occupied_here(), &prospect.gains)
        };
        // The region may have occupied slots again since it sent its forecast. So assume that no slot frees
        // before the store's `next_free`.
        let here = prospect.here.converted(|at| if at > age { at.max(age + stored.next_free) } else { at });
        let debt = view.debt.filter(|_| line.has_remote_debt());
        let is_intact = prospect.stranded + prospect.lost == Tokens::ZERO
            && debt.is_none()
            && line.max_level() >= line.policy.settled_cap()
            && !view.losses.is_within(self.span());
        // The pool's forecast lacks the slots that this region has occupied since its last report, so use the
        // store's time.
        let until_empty =
            stored.until_empty.filter(|_| is_intact).map(|time| time.max(elsewhere.end() - age));
        FreeingSlots {
            level,
            elsewhere: elsewhere.clone(),
            everywhere: Forecast::joined([elsewhere, &here]),
            age,
            freed_early: (prospect.here.occupied_at(age) - self.occupied_here()).or_zero(),
            wait_min: view.lease_time,
            debt_delay: debt.map_or(Micros::ZERO, |_| DEBT_SEEN_WITHIN),
            default_wait: (!is_intact || self.unused() < line.size())
                .then(|| stored.until_fits.filter(|_| debt.is_none()).or(until_empty).unwrap_or(self.span())),
        }
    }
}
