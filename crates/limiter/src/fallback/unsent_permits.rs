//! After an outage of the store, tells it which permits were acquired or released meanwhile.
//!
//! The *store* is the region's Redis, or its in-memory substitute. A *permit* is one slot of a concurrency
//! limit.
//!
//! Each change of a permit is kept as a *note*, which is safe to send any number of times. A request first
//! sends the notes of its own buckets, so that the store knows of its caller's earlier acquisitions and
//! releases.

use super::alone;
use crate::policy::active::ActivePolicies;
use crate::state::Core;
use crate::state::unsent_permits::{PermitKey, UnsentPermit};
use crate::steps::store_call;
use futures::future::join_all;
use quorate_clock as clock;
use quorate_quota::bucket::BucketId;
use quorate_quota::counted::{Allowance, COUNT_MAX, CountAction, CountKind};
use quorate_store::{Charge, CountCharge, Store, StoreError, Take};
use std::convert::Infallible;
use std::time::Duration;

/// The most permit updates in flight, and the most that a request sends for one bucket.
const PAGE: usize = 256;
/// The pause before each pass over the unsent permits.
const PAUSE: Duration = Duration::from_millis(100);

/// Sends the unsent permits to the store in the background, until the future is dropped.
pub async fn run(core: &Core, store: &impl Store) -> Infallible {
    loop {
        core.unsent_permits().any().await;
        tokio::time::sleep(PAUSE).await;
        let (mut is_up, mut after) = (true, None);
        loop {
            let (due, last) = core.unsent_permits().page(after, PAGE, clock::now());
            is_up = is_up && send_all(core, store, &due).await.is_ok();
            after = last;
            if after.is_none() {
                break;
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Sends these buckets' permit notes that have not reached the store yet.
///
/// # Errors
/// The store has failed.
pub async fn send_for(core: &Core, store: &impl Store, buckets: Vec<BucketId>) -> Result<(), StoreError> {
    let notes: Vec<_> =
        buckets.into_iter().flat_map(|bucket| core.unsent_permits().of_bucket(bucket, PAGE)).collect();
    // The request itself has not been sent.
    send_all(core, store, &notes).await.map_err(|_| StoreError::Unavailable)
}

/// Sends the notes to the store. The first goes alone, so that a store that is down costs only one call.
async fn send_all(
    core: &Core,
    store: &impl Store,
    notes: &[(PermitKey, UnsentPermit)],
) -> Result<(), StoreError> {
    let (Some((first, rest)), active) = (notes.split_first(), core.active()) else { return Ok(()) };
    if !active.is_known() || active.awaits_store {
        return Err(StoreError::Unavailable);
    }
    send(core, store, &active, *first).await?;
    join_all(rest.iter().map(|note| send(core, store, &active, *note))).await.into_iter().collect()
}

async fn send(
    core: &Core,
    store: &impl Store,
    active: &ActivePolicies,
    (key @ (bucket, id), note): (PermitKey, UnsentPermit),
) -> Result<(), StoreError> {
    let (span, kind) = (note.until - clock::now(), CountKind::Permits);
    let policy = active.policy(note.policy).filter(|policy| policy.policy.permits().is_some());
    if let Some(policy) = policy.filter(|_| span.is_positive()) {
        // The holder has the permit, whether it fits or not.
        let allowance = Allowance { limit: COUNT_MAX, span, forgives_loss: true, ..Allowance::default() };
        let action = if note.is_held { CountAction::Acquire(id) } else { CountAction::Release(id) };
        let charge =
            CountCharge { bucket, kind, allowance, cost: note.cost, action, enforce: false, debt_max: None };
        store_call::for_policy(store, policy, Take::of([Charge::Count(charge)])).await?;
        if note.is_held && policy.pooled {
            alone::permits::note_decided_alone(core, policy.id, bucket);
        }
    }
    core.unsent_permits().sent(key, note, clock::now());
    Ok(())
}
