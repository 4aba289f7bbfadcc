//! `quota_mode`: a request passes as long as one of its limits with that rule has the tokens.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. A line's
//! *terms* say which tokens it may use, and whether it may pass without fitting.
//!
//! An exhausted limit is *waived*: the next attempt does not enforce it. Each attempt is all or nothing, so
//! an admitted request was charged to at least one `quota_mode` limit.

use crate::judge::{self, View};
use crate::line::{Fallback, Line, TakeTerms};
use crate::order::Order;

fn is_waivable(line: &Line<'_>) -> bool {
    line.is_limited()
        && line.terms.waiver.is_none()
        && line.gateway_rule().is_some_and(|rule| rule.quota_mode)
}

/// Whether a limit with `quota_mode` denies the order, so that [`terms`] may waive it.
pub fn applies(order: &Order<'_>) -> bool {
    order.denying().any(is_waivable)
}

/// Returns terms that waive the `quota_mode` limits that do not fit. If none fits, those that may get a lease
/// stay enforced. `None` if that would waive no limit, or all of them.
pub fn terms(order: &Order<'_>, views: &[View]) -> Option<Vec<TakeTerms>> {
    let excused_lines = judge::excused_lines(order, views);
    let waivable = || order.lines.iter().enumerate().filter(|(_, line)| is_waivable(line));
    let lacks =
        |&(index, line): &(usize, &Line<'_>)| line.denies() && excused_lines.get(index) != Some(&true);
    let has_other = !waivable().all(|line| lacks(&line));
    let waived: Vec<_> = waivable().filter(lacks).filter(|(_, line)| has_other || !line.may_wait()).collect();
    if waived.is_empty() || waived.len() == waivable().count() {
        return None;
    }
    let mut terms: Vec<TakeTerms> = order.lines.iter().map(|line| line.terms).collect();
    waived.into_iter().for_each(|(index, _)| terms[index].waiver = Some(Fallback::Gateway));
    Some(terms)
}
