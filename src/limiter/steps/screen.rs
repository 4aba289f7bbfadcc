//! Refuses buckets that the caller may not create. See [`crate::limiter::new_buckets`] for the limit.

use crate::limiter::charge::{Charge, Kind};
use crate::limiter::order::Order;
use crate::limiter::policy::active::ActivePolicies;
use crate::limiter::state::Core;
use crate::limiter::state::new_buckets::Caller;
use crate::quota::bucket::BucketId;
use crate::store::{Store, StoreError};

/// A bucket that the daemon has not seen recently.
#[derive(Clone, Copy, Debug)]
struct NewBucket {
    /// The id without a window, so that a quota's bucket is not new in every window.
    name: BucketId,
    bucket: BucketId,
}

/// Admits buckets that the daemon has seen recently, that the caller has credit for, or that the store holds.
///
/// # Errors
/// The store is of no use for this request.
pub async fn buckets<S: Store>(
    core: &Core,
    store: &S,
    caller: Caller,
    active: &ActivePolicies,
    order: &mut Order<'_>,
) -> Result<(), StoreError> {
    if active.awaits_store {
        return Err(StoreError::Unavailable);
    }
    let unpaid = without_credit(core, caller, order);
    if !unpaid.is_empty() {
        // Boxed, because this path is rare and would enlarge every request's future.
        refuse(order, &Box::pin(absent(core, store, unpaid)).await?);
    }
    Ok(())
}

fn refuse(order: &mut Order<'_>, refused: &[BucketId]) {
    let is_denied = order.limited().any(|line| refused.contains(&line.bucket()) && line.is_enforced());
    for line in &mut order.lines {
        if line.is_limited() && refused.contains(&line.bucket()) {
            *line = line.with(Charge { kind: Kind::Refused, counter: None, ..Charge::clone(line) });
        } else if is_denied {
            *line = line.as_reading();
        }
    }
    order.step.take_if(|_| is_denied);
}

/// The request's new buckets, if the caller has no credit for them. Almost always empty.
fn without_credit(core: &Core, caller: Caller, order: &Order<'_>) -> Vec<NewBucket> {
    let limit = core.new_buckets();
    let now = limit.now();
    let mut new: Vec<NewBucket> = Vec::new();
    for line in order.limited() {
        if !limit.recent.contains(&line.name, now) && new.iter().all(|other| other.name != line.name) {
            new.push(NewBucket { name: line.name, bucket: line.bucket() });
        }
    }
    if !new.is_empty() && limit.take_credits(caller, new.len(), now) {
        new.drain(..).for_each(|new| limit.recent.insert(&new.name, now));
    }
    new
}

/// Asks the store which of the buckets do not exist.
async fn absent<S: Store>(core: &Core, store: &S, new: Vec<NewBucket>) -> Result<Vec<BucketId>, StoreError> {
    let limit = core.new_buckets();
    let (stored, exists) = store.contains(new.iter().map(|new| new.bucket).collect()).await?;
    limit.set_stored(stored);
    let now = limit.now();
    let mut refused = Vec::new();
    for (index, new) in new.iter().enumerate() {
        if exists.get(index) == Some(&true) {
            limit.recent.insert(&new.name, now);
        } else {
            refused.push(new.bucket);
        }
    }
    if !refused.is_empty() {
        core.metrics().new_buckets_refused(refused.len());
        limit.warn_refused(now);
    }
    Ok(refused)
}
