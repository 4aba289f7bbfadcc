//! Settles a receipt that the store has lost with its data.
//!
//! The estimate may be in the log, and would be billed. Nobody knows whether it is, or whether it was settled
//! before. The doubt goes to the customer: a lower cost leaves the usage, and a higher one is not added. The
//! limits stay as they are.

use crate::line::Line;
use crate::look::BUDGET_AGE_MAX;
use crate::receipt::SettleError;
use crate::state::Core;
use crate::steps::usage;
use quorate_clock as clock;
use quorate_store::{ReceiptAction, ReceiptId, ReceiptOutcome, ReceiptStep, Store, Take};

/// Whether a receipt that the store lacks was lost. None of the present data has expired yet.
pub fn are_likely(core: &Core, store: &impl Store) -> bool {
    store.emptied_at().is_some_and(|at| clock::now() < at + core.receipt_limits().lifetime)
}

/// Corrects the usage once, under a receipt of its own. `None` if there is nothing to correct.
pub async fn settle(
    core: &Core,
    store: &impl Store,
    lines: &[Line<'_>],
    step: ReceiptStep,
) -> Result<Option<ReceiptOutcome>, SettleError> {
    if are_likely(core, store) && !core.faults().has_lost_data() && core.active().keeps_usage {
        // The store is ahead of the lease loop, which has yet to set the lost usage apart.
        return Err(SettleError::Unavailable);
    }
    let mut take = Take::default();
    for line in lines.iter().filter(|line| line.cost().0 < 0) {
        let Some(counted) = &line.counter else { continue };
        core.pool().refresh(line.policy.id, counted.bucket, BUDGET_AGE_MAX).await;
        let elsewhere = core.pool().used_elsewhere(counted.bucket).ok_or(SettleError::Unavailable)?;
        if elsewhere > 0 {
            take.usage.extend(usage::refund_of_lost(line, elsewhere));
            take.edition = line.policy.edition;
        }
    }
    if take.usage.is_empty() {
        return Ok(None);
    }
    let mut id = ReceiptId([0; 16]);
    blake3::Hasher::new().update(b"lost").update(&step.id.0).finalize_xof().fill(&mut id.0);
    take.receipt = Some(Box::new(ReceiptStep { id, action: ReceiptAction::Issue, ..step }));
    match store.take(take).await.map_err(|_| SettleError::Unavailable)?.receipt {
        Some(ReceiptOutcome::NoRoom) => Ok(Some(ReceiptOutcome::Applied)),
        outcome => Ok(outcome),
    }
}
