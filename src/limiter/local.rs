//! `on_partition: local`: a region that is cut off decides by the whole limit, less what it knows to be used.
//!
//! | limit | meanwhile | afterwards |
//! | --- | --- | --- |
//! | token bucket | charges go to a *local bucket* of the whole limit: see `bucket` | what that lacks becomes a debt |
//! | quota, sliding limit | the bucket may go into debt by what the pool and the other regions last had | the pool hears of the debt |
//!
//! The store knows nothing of this. It decides each charge atomically, so all daemons of a region share one
//! limit.

mod bucket;

pub use bucket::{id_of, refill};
pub(super) use bucket::{is_slow, shape_of};

use super::active::ActivePolicy;
use super::charge::{BucketLimit, PendingCharge, Source, Usage};
use super::faults::Outage;
use super::shared::Core;
use super::wait::{self, Unanswered};
use super::{lock, outlook, slots, store_call};
use crate::bugs::{Bug, planted};
use crate::clock;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::{BucketId, Initial, WindowStart};
use crate::quota::calendar::Window;
use crate::quota::lease_times::{CATCH_UP_MAX, REJOIN_WITHIN};
use crate::quota::policy::OnPartition;
use crate::store::{ChargeOutcome, Store, StoreError, Taken, TakenCharge};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// The most buckets that a daemon remembers. It serves further ones too, but does not hand them back.
const SERVED_MAX: usize = 200_000;
/// The buckets that one call of [`hand_back`] looks at.
const PAGE: usize = 256;

/// The buckets that this daemon has decided alone, and has yet to hand back to the pool.
#[derive(Debug, Default)]
pub(super) struct Served {
    /// Lets requests skip the lock.
    has_any: AtomicBool,
    buckets: Mutex<BTreeMap<BucketId, Entry>>,
    /// The next page begins after this bucket.
    after: Mutex<Option<BucketId>>,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    policy: u32,
    window: Option<Window>,
}

impl Served {
    fn contains(&self, bucket: &BucketId) -> bool {
        self.has_any.load(Ordering::Relaxed) && lock(&self.buckets).contains_key(bucket)
    }

    fn insert(&self, pending: &PendingCharge<'_>) {
        let mut buckets = lock(&self.buckets);
        if buckets.len() < SERVED_MAX {
            buckets.insert(pending.bucket(), Entry { policy: pending.policy.id, window: pending.window() });
            self.has_any.store(true, Ordering::Relaxed);
        }
    }

    fn remove(&self, bucket: &BucketId) {
        let mut buckets = lock(&self.buckets);
        buckets.remove(bucket);
        self.has_any.store(!buckets.is_empty(), Ordering::Relaxed);
    }

    fn next_page(&self) -> Vec<(BucketId, Entry)> {
        let (buckets, mut after) = (lock(&self.buckets), lock(&self.after));
        let rest = buckets.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let page: Vec<_> = rest.take(PAGE).map(|(bucket, entry)| (*bucket, *entry)).collect();
        *after = page.get(PAGE - 1).map(|(bucket, _)| *bucket);
        page
    }
}

/// Whether any request may be concerned. Almost always false.
pub(super) fn may_apply(core: &Core) -> bool {
    let Some(Outage { ended, .. }) = core.faults().outage() else { return false };
    core.served().has_any.load(Ordering::Relaxed) || ended.is_none_or(|at| clock::now() < at + CATCH_UP_MAX)
}

/// Whether the region now decides this policy alone.
fn applies(core: &Core, policy: &ActivePolicy) -> bool {
    let Some(outage) = core.faults().outage() else { return false };
    if !policy.pooled || policy.count.is_some() {
        return false;
    }
    let has_rejoined = outage.ended.is_some_and(|ended| clock::now() >= ended + REJOIN_WITHIN);
    if has_rejoined && !pool_lacks_refill(core, policy) {
        return false;
    }
    policy.policy.on_partition == Some(OnPartition::Local) || core.faults().is_opened(&policy.policy.name)
}

