//! Permits (slots of a concurrency limit) that a region issues without a lease, as when it cannot reach the
//! pool.
//!
//! The region's store counts these permits together with its leased ones, so one region never exceeds the
//! limit. Other regions' permits are not deducted, since their holders may have released them. Afterwards the
//! region leases as many permits as are in use. Those that the pool cannot cover are not renewed, and end
//! with their `ttl`.

use crate::line::{Line, TokenSource};
use crate::policy::active::ActivePolicy;
use crate::state::Core;
use crate::state::alone_buckets::AloneBucket;
use crate::steps::{demand, store_call};
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::BucketId;
use quorate_quota::counted::CountAction;
use quorate_store::{Charge, ChargeOutcome, CountCharge, Store, StoreError, Take};

/// Lets a line use the whole limit of permits without a lease, and records its bucket.
pub fn source(core: &Core, line: &Line<'_>) -> TokenSource {
    note_decided_alone(core, line.policy.id, line.bucket());
    TokenSource::LocalBucket
}

/// Notes that the bucket may have permits in use that no lease covers.
pub fn note_decided_alone(core: &Core, policy: u32, bucket: BucketId) {
    core.alone_buckets().insert(bucket, AloneBucket { policy, window: None, lacks_lease_memory: false });
}

/// Asks for a lease if permits are in use and none is free.
pub(super) async fn hand_back<S: Store>(
    core: &Core,
    store: &S,
    policy: &ActivePolicy,
    bucket: BucketId,
) -> Result<(), StoreError> {
    let Some((kind, span)) = policy.count else { return Ok(()) };
    let (allowance, cost, action) = (policy.allowance(span), Tokens::ZERO, CountAction::Count);
    let reading = CountCharge { bucket, kind, allowance, cost, action, enforce: false, debt_max: None };
    let taken = store_call::for_policy(store, policy, Take::of([Charge::Count(reading)])).await?;
    let count = taken.outcomes.first().and_then(ChargeOutcome::as_count).ok_or(StoreError::Unknown)?;
    if count.used > 0 && count.remaining == 0 {
        // Asking for one more permit makes the lease request report all that are in use.
        demand::of_permits(core, policy, bucket, (Tokens::whole(1), false), (Tokens::ZERO, taken.now));
    }
    Ok(())
}
