//! Decisions on buckets in debt, against the memory store.

use crate::testing::{self, Region};
use quorate_pool::UncoveredDebt;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::counted::CountKind;
use quorate_quota::limit::{Algorithm, Concurrent, Limit, Period, Quota, Unit};
use quorate_quota::matching::bucket_id;
use quorate_quota::policy::{Charging, Fraction, Mode, OnStoreFailure, Policy, Reserve};
use quorate_quota::verdict::Verdict;

fn new_region(policies: &[Policy]) -> Region {
    Region::at(policies, Micros::seconds(1_700_000_000))
}

/// A burst of 400 that barely refills. In `split` mode the region has half.
fn policy(name: &str, mode: Mode, charge: Charging) -> Policy {
    Policy { charge, on_store_failure: OnStoreFailure::Deny, ..testing::policy(name, mode, Micros::ZERO) }
}

fn remaining(verdict: &Verdict) -> (bool, u64) {
    (verdict.allowed, verdict.limits[0].remaining)
}

#[tokio::test(start_paused = true)]
async fn reported_usage_beyond_the_level_becomes_debt() {
    let region = new_region(&[policy("tenant", Mode::Split, Charging::Fitting)]);
    assert_eq!(remaining(&region.report("tenant", 150).await), (true, 50));
    assert_eq!(remaining(&region.report("tenant", 150).await), (false, 0));
    for cost in [0, 1] {
        let denied = region.check("tenant", cost).await;
        assert_eq!(remaining(&denied), (false, 0));
        // The region's share refills one token in two days.
        let retry = denied.limits[0].retry_after.expect("a retry hint");
        assert!(retry > Micros::seconds((99 + cost) * 2 * 86_400), "{retry:?}");
    }
    assert_eq!(remaining(&region.report("tenant", -101).await), (true, 1));
    assert!(region.check("tenant", 1).await.allowed);
    assert_eq!(region.written_off(), None);
    region.report("tenant", 1_000).await;
    assert_eq!(region.written_off().as_deref(), Some("800.0"), "the debt is capped at the region's share");
    assert_eq!(remaining(&region.report("tenant", -200).await), (true, 0));
}

#[tokio::test(start_paused = true)]
async fn a_denied_request_is_charged_where_the_policy_says_always() {
    let fitting = policy("requests", Mode::Split, Charging::Fitting);
    let region = new_region(&[fitting, policy("bytes", Mode::Split, Charging::Always)]);
    assert!(region.check("bytes", 150).await.allowed);
    // `bytes` does not fit but is charged. `requests` fits but is not charged.
    let denied = region.check_all(&["requests", "bytes"], 60).await;
    let by_name = |name: &str| denied.limits.iter().find(|l| &*l.policy == name).expect("a matching limit");
    assert!(!denied.allowed && by_name("requests").allowed && !by_name("bytes").allowed);
    assert_eq!(remaining(&region.check("requests", 0).await), (true, 200));
    assert_eq!(remaining(&region.check("bytes", 0).await), (false, 0));
    // This time `requests` denies.
    assert!(region.check("bytes", -110).await.allowed);
    assert!(region.check("requests", 150).await.allowed);
    assert!(!region.check_all(&["requests", "bytes"], 60).await.allowed);
    assert_eq!(remaining(&region.check("requests", 0).await), (true, 50));
    assert_eq!(remaining(&region.check("bytes", 0).await), (true, 40));
}

#[tokio::test(start_paused = true)]
async fn a_zero_cost_check_passes_if_the_pool_covers_the_debt() {
    // The region has 10 tokens. The pool has 380, and grants nothing in this test.
    let region = new_region(&[policy("tenant", Mode::Strict, Charging::Fitting)]);
    assert_eq!(remaining(&region.report("tenant", 100).await), (true, 290));
    assert_eq!(remaining(&region.check("tenant", 0).await), (true, 290));
    assert!(!region.check("tenant", 1).await.allowed, "a real cost needs a lease");
    assert_eq!(remaining(&region.report("tenant", 300).await), (false, 0));
    assert_eq!(remaining(&region.check("tenant", 0).await), (false, 0));
    assert_eq!(region.core.demand().take_flagged().len(), 1, "the bucket is flagged");
}

