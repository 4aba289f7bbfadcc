//! Computes the [`Funds`] of a fixed-window quota or of prepaid credit: where its unspent tokens are.
//!
//! The *store* is the region's Redis, or its in-memory substitute. A *view* is what the region knows of a
//! bucket beyond the store's answer, such as the pool's level. An *allotment* is a region's lease of a quota.
//! *Withheld* tokens count as spent after a data loss or a policy change, although they may not be.

use super::funds::{ExpectedLease, Funds};
use super::growth::Growth;
use super::view::View;
use crate::line::{Line, StoreAnswer, TokenSource};
use crate::policy::cluster_time::CurrentWindow;
use quorate_pool::{LastRequest, Reach};
use quorate_quota::amount::Tokens;

/// The funds of a quota in its `current` window. `used` is what all regions have used of the window, if the
/// policy counts that.
pub fn funds(
    line: &Line<'_>,
    stored: &StoreAnswer,
    view: &View,
    current: &CurrentWindow,
    used: Option<i64>,
) -> Funds {
    let policy = &*line.policy;
    let now = view.time.unwrap_or(current.now);
    let window_left = (!policy.policy.is_prepaid()).then(|| (current.window.end - now).or_zero());
    let mut funds = Funds {
        here: stored.level - line.share().overdraft + view.lost_overdraft,
        own_growth: window_left.into(),
        reset: window_left.unwrap_or_default(),
        until_full: window_left,
        ..Funds::default()
    };
    if policy.pooled {
        funds = pooled(line, stored, view, funds);
    }
    if line.passes() && line.paused().is_none() {
        return funds;
    }
    // After a change of the policy, the next window may have a pool or a larger share, and so admit a larger
    // cost.
    let whole = if policy.pooled || line.policy.shared.pooled { line.size() } else { Tokens::ZERO };
    funds.largest_cost = whole.max(policy.settled_cap()).max(line.max_level());
    if !fits_next_window(line, view) {
        funds.own_growth = Growth::Never;
    }
    funds.withheld = withheld_beyond_funds(&funds, line, stored, view, used);
    funds
}

/// The withheld tokens that come on top of these `funds`. If the usage in all regions (`used`) is known, it
/// caps them.
pub fn withheld_beyond_funds(
    funds: &Funds,
    line: &Line<'_>,
    stored: &StoreAnswer,
    view: &View,
    used: Option<i64>,
) -> Tokens {
    let corrected = view.reach().map_or(Tokens::ZERO, |reach| reach.details().corrected);
    let unused = used.map_or(Tokens::MAX, |used| line.size() + corrected - line.scale().tokens(used));
    withheld(line, view, used.is_some()).max(stored.withheld).min(unused - funds.unspent()).or_zero()
}

/// Whether the cost can fit in the next window. False if the cost needs a top-up, which ends with the current
/// window, or if the policy has changed to `split` and the cost exceeds the region's next share.
fn fits_next_window(line: &Line<'_>, view: &View) -> bool {
    let (next, size) = (line.policy.shared, line.size() - line.policy.topped_up);
    let share = || line.policy.settled_cap().max(line.max_level()).mul_div(size.0, line.size().0);
    line.cost_to_judge() <= if next.pooled { size } else { view.split_share.unwrap_or_else(share) }
}

/// Completes the `own` funds, which have only the store's tokens, with those in the pool and in other
/// regions.
fn pooled(line: &Line<'_>, stored: &StoreAnswer, view: &View, own: Funds) -> Funds {
    let allotted = stored.cap - line.share().cap();
    let funds = Funds { is_balance: line.policy.policy.is_prepaid(), ..own };
    match line.terms.source {
        TokenSource::Owing { up_to, .. } if line.terms.is_alone() && up_to.is_positive() => {
            // The region decides alone. An allotment may have come since `up_to` was set, so cap the sum at
            // what the tenant has left.
            let unspent =
                tokens_outside_max(line, view, allotted).map_or(Tokens::MAX, |outside| funds.here + outside);
            Funds { here: unspent.min(stored.level - line.overdraft() + up_to), ..funds }
        }
        _ if line.has_remote_debt() => in_remote_debt(line, view, allotted, funds),
        _ if view.is_blocked || line.terms.is_alone() => {
            let outside = tokens_outside_max(line, view, allotted)
                .unwrap_or_else(|| guess_tokens_outside(line, view, allotted));
            Funds { leasable: outside.min(Tokens::ZERO), stranded: outside.or_zero(), ..funds }
        }
        _ => {
            let leasable = tokens_certainly_outside(line, view, allotted);
            let outside = tokens_outside_max(line, view, allotted)
                .unwrap_or_else(|| tokens_outside_by_usage(line, view, allotted));
            let is_guessed = view.reach_reading.is_none() && view.allottable.is_none();
            let lease = Some(ExpectedLease {
                is_taken_by_others: line.was_refused() && is_guessed,
                ..view.lease(line)
            });
            let maybe_leasable = (outside - leasable).or_zero();
            Funds {
                leasable,
                maybe_leasable,
                unseen_reserves: view.unseen_reserves_elsewhere(line).min(maybe_leasable),
                lease,
                ..funds
            }
        }
    }
}

