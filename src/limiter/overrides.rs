//! Limits that come with a descriptor.
//!
//! Such an override is a `split` limit that this region has whole, unless its policy
//! [takes it](Policy::takes_overrides). Then it becomes the bucket's quota, which the pool must learn first.

use super::active::{ActivePolicies, ActivePolicy};
use super::charge::PendingCharge;
use super::cluster_time::ClusterTime;
use super::customers::{PolicyRef, with_limit};
use super::shared::Core;
use crate::clock;
use crate::pool::{OVERRIDES_MAX, Resize};
use crate::quota::amount::{Micros, Scale};
use crate::quota::bucket::{BucketId, ReserveShape};
use crate::quota::limit::{Limit, TokenBucket};
use crate::quota::matching::ChargeLimit;
use crate::quota::policy::{Mode, Policy};
use crate::store::RegionStore;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The most quotas on their way to the pool.
const RESIZES_MAX: usize = 4_096;
/// The same quota is not proposed again within this time.
const REPEAT_AFTER: Micros = Micros::seconds(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Younger data comes from a daemon that started together with this one.
const TOGETHER: Micros = Micros::seconds(2);

/// The time that a daemon notes in a store without such a note: when an earlier release stopped using it, or
/// zero if none did. Overrides keep that release's token buckets in the windows that began before.
pub fn upgraded_at(store: &impl RegionStore) -> Micros {
    let is_kept = store.session().borrow().session().is_some_and(|session| session.kept);
    let is_inherited = is_kept && store.now() - store.dataset_origin().start > TOGETHER;
    if is_inherited { clock::wall() } else { Micros::ZERO }
}

/// The policy and bucket of a regional override, which replaces the limit of `shared`.
pub(super) fn regional<'a>(
    (active, shared): (&ActivePolicies, &'a ActivePolicy),
    limit: TokenBucket,
    (bucket, former): (BucketId, BucketId),
    time: &ClusterTime,
) -> (PolicyRef<'a>, BucketId) {
    let (own, bucket) = match Limit::of_envoy(limit.amount, limit.per) {
        Limit::Quota(quota)
            if time.now().is_none_or(|now| quota.per.window_at(now).start < active.customers.upgraded_at) =>
        {
            (Limit::TokenBucket(limit), former)
        }
        own => (own, bucket),
    };
    let (mode, scale, plans, keeps_usage, calendar) = (Mode::Split, Scale::Micro, None, None, None);
    let policy = Policy { mode, scale, plans, keeps_usage, calendar, ..with_limit(&shared.policy, own) };
    let own = policy.divide(std::slice::from_ref(&policy.name)).map(|division| {
        let mut own = shared.resized(policy, &division, division.shares.first().copied().unwrap_or_default());
        if own.period.is_none() {
            own.shape = ReserveShape::refilling(limit.discounted_rate(), limit.burst());
        }
        Arc::new(own)
    });
    (PolicyRef { shared, own }, bucket)
}

/// The quotas that overrides have brought and the pool has yet to learn.
#[derive(Debug, Default)]
pub struct Resizes(Mutex<Queue>);

#[derive(Debug, Default)]
struct Queue {
    due: Vec<Resize>,
    /// The quota of each recent one, and when it may be repeated.
    recent: BTreeMap<BucketId, (u64, Micros)>,
}

impl Resizes {
    /// Returns false if too many are on their way.
    pub fn add(&self, resize: Resize) -> bool {
        let (mut queue, now) = (self.lock(), clock::now());
        if queue
            .recent
            .get(&resize.bucket)
            .is_some_and(|&(quota, until)| quota == resize.quota && now < until)
        {
            return true;
        }
        if queue.recent.len() >= RESIZES_MAX {
            queue.recent.retain(|_, (_, until)| now < *until);
        }
        let has_room = queue.recent.len().max(queue.due.len()) < RESIZES_MAX;
        if has_room {
            queue.recent.insert(resize.bucket, (resize.quota, now + REPEAT_AFTER));
            queue.due.push(resize);
        }
        has_room
    }

    pub fn are_due(&self) -> bool {
        !self.lock().due.is_empty()
    }

    pub fn take(&self) -> Vec<Resize> {
        std::mem::take(&mut self.lock().due)
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Tells the pool of the charges' new quotas, and waits until it has them, as for a lease.
pub(super) async fn await_resizes(core: &Core, charges: &[PendingCharge<'_>], deadline: Option<Instant>) {
    let lacks = |pending: &PendingCharge<'_>| {
        let ChargeLimit::Resized { policy, quota } = pending.charge.limit else { return None };
        let (active, bucket) = (core.active(), pending.bucket());
        let (book, has_pool) = (&active.customers.book, pending.policy.pooled);
        let is_known = book.limit(&pending.policy.shared.policy, bucket)? == pending.policy.policy.limit;
        let has_room = book.adjusted() < OVERRIDES_MAX || book.adjustment(bucket).quota.is_some();
        (has_pool && has_room && !is_known).then_some(Resize {
            policy,
            bucket,
            start: pending.window()?.start,
            quota,
        })
    };
    let asked: Vec<_> =
        charges.iter().filter(|c| lacks(c).is_some_and(|resize| core.resizes().add(resize))).collect();
    let Some(wait) = asked.iter().map(|pending| pending.policy.policy.wait).max() else { return };
    core.demand().wake();
    let until = Instant::now() + wait.to_duration();
    let until = deadline.map_or(until, |deadline| deadline.min(until));
    while asked.iter().any(|c| lacks(c).is_some()) && !core.pool().is_partitioned() && Instant::now() < until
    {
        tokio::time::sleep_until(until.min(Instant::now() + POLL_INTERVAL)).await;
    }
}
