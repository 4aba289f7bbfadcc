//! The screen step: refuses buckets that the caller may not create. See [`super::new_buckets`] for the limit.

use super::active::ActivePolicies;
use super::charge::PendingCharge;
use super::new_buckets::Caller;
use super::shared::Core;
use crate::quota::amount::Tokens;
use crate::quota::bucket::BucketId;
use crate::quota::counted::CountAction;
use crate::store::{Store, StoreError};

/// The result of this step. The default admits all charges.
#[derive(Default)]
pub(super) struct Screening<'a> {
    pub(super) refusal: Option<Box<RefusedBuckets<'a>>>,
    /// Set if the store is already known to be unusable for this request.
    pub(super) store_error: Option<StoreError>,
}

/// A request of which some buckets are refused.
pub(super) struct RefusedBuckets<'a> {
    refused: Vec<BucketId>,
    /// Copies of the other charges, which go on to the store.
    pub(super) accepted: Vec<PendingCharge<'a>>,
}

impl<'a> RefusedBuckets<'a> {
    fn new(charges: &[PendingCharge<'a>], refused: Vec<BucketId>) -> Self {
        let mut refusal = Self { refused, accepted: Vec::new() };
        refusal.accepted = charges.iter().filter(|c| !refusal.refuses(c)).cloned().collect();
        if charges.iter().any(|c| refusal.refuses(c) && c.is_enforced()) {
            // The request is denied, so the other limits only report their levels.
            for pending in &mut refusal.accepted {
                (pending.charge.cost, pending.action, pending.receipt) =
                    (Tokens::ZERO, CountAction::Count, None);
            }
        }
        refusal
    }

    pub(super) fn refuses(&self, pending: &PendingCharge<'_>) -> bool {
        pending.is_limited() && self.refused.contains(&pending.bucket())
    }
}

/// A bucket that the daemon has not seen recently.
#[derive(Clone, Copy, Debug)]
struct NewBucket {
    /// The id without a window, so that a quota's bucket is not new in every window.
    name: BucketId,
    bucket: BucketId,
}

/// Admits buckets that the daemon has seen recently, that the caller has credit for, or that the store holds.
pub(super) async fn buckets<'a, S: Store>(
    core: &Core,
    store: &S,
    caller: Caller,
    active: &ActivePolicies,
    charges: &[PendingCharge<'a>],
) -> Screening<'a> {
    if !charges.iter().any(PendingCharge::is_limited) {
        return Screening::default();
    }
    if active.awaits_store {
        return Screening { refusal: None, store_error: Some(StoreError::Unavailable) };
    }
    let unpaid = without_credit(core, caller, charges);
    if unpaid.is_empty() {
        return Screening::default();
    }
    // Boxed, because this path is rare and would enlarge every request's future.
    match Box::pin(absent(core, store, unpaid)).await {
        Ok(refused) if refused.is_empty() => Screening::default(),
        Ok(refused) => {
            Screening { refusal: Some(Box::new(RefusedBuckets::new(charges, refused))), store_error: None }
        }
        Err(error) => Screening { refusal: None, store_error: Some(error) },
    }
}

/// The request's new buckets, if the caller has no credit for them. Almost always empty.
fn without_credit(core: &Core, caller: Caller, charges: &[PendingCharge<'_>]) -> Vec<NewBucket> {
    let limit = core.new_buckets();
    let now = limit.now();
    let mut new: Vec<NewBucket> = Vec::new();
    for pending in charges.iter().filter(|c| c.is_limited()) {
        if !limit.recent.contains(&pending.name, now) && new.iter().all(|other| other.name != pending.name) {
            new.push(NewBucket { name: pending.name, bucket: pending.bucket() });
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