/// The funds of a quota on which other regions are in debt. This region may already have returned more tokens
/// than that debt, in a lease request that the pool has yet to answer.
fn in_remote_debt(line: &Line<'_>, view: &View, allotted: Tokens, own: Funds) -> Funds {
    let beyond_debt = |reach: Reach| reach.balance_outside_store(allotted) + line.owed;
    match view.recent_reach().map(beyond_debt).filter(|tokens| tokens.is_positive()) {
        None => Funds { leasable: -line.owed, ..own },
        Some(stranded) if view.is_blocked => Funds { leasable: -line.owed, stranded, ..own },
        Some(returned) => Funds { leasable: returned - line.owed, lease: Some(view.lease(line)), ..own },
    }
}

/// The tokens that the pool and the other regions certainly have. `allotted` is the allotment in this
/// region's store.
fn tokens_certainly_outside(line: &Line<'_>, view: &View, allotted: Tokens) -> Tokens {
    let is_budget = line.window().is_some_and(|window| window.is_budget());
    let level = match (view.with_lease, view.level) {
        (Some(with_lease), _) => with_lease - allotted,
        (_, Some(level)) if view.is_replica && line.short_window().is_some() => {
            level.min(line.policy.pool_capacity - allotted)
        }
        (_, Some(level)) => level - line.standing,
        (_, None) if line.policy.is_sole => {
            view.level_or_guess(line).min(tokens_outside_by_usage(line, view, allotted))
        }
        (_, None) => {
            (view.level_or_guess(line) - line.standing).min(tokens_outside_by_usage(line, view, allotted))
        }
    };
    if is_budget || line.policy.is_sole { level } else { level.or_zero() }
}

/// The most tokens that the pool and the other regions can have, judged only by the reported usage.
fn tokens_outside_by_usage(line: &Line<'_>, view: &View, allotted: Tokens) -> Tokens {
    let used = line.scale().tokens(view.used_elsewhere.unwrap_or(0));
    (line.size() - used - line.policy.share.burst - allotted).or_zero()
}

/// An upper bound on the tokens in the pool and in the other regions. `None` if the region has never read the
/// pool's state of this bucket.
fn tokens_outside_max(line: &Line<'_>, view: &View, allotted: Tokens) -> Option<Tokens> {
    let Some(reach) = view.reach() else { return Some(view.allottable? - allotted) };
    let most = reach.beyond(allotted, LastRequest::default());
    // Other regions' usage reports may show their spending before their lease records do.
    Some(if line.counter.is_some() { most.min(reach.balance_outside_store(allotted)) } else { most })
}

/// A guess of the tokens in the pool and in the other regions, for a region that is cut off and has never
/// read the pool's state of this bucket.
fn guess_tokens_outside(line: &Line<'_>, view: &View, allotted: Tokens) -> Tokens {
    match view.is_replica {
        false => view.level.or(view.old_level).unwrap_or_default(),
        true => line.size() - line.share().burst - allotted,
    }
}

/// An upper bound on the tokens that count as spent after a data loss or a change of shares.
fn withheld(line: &Line<'_>, view: &View, knows_usage: bool) -> Tokens {
    let lost_in_every_bucket = view.losses.lost_in_every_bucket(line);
    let goes_by_usage = knows_usage && line.policy.pooled && view.losses.part.is_some();
    match view.reach() {
        // Any allotment that was in the store's lost data may be withheld. The calling function caps that by
        // the usage, which shows what was really spent unless an operator has corrected the window.
        Some(reach) if goes_by_usage && reach.details().corrected == Tokens::ZERO => {
            reach.out_of_reach().max(lost_in_every_bucket) + reach.details().allotted_to_lost.or_zero()
        }
        None if goes_by_usage => Tokens::MAX,
        // Go by the reach, which shows a data loss before the lease loop has added it to `view.losses`.
        Some(reach) => reach.out_of_reach(),
        // The pool marks the whole policy as withholding while any customer's window lacks tokens. This
        // bucket's window may have begun after the loss, so count only what the region's own share lacks.
        None => {
            let unmoved = (line.policy.settled_share.cap() - line.share().cap()).or_zero();
            lost_in_every_bucket.min(view.losses.lost_of_reserve + unmoved)
        }
    }
}
