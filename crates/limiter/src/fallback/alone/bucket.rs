//! Decides a token bucket while the region cannot reach the pool. Charges then go to the *local bucket*: a
//! second bucket in the store (the region's Redis), with the limit's whole rate and burst. The *pooled
//! bucket* is the usual one, with the region's reserve and lease.
//!
//! Neither bucket sees what the other admits. So at each switch, the bucket that takes over is first lowered
//! to the level of the other. Lowering never adds a token, and a second daemon that repeats it changes
//! nothing.

use crate::line::{Line, StoreAnswer};
use crate::policy::active::ActivePolicy;
use crate::state::Core;
use crate::steps::store_call::{self, local_id};
use crate::{judge, look};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{AbsentBucket, BucketId, DebtRule, ReserveShape};
use quorate_quota::calendar::Window;
use quorate_store::{Charge, ChargeOutcome, Store, StoreError, Take, TakeCharge, TakenCharge};

/// How often a bucket is read again if requests lower it at the same time.
const ATTEMPTS: usize = 3;

/// A handle on one of two buckets in the store: the local bucket, or the region's pooled bucket.
struct StoredBucketHandle<'a, S> {
    store: &'a S,
    policy: &'a ActivePolicy,
    stored: (BucketId, ReserveShape, AbsentBucket),
}

impl<'a, S: Store> StoredBucketHandle<'a, S> {
    fn local(store: &'a S, policy: &'a ActivePolicy, bucket: BucketId) -> Self {
        Self { store, policy, stored: (local_id(bucket), policy.whole_shape(), AbsentBucket::Full) }
    }

    fn pooled(store: &'a S, policy: &'a ActivePolicy, bucket: BucketId) -> Self {
        Self { store, policy, stored: (bucket, policy.shape, policy.initial_for_store()) }
    }

    async fn take(&self, cost: Tokens, must_leave: Tokens) -> Result<(TakenCharge, Micros), StoreError> {
        let ((bucket, shape, initial), debt) = (self.stored, DebtRule { must_leave, ..DebtRule::default() });
        let charge = TakeCharge { bucket, shape, initial, cost, enforce: false, debt };
        let taken =
            store_call::for_policy(self.store, self.policy, Take::of([Charge::Bucket(charge)])).await?;
        Ok((taken.outcomes.first().and_then(ChargeOutcome::as_bucket).ok_or(StoreError::Unknown)?, taken.now))
    }

    async fn read(&self) -> Result<(TakenCharge, Micros), StoreError> {
        self.take(Tokens::ZERO, Tokens::ZERO).await
    }

    /// Lowers the bucket's level to `target`, and never below it. `read` is the store's last answer for the
    /// bucket. Returns the new level.
    ///
    /// # Errors
    /// The store has failed, or a lease has moved tokens since the target was worked out.
    async fn lower(&self, read: TakenCharge, target: Tokens) -> Result<Tokens, StoreError> {
        let mut level = read.level;
        for _ in 0..ATTEMPTS {
            if level <= target {
                break;
            }
            let (result, _) = self.take(level - target, target).await?;
            level = result.level;
            if result.fits {
                break;
            }
            if result.cap != read.cap {
                return Err(StoreError::Unavailable);
            }
        }
        Ok(level)
    }
}

/// Prepares the local bucket to serve, by lowering it by the tokens that are known to be used. Returns false
/// if the pooled bucket should serve instead, because the store has lost its data and the local bucket has
/// yet to refill.
pub(super) async fn take_over<S: Store>(
    core: &Core,
    store: &S,
    line: &Line<'_>,
    is_cut_off_or_slow: bool,
) -> Result<bool, StoreError> {
    let (policy, bucket, whole) = (&*line.policy, line.bucket(), line.policy.whole_shape());
    let (local, pooled) =
        (StoredBucketHandle::local(store, policy, bucket), StoredBucketHandle::pooled(store, policy, bucket));
    let (read, now) = local.read().await?;
    if core.faults().lack_of(whole, AbsentBucket::Full, now).is_positive()
        && (!core.link().is_cut_off() || read.level < pooled.read().await?.0.level)
    {
        return Ok(false);
    }
    if !planted(Bug::LocalStartsFull) {
        local
            .lower(read, whole.cap - tokens_known_used(core, &pooled, line, is_cut_off_or_slow).await?)
            .await?;
    }
    Ok(true)
}

