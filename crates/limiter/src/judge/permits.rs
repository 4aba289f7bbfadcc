//! Computes the [`Funds`] of a concurrency limit that has a pool: where its free permits (slots) are. Nobody
//! knows when a holder will release a permit, so retry times are short.
//!
//! The *store* is the region's Redis, or its in-memory substitute. A *view* is what the region knows of a
//! bucket beyond the store's answer, such as the pool's level.

use super::funds::{ExpectedLease, Funds};
use super::view::View;
use crate::line::{Line, StoreAnswer};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::verdict::RETRY_HINT;

/// The funds of a pooled concurrency limit. `span` is the time for which the store keeps a permit.
pub fn funds(line: &Line<'_>, stored: &StoreAnswer, view: &View, span: Micros) -> Funds {
    let (policy, reach) = (&*line.policy, view.reach().unwrap_or_default());
    let lost_here =
        if view.losses.is_within(span) { policy.share.burst } else { view.losses.lost_of_reserve };
    let (largest_cost, in_pool) =
        (policy.settled_cap().max(line.max_level()), view.level_or_guess(line).or_zero());
    let unsettled = (largest_cost - line.max_level()).max(view.losses.lost_in_every_bucket(line));
    // Permits that a store has lost cannot be released, so a cost that needs them waits until they expire.
    let is_held_up = reach.out_of_reach() > line.size() - line.cost_to_judge();
    let by_release = if is_held_up { reach.out_of_reach_for().max(RETRY_HINT) } else { RETRY_HINT };
    // The store knows only when its own permits expire.
    let is_held_elsewhere =
        view.reach_reading.is_some() && !view.is_blocked && in_pool + reach.counted() < policy.pool_capacity;
    let funds = Funds {
        here: stored.level,
        withheld: lost_here + unsettled + reach.out_of_reach(),
        largest_cost,
        own_growth: stored.until_fits.into(),
        growth: (is_held_elsewhere || stored.until_fits.is_none()).then_some(by_release).into(),
        reset: if is_held_elsewhere { stored.next_free.min(RETRY_HINT) } else { stored.next_free },
        ..Funds::default()
    };
    if view.is_blocked {
        // If the store has denied a cost although it has enough free permits, the region's lease is about to
        // end. Those free permits count as stranded too.
        let free_here = if line.cost_to_judge() <= stored.level { Tokens::ZERO } else { stored.level };
        return Funds { stranded: (line.size() - stored.in_use - free_here - lost_here).or_zero(), ..funds };
    }
    let held = reach.counted() + policy.share.burst - lost_here - line.owed;
    // A shadow policy may have permits in use that no lease covers. The store's level does not show those.
    let is_owing = policy.policy.shadow && view.reach_reading.is_some() && stored.in_use > held;
    let here = if is_owing { held - stored.in_use } else { stored.level };
    if let Some(outside) = view.outside_sole_store(line) {
        return Funds {
            here,
            leasable: outside + stored.level - here,
            lease: Some(view.lease(line)),
            ..funds
        };
    }
    // Correct for permits in transit. The pool counts a lease before the store has it, and the store's answer
    // may predate a return to the pool.
    let moving = (held - here - stored.in_use).max(-here.or_zero());
    let leasable = if view.reach_reading.is_some() { (in_pool + moving).or_zero() } else { in_pool };
    let maybe_leasable =
        (view.incoming - moving.or_zero()).or_zero() + (reach.level_at_most() - in_pool).or_zero();
    let is_taken_by_others = line.was_refused() && !reach.spare().is_positive();
    let lease = ExpectedLease { is_taken_by_others, ..view.lease(line) };
    Funds { here, leasable, maybe_leasable, stranded: reach.details().stranded, lease: Some(lease), ..funds }
}

/// The funds of a concurrency limit while the region decides without the pool. The store has then applied the
/// whole limit.
pub fn alone(line: &Line<'_>, stored: &StoreAnswer, view: &View, span: Micros) -> Funds {
    let is_lost = view.losses.is_within(span) && !line.is_allow_and_count();
    Funds {
        here: stored.level,
        withheld: if is_lost { (line.size() - stored.in_use).or_zero() } else { Tokens::ZERO },
        largest_cost: line.size(),
        own_growth: stored.until_fits.into(),
        reset: stored.next_free,
        ..Funds::default()
    }
}
