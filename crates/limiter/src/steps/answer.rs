//! Computes the verdict on each limit, and combines them into the request's verdict.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. A *view* is
//! what the region knows of a bucket beyond the store's answer, such as the pool's level.

use super::sources;
use crate::charge::{ChargeKind, ChargeRule};
use crate::judge::{self, View};
use crate::line::Fallback;
use crate::look;
use crate::order::{Order, OrderOutcome};
use crate::state::Core;
use quorate_quota::verdict::{LimitVerdict, Verdict};
use quorate_store::StoreError;

/// One verdict for each line. `views` is empty for an order that the store has admitted at once, and cached
/// values are then used.
pub fn limits(core: &Core, order: &Order<'_>, views: &[View]) -> Vec<LimitVerdict> {
    let (excused_lines, mut used) = (judge::excused_lines(order, views), order.used.iter().copied());
    let mut limits = Vec::with_capacity(order.lines.len());
    for (index, line) in order.lines.iter().enumerate() {
        let used = line.counter.as_ref().and_then(|_| used.next());
        let rule =
            |view| judge::verdict_of((order, index), view, used, excused_lines.get(index) == Some(&true));
        limits.push(match views.get(index) {
            Some(view) => {
                let (bucket, stored, waited) = (line.bucket(), line.stored(), line.waited);
                quorate_logging::trace!(%bucket, ?stored, ?waited, ?line.terms, ?line.owed, ?view, "judged");
                rule(view)
            }
            None => rule(&look::cached_view(core, line, order.now)),
        });
    }
    if order.lines.iter().any(|line| line.portion.is_some()) {
        sources::describe(order, &mut limits);
    }
    limits
}

/// Combines the `limits` into the verdict on a request with this many `descriptors`. A descriptor without a
/// limit passes if `allow_unmatched`.
pub fn verdict(
    order: &Order<'_>,
    mut limits: Vec<LimitVerdict>,
    descriptors: usize,
    allow_unmatched: bool,
) -> Verdict {
    let is_gateways = order.lines.iter().any(|line| line.gateway_rule().is_some());
    for (limit, line) in limits.iter_mut().zip(&order.lines).filter(|_| is_gateways) {
        limit.gateway.clone_from(&line.policy.policy.gateway);
        limit.unlimited |= line.kind == ChargeKind::Unlimited;
    }
    let mut verdict = Verdict::new(limits, descriptors, allow_unmatched);
    if is_gateways {
        // An exhausted `quota_mode` limit that was waived denies only its own descriptor, and not the
        // request.
        let mut limits = verdict.limits.iter().zip(&order.lines);
        verdict.allowed = limits.all(|(limit, line)| limit.allowed || line.terms.has(Fallback::Gateway))
            && verdict.descriptors.iter().all(|descriptor| descriptor.allowed || descriptor.limit.is_some());
    }
    if !verdict.allowed {
        let unpaid =
            verdict.limits.iter_mut().zip(&order.lines).filter(|(_, line)| line.rule == ChargeRule::Fitting);
        unpaid.flat_map(|(limit, _)| &mut limit.payment).for_each(|payment| payment.paid = 0);
    }
    debug_assert!(
        !verdict.allowed || !matches!(order.outcome, OrderOutcome::Denied | OrderOutcome::DeniedWithoutRetry)
    );
    verdict.is_uncertain = order.outcome == OrderOutcome::StoreDown(StoreError::Unknown);
    verdict
}