/// How many tokens of the whole limit are used up, as far as the region knows.
async fn tokens_known_used<S: Store>(
    core: &Core,
    pooled: &StoredBucketHandle<'_, S>,
    line: &Line<'_>,
    is_cut_off_or_slow: bool,
) -> Result<Tokens, StoreError> {
    let lasted = if is_cut_off_or_slow { core.faults().since_cut_off_or_slow() } else { Micros::ZERO };
    let whole = line.policy.whole_shape();
    if whole.rate().during(lasted) >= whole.cap {
        return Ok(Tokens::ZERO);
    }
    look::current_reach(core, line.policy.id, line.bucket()).await;
    let (own, now) = pooled.read().await?;
    let own = StoreAnswer { level: own.level, cap: own.cap, ..StoreAnswer::default() };
    Ok(judge::bucket::tokens_known_used(line, &own, &look::view_of(core, line, now), lasted))
}

/// Once the pool is reachable again, charges the pooled bucket with what the local bucket has admitted.
/// Afterwards the pooled bucket and the pool together hold no more than the local bucket.
pub(super) async fn hand_back<S: Store>(
    core: &Core,
    store: &S,
    policy: &ActivePolicy,
    bucket: BucketId,
) -> Result<(), StoreError> {
    let (whole, pooled) = (policy.whole_shape(), StoredBucketHandle::pooled(store, policy, bucket));
    let (local, now) = StoredBucketHandle::local(store, policy, bucket).read().await?;
    let left = local.level + core.faults().lack_of(whole, AbsentBucket::Full, now);
    if left >= whole.cap || policy.period.is_some() || planted(Bug::LocalUseForgotten) {
        return Ok(());
    }
    let (own, now) = pooled.read().await?;
    // Read the pool after the store, so that tokens on their way to the store do not count twice.
    let reach = look::current_reach(core, policy.id, bucket).await.ok_or(StoreError::Unavailable)?;
    // The lease has been idle, so its tokens may be on their way back.
    let last = core.demand().get(policy.id, &bucket).map(|demand| demand.last_request()).unwrap_or_default();
    let outside = reach.level() + reach.moving(own.cap - policy.shape.cap, last);
    let level = pooled.lower(own, left + policy.share.overdraft - outside).await?;
    flag_debt(core, policy, (bucket, None), (level, now));
    Ok(())
}

/// Makes the lease loop ask for the tokens that a bucket with this `level` owes.
pub(super) fn flag_debt(
    core: &Core,
    policy: &ActivePolicy,
    (bucket, window): (BucketId, Option<Window>),
    (level, at): (Tokens, Micros),
) {
    if level < policy.share.overdraft
        && let Some(demand) = core.track_demand(policy, bucket, window)
    {
        demand.count_charged(Tokens::ZERO, level, at);
        core.demand().flag(&demand);
    }
}

/// Refills the local bucket after an operator's reset. Otherwise the next outage would bring the old level
/// back.
///
/// # Errors
/// The store has failed.
pub async fn refill<S: Store>(store: &S, policy: &ActivePolicy, bucket: BucketId) -> Result<(), StoreError> {
    if !policy.policy.leases_rate() || !policy.is_slow() {
        return Ok(());
    }
    if store.contains(vec![local_id(bucket)]).await?.1 == [true] {
        let most = policy.whole_shape().cap;
        StoredBucketHandle::local(store, policy, bucket).take(-most - most, Tokens::ZERO).await?;
    }
    Ok(())
}
