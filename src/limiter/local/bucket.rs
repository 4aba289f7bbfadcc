//! The local bucket: a second bucket in the store, with the whole rate and burst of a token bucket.
//!
//! The local bucket, and the region's bucket with the pool, each miss what the other admits. So whichever
//! takes over is first lowered to the level of the other. That never adds a token, and a second daemon finds
//! nothing left to lower.

use crate::bugs::{Bug, planted};
use crate::clock;
use crate::limiter::active::ActivePolicy;
use crate::limiter::charge::PendingCharge;
use crate::limiter::shared::Core;
use crate::limiter::store_call;
use crate::quota::amount::{DRIFT_PPM, Micros, Tokens};
use crate::quota::bucket::{BucketId, DebtRule, Initial, ReserveShape};
use crate::quota::lease_times::{CATCH_UP_MAX, LIVENESS_MIN};
use crate::quota::limit::Limit;
use crate::store::{Charge, Store, StoreError, Take, TakeCharge, TakenCharge};

/// How often a bucket is read again if requests lower it at the same time.
const ATTEMPTS: usize = 3;

/// The id of a bucket's local bucket. It lies on the same shard, and belongs to the same customer.
#[must_use]
pub fn id_of(BucketId(mut id): BucketId) -> BucketId {
    id[2] = !id[2];
    BucketId(id)
}

/// Like every stored bucket it refills slower than written, in case the store's clock is fast.
pub fn shape_of(policy: &ActivePolicy) -> ReserveShape {
    let Limit::TokenBucket(limit) = policy.policy.limit else { return ReserveShape::default() };
    ReserveShape::refilling(limit.rate().discount(DRIFT_PPM), limit.burst())
}

/// The time in which the whole limit fills, if the pool can make up for most of an outage soon after it.
pub(super) fn quick_fill(policy: &ActivePolicy) -> Option<Micros> {
    let Limit::TokenBucket(limit) = policy.policy.limit else { return Some(Micros::ZERO) };
    limit.rate().time_for(limit.burst()).filter(|fill| *fill <= CATCH_UP_MAX + CATCH_UP_MAX)
}

pub fn is_slow(policy: &ActivePolicy) -> bool {
    quick_fill(policy).is_none()
}

/// One of the two buckets.
struct Side<'a, S> {
    store: &'a S,
    policy: &'a ActivePolicy,
    stored: (BucketId, ReserveShape, Initial),
}

impl<'a, S: Store> Side<'a, S> {
    fn local(store: &'a S, policy: &'a ActivePolicy, bucket: BucketId) -> Self {
        Self { store, policy, stored: (id_of(bucket), shape_of(policy), Initial::Full) }
    }

    fn pooled(store: &'a S, policy: &'a ActivePolicy, bucket: BucketId) -> Self {
        Self { store, policy, stored: (bucket, policy.shape, policy.initial.into()) }
    }

    async fn take(&self, cost: Tokens, must_leave: Tokens) -> Result<(TakenCharge, Micros), StoreError> {
        let ((bucket, shape, initial), debt) = (self.stored, DebtRule { must_leave, ..DebtRule::default() });
        let charge = TakeCharge { bucket, shape, initial, cost, enforce: false, debt };
        store_call::single(self.store, self.policy, Take::of([Charge::Bucket(charge)])).await
    }

    async fn read(&self) -> Result<(TakenCharge, Micros), StoreError> {
        self.take(Tokens::ZERO, Tokens::ZERO).await
    }

    /// Lowers the bucket from the `level` that was read to `target`, and never below. Returns its level.
    async fn lower(&self, mut level: Tokens, target: Tokens) -> Result<Tokens, StoreError> {
        for _ in 0..ATTEMPTS {
            if level <= target {
                break;
            }
            let (result, _) = self.take(level - target, target).await?;
            level = result.level;
            if result.fits {
                break;
            }
        }
        Ok(level)
    }
}

