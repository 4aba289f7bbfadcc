//! `approximate` mode: a request that lacks tokens in this region is admitted at once if the tenant has them
//! elsewhere. It spends the region's *overdraft*, which a later lease repays.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. A line's
//! *terms* say which tokens it may use, and whether it may pass without fitting.
//!
//! So the limit is exceeded only by what the region cannot know: what other regions have spent and not yet
//! reported.

use crate::charge::ChargeKind;
use crate::judge::{self, View};
use crate::line::{Line, TakeTerms, TokenSource};
use crate::order::{Order, OrderOutcome};
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::Overdraw;

/// Whether a line that denies the order might fit with the overdraft, so that [`terms`] is worth calling.
pub fn applies(order: &Order<'_>) -> bool {
    order.outcome == OrderOutcome::Denied && order.denying().any(is_within_overdraft)
}

/// The terms of each line, with the overdraft for denying lines that would fit with it. `None` if no line
/// would.
pub fn terms(order: &Order<'_>, views: &[View]) -> Option<Vec<TakeTerms>> {
    let mut all: Vec<TakeTerms> = order.lines.iter().map(|line| line.terms).collect();
    let denying = order.lines.iter().zip(views).zip(&mut all).filter(|((line, _), _)| line.denies());
    let mut has_any = false;
    for ((line, view), terms) in denying {
        let Some(source) = source(line, view) else { continue };
        (terms.source, has_any) = (source, true);
    }
    has_any.then_some(all)
}

/// The overdraft that a denied line may use, if it would fit with that.
pub fn source(line: &Line<'_>, view: &View) -> Option<TokenSource> {
    let stored = line.stored().filter(|_| is_within_overdraft(line))?;
    let funds = judge::funds_of(line, view);
    // An overloaded region may leave tokens to other regions. Those would never come to repay the overdraft.
    let is_leaving = line.kind == ChargeKind::TokenBucket && funds.maybe_leasable < Tokens::ZERO;
    let most = if is_leaving { funds.in_reach() } else { Tokens::MAX };
    let left = funds.known_left().min(most);
    let tokens = left - (stored.level - line.overdraft() - line.kept_in_store());
    (line.cost_to_take() <= left)
        .then_some(TokenSource::Overdraft(Overdraw { tokens, beside_cap: stored.cap }))
}

/// Whether the line's cost fits in its bucket including the overdraft. False if the region decides alone,
/// since it then has the whole limit already.
fn is_within_overdraft(line: &Line<'_>) -> bool {
    line.overdraft().is_positive()
        && !line.terms.is_alone()
        && !line.has_remote_debt()
        && line.stored().is_some_and(|stored| line.cost_to_take() <= stored.level)
}
