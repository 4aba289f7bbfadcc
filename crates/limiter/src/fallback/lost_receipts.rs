//! The rules for a settlement whose receipt the store has lost together with its other data.
//!
//! A *settlement* replaces a request's estimated cost with its actual cost. A *receipt* is the store's record
//! of a request id, by which it recognizes a retry or a settlement. *Usage* is the count of tokens for
//! billing, which the store keeps beside the bucket and reports to the Raft log. A *line* is the part of a
//! request that concerns one limit.
//!
//! The estimate may be in the Raft log already, and would be billed. So if the actual cost is higher, the
//! difference is charged unconditionally. If it is lower, the difference is subtracted from the usage, as far
//! as the lost data had counted any. The store's new bucket is full and cannot take that refund. The pool
//! returns those tokens instead, once the region's Raft node finds that usage and bucket differ.

use crate::charge::LineCharge;
use crate::line::Line;
use crate::look::LONG_QUOTA_LEVEL_AGE_MAX;
use crate::state::Core;
use crate::steps::usage;
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_store::{
    ReceiptAction, ReceiptId, ReceiptOutcome, ReceiptStep, Store, StoreError, Take, UsageCharge,
};

/// Within this time after a data loss, the Raft log has the usage that the daemons have recovered from the
/// store's last answers.
const RECOVERED_WITHIN: Micros = Micros::seconds(5);

/// Whether a missing receipt was probably lost with the store's data: the store was emptied less than a
/// receipt's lifetime ago.
pub fn is_receipt_loss_likely(core: &Core, store: &impl Store) -> bool {
    store.emptied_at().is_some_and(|at| clock::now() < at + core.receipt_limits().lifetime)
}

/// Where a settlement comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettlementOrigin {
    /// Directly from the caller, who can be told that the receipt is unknown.
    Caller,
    /// From the backlog of a store outage. The caller has already been told that the settlement counts, so
    /// refunds go to the buckets that may have room.
    Backlog,
}

/// What must still be charged to one limit's bucket after [`refund`] has run. `has_refunded` says
/// whether that call subtracted anything from the usage.
pub fn charge_left_after_refund<'a>(
    line: &Line<'a>,
    origin: SettlementOrigin,
    has_refunded: bool,
) -> Option<LineCharge<'a>> {
    let mut charge = LineCharge { portion: None, ..LineCharge::clone(line) };
    usage::label_if_unlabelled(&mut charge);
    let counter = line.counter.as_deref().filter(|_| line.cost() < Tokens::ZERO);
    match (origin, counter) {
        // Limits without a window have just been emptied by the loss.
        (SettlementOrigin::Caller, _) => {
            (line.cost().is_positive() && line.counted_window().is_some()).then_some(charge)
        }
        (SettlementOrigin::Backlog, Some(counter)) if counter.is_advance() => None,
        // The pool returns these refunds. In the store's bucket they would use up the room for other
        // requests' refunds.
        (SettlementOrigin::Backlog, Some(_)) if has_refunded => {
            (!line.policy.shared.pooled).then_some(LineCharge { counter: None, ..charge })
        }
        (SettlementOrigin::Backlog, _) => Some(charge),
    }
}

/// Subtracts a settlement's refunds from the usage counts. The store call has a receipt id of its own, so
/// that it counts only once. `None` if there is nothing to correct.
pub async fn refund(
    core: &Core,
    store: &impl Store,
    lines: &[Line<'_>],
    step: ReceiptStep,
) -> Result<Option<ReceiptOutcome>, StoreError> {
    if is_receipt_loss_likely(core, store) && !core.faults().has_lost_data() && core.active().keeps_usage {
        // The store shows a data loss that the lease loop has not handled yet, so the lost usage is still
        // unknown.
        return Err(StoreError::Unavailable);
    }
    let (mut take, mut elsewhere) = (Take::default(), 0);
    for line in lines.iter().filter(|line| line.cost().0 < 0) {
        let Some(counted) = line.counter.as_ref() else { continue };
        if counted.is_advance() {
            // What credit has paid in a quota's place is a separate line in the backlog, after the credit's
            // own line.
            take.usage.extend(
                usage::charge(line, None).map(|all| UsageCharge { cost: all.cost.max(-elsewhere), ..all }),
            );
            continue;
        }
        core.pool().refresh(line.policy.id, counted.bucket, LONG_QUOTA_LEVEL_AGE_MAX).await;
        let in_log = core.pool().usage_elsewhere(counted.bucket).ok_or(StoreError::Unavailable)?;
        // Use what was originally charged to this bucket, before the pool moved any of it between quota and
        // credit. The pool undoes that move itself.
        elsewhere = in_log.used.saturating_sub(in_log.repaid).max(0);
        let is_recent = store.emptied_at().is_some_and(|at| clock::now() < at + RECOVERED_WITHIN);
        if is_recent && elsewhere < line.scale().count(-line.cost()) {
            // The estimate's usage may yet be recovered from the store's last answers to the daemons.
            return Err(StoreError::Unavailable);
        }
        if elsewhere > 0 {
            let advanced = line.cost().max(-line.scale().tokens(elsewhere));
            take.usage.extend(
                usage::refund_of_lost_usage(line, elsewhere)
                    .into_iter()
                    .chain(usage::advance(line, advanced)),
            );
            take.edition = line.policy.edition;
        }
    }
    take.usage.retain(|charge| charge.cost != 0);
    if take.usage.is_empty() {
        return Ok(None);
    }
    let mut id = ReceiptId([0; 16]);
    blake3::Hasher::new().update(b"lost").update(&step.id.0).finalize_xof().fill(&mut id.0);
    take.receipt = Some(Box::new(ReceiptStep { id, action: ReceiptAction::Issue, ..step }));
    Ok(no_room_as_applied(store.take(take).await?.receipt))
}

/// Treats `NoRoom` as `Applied`, because the store counts a call even if it has no room for the receipt.
pub fn no_room_as_applied(outcome: Option<ReceiptOutcome>) -> Option<ReceiptOutcome> {
    outcome.map(|outcome| if outcome == ReceiptOutcome::NoRoom { ReceiptOutcome::Applied } else { outcome })
}
