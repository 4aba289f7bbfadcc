//! Keeps a store that is back after an outage from denying requests only because of that outage.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. A line's
//! *terms* say which tokens it may use, and whether it may pass without fitting. The *store* is the region's
//! Redis, or its in-memory substitute. The *backlog* holds the costs that were admitted while the store was
//! down.
//!
//! | the bucket lacks tokens, because | the request passes if |
//! | --- | --- |
//! | its lease is gone, or the backlog has used it | the pool has them: it owes them until a lease comes |
//! | the store has lost its data, and presumes them spent | this daemon has admitted less than the limit |
//! | the pool has yet to free the permits of lost data | the store has fewer in use than the limit |
//!
//! The second rule does not apply to long quotas, since one daemon has seen too little of their windows.

use super::alone;
use crate::judge::View;
use crate::line::{Fallback, Line, TakeTerms, TokenSource};
use crate::order::Order;
use crate::state::Core;
use crate::state::recovery::ReservedCost;
use crate::steps::take::Retake;
use quorate_quota::amount::Tokens;
use quorate_store::Store;

/// Adds the costs of these lines to the daemon's in-memory count of admitted tokens, which decides after a
/// data loss. Quotas with windows over a minute are left out.
pub fn count<'c, 'p: 'c>(core: &Core, lines: impl Iterator<Item = &'c Line<'p>>) {
    for line in lines.filter(|line| is_short(line)) {
        core.recovery().count(&line.policy, line.bucket(), line.cost());
    }
}

/// Whether the line has a limit other than a quota whose window lasts over a minute.
fn is_short(line: &Line<'_>) -> bool {
    line.is_limited() && line.window().is_none_or(|window| !window.is_budget())
}

/// Whether the order has an `allow_and_count` limit and the store is recovering from an outage, so that
/// [`terms`] is worth calling.
pub fn applies(core: &Core, store: &impl Store, order: &Order<'_>) -> bool {
    order.lines.iter().any(|line| line.is_allow_and_count()) && core.recovery().is_under_way(store)
}

/// Relaxed terms for a denied order, which make up for the tokens that the outage has cost. `None` if they
/// could not admit the order.
///
/// Most limits get the relaxed terms at once, so that they do not wait for leases that were lost. Quotas with
/// long windows count on the pool's tokens only once the request `has_waited`, because a lease that arrives
/// during the store call would count twice.
///
/// Lines that no lease would serve get their new terms first, and [keep them](Retake::On), so that the
/// order's other lines can wait for leases. Their costs are added to `held`, and the caller calls this again
/// if the order is still denied.
pub fn terms<'c>(
    core: &'c Core,
    order: &Order<'_>,
    views: &[View],
    has_waited: bool,
    held: &mut Vec<ReservedCost<'c>>,
) -> Option<Retake<'c>> {
    let (mut all, mut set_aside, mut may_all_pass) = (Vec::new(), Vec::new(), true);
    for (line, view) in order.lines.iter().zip(views) {
        let mut terms = line.terms;
        // Lines that fitted get the new terms too, since other requests may take their tokens before the next
        // attempt.
        let is_excused = line.is_deferrable() && line.is_enforced() && !line.meets_zero_limit();
        let mut may_pass = !line.denies();
        if let Some(stored) = line.stored().filter(|_| is_excused && (has_waited || is_short(line))) {
            let up_to = tokens_coming(line, view);
            if up_to.is_positive() {
                terms.source = TokenSource::Owing { up_to, why: Fallback::Recovery };
                may_pass |= line.cost_to_take() <= stored.level - line.overdraft() + up_to;
            }
            let cost =
                is_short(line).then(|| core.recovery().set_aside(&line.policy, line.bucket(), line.cost()));
            if let Some(cost) = cost.flatten() {
                (terms, may_pass) = (TakeTerms { waiver: Some(Fallback::Recovery), ..terms }, true);
                set_aside.push(cost);
            }
        }
        let lacks_permits = line.denies() && line.is_pooled() && line.policy.policy.counts_permits_later();
        if lacks_permits && core.recovery().has_just_lost() {
            (terms.source, may_pass) = (alone::permits::source(core, line), true);
        }
        all.push(terms);
        may_all_pass &= may_pass;
    }
    let lasting = |(line, terms): (&Line<'_>, &TakeTerms)| match terms.waiver.is_some() || terms.is_alone() {
        true => *terms,
        false => line.terms,
    };
    if order.lines.iter().zip(&all).any(|pair| pair.0.denies() && lasting(pair) != pair.0.terms) {
        held.append(&mut set_aside);
        return Some(Retake::On(order.lines.iter().zip(&all).map(lasting).collect()));
    }
    may_all_pass.then_some(Retake::IfAdmitted(all, set_aside))
}

/// The tokens that leases will bring to the store, on top of the level in its answer. Zero if the region
/// decides without the pool, since its terms include those tokens already.
fn tokens_coming(line: &Line<'_>, view: &View) -> Tokens {
    if line.demand.is_none() || line.terms.is_alone() {
        return Tokens::ZERO;
    }
    let in_pool = (view.level_or_guess(line) - line.standing).or_zero();
    // Where only one region serves, the level already includes the tokens on their way.
    let is_whole = view.outside_sole_store(line).is_some();
    let all = if is_whole { in_pool } else { in_pool + view.incoming };
    // The store may have an allotment before the lease loop, or a replica, has heard that it has arrived.
    let allotted = line.window().and(line.stored()).map(|stored| stored.cap - line.share().cap());
    let unallotted =
        allotted.zip(view.recent_reach()).map(|(tokens, reach)| reach.balance_outside_store(tokens));
    unallotted.map_or(all, |tokens| all.min(tokens.or_zero())) - line.owed
}
