//! Limits of 0, and shares of 0, when usage is charged afterwards.

use crate::Decide as _;
use crate::calls::Call;
use crate::testing::{self, Region};
use quorate_quota::amount::Micros;
use quorate_quota::limit::{Algorithm, Concurrent, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::matching::{Descriptor, Request, Subject};
use quorate_quota::policy::{Charging, Fraction, Mode, OnStoreFailure, Policy};
use quorate_quota::verdict::{Reason, Verdict};
use std::sync::atomic::Ordering;

const APPROXIMATE: Mode = Mode::Approximate { max_overshoot: Fraction::percent(50) };

/// Every kind of limit of this size, in every mode that it has.
fn every_kind(size: u64) -> Vec<Policy> {
    let quota = |algorithm| Limit::Quota(Quota { quota: size, per: Period::Calendar(Unit::Year), algorithm });
    let rate = Limit::TokenBucket(TokenBucket { amount: size, per: Unit::Day, burst: size });
    let permits = Limit::Concurrent(Concurrent { permits: size, ttl: Micros::seconds(60) });
    let all = [Mode::Strict, APPROXIMATE, Mode::Split];
    let kinds: [(Limit, &[Mode]); 5] = [
        (rate, &all),
        (quota(Algorithm::FixedWindow), &all),
        (quota(Algorithm::SlidingWindow), &[Mode::Split]),
        (quota(Algorithm::SlidingLog), &[Mode::Split]),
        (permits, &[Mode::Strict, Mode::Split]),
    ];
    let mut policies = Vec::new();
    for (limit, modes) in kinds {
        let policy =
            |mode: &Mode| Policy { limit: limit.clone(), ..testing::policy("tenant", *mode, Micros::ZERO) };
        policies.extend(modes.iter().map(policy));
    }
    policies
}

fn assert_denied_for_good(verdict: &Verdict, policy: &Policy) {
    let limit = &verdict.limits[0];
    let seen = (verdict.allowed, limit.reason, limit.remaining, limit.retry_after);
    assert_eq!(seen, (false, Reason::OverLimit, 0, None), "{policy:?}");
}

async fn assert_admits_nothing(region: &Region, policy: &Policy) {
    for _ in 0..3 {
        assert_denied_for_good(&region.check("tenant", 0).await, policy);
        assert_denied_for_good(&region.report("tenant", 500).await, policy);
        assert_denied_for_good(&region.check("tenant", 1).await, policy);
    }
}

#[tokio::test(start_paused = true)]
async fn a_limit_of_zero_denies_a_cost_of_zero() {
    for policy in every_kind(0) {
        for charge in [Charging::Fitting, Charging::Always] {
            let policy = Policy { charge, ..policy.clone() };
            assert_admits_nothing(&Region::with_time(std::slice::from_ref(&policy)), &policy).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_limit_of_two_passes_a_cost_of_zero() {
    for policy in every_kind(2) {
        let region = Region::with_time(std::slice::from_ref(&policy));
        assert!(region.check("tenant", 0).await.allowed, "{policy:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_split_share_of_zero_denies_a_cost_of_zero() {
    for policy in every_kind(100).into_iter().filter(|policy| policy.mode == Mode::Split) {
        let policy = Policy { weights: [("there".into(), 1)].into(), ..policy };
        assert_admits_nothing(&Region::with_time(std::slice::from_ref(&policy)), &policy).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_limit_of_zero_denies_while_the_store_fails() {
    for policy in every_kind(0).into_iter().filter(|policy| policy.mode != Mode::Strict) {
        for on_store_failure in [OnStoreFailure::Allow, OnStoreFailure::Local] {
            let policy = Policy { on_store_failure, ..policy.clone() };
            let region = Region::with_time(std::slice::from_ref(&policy));
            region.store.down.store(true, Ordering::Relaxed);
            assert_admits_nothing(&region, &policy).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_shadow_limit_of_zero_counts_a_denial() {
    for policy in every_kind(0) {
        let verdict = Region::with_time(&[Policy { shadow: true, ..policy }]).check("tenant", 0).await;
        assert_eq!((verdict.allowed, verdict.limits[0].reason), (true, Reason::Shadow));
    }
}

#[tokio::test(start_paused = true)]
async fn an_override_of_zero_denies_and_spares_the_other_limits() {
    let region = Region::new(&[testing::policy("tenant", Mode::Split, Micros::ZERO)]);
    let zero = TokenBucket { amount: 0, per: Unit::Hour, burst: 0 };
    let descriptors = [
        Descriptor { entries: &[("tenant", "8")], cost: Some(0), limit: Some(zero) },
        Descriptor { entries: &[("tenant", "7")], cost: None, limit: None },
    ];
    let subject = Subject::Descriptors(&descriptors);
    let request = Request { domain: "api", subject, cost: 5 };
    let verdict = region.limiter.call(&request, Call::CHECK).await.unwrap().verdict;
    assert_eq!((verdict.allowed, verdict.limits[0].allowed, verdict.limits[1].allowed), (false, false, true));
    assert_eq!(region.check("tenant", 0).await.limits[0].remaining, 200);
}
