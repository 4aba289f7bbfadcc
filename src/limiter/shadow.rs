//! The wait step of shadow policies, which must not delay a request.
//!
//! An enforced charge that does not fit would wait for a lease. A shadow charge takes the tokens of that
//! lease on credit instead, and the lease pays the debt.

use super::charge::{PendingCharge, Usage};
use super::shared::Core;
use super::{outlook, wait};
use crate::quota::amount::Tokens;
use crate::quota::counted::CountAction;
use crate::store::{ChargeOutcome, Store, Taken};
use tokio::time::Instant;

/// A second attempt is for a lease that the region returned between two calls of the store.
const ATTEMPTS: usize = 2;

/// Whether the charge belongs to a shadow policy and might fit with a lease.
fn lacks_tokens(pending: &PendingCharge<'_>, outcome: &ChargeOutcome) -> bool {
    pending.policy.policy.shadow && pending.is_pooled() && pending.usage != Usage::Reported && !outcome.fits()
}

/// Whether [`as_if_enforced`] has anything to do.
pub(super) fn applies(charges: &[PendingCharge<'_>], taken: &Taken) -> bool {
    let mut limited = charges.iter().filter(|pending| pending.is_limited()).zip(&taken.outcomes);
    limited.any(|(pending, outcome)| lacks_tokens(pending, outcome))
}

/// Gives each shadow charge the outcome that it would have after waiting.
pub(super) async fn as_if_enforced<S: Store>(
    core: &Core,
    store: &S,
    charges: &mut [PendingCharge<'_>],
    taken: &mut Taken,
    deadline: Option<Instant>,
) {
    for (pending, outcome) in charges.iter_mut().filter(|c| c.is_limited()).zip(&mut taken.outcomes) {
        for _ in 0..ATTEMPTS {
            let Some(credit) = credit(core, pending, outcome, deadline) else { break };
            if let ChargeOutcome::Bucket(result) = outcome
                && (!taken.allowed || pending.cost_to_take() == Tokens::ZERO)
            {
                result.fits = true;
                break;
            }
            // Only the store knows the permits that are held on credit, so it answers a mere check too.
            let action = if taken.allowed { pending.action } else { CountAction::Count };
            let on_credit = PendingCharge { action, receipt: None, counter: None, ..pending.clone() };
            let Some(retried) = take_on_credit(core, store, on_credit, credit).await else { break };
            *outcome = retried;
        }
        if taken.allowed && lacks_tokens(pending, outcome) {
            charge_without_lease(core, store, pending, outcome).await;
        }
    }
}

/// Charges a quota that has the cost left, although enforcement would have denied for want of a lease. The
/// request has passed, and its usage is counted.
async fn charge_without_lease<S: Store>(
    core: &Core,
    store: &S,
    pending: &mut PendingCharge<'_>,
    outcome: &ChargeOutcome,
) {
    let ChargeOutcome::Bucket(result) = outcome else { return };
    let is_billed = pending.counter.is_some() || pending.policy.policy.is_prepaid();
    if !is_billed || !pending.cost_to_take().is_positive() {
        return;
    }
    let left = outlook::quota_left(core, pending, result);
    if left < pending.cost_to_take() {
        return;
    }
    let on_credit = PendingCharge { receipt: None, counter: None, ..pending.clone() };
    if take_on_credit(core, store, on_credit, left - result.level).await.is_some_and(|taken| taken.fits()) {
        pending.usage = Usage::Charged;
    }
}

/// The tokens that waiting would bring, if they would make the charge fit in time.
fn credit(
    core: &Core,
    pending: &PendingCharge<'_>,
    outcome: &ChargeOutcome,
    deadline: Option<Instant>,
) -> Option<Tokens> {
    let time = outlook::time_left(pending.wait_allowed(), deadline);
    if !lacks_tokens(pending, outcome) || !outlook::may_fit_within(core, pending, outcome, time) {
        return None;
    }
    let credit = outlook::tokens_in_reach(core, pending, outcome);
    (credit.is_positive() && pending.cost_to_take() <= outcome.level() + credit).then_some(credit)
}

/// Takes the cost if the store and the `credit` cover it. The store decides, so that concurrent requests
/// share the credit.
async fn take_on_credit<S: Store>(
    core: &Core,
    store: &S,
    mut pending: PendingCharge<'_>,
    credit: Tokens,
) -> Option<ChargeOutcome> {
    pending.debt.must_leave = -credit;
    let taken = wait::retry(core, store, std::slice::from_ref(&pending)).await.ok()??;
    let mut outcome = taken.outcomes.first().copied()?;
    if let ChargeOutcome::Count(result) = &mut outcome {
        result.remaining += (-credit).floor();
    }
    if let Some(demand) = &pending.demand {
        demand.count_charged(Tokens::ZERO, outcome.level(), taken.now);
        core.demand().flag(demand);
    }
    Some(outcome)
}

#[cfg(test)]
mod tests;