#[tokio::test(start_paused = true)]
async fn remote_debt_denies_unless_the_local_level_covers_it() {
    let region = new_region(&[policy("tenant", Mode::Strict, Charging::Fitting)]);
    assert!(region.check("tenant", 1).await.allowed);
    assert!(region.report("tenant", 5).await.allowed);
    let demand = region.core.demand().take_flagged().pop().expect("the low bucket is flagged");
    let uncovered = |tokens| UncoveredDebt {
        tokens: Tokens::whole(tokens),
        rate: Rate::per_second(1),
        lasts: Micros::seconds(tokens),
    };
    region.core.pool().debts().set(demand.bucket, Some(uncovered(100)));
    for cost in [0, 1] {
        let denied = region.check("tenant", cost).await;
        assert_eq!(remaining(&denied), (false, 0));
        let retry = denied.limits[0].retry_after.expect("a retry hint").ceil_seconds();
        assert!((90..=100).contains(&retry), "{retry} s");
    }
    region.core.pool().debts().set(demand.bucket, Some(uncovered(3)));
    assert!(region.check("tenant", 0).await.allowed, "the level of 4 covers the debt");
    assert!(!region.check("tenant", 4).await.allowed);
    region.core.pool().debts().set(demand.bucket, None);
    assert!(region.core.pool().debts().is_empty());
    assert!(region.check("tenant", 4).await.allowed);
}

#[tokio::test(start_paused = true)]
async fn counted_limits_go_into_debt() {
    for algorithm in [Algorithm::SlidingLog, Algorithm::SlidingWindow] {
        let per = Period::Calendar(Unit::Day);
        let limit = Limit::Quota(Quota { quota: 400, per, algorithm });
        let region = new_region(&[Policy { limit, ..policy("tenant", Mode::Split, Charging::Fitting) }]);
        assert_eq!(remaining(&region.report("tenant", 200).await), (true, 0), "{algorithm:?}");
        assert_eq!(remaining(&region.report("tenant", 50).await), (false, 0));
        let denied = region.check("tenant", 0).await;
        assert!(!denied.allowed && denied.limits[0].retry_after.is_some(), "{denied:?}");
        assert_eq!(remaining(&region.report("tenant", 1_000).await), (false, 0));
        assert_eq!(region.written_off().as_deref(), Some("850.0"));
        assert_eq!(remaining(&region.report("tenant", -250).await), (true, 50));
    }
}

#[tokio::test(start_paused = true)]
async fn permits_above_a_lowered_limit_close_as_much_of_the_reserve() {
    let (ttl, fifth) = (Micros::seconds(60), Fraction::percent(20));
    let (limit, reserve) =
        (Limit::Concurrent(Concurrent { permits: 100, ttl }), Reserve { rate: fifth, burst: fifth });
    let region =
        new_region(&[Policy { limit, reserve, ..policy("tenant", Mode::Strict, Charging::Fitting) }]);
    let bucket = CountKind::Permits.bucket_id(bucket_id("tenant", [("tenant", "7")]), ttl);
    // The region's reserve has 10.
    for (closed, most) in [(7, 3), (10, 0), (0, 10)] {
        let debt = UncoveredDebt { tokens: Tokens::whole(closed), lasts: ttl, ..UncoveredDebt::default() };
        region.core.pool().debts().set(bucket, Some(debt));
        region.core.denials().invalidate_all();
        assert!(region.check("tenant", most).await.allowed, "{most}");
        assert!(!region.check("tenant", most + 1).await.allowed, "{most}");
    }
}