/// Whether a token bucket's pool has yet to make up for the tokens that the last outage has cost it.
pub(super) fn pool_lacks_refill(core: &Core, policy: &ActivePolicy) -> bool {
    let Some(Outage { ended: Some(ended), caught_up_at, .. }) = core.faults().outage() else { return false };
    bucket::quick_fill(policy).is_some_and(|fill| clock::now() < caught_up_at.min(ended + fill))
}

/// Sets the [`Source`] of each charge. Returns whether any has changed.
///
/// # Errors
/// The store has failed. The request has not been charged.
pub(super) async fn choose_sources<S: Store>(
    core: &Core,
    store: &S,
    charges: &mut [PendingCharge<'_>],
) -> Result<bool, StoreError> {
    let mut has_changed = false;
    for pending in charges.iter_mut().filter(|c| c.source == Source::Pool) {
        pending.source = source_of(core, store, pending).await.map_err(|_| StoreError::Unavailable)?;
        has_changed |= pending.source != Source::Pool;
    }
    Ok(has_changed)
}

async fn source_of<S: Store>(
    core: &Core,
    store: &S,
    pending: &mut PendingCharge<'_>,
) -> Result<Source, StoreError> {
    let is_served = || core.served().contains(&pending.bucket());
    match (pending.limit, applies(core, &pending.policy)) {
        (Some(BucketLimit::Quota(..)), true) => {
            core.pool().await_known(pending.policy.id, pending.bucket()).await;
            Ok(Source::Debt { up_to: Tokens::ZERO })
        }
        (Some(BucketLimit::Slots), true) => {
            core.pool().read_prospect(pending).await;
            Ok(Source::Debt { up_to: Tokens::ZERO })
        }
        (Some(BucketLimit::Bucket(_)), true) => {
            if !is_served() && !bucket::take_over(core, store, pending).await? {
                return Ok(Source::Pool);
            }
            core.served().insert(pending);
            Ok(Source::LocalBucket)
        }
        (Some(BucketLimit::Bucket(_)), false) if !core.faults().is_cut_off() && is_served() => {
            if bucket::hand_back(core, store, &pending.policy, pending.bucket()).await.is_ok() {
                core.served().remove(&pending.bucket());
            }
            Ok(Source::Pool)
        }
        _ => Ok(Source::Pool),
    }
}

/// Lets quotas go into debt, and retries if the request may pass then.
pub(super) async fn allow_debts<S: Store>(
    core: &Core,
    store: &S,
    charges: &mut [PendingCharge<'_>],
    taken: &mut Taken,
) -> Result<(), Unanswered> {
    if size_debts(core, charges, taken)
        && let Some(retried) = wait::retry(core, store, charges).await?
    {
        *taken = retried;
    }
    Ok(())
}

/// Sets how far quotas may go into debt, which follows from the store's answer. Returns whether a charge
/// that did not fit would do so now.
pub(super) fn size_debts(core: &Core, charges: &mut [PendingCharge<'_>], taken: &mut Taken) -> bool {
    let mut may_pass = false;
    for (pending, outcome) in charges.iter_mut().filter(|c| c.is_limited()).zip(&mut taken.outcomes) {
        let (Source::Debt { .. }, ChargeOutcome::Bucket(result)) = (pending.source, outcome) else {
            continue;
        };
        let Some(up_to) = debt_allowed(core, pending, result, taken.now) else {
            pending.source = Source::Pool;
            continue;
        };
        (pending.source, pending.debt.must_leave) = (Source::Debt { up_to }, -up_to);
        if pending.usage == Usage::Reported {
            result.fits = result.level + up_to >= pending.least_to_pass();
        }
        may_pass |= !result.fits && pending.is_enforced() && pending.cost_to_take() <= result.level + up_to;
        if pending.short_window().is_none() {
            core.served().insert(pending);
        }
    }
    may_pass
}

/// The rest of a quota outside the region's store. `None` if the region knows of none.
fn debt_allowed(
    core: &Core,
    pending: &PendingCharge<'_>,
    result: &TakenCharge,
    now: Micros,
) -> Option<Tokens> {
    if pending.debt.must_leave.is_positive() {
        // Other regions owe more than is left.
        return None;
    }
    if may_have_lost_debt(core, pending, now) && !core.faults().is_opened(&pending.policy.policy.name) {
        return None;
    }
    let left = match pending.slides() {
        true => slots::Answer::of(core, pending, result, now).unused(),
        false => outlook::quota_left(core, pending, result),
    };
    Some((left - result.stored_level()).min(pending.reported_limit().size())).filter(|t| t.is_positive())
}

/// Whether the store may have forgotten a debt of this window that the pool has not heard of.
fn may_have_lost_debt(core: &Core, pending: &PendingCharge<'_>, now: Micros) -> bool {
    let Some(BucketLimit::Quota(_, current)) = pending.limit else { return false };
    if current.for_store.start == WindowStart::LongAgo {
        return true;
    }
    if !core.faults().losses().is_untold || planted(Bug::LocalQuotaAfterLoss) {
        return false;
    }
    let unused = core.faults().unused(pending.shape(), Initial::Window(current.for_store), now);
    unused.is_some_and(|unused| unused.is_reserve_lost() || current.for_store.start == WindowStart::Endless)
}

/// Decides a denied request again if the region was found to be cut off while it waited.
pub(super) async fn after_wait<S: Store>(
    core: &Core,
    store: &S,
    charges: &mut [PendingCharge<'_>],
    taken: &mut Taken,
) -> Result<(), Unanswered> {
    let mut again = charges.to_vec();
    if choose_sources(core, store, &mut again).await != Ok(true) {
        return Ok(());
    }
    let Some(retried) = wait::retry(core, store, &again).await? else { return Ok(()) };
    charges.swap_with_slice(&mut again);
    *taken = retried;
    allow_debts(core, store, charges, taken).await
}

/// Tells the pool what some buckets have used while the region was cut off. Call this regularly.
pub async fn hand_back<S: Store>(core: &Core, store: &S) {
    if core.faults().is_cut_off() || !core.served().has_any.load(Ordering::Relaxed) {
        return;
    }
    let active = &core.active();
    let one = |(bucket, Entry { policy, window })| async move {
        let policy = active.policy_of(policy, bucket, window.map(|window| window.start));
        let done = match (policy.filter(|policy| policy.pooled), window) {
            (Some(policy), _) if applies(core, &policy) => return,
            (Some(policy), Some(window)) => report_debt(core, store, &policy, (bucket, window)).await,
            (Some(policy), None) if policy.shape.slide().is_some() => {
                report_slots(core, store, &policy, bucket).await
            }
            (Some(policy), None) => bucket::hand_back(core, store, &policy, bucket).await,
            (None, _) => Ok(()),
        };
        if done.is_ok() {
            core.served().remove(&bucket);
        }
    };
    futures::future::join_all(core.served().next_page().into_iter().map(one)).await;
}

/// A member that was away has missed the debts that its replicas have made.
async fn report_debt<S: Store>(
    core: &Core,
    store: &S,
    policy: &ActivePolicy,
    (bucket, window): (BucketId, Window),
) -> Result<(), StoreError> {
    let (now, for_store) =
        core.time().now().zip(core.time().for_store(window)).ok_or(StoreError::Unavailable)?;
    if now < window.end && policy.period.is_some() {
        let reading = policy.take_in((window, now), for_store, bucket, Tokens::ZERO);
        let (result, at) = store_call::single(store, policy, reading).await?;
        flag_debt(core, policy, (bucket, Some(window)), (result.level, at));
    }
    Ok(())
}

/// Like [`report_debt`], for a sliding limit.
async fn report_slots<S: Store>(
    core: &Core,
    store: &S,
    policy: &ActivePolicy,
    bucket: BucketId,
) -> Result<(), StoreError> {
    let (result, at) = store_call::single(store, policy, policy.take(bucket, Tokens::ZERO)).await?;
    flag_debt(core, policy, (bucket, None), (result.level, at));
    Ok(())
}

/// Makes the lease loop ask for the tokens that a bucket with this `level` owes.
fn flag_debt(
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

#[cfg(test)]
mod tests;
