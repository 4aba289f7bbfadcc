//! Keeps a repeated settlement from being charged twice after the store has lost its data.
//!
//! A *settlement* replaces a request's estimated cost with its actual cost. A *receipt* is the store's record
//! of a request id, by which it recognizes a retry or a settlement.
//!
//! Each daemon remembers the settlements that it has made. After a data loss it writes a *stand-in* receipt
//! for each to the store, where the other daemons find it. A settlement whose receipt is lost is charged
//! under the id of that stand-in, and so counts once.

use crate::state::Core;
use futures::future::join_all;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_store::{
    FoundReceipt, ReceiptAction, ReceiptId, ReceiptOutcome, ReceiptStep, Store, StoreError, Take,
};
use std::convert::Infallible;
use std::time::Duration;

/// The most stand-in receipts that are sent to the store concurrently.
const PAGE: usize = 256;
/// The pause between two checks of whether the store has lost its data.
const PAUSE: Duration = Duration::from_millis(200);
/// Within this time after a data loss, the region's other daemons have noticed it and sent their stand-in
/// receipts.
const REPORTED_WITHIN: Micros = Micros::seconds(3);

/// The store operation that issues a stand-in for a settlement's lost receipt. The stand-in's id is the
/// receipt's id with all bits flipped.
pub fn stand_in(step: ReceiptStep) -> ReceiptStep {
    ReceiptStep { id: ReceiptId(step.id.0.map(|byte| !byte)), action: ReceiptAction::Issue, ..step }
}

/// Looks for an earlier settlement of a receipt that the store lacks: in this daemon's memory, and then among
/// the stand-ins in the store.
///
/// # Errors
/// The store has failed, or the other daemons may not have sent their stand-ins yet.
pub async fn find(
    core: &Core,
    store: &impl Store,
    step: ReceiptStep,
) -> Result<Option<FoundReceipt>, StoreError> {
    if let Some(found) = core.settled().find(&step) {
        return Ok(Some(found));
    }
    let is_recent =
        core.settled().loss_of(store).is_some_and(|loss| clock::now() < loss.since + REPORTED_WITHIN);
    match send(core, store, ReceiptStep { action: ReceiptAction::Read, ..stand_in(step) }).await? {
        Some(ReceiptOutcome::Found(found)) => Ok(Some(found)),
        _ if is_recent && core.replicas().are_expected() => Err(StoreError::Unavailable),
        _ => Ok(None),
    }
}

/// Sends stand-in receipts to the store after each data loss, until the future is dropped.
pub async fn run(core: &Core, store: &impl Store) -> Infallible {
    let (limits, mut known, mut unsent) = (core.receipt_limits(), None, Vec::new());
    loop {
        core.settled().any_within(limits.lifetime).await;
        tokio::time::sleep(PAUSE).await;
        if let Some(loss) = core.settled().loss_of(store).filter(|loss| known != Some(*loss)) {
            (known, unsent) = (Some(loss), core.settled().lost_in(loss, limits));
        }
        unsent = send_all(core, store, &unsent).await;
    }
}

/// Sends a stand-in for each of the `steps`, the last first, until a whole page fails. Returns the steps that
/// the store may still lack.
async fn send_all(core: &Core, store: &impl Store, mut steps: &[ReceiptStep]) -> Vec<ReceiptStep> {
    let mut failed = Vec::new();
    while !steps.is_empty() {
        let (page, before);
        ((steps, page), before) = (steps.split_at(steps.len().saturating_sub(PAGE)), failed.len());
        let sent = join_all(page.iter().map(|step| send(core, store, stand_in(*step)))).await;
        failed.extend(page.iter().zip(sent).filter(|(_, sent)| sent.is_err()).map(|(step, _)| *step));
        if failed.len() == before + page.len() {
            break;
        }
    }
    [steps, &failed].concat()
}

async fn send(
    core: &Core,
    store: &impl Store,
    step: ReceiptStep,
) -> Result<Option<ReceiptOutcome>, StoreError> {
    let (receipt, edition) = (Some(Box::new(step)), core.active().overrides.edition);
    Ok(store.take(Take { receipt, edition, ..Take::default() }).await?.receipt)
}
