//! Keeps a settlement from counting again if its caller repeats it after a loss of data.
//!
//! Each daemon remembers its own settlements. After a loss it issues a *stand-in* receipt for each in the
//! store, where the other daemons find it. The settlement of a lost receipt is charged under the same
//! stand-in, and so counts once.

use crate::state::Core;
use futures::future::join_all;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_store::{
    FoundReceipt, ReceiptAction, ReceiptId, ReceiptOutcome, ReceiptStep, Store, StoreError, Take,
};
use std::convert::Infallible;
use std::time::Duration;

/// The most stand-ins in flight.
const PAGE: usize = 256;
/// The pause between two checks of whether the store has lost its data.
const PAUSE: Duration = Duration::from_millis(200);
/// The other daemons have found the new data and sent their stand-ins within this time.
const REPORTED_WITHIN: Micros = Micros::seconds(3);

/// The step that issues a stand-in for the lost receipt of a settlement.
pub fn stand_in(step: ReceiptStep) -> ReceiptStep {
    ReceiptStep { id: ReceiptId(step.id.0.map(|byte| !byte)), action: ReceiptAction::Issue, ..step }
}

/// The earlier settlement of a receipt that the store lacks, if a daemon knows of one.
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
