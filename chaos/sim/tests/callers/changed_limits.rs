//! What idle tenants have after several changes of their limit, where one region serves.

use crate::support::*;
use quorate_quota::customers::CustomerTerms;
use quorate_quota::limit::{Amount, Limit, TokenBucket, Unit};
use quorate_quota::policy::Plans;

const BURST: i64 = 100;
/// The console watches only the busiest buckets, and its readings tell those of each change.
const TENANTS: usize = 200;
const STAY: Micros = s(15);

/// A rate, and what a plain counter refills at it in [`STAY`].
const DETOURS: [(u64, Unit, u64); 3] = [(4, Second, 60), (1, Hour, 0), (20, Second, 100)];

fn one_region(policy: &Policy, has_replicas: bool) -> Script {
    let start = if has_replicas { Script::with_replicas } else { Script::start };
    let mut sim = start(policy.clone().as_written(), &apart(1, 0), 1).expect("the simulation starts");
    idle(&mut sim, s(10));
    sim
}

fn drain(sim: &Script, tenant: &str) {
    assert!(sim.verdict_of(0, tenant, Tokens::whole(BURST)).expect("a verdict").allowed);
}

/// Checks that an empty bucket has got `refill` in a detour, and 1/s in the 4 s around it.
fn check(cases: &mut Cases, sim: &Script, tenants: &[String], refill: u64, name: &str) {
    let plain = (refill + 4).min(BURST.unsigned_abs());
    let left = |tenant: &String| sim.verdict_of(0, tenant, Tokens::ZERO).expect("a verdict").remaining;
    let wrong = Vec::from_iter(tenants.iter().map(left).filter(|left| left.abs_diff(plain) > 2));
    let figures = format!("{name}: {} do not have {plain}, but {:?}", wrong.len(), wrong.first());
    cases.check(wrong.is_empty(), figures);
}

/// Checks drained buckets after each detour of their policy and what happens `then`, which adds so many
/// `seconds` of refill.
fn check_detours_of_policy(then: impl Fn(&mut Script), seconds: u64) {
    let (mut cases, usual) = (Cases::default(), strict(1, Second, 100).as_written());
    let tenants = Vec::from_iter((0..TENANTS).map(|number| format!("tenant-{number}")));
    for ((amount, per, refill), has_replicas) in DETOURS.into_iter().flat_map(|d| [(d, false), (d, true)]) {
        let (mut sim, detour) = (one_region(&usual, has_replicas), strict(amount, per, 100).as_written());
        tenants.iter().for_each(|tenant| drain(&sim, tenant));
        idle(&mut sim, s(1));
        sim.change_policy(detour.clone());
        idle(&mut sim, STAY);
        sim.change_policy(usual.clone());
        then(&mut sim);
        let case = format!("{}, replicas: {has_replicas}", name(&detour));
        check(&mut cases, &sim, &tenants, refill + seconds, &case);
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn idle_buckets_follow_a_policy_that_changes_and_changes_back() {
    check_detours_of_policy(|sim| idle(sim, s(3)), 0);
}

#[test]
fn an_idle_bucket_follows_its_customer_s_plans_and_own_limits() {
    let mut cases = Cases::default();
    for ((amount, per, refill), is_plan) in DETOURS.into_iter().flat_map(|d| [(d, false), (d, true)]) {
        let (usual, detour) = (strict(1, Second, 100), TokenBucket { amount, per, burst: 100 });
        let amounts = is_plan.then(|| ("other".into(), Amount::Rate(detour))).into_iter().collect();
        let plans = Plans { customer_key: usual.name.clone(), amounts };
        let terms = match is_plan {
            true => CustomerTerms { plan: Some("other".into()), ..CustomerTerms::default() },
            false => CustomerTerms {
                limits: [(usual.name.clone(), Amount::Rate(detour))].into(),
                ..CustomerTerms::default()
            },
        };
        // A slow plan gives the policy a pool, whose leases follow each change by themselves.
        if is_plan && per == Hour {
            continue;
        }
        let mut sim = one_region(&Policy { plans: Some(plans.into()), ..usual }, false);
        let tenants = Vec::from_iter((0..20).map(|number| format!("customer-{number}")));
        tenants.iter().for_each(|tenant| drain(&sim, tenant));
        idle(&mut sim, s(1));
        sim.set_terms_of(&tenants, &terms);
        idle(&mut sim, STAY);
        sim.set_terms_of(&tenants, &CustomerTerms::default());
        idle(&mut sim, s(3));
        check(
            &mut cases,
            &sim,
            &tenants,
            refill,
            &format!("{}, plan: {is_plan}", Limit::TokenBucket(detour)),
        );
    }
    cases.assert_all_met();
}

/// The tenants who can spend anything, a minute after they have emptied a bucket of 10 that filled in 10 s.
fn refilled(sim: &mut Script, name: &str, slow_down: impl FnOnce(&mut Script, &[String])) -> usize {
    let tenants = Vec::from_iter((0..TENANTS).map(|number| format!("{name}-{number}")));
    let passes = |sim: &Script, tenant, cost| {
        sim.verdict_of(0, tenant, Tokens::whole(cost)).expect("a verdict").allowed
    };
    assert!(tenants.iter().all(|tenant| passes(sim, tenant, 10)));
    slow_down(sim, &tenants);
    idle(sim, s(60));
    assert!(passes(sim, "unseen", 5));
    tenants.iter().filter(|tenant| passes(sim, tenant, 3)).count()
}

#[test]
#[ignore = "long"]
fn an_idle_bucket_outlasts_the_time_in_which_its_former_rate_would_have_filled_it() {
    let (mut cases, usual) = (Cases::default(), strict(1, Second, 10).as_written());
    let slow = TokenBucket { amount: 1, per: Hour, burst: 5 };
    for has_replicas in [false, true] {
        let change = |sim: &mut Script, _: &[String]| sim.change_policy(strict(1, Hour, 5).as_written());
        let wrong = refilled(&mut one_region(&usual, has_replicas), "tenant", change);
        cases.check(wrong == 0, format!("the policy, replicas: {has_replicas}: {wrong} are refilled"));
    }
    let plans = Plans { customer_key: usual.name.clone(), amounts: Default::default() };
    let terms = CustomerTerms {
        limits: [(usual.name.clone(), Amount::Rate(slow))].into(),
        ..CustomerTerms::default()
    };
    let mut sim = one_region(&Policy { plans: Some(plans.into()), ..usual }, false);
    // The first slow limit changes the policy, which gets its pool back.
    for round in ["first", "further"] {
        let wrong = refilled(&mut sim, round, |sim, tenants| sim.set_terms_of(tenants, &terms));
        cases.check(wrong == 0, format!("{round} customers: {wrong} are refilled"));
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn idle_buckets_follow_the_changes_from_before_a_restart() {
    let restart = |sim: &mut Script| {
        idle(sim, s(1));
        sim.restart_all(0);
        idle(sim, s(9));
    };
    check_detours_of_policy(restart, 7);
}

#[test]
fn a_bucket_in_use_refills_at_its_whole_rate_after_its_reserve_has_grown() {
    for has_replicas in [false, true] {
        let usual = strict(20, Minute, 100).as_written();
        let mut sim = one_region(&usual, has_replicas);
        assert!(ask(&sim, 0, 6).allowed);
        idle(&mut sim, s(5));
        sim.change_policy(reserving(30, usual));
        idle(&mut sim, s(1));
        (0..3).for_each(|_| assert!(ask(&sim, 0, 2).allowed));
        idle(&mut sim, s(35));
        assert_eq!(sim.remaining(0), Some(100), "replicas: {has_replicas}");
    }
}
