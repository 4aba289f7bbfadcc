//! What a settlement changes if the store has lost its receipt with its data.
//!
//! The estimate may be in the Raft log already, and would be billed. So a higher cost is charged like a
//! report. A lower cost is subtracted from the usage, as far as the lost data had counted any. The new bucket
//! has no room for tokens that it never gave out, so the pool returns those once the member finds the
//! difference.

use crate::charge::LineCharge;
use crate::line::Line;
use crate::look::BUDGET_AGE_MAX;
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
pub fn are_likely(core: &Core, store: &impl Store) -> bool {
    store.emptied_at().is_some_and(|at| clock::now() < at + core.receipt_limits().lifetime)
}

/// Where a settlement comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettlementOrigin {
    /// Directly from the caller, who can be told that the receipt is unknown.
    Caller,
    /// From the backlog. The caller has been told already that it counts, so refunds go to the buckets that
    /// may have room.
    Backlog,
}

/// The part of a line that is still to be charged after [`refund`]. `has_refunded` says whether that took any
/// refund out of the usage.
pub fn rest_of<'a>(line: &Line<'a>, origin: SettlementOrigin, has_refunded: bool) -> Option<LineCharge<'a>> {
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

/// Takes a settlement's refunds out of the usage once, under a receipt of their own. `None` if there is
/// nothing to correct.
pub async fn refund(
    core: &Core,
    store: &impl Store,
    lines: &[Line<'_>],
    step: ReceiptStep,
) -> Result<Option<ReceiptOutcome>, StoreError> {
    if are_likely(core, store) && !core.faults().has_lost_data() && core.active().keeps_usage {
        // The store shows a data loss that the lease loop has not handled yet, so the lost usage is still
        // unknown.
        return Err(StoreError::Unavailable);
    }
    let (mut take, mut elsewhere) = (Take::default(), 0);
    for line in lines.iter().filter(|line| line.cost().0 < 0) {
        let Some(counted) = line.counter.as_ref() else { continue };
        if counted.is_advance() {
            // In the backlog an advance is a line of its own, which follows the line of its credit.
            take.usage.extend(
                usage::charge(line, None).map(|all| UsageCharge { cost: all.cost.max(-elsewhere), ..all }),
            );
            continue;
        }
        core.pool().refresh(line.policy.id, counted.bucket, BUDGET_AGE_MAX).await;
        let in_log = core.pool().usage_elsewhere(counted.bucket).ok_or(StoreError::Unavailable)?;
        // Go by what was charged to this bucket, before the pool moved any of it between quota and credit.
        // The pool moves that back.
        elsewhere = in_log.used.saturating_sub(in_log.repaid).max(0);
        let is_recent = store.emptied_at().is_some_and(|at| clock::now() < at + RECOVERED_WITHIN);
        if is_recent && elsewhere < line.scale().count(-line.cost()) {
            // The estimate's usage may yet be recovered from the store's last answers to the daemons.
            return Err(StoreError::Unavailable);
        }
        if elsewhere > 0 {
            let advanced = line.cost().max(-line.scale().tokens(elsewhere));
            take.usage.extend(
                usage::refund_of_lost(line, elsewhere).into_iter().chain(usage::advance(line, advanced)),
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
