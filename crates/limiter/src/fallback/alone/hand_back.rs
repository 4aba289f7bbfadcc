//! After a partition, tells the pool what the region has admitted without leases under `on_partition: local`.
//!
//! A region *decides alone* when it admits requests by the whole limit, without leases. The *lease loop* is
//! the background task that leases tokens from the pool. The *member* is the region's Raft node, and
//! *replicas* are the region's other daemons.

use super::{bucket, permits};
use crate::policy::active::ActivePolicy;
use crate::state::Core;
use crate::state::alone_buckets::AloneBucket;
use crate::steps::store_call;
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_store::{Store, StoreError};

/// Tells the pool what was used of the next batch of buckets that the region decided alone. Call this
/// regularly.
pub async fn hand_back<S: Store>(core: &Core, store: &S) {
    if core.link().is_cut_off() || !core.alone_buckets().has_any() {
        return;
    }
    let active = &core.active();
    let one = |(bucket, AloneBucket { policy, window, lacks_lease_memory })| async move {
        // While the memory for leases is full, no lease would pay the bucket's debt, so keep it for later.
        let has_ended =
            window.zip(core.time().now()).is_some_and(|(window, now): (Window, _)| window.end <= now);
        if lacks_lease_memory && core.faults().lacks_memory() && !has_ended {
            return;
        }
        let policy = active.policy_of(policy, bucket, window.map(|window: Window| window.start));
        let done = match policy.filter(|policy| policy.pooled) {
            Some(policy) if core.faults().decides_alone(&policy) => return,
            Some(policy) if policy.count.is_some() => permits::hand_back(core, store, &policy, bucket).await,
            Some(policy) if window.is_some() || policy.shape.slide().is_some() => {
                report_debt(core, store, &policy, (bucket, window)).await
            }
            Some(policy) => bucket::hand_back(core, store, &policy, bucket).await,
            None => Ok(()),
        };
        if done.is_ok() {
            core.alone_buckets().remove(&bucket);
        }
    };
    futures::future::join_all(core.alone_buckets().next_page().into_iter().map(one)).await;
}

/// Reads a bucket's level, and makes the lease loop ask the pool to cover any debt. The read is needed
/// because a member that was down has not seen the debts that its replicas made.
async fn report_debt<S: Store>(
    core: &Core,
    store: &S,
    policy: &ActivePolicy,
    (bucket, window): (BucketId, Option<Window>),
) -> Result<(), StoreError> {
    let reading = match window {
        Some(window) => {
            let (now, for_store) =
                core.time().now().zip(core.time().for_store(window)).ok_or(StoreError::Unavailable)?;
            if now >= window.end || policy.period.is_none() {
                return Ok(());
            }
            policy.take_in((window, now), for_store, bucket, Tokens::ZERO)
        }
        None => policy.take(bucket, Tokens::ZERO),
    };
    let taken = store_call::for_policy(store, policy, reading).await?;
    let level = taken.outcomes.first().ok_or(StoreError::Unknown)?.level();
    bucket::flag_debt(core, policy, (bucket, window), (level, taken.now));
    Ok(())
}
