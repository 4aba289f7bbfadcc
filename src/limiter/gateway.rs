//! What a gateway's policies add to the steps of a decision: `replaces`, `quota_mode` and reported usage.

use super::charge::{BucketLimit, PendingCharge, Usage};
use super::shared::Core;
use super::wait::{self, Unanswered};
use crate::quota::matching::{Request, Subject};
use crate::quota::policy::GatewayRule;
use crate::quota::verdict::{LimitVerdict, Verdict};
use crate::store::{Store, Taken};
use tokio::time::Instant;

/// Whether any charge belongs to a gateway's policy.
pub(super) fn applies(charges: &[PendingCharge<'_>]) -> bool {
    charges.iter().any(|pending| rule(pending).is_some())
}

fn rule<'a>(pending: &PendingCharge<'a>) -> Option<&'a GatewayRule> {
    pending.policy.shared.policy.gateway.as_deref()
}

/// Drops the limits that others replace, and charges usage unconditionally.
pub(super) fn adjust(request: &Request<'_>, charges: &mut [PendingCharge<'_>]) {
    let replaced: Vec<_> = charges.iter().filter_map(rule).flat_map(|rule| &rule.replaces).collect();
    for pending in charges {
        match rule(pending) {
            Some(rule) if replaced.contains(&&rule.name) => pending.limit = None,
            Some(rule) if rule.charges_usage => charge_usage(request, pending),
            None if pending.is_override => charge_usage(request, pending),
            _ => {}
        }
    }
}

/// Charges a descriptor's own cost even if it does not fit, because Envoy reports usage that way.
///
/// A request's price looks the same. No window ends a token bucket's debt, so charging denied requests would
/// keep it in debt under overload. There a cost counts as usage only if other requests come without one.
fn charge_usage(request: &Request<'_>, pending: &mut PendingCharge<'_>) {
    let Subject::Descriptors(descriptors) = request.subject else { return };
    let Some(descriptor) = descriptors.get(pending.charge.descriptor) else { return };
    let checked_first = &pending.policy.shared.checked_first;
    let Some(cost) = descriptor.cost.filter(|cost| cost.is_positive()) else {
        return checked_first.set(request.domain, descriptor);
    };
    let refills = matches!(pending.limit, Some(BucketLimit::Bucket(_)));
    if !refills || checked_first.is_set(request.domain, descriptor) {
        (pending.usage, pending.charge.cost) = (Usage::Always, pending.scale().tokens(cost));
    }
}

/// Retries a denied request without its exhausted `quota_mode` limits, as long as one such limit remains.
///
/// Every attempt is all or nothing, so an admitted request was charged to at least one of them.
pub(super) async fn waive_exhausted<S: Store>(
    core: &Core,
    store: &S,
    charges: &mut [PendingCharge<'_>],
    taken: &mut Taken,
    deadline: Option<Instant>,
) -> Result<(), Unanswered> {
    while !taken.allowed && waive(charges, taken) {
        let Some(retried) = wait::retry(core, store, charges).await? else {
            // Nothing is charged, so the denial stands.
            charges.iter_mut().for_each(|pending| pending.waived = false);
            break;
        };
        *taken = retried;
        if !taken.allowed && !charges.iter().any(|pending| pending.lacks_lease) {
            wait::for_lease(core, store, charges, taken, deadline).await?;
        }
    }
    Ok(())
}

/// Waives the `quota_mode` charges that do not fit. If none fits, those that may get a lease stay enforced.
/// Returns whether anything changed.
fn waive(charges: &mut [PendingCharge<'_>], taken: &Taken) -> bool {
    let limited = charges.iter_mut().filter(|pending| pending.is_limited()).zip(&taken.outcomes);
    let (mut lacking, passing): (Vec<_>, Vec<_>) = limited
        .filter(|(pending, _)| !pending.waived && rule(pending).is_some_and(|rule| rule.quota_mode))
        .partition(|(pending, outcome)| pending.is_enforced() && !outcome.fits());
    if passing.is_empty() {
        let all = lacking.len();
        lacking.retain(|(pending, _)| !pending.max_wait().is_positive());
        if lacking.len() == all {
            return false;
        }
    }
    lacking.iter_mut().for_each(|(pending, _)| pending.waived = true);
    !lacking.is_empty()
}

/// Like [`Verdict::new`], but a waived limit denies only its own descriptor. `limits` parallels `charges`.
pub(super) fn verdict(
    charges: &[PendingCharge<'_>],
    mut limits: Vec<LimitVerdict>,
    descriptors: usize,
    allow_unmatched: bool,
) -> Verdict {
    for (limit, pending) in limits.iter_mut().zip(charges) {
        limit.gateway.clone_from(&pending.policy.policy.gateway);
        limit.unlimited |= !pending.is_limited();
    }
    let mut verdict = Verdict::new(limits, descriptors, allow_unmatched);
    verdict.allowed = verdict.limits.iter().zip(charges).all(|(limit, c)| limit.allowed || c.waived)
        && verdict.descriptors.iter().all(|descriptor| descriptor.allowed || descriptor.limit.is_some());
    verdict
}
