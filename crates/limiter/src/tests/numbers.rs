//! What verdicts report to callers and to metrics.

use crate::Decide as _;
use crate::calls::{Answer, Call};
use crate::cluster_time::Anchor;
use crate::steps::matching::{self, Intent};
use crate::testing::{Region, policy};
use quorate_clock as clock;
use quorate_fixtures::customers::usage_of;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{AbsentBucket, Lease, LeaseEnd, ReserveShape};
use quorate_quota::limit::{Algorithm, Concurrent, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::matching::{Request, Subject, bucket_id, window_bucket};
use quorate_quota::policy::{Fraction, Mode, Policy};
use quorate_store::{Install, Store as _};

fn bucket(name: &str, mode: Mode, burst: u64) -> Policy {
    let limit = Limit::TokenBucket(TokenBucket { amount: 1, per: Unit::Day, burst });
    Policy { limit, ..policy(name, mode, Micros::ZERO) }
}

#[tokio::test(start_paused = true)]
async fn a_request_denied_by_another_policy_is_not_counted_as_admitted() {
    // The region has half of each burst.
    let region = Region::new(&[bucket("search", Mode::Split, 400), bucket("tenant", Mode::Split, 20)]);
    let attributes = [("search", "7"), ("tenant", "7")];
    let both = Request { domain: "api", subject: Subject::Attributes(&attributes), cost: 1 };
    let mut allowed = 0;
    for _ in 0..25 {
        allowed += u64::from(region.limiter.call(&both, Call::CHECK).await.unwrap().verdict.allowed);
    }
    assert_eq!(allowed, 10);
    let active = region.core.active();
    let reading = region.core.meter().read();
    let counted = |id| {
        let (metrics, tokens) = (&active.policy(id).unwrap().metrics, reading.policies[&id]);
        (metrics.admitted(), metrics.denied(), tokens.admitted.floor(), tokens.denied.floor())
    };
    assert_eq!(counted(1), (10, 0, 10, 0), "only the other policy counts the denials");
    assert_eq!(counted(2), (10, 15, 10, 15));
}

/// A connected region counts the tokens that it could lease. A partitioned region counts only its reserve.
#[tokio::test(start_paused = true)]
async fn remaining_includes_the_pool_unless_partitioned() {
    let per = Period::Calendar(Unit::Year);
    let quota = Limit::Quota(Quota { quota: 400, per, algorithm: Algorithm::FixedWindow });
    let quota = Policy { limit: quota, ..bucket("quota", Mode::Strict, 400) };
    let region = Region::new(&[bucket("rate", Mode::Strict, 400), quota]);
    let wall = clock::wall();
    region.core.time().set_anchor(Some(Anchor { wall, unpaused: wall, mono: clock::now() }));
    let remaining = async |key, cost| {
        let verdict = region.check(key, cost).await;
        (verdict.allowed, verdict.limits[0].remaining)
    };
    for key in ["rate", "quota"] {
        let (allowed, all) = remaining(key, 0).await;
        assert!(allowed && (380..=400).contains(&all), "{key}: {all}");
        region.core.faults().set_pool_stale(true);
        let (allowed, own) = remaining(key, 0).await;
        assert!(allowed && own <= 10, "{key}: {own}, and its reserve is ten");
        assert_eq!(remaining(key, 11).await, (false, own), "{key}");
        region.core.faults().set_pool_stale(false);
        assert_eq!(remaining(key, 11).await, (false, own), "{key}: no lease arrived in time");
        assert_eq!(remaining(key, 0).await, (true, all), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_denial_does_not_report_unleased_permits_as_remaining() {
    let limit = Limit::Concurrent(Concurrent { permits: 9, ttl: Micros::seconds(60) });
    let region = Region::new(&[Policy { limit, ..bucket("exports", Mode::Strict, 1) }]);
    let probe = region.check("exports", 0).await;
    assert_eq!((probe.allowed, probe.limits[0].remaining), (true, 9));
    let denied = region.check("exports", 1).await;
    assert_eq!((denied.allowed, denied.limits[0].remaining), (false, 0));
}

#[tokio::test(start_paused = true)]
async fn remaining_excludes_the_overshoot() {
    let approximate = Mode::Approximate { max_overshoot: Fraction::percent(50) };
    let region = Region::new(&[bucket("rate", approximate, 100)]);
    let denied = region.check("rate", 140).await.limits.remove(0);
    assert!(!denied.allowed && denied.remaining <= denied.limit, "{denied:?}");
}

#[tokio::test(start_paused = true)]
async fn a_handle_ends_with_the_lease_even_if_a_shadow_bucket_is_refused() {
    let (ttl, lease_length) = (Micros::seconds(600), Micros::seconds(400));
    let limit = Limit::Concurrent(Concurrent { permits: 9, ttl });
    let exports = Policy { limit, ..bucket("exports", Mode::Strict, 1) };
    let region = Region::new(&[exports, Policy { shadow: true, ..bucket("trial", Mode::Split, 10) }]);
    let attributes = [("exports", "7"), ("trial", "7")];
    let both = Request { domain: "api", subject: Subject::Attributes(&attributes), cost: 1 };

    let active = region.core.active();
    let order = matching::order(&region.core, &active, &both, Intent::Check, None).unwrap().unwrap();
    let pooled = order.lines.iter().find(|line| line.is_permits()).unwrap();
    let deadline = region.store.memory.now() + lease_length;
    let lease = Lease { seq: 1, burst: Tokens::whole(3), end: LeaseEnd::At(deadline), ..Lease::default() };
    let (shape, permits) = (ReserveShape::default(), Some(pooled.policy.allowance(ttl)));
    let install = Install { bucket: pooled.bucket(), shape, initial: AbsentBucket::Full, lease, permits };
    region.store.install(vec![install]).await.unwrap();

    // A full store admits only the bucket that it holds.
    region.core.new_buckets().set_stored(u64::MAX);
    let Answer { verdict, permits: handle, .. } = region.limiter.call(&both, Call::ACQUIRE).await.unwrap();
    assert!(verdict.allowed, "{verdict:?}");
    assert_eq!(region.store.memory.buckets(), 1, "the shadow bucket is refused");
    let expires = handle.unwrap().expires;
    assert!(expires <= lease_length, "{expires:?}");
}

#[tokio::test(start_paused = true)]
async fn remaining_leaves_out_known_usage_while_the_pool_is_busy() {
    let per = Period::Calendar(Unit::Year);
    let limit = Limit::Quota(Quota { quota: 400, per, algorithm: Algorithm::FixedWindow });
    let quota = Policy { limit, ..bucket("quota", Mode::Strict, 400) };
    let wall = crate::testing::wall();
    let region = Region::wired(&[quota], wall, |core| core.with_pool(|_| ()));
    region.core.time().set_anchor(Some(Anchor { wall, unpaused: wall, mono: clock::now() }));
    let bucket = window_bucket(bucket_id("quota", [("quota", "7")]), per, per.window_at(wall).start);
    region.core.pool().set_usage(&usage_of(bucket, 385), None);
    // The second cost leaves the reserve of ten low, so the bucket gets a copy of the pool's level.
    for (cost, remaining) in [(1, 14), (6, 8), (1, 7)] {
        assert_eq!(region.check("quota", cost).await.limits[0].remaining, remaining);
    }
}