/// Lowers the local bucket by what is known to be used. Returns false if the region's own bucket serves
/// better, because the store has lost its data and the local bucket has yet to refill.
pub(super) async fn take_over<S: Store>(
    core: &Core,
    store: &S,
    pending: &PendingCharge<'_>,
) -> Result<bool, StoreError> {
    let (policy, bucket, whole) = (&*pending.policy, pending.bucket(), shape_of(&pending.policy));
    let (local, pooled) = (Side::local(store, policy, bucket), Side::pooled(store, policy, bucket));
    let (TakenCharge { level, .. }, now) = local.read().await?;
    if core.faults().lost_of(whole, now).is_positive()
        && (!core.faults().is_cut_off() || level < pooled.read().await?.0.level)
    {
        return Ok(false);
    }
    if !planted(Bug::LocalStartsFull) {
        local.lower(level, whole.cap - known_use(core, &pooled, now).await?).await?;
    }
    Ok(true)
}

/// What one bucket of the whole limit would lack at store time `now`, as far as the region knows.
async fn known_use<S: Store>(core: &Core, pooled: &Side<'_, S>, now: Micros) -> Result<Tokens, StoreError> {
    let (policy, (bucket, ..), whole) = (pooled.policy, pooled.stored, shape_of(pooled.policy));
    let lasted = core.faults().outage().map_or(Micros::ZERO, |outage| clock::now() - outage.since);
    let after = |used: Tokens, time: Micros| (used - whole.rate().during(time)).or_zero();
    if after(whole.cap, lasted) == Tokens::ZERO {
        return Ok(Tokens::ZERO);
    }
    core.pool().current_level(policy.id, bucket).await;
    let (reach, age) = core.pool().known(policy.id, bucket).unwrap_or_default();
    let (demand, has_lease) = (core.demand().get(policy.id, &bucket), lasted < LIVENESS_MIN);
    let (mut outside, mut here, mut most) = (reach.used(), Tokens::ZERO, whole.cap);
    if has_lease || is_slow(policy) {
        let (own, _) = pooled.read().await?;
        here = (own.cap - own.level - core.faults().lost_of(policy.shape, now)).or_zero();
        most += (-own.level).or_zero();
        if has_lease && own.cap > policy.shape.cap {
            // The pool has not heard of empty burst that the region has returned since.
            let last = demand.as_ref().map(|demand| demand.last_request()).unwrap_or_default();
            outside = reach.room(own.cap - policy.shape.cap, last);
        }
    }
    // Once the lease has ended, the store no longer shows what was spent of it.
    if let Some(demand) = demand.filter(|_| !has_lease)
        && let (level, at @ Micros(1..)) = demand.level()
        && at < now - lasted + LIVENESS_MIN
    {
        let spent = policy.shape.cap + reach.counted() - level - demand.last_request().returned;
        outside += after(spent - here, (now - lasted - at).or_zero());
    }
    Ok((after(outside, age.max(lasted)) + here).min(after(most, lasted)))
}

/// Charges the region's bucket until it has, with the pool, no more than the local bucket.
pub(super) async fn hand_back<S: Store>(
    core: &Core,
    store: &S,
    policy: &ActivePolicy,
    bucket: BucketId,
) -> Result<(), StoreError> {
    let (whole, pooled) = (shape_of(policy), Side::pooled(store, policy, bucket));
    let (local, now) = Side::local(store, policy, bucket).read().await?;
    let left = local.level + core.faults().lost_of(whole, now);
    if left >= whole.cap || policy.period.is_some() || planted(Bug::LocalUseForgotten) {
        return Ok(());
    }
    let (own, now) = pooled.read().await?;
    // Read second, so that tokens on their way to the store do not count twice.
    let in_pool = core.pool().current_level(policy.id, bucket).await.ok_or(StoreError::Unavailable)?;
    let level = pooled.lower(own.level, left + policy.share.overdraft - in_pool).await?;
    super::flag_debt(core, policy, (bucket, None), (level, now));
    Ok(())
}

/// Fills the local bucket after an operator's reset, which the next outage would undo otherwise.
///
/// # Errors
/// The store has failed.
pub async fn refill<S: Store>(store: &S, policy: &ActivePolicy, bucket: BucketId) -> Result<(), StoreError> {
    if !policy.policy.leases_rate() || !is_slow(policy) {
        return Ok(());
    }
    if store.contains(vec![id_of(bucket)]).await?.1 == [true] {
        let most = shape_of(policy).cap;
        Side::local(store, policy, bucket).take(-most - most, Tokens::ZERO).await?;
    }
    Ok(())
}
