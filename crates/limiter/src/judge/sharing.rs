//! Adjusts a verdict for a bucket with `yield`, `fair_by` or a pause.
//!
//! A bucket's *funds* are its tokens, grouped by how surely a request can get them. A request's *floor* is
//! the tokens that it must leave in the bucket for other priority classes and tenants. The *store* is the
//! region's Redis, or its in-memory substitute.

use super::funds::Funds;
use super::growth::{AboveFloor, Growth};
use super::view::View;
use crate::charge::ChargeKind;
use crate::fair_share::{Paused, RequestFloor};
use crate::line::{Line, StoreAnswer};
use quorate_quota::amount::{Micros, Tokens};

/// The `funds` less the floor that the request must leave. The store's tokens are reduced by the store's part
/// of the floor, and the tokens elsewhere by the rest.
pub(super) fn above_floor(mut funds: Funds, kept: &RequestFloor, stored: &StoreAnswer, view: &View) -> Funds {
    if !kept.everywhere().is_positive() {
        return funds;
    }
    let (before, here) = (funds.in_reach(), kept.in_store(stored.cap));
    let mut rest = (kept.everywhere() - here).or_zero();
    funds.here -= here;
    for part in [
        &mut funds.leasable,
        &mut funds.maybe_leasable,
        &mut funds.unseen_reserves,
        &mut funds.stranded,
        &mut funds.withheld,
    ] {
        let taken = rest.min(*part).or_zero();
        (*part, rest) = (*part - taken, rest - taken);
    }
    if here.is_positive() {
        funds.unseen_reserves = Tokens::ZERO;
    }
    let above = |growth, size, outside| {
        Growth::AboveFloor(Box::new(AboveFloor { growth, floor: kept.floor, size, outside }))
    };
    // A region that already has its fair share of an overloaded bucket gets no more of the refill.
    let has_share =
        view.reach().is_some_and(|reach| reach.claiming(view.least_claim).is_rate_left_to_others());
    let own_growth = above(funds.own_growth.clone(), kept.size, kept.still_in_pool(stored.cap));
    let growth = match own_growth.time_for(kept.cost).filter(|_| has_share) {
        Some(_) => Growth::Never,
        None => above(funds.growth.clone(), kept.whole_size, Tokens::ZERO),
    };
    let (kept_back, overdraft) = (before - funds.in_reach(), funds.overdraft.min(funds.unseen_reserves));
    Funds { kept_back, overdraft, own_growth, growth, ..funds }
}

/// The time until a request can pass a paused bucket that has these `funds`, or `None` if it never can. The
/// store was asked without the request's cost.
pub(super) fn retry_time_when_paused(line: &Line<'_>, pause: Paused, funds: Option<Funds>) -> Option<Micros> {
    let largest_cost = funds.as_ref().map_or(line.size(), |funds| funds.largest_cost);
    let kept =
        pause.floor.map_or(Tokens::ZERO, |floor| floor.after(pause.left).tokens(largest_cost, pause.cost));
    let by_limit = match (funds.filter(|funds| pause.cost + kept > funds.in_reach()), line.kind) {
        (Some(funds), ChargeKind::Quota(_)) if pause.cost > funds.unspent() && line.portion.is_none() => {
            // Prepaid credit does not refill, so waiting is of no use.
            if line.policy.policy.is_prepaid() {
                return None;
            }
            line.window_left()
        }
        (Some(_), ChargeKind::Quota(_)) => None,
        // The store was asked when the retry's cost would fit, so use its answer. It gives none while a data
        // loss caps the region's share.
        (Some(funds), ChargeKind::Count(..)) if line.cost_of_retry().is_some() => {
            let until_fits = line.stored().and_then(|stored| stored.until_fits);
            until_fits.or(funds.withheld.is_positive().then_some(funds.reset))
        }
        (Some(funds), kind) if kind == ChargeKind::TokenBucket || line.cost_of_retry().is_some() => {
            funds.verdict(line.reported_limit(), 0, pause.cost + kept, false).retry_after
        }
        (funds, _) => funds.map(|funds| funds.reset),
    };
    (pause.cost <= largest_cost).then(|| pause.left.max(by_limit.unwrap_or_default()))
}
