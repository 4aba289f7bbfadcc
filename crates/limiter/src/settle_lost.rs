//! Settles a request whose receipt the store has lost. [`lost_receipts`] has the rules.
//!
//! A *settlement* replaces a request's estimated cost with its actual cost. A *receipt* is the store's record
//! of a request id, by which it recognizes a retry or a settlement. A *line* is the part of a request that
//! concerns one limit.

use super::attempt;
use super::fallback::lost_receipts::{self, SettlementOrigin};
use super::fallback::settled_before;
use super::line::Line;
use super::state::Core;
use quorate_store::{FoundReceipt, ReceiptOutcome, ReceiptStep, Store, StoreError};

/// Charges these `lines`, each an actual cost less its estimate, at most once. `None` if there is nothing to
/// correct.
///
/// # Errors
/// The store has failed or is not ready, and the settlement must be sent again.
pub async fn settle(
    core: &Core,
    store: &impl Store,
    (lines, step): (&[Line<'_>], ReceiptStep),
    origin: SettlementOrigin,
) -> Result<Option<ReceiptOutcome>, StoreError> {
    if let Some(found) = settled_before::find(core, store, step).await? {
        return Ok(Some(ReceiptOutcome::Found(found)));
    }
    let refunded = lost_receipts::refund(core, store, lines, step).await?;
    let has_other_costs =
        matches!(refunded, Some(ReceiptOutcome::Found(FoundReceipt { is_same: false, .. })));
    let rest = Vec::from_iter(
        lines
            .iter()
            .filter_map(|line| lost_receipts::charge_left_after_refund(line, origin, refunded.is_some())),
    );
    if has_other_costs || rest.is_empty() {
        return Ok(refunded);
    }
    Ok(attempt::report(core, store, rest, settled_before::stand_in(step)).await?.receipt)
}
