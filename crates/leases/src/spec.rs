//! Derives a bucket's parameters for store calls, such as its rate and capacity, from the policies in force.

use super::borrower::LeaseKind;
use quorate_clock as clock;
use quorate_limiter::active::ActivePolicies;
use quorate_limiter::cluster_time::ClusterTime;
use quorate_limiter::demand::BucketDemand;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{
    AbsentBucket, Bucket, BucketId, ClockInterval, DatasetOrigin, Lease, ReserveShape,
};
use quorate_quota::calendar::Window;
use quorate_quota::counted::Allowance;
use quorate_quota::policy::Share;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_store::{Install, RegionStore};
use std::sync::Arc;

/// The parameters of a bucket for calls to the store.
#[derive(Clone, Copy, Debug)]
pub struct BucketSpec {
    pub kind: LeaseKind,
    /// The bucket's rate and capacity from the region's reserve alone, without a lease.
    pub shape: ReserveShape,
    /// The bucket's level if the store does not hold it.
    pub initial: AbsentBucket,
    /// The region's usable reserve, without its overdraft.
    pub share: Share,
    /// How far the region may overdraw the bucket. Stored levels include this amount, so at this level the
    /// bucket has neither tokens nor a debt.
    pub overdraft: Tokens,
    /// The pool's part of the limit.
    pub pool: Tokens,
    /// A data loss may have erased this window's bucket, or a sliding limit's slots that are still occupied.
    pub is_lost: bool,
    /// For a concurrency limit: the region's allowance of permits (concurrency slots).
    pub permits: Option<Allowance>,
    /// False if the policy has no pool any more, so that a lease can only be returned.
    pub is_pooled: bool,
}

impl BucketSpec {
    /// A bucket whose policy is gone, or limits something else.
    fn retired() -> Self {
        let (shape, initial, share, overdraft, pool, is_lost, permits, is_pooled) = Default::default();
        Self { kind: LeaseKind::Rate, shape, initial, share, overdraft, pool, is_lost, permits, is_pooled }
    }

    /// The reserve to plan with. A token bucket has none until the region may spend from the store's current
    /// data (`has_started`).
    pub fn reserve_if_started(&self, has_started: bool) -> Share {
        if has_started || self.kind != LeaseKind::Rate { self.share } else { Share::default() }
    }

    /// The store call that writes `lease` to the bucket.
    pub fn install(&self, bucket: BucketId, lease: Lease) -> Install {
        let shape = if lease.is_standing() { self.shape.with_standing(lease.granted) } else { self.shape };
        Install { bucket, shape, initial: self.initial, lease, permits: self.permits }
    }
}

/// Finds the parameters of buckets at one moment.
pub struct BucketSpecs<'a> {
    active: Arc<ActivePolicies>,
    time: &'a ClusterTime,
    dataset_origin: DatasetOrigin,
    store_now: Micros,
}

impl<'a> BucketSpecs<'a> {
    pub(super) fn new(region: &'a Region<impl Log, impl RegionStore>) -> Self {
        let (core, store) = (region.core(), region.store());
        Self {
            active: core.active(),
            time: core.time(),
            dataset_origin: store.dataset_origin(),
            store_now: store.now(),
        }
    }

    /// The bucket's parameters. `None` for permits or a quota whose policy is gone or has changed kind, and
    /// once a window is over.
    pub fn of(&self, bucket: &BucketDemand) -> Option<BucketSpec> {
        let spec = self.of_policy(bucket.policy, bucket.bucket, bucket.window);
        match bucket.window {
            Some(_) => spec,
            None if bucket.is_permits() => spec.filter(|spec| spec.kind == LeaseKind::Permits),
            None => spec
                .filter(|spec| matches!(spec.kind, LeaseKind::Rate | LeaseKind::Slots))
                .or(self.active.is_known().then(BucketSpec::retired)),
        }
    }

    /// The parameters of a policy's `bucket`, in a `window` if it is a quota. `None` if it has no limit, or
    /// no such window is running.
    pub fn of_policy(&self, id: u32, bucket: BucketId, window: Option<Window>) -> Option<BucketSpec> {
        let policy = self.active.policy_of(id, bucket, window.map(|window| window.start));
        let policy = policy.filter(|policy| policy.bound().is_some())?;
        let (kind, shape, initial, share) = match window {
            Some(known) => {
                // A change of anchor may have lengthened the window since the region entered it.
                let window = self.active.window_at(&policy, bucket, known.start)?;
                let is_same = window == known || policy.policy.plans.is_some() && window.start == known.start;
                (is_same && !self.time.has_left(window)).then_some(())?;
                let initial = AbsentBucket::Window(self.time.for_store(window)?);
                (LeaseKind::Quota, policy.shape_in(window), initial, policy.share_in(window))
            }
            None if policy.count.is_some() => {
                (LeaseKind::Permits, policy.shape, policy.initial.into(), policy.share)
            }
            None if policy.period.is_some() => return None,
            None if policy.shape.slide().is_some() => {
                (LeaseKind::Slots, policy.shape, AbsentBucket::Full, policy.share)
            }
            None => (LeaseKind::Rate, policy.shape, policy.initial_for_store(), policy.share),
        };
        let now = self.store_now;
        let on_store_clock = initial.on_store_clock(now - clock::now());
        let absent =
            Bucket::load(None, shape, on_store_clock, self.dataset_origin, 0, ClockInterval::at(now));
        Some(BucketSpec {
            kind,
            shape,
            initial,
            share: Share { overdraft: Tokens::ZERO, ..share },
            // An overdraft that was lost with the store's data is no debt. A token bucket's level allows for
            // that.
            overdraft: match kind {
                LeaseKind::Rate => share.overdraft,
                _ => (absent.level() - share.burst).clamp(Tokens::ZERO, share.overdraft),
            },
            pool: policy.pool_capacity,
            is_lost: absent.is_reserve_lost(),
            permits: policy.count.map(|(_, span)| policy.allowance(span)),
            is_pooled: policy.pooled,
        })
    }
}
