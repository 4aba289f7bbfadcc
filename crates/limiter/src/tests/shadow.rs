//! Shadow policies in one of two regions. The pool stays full, and no lease arrives.

use crate::Decide as _;
use crate::calls::Call;
use crate::testing::{self, Region};
use quorate_quota::amount::Micros;
use quorate_quota::limit::{Algorithm, Concurrent, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::matching::{Request, Subject};
use quorate_quota::policy::{Charging, Fraction, Mode, Policy, Reserve};
use quorate_quota::verdict::Reason;
use std::time::Duration;

const RATE: Limit = Limit::TokenBucket(TokenBucket { amount: 1, per: Unit::Day, burst: 18 });
const QUOTA: Limit =
    Limit::Quota(Quota { quota: 18, per: Period::Calendar(Unit::Year), algorithm: Algorithm::FixedWindow });

/// The whole limit is in the pool.
fn shadow(limit: Limit) -> Policy {
    let reserve = Reserve { rate: Fraction::NONE, burst: Fraction::NONE };
    Policy { limit, reserve, shadow: true, ..testing::policy("tenant", Mode::Strict, Micros::seconds(1)) }
}

fn request(cost: i64) -> Request<'static> {
    Request { domain: "api", subject: Subject::Attributes(&[("tenant", "7")]), cost }
}

#[tokio::test(start_paused = true)]
async fn costs_count_as_if_their_leases_had_arrived() {
    for limit in [RATE, QUOTA] {
        let region = Region::with_time(&[shadow(limit)]);
        let (ok, over) = (Reason::Ok, Reason::Shadow);
        for (cost, reason, left) in
            [(5, ok, 13), (10, ok, 3), (4, over, 3), (0, ok, 3), (3, ok, 0), (1, over, 0)]
        {
            let verdict = region.check("tenant", cost).await;
            let limit = &verdict.limits[0];
            assert_eq!((verdict.allowed, limit.reason), (true, reason), "{cost}");
            assert!(reason == over || limit.remaining == left, "{cost}: {limit:?}");
        }
        assert_eq!(region.core.demand().take_flagged().len(), 1, "the lease is asked for");
    }
}

#[tokio::test(start_paused = true)]
async fn a_crowd_shares_what_may_be_owed() {
    for limit in [RATE, QUOTA] {
        let mut region = Region::with_time(&[shadow(limit)]);
        region.store.yields = true;
        region.limiter = crate::Limiter::new(region.store.clone(), region.core.clone());
        let verdicts = futures::future::join_all((0..50).map(|_| region.check("tenant", 1))).await;
        assert_eq!(verdicts.iter().filter(|verdict| verdict.limits[0].reason == Reason::Ok).count(), 18);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unconditional_cost_counts_once() {
    let region = Region::with_time(&[Policy { charge: Charging::Always, ..shadow(QUOTA) }]);
    for (cost, reason) in [(10, Reason::Ok), (8, Reason::Ok), (1, Reason::Shadow), (0, Reason::Shadow)] {
        assert_eq!(region.check("tenant", cost).await.limits[0].reason, reason, "{cost}");
    }
}

#[tokio::test(start_paused = true)]
async fn permits_count_as_if_their_leases_had_arrived() {
    let region =
        Region::new(&[shadow(Limit::Concurrent(Concurrent { permits: 2, ttl: Micros::seconds(60) }))]);
    for reason in [Reason::Ok, Reason::Ok, Reason::Shadow] {
        assert_eq!(region.check("tenant", 1).await.limits[0].reason, reason);
        assert_eq!(
            region.limiter.call(&request(1), Call::ACQUIRE).await.unwrap().verdict.limits[0].reason,
            reason
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_another_policy_denies_costs_nothing() {
    let region = Region::with_time(&[shadow(QUOTA), testing::policy("other", Mode::Split, Micros::ZERO)]);
    assert!(region.check("other", 200).await.allowed);
    let denied = region.check_all(&["tenant", "other"], 5).await;
    assert_eq!((denied.allowed, denied.limits[0].reason), (false, Reason::Ok));
    assert_eq!(region.check("tenant", 0).await.limits[0].remaining, 18);
}

#[tokio::test(start_paused = true)]
async fn nothing_may_be_owed_where_enforcement_would_get_no_lease() {
    let region = Region::with_time(&[Policy { wait: Micros::ZERO, ..shadow(QUOTA) }]);
    assert_eq!(region.check("tenant", 1).await.limits[0].reason, Reason::Shadow, "it may not wait");

    let region = Region::with_time(&[shadow(QUOTA)]);
    region.core.faults().set_pool_stale(true);
    assert_eq!(region.check("tenant", 1).await.limits[0].reason, Reason::Shadow, "the pool is out of reach");

    let region = Region::with_time(&[shadow(QUOTA)]);
    region.core.pool().note_lease(Micros::millis(200), Micros::millis(200));
    let call = Call { deadline: Some(Duration::from_millis(15)), ..Call::CHECK };
    let hurried = region.limiter.call(&request(1), call).await.unwrap().verdict;
    assert_eq!(hurried.limits[0].reason, Reason::Shadow, "the caller would have given up");
}

#[tokio::test(start_paused = true)]
async fn what_is_billed_in_a_partition_leaves_the_balance() {
    let region = Region::with_time(&[Policy { keeps_usage: Some(Micros::seconds(3_600)), ..shadow(QUOTA) }]);
    region.core.faults().set_pool_stale(true);
    for cost in [5, 7] {
        assert_eq!(region.check("tenant", cost).await.limits[0].reason, Reason::Shadow);
    }
    region.core.faults().set_pool_stale(false);
    let verdict = region.check("tenant", 0).await;
    assert_eq!((verdict.limits[0].used, verdict.limits[0].remaining), (Some(12), 6));
}
