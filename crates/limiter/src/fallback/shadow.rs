//! Charges shadow policies, which are evaluated but must neither deny nor delay a request.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. A line's
//! *terms* say which tokens it may use, and whether it may pass without fitting. The *store* is the region's
//! Redis, or its in-memory substitute.
//!
//! An enforced charge that does not fit would wait for a lease. A shadow charge takes the tokens of that
//! lease as a debt instead, and the lease pays the debt. The store decides, so that concurrent requests share
//! what may be owed.

use super::overshoot;
use crate::charge::ChargeRule;
use crate::judge::{self, View};
use crate::line::{Fallback, Line, TakeTerms};
use crate::look;
use crate::order::{Order, OrderOutcome};
use crate::state::Core;
use crate::steps::wait;
use tokio::time::Instant;

/// Whether the line belongs to a shadow policy and might fit with a lease.
fn lacks_tokens(line: &Line<'_>) -> bool {
    line.policy.policy.shadow && line.is_pooled() && line.rule != ChargeRule::Reported && !line.passes()
}

/// Whether a shadow line of an answered order lacks tokens that a lease might bring.
pub fn applies(order: &Order<'_>) -> bool {
    order.is_answered() && order.lines.iter().any(lacks_tokens)
}

/// For each shadow line that would have fitted after waiting for a lease: its index, and the terms that let
/// it fit now. A line with nothing to charge is simply waived, which needs no further store call.
pub fn terms(
    core: &Core,
    order: &Order<'_>,
    views: &[View],
    deadline: Option<Instant>,
) -> Vec<(usize, TakeTerms)> {
    let one = |(index, (line, view)): (usize, (&Line<'_>, &View))| {
        let (level, funds) =
            (line.stored().filter(|_| lacks_tokens(line))?.level, judge::funds_of(line, view));
        // The store may refuse an overdraft although its level seems to allow it, so the same overdraft is
        // not tried twice.
        let overdraft = overshoot::source(line, view).filter(|source| *source != line.terms.source);
        let terms = if line.terms.is_alone() {
            (line.cost_to_take() + line.must_leave() <= level).then_some(line.terms)?
        } else if let Some(source) = overdraft {
            TakeTerms { source, ..line.terms }
        } else {
            let is_in_time =
                wait::may_fit_within(core, line, look::time_left(wait::time_allowed(line), deadline));
            let up_to = match line.is_permits() {
                // The store caps lease and debt together at the whole limit, so it does not matter whether a
                // lease has arrived yet.
                true if line.policy.is_sole => line.policy.pool_capacity - funds.withheld,
                true => funds.in_reach() + funds.overdraft - funds.here,
                false => funds.in_reach() + funds.overdraft - (level - line.overdraft()),
            };
            let is_covered = up_to.is_positive() && funds.lease_covers(line.cost_to_take());
            (is_in_time && is_covered).then_some(TakeTerms::owing(up_to, Fallback::Shadow))?
        };
        // Only the store knows the permits that are held without a lease, so it is asked even if nothing is
        // taken.
        let takes =
            order.outcome == OrderOutcome::Admitted && line.cost_to_take().is_positive() || line.is_permits();
        Some((index, if takes { terms } else { TakeTerms { waiver: Some(Fallback::Shadow), ..line.terms } }))
    };
    order.lines.iter().zip(views).enumerate().filter_map(one).collect()
}

/// The terms for charging shadow quotas that have enough tokens left, but would have got no lease in time.
/// The request has passed and is billed, so its cost must come off the balance.
pub fn billing(order: &Order<'_>, views: &[View]) -> Vec<(usize, TakeTerms)> {
    let one = |(index, (line, view)): (usize, (&Line<'_>, &View))| {
        let is_billed = (line.counter.is_some() || line.policy.policy.is_prepaid())
            && order.outcome == OrderOutcome::Admitted;
        let level = line.stored().filter(|_| lacks_tokens(line) && is_billed)?.level - line.overdraft();
        let (cost, left) = (line.cost_to_take(), judge::funds_of(line, view).unspent());
        // An enforced policy would always deny a cost above the limit, even if an operator's corrections have
        // left more tokens than that.
        let is_covered = cost.is_positive() && cost <= left.min(line.size());
        is_covered.then_some((index, TakeTerms::owing(left - level, Fallback::Billing)))
    };
    order.lines.iter().zip(views).enumerate().filter_map(one).collect()
}
