//! A retry passes at its time, whatever other regions owe or keep.

use crate::support::*;
use quorate_quota::customers::CustomerTerms;
use quorate_quota::limit::{Algorithm, Amount, Limit, Period, Quota};
use quorate_quota::policy::{Mode, OnPartition, OnStoreFailure, Plans};
use quorate_quota::verdict::Reason;

/// Asks for a cost that is denied, and again after the whole seconds of `Retry-After`.
fn retry(cases: &mut Cases, sim: &mut Script, region: usize, cost: i64) {
    let denial = ask(sim, region, cost);
    assert!(!denial.allowed, "{denial:?}");
    let seconds = denial.retry_after.expect("a retry").ceil_seconds();
    idle(sim, s(seconds));
    let again = ask(sim, region, cost);
    cases.check(again.allowed, format!("a cost of {cost} after {seconds} s: {:?}", again.retry_after));
}

#[test]
fn a_kept_part_refills_at_its_own_rate() {
    let mut cases = Cases::default();
    for (per_minute, burst) in [(1, 5), (6, 5), (30, 20)] {
        let policy = Policy { on_partition: Some(OnPartition::Keep), ..strict(per_minute, Minute, burst) };
        let mut sim = start(&waiting(s(1), reserving(0, policy)), &apart(2, 50), 1);
        assert!(ask(&sim, 1, 1).allowed && ask(&sim, 1, -1).allowed);
        idle(&mut sim, s(1));
        assert!(ask(&sim, 0, burst as i64 / 4).allowed);
        retry(&mut cases, &mut sim, 0, burst as i64);
    }
    cases.assert_all_met();
}

#[test]
fn a_debt_of_slots_ends_when_enough_of_them_have_freed() {
    let (per, algorithm) = (Period::Length { seconds: 60 }, Algorithm::SlidingLog);
    let policy = Script::policy(Limit::Quota(Quota { quota: 100, per, algorithm })).as_written();
    let mut sim = three(&waiting(s(1), reserving(0, policy)));
    assert!(ask(&sim, 0, 60).allowed && ask(&sim, 2, 30).allowed);
    for (region, cost) in [(0, 99), (1, 99)] {
        idle(&mut sim, s(10));
        sim.report(region, Tokens::whole(cost));
    }
    idle(&mut sim, s(3));
    // The second charge slides out 47 s from now, and the last one 10 s later.
    let retries = [0, 2].map(|region| ask(&sim, region, 0).retry_after.expect("a debt"));
    assert!(retries.iter().all(|retry| (s(47)..s(51)).contains(retry)), "{retries:?}");
    idle(&mut sim, retries[0].max(retries[1]));
    assert_eq!([0, 2].map(|region| ask(&sim, region, 0).reason), [Reason::Ok; 2]);
}

#[test]
fn a_small_request_does_not_take_the_place_of_a_denied_one() {
    let mut cases = Cases::default();
    for pause in [0, 30, 200] {
        let mut sim = three(&waiting(s(0), hourly_quota(1_000)));
        assert_eq!(ask(&sim, 1, 900).reason, Reason::NoLease);
        idle(&mut sim, ms(pause));
        assert!(ask(&sim, 1, 1).allowed);
        idle(&mut sim, s(1));
        cases.check(ask(&sim, 1, 900).allowed, format!("a small request after {pause} ms"));
    }
    cases.assert_all_met();
}

#[test]
fn a_cost_that_cannot_pass_does_not_hide_a_smaller_one() {
    let mut sim = three(&waiting(s(0), reserving(0, hourly_quota(100))));
    assert_eq!(ask(&sim, 1, 95).reason, Reason::NoLease);
    idle(&mut sim, s(1));
    assert!(ask(&sim, 1, 95).allowed);
    idle(&mut sim, s(3));
    // The lease loop learns of these together.
    assert_eq!([99, 6, 5].map(|cost| ask(&sim, 1, cost).reason)[2], Reason::NoLease);
    idle(&mut sim, s(1));
    assert!(ask(&sim, 1, 5).allowed);
}

#[test]
fn after_another_region_s_debt_only_the_pool_s_rate_brings_a_large_cost() {
    let mut cases = Cases::default();
    let mut sim = three(&waiting(s(1), reserving(30, strict(1_500, Minute, 1_000))));
    sim.report(0, Tokens::whole(1_000));
    idle(&mut sim, s(5));
    retry(&mut cases, &mut sim, 1, 700);
    cases.assert_all_met();
}

#[test]
fn a_customer_s_retry_goes_by_its_own_share_of_a_window_that_will_be_split() {
    let amounts = [("small".into(), Amount::Quota(3))].into();
    let plans = Plans { customer_key: (*hourly_quota(100).name).into(), amounts };
    let pooled = Policy { plans: Some(plans.into()), ..hourly_quota(100) }.as_written();
    let mut sim = three(&pooled);
    sim.set_terms(CustomerTerms { plan: Some("small".into()), ..CustomerTerms::default() });
    idle(&mut sim, s(1));
    assert!(ask(&sim, 0, 3).allowed);
    sim.change_policy(Policy { mode: Mode::Split, ..pooled });
    idle(&mut sim, s(15));
    for region in 0..3 {
        let has_retry = [1, 2].map(|cost| ask(&sim, region, cost).retry_after.is_some());
        assert_eq!(has_retry, [true, false], "region {region}");
    }
}

#[test]
#[ignore = "long"]
fn a_retry_does_not_wait_for_a_reserve_that_the_debtor_lacks() {
    // A customer's reserves are whole tokens, so only the first region has one.
    let policy = waiting(s(1), reserving(30, strict(5, Hour, 5)));
    let plans = Plans { customer_key: (*policy.name).into(), amounts: [].into() };
    let mut sim = three(&Policy { plans: Some(plans.into()), ..policy }.as_written());
    sim.report(2, Tokens::whole(5));
    idle(&mut sim, s(3));
    // The debt and the cost are two tokens, which the pool refills in 35 minutes.
    let retry = ask(&sim, 1, 1).retry_after.expect("a debt");
    assert!(retry < s(36 * 60), "{retry:?}");
    idle(&mut sim, retry);
    assert_eq!(ask(&sim, 1, 1).reason, Reason::Ok);
}

#[test]
fn a_cost_above_a_sliding_limit_does_not_hide_a_smaller_one() {
    let (per, algorithm) = (Period::Length { seconds: 70 }, Algorithm::SlidingWindow);
    let mode = Mode::Approximate { max_overshoot: Fraction::percent(5) };
    let policy = Policy { mode, ..Script::policy(Limit::Quota(Quota { quota: 100, per, algorithm })) };
    let sim = start(&waiting(s(0), policy).as_written(), &apart(1, 3), 1);
    assert_eq!([101, 99].map(|cost| ask(&sim, 0, cost).reason), [Reason::OverLimit, Reason::Ok]);
}

#[test]
fn a_replica_s_late_report_is_not_taken_for_the_retry() {
    let (per, algorithm) = (Period::Never, Algorithm::FixedWindow);
    let policy =
        waiting(s(0), Script::policy(Limit::Quota(Quota { quota: 63, per, algorithm })).as_written());
    let mut sim = Script::with_replicas(reserving(0, policy), &apart(3, 20), 1).expect("it starts");
    let mut cases = Cases::default();
    // Each cost is above half of the balance, so the region has no stock for it.
    [32, 16, 8, 4, 2, 1].into_iter().for_each(|cost| retry(&mut cases, &mut sim, 1, cost));
    cases.assert_all_met();
}

#[test]
fn without_its_store_a_split_bucket_counts_on_what_the_store_has_left() {
    let policy =
        Policy { mode: Mode::Split, on_store_failure: OnStoreFailure::Local, ..strict(7, Minute, 5) };
    let mut sim = three(&policy);
    sim.stop_store(0, s(60));
    assert_eq!(ask(&sim, 0, 1).reason, Reason::StoreUnavailable);
    idle(&mut sim, s(27));
    assert!(ask(&sim, 0, 1).allowed);
    // The share has two thirds of a token left, and a whole one takes 26 s.
    let denial = ask(&sim, 0, 1);
    assert!(denial.retry_after.is_some_and(|retry| (s(8)..s(10)).contains(&retry)), "{denial:?}");
}

#[test]
#[ignore = "long"]
fn tokens_for_a_caller_who_could_not_wait_give_others_a_short_retry() {
    for gap in (0..600).step_by(50) {
        let mut sim = start(&waiting(s(0), strict(20, Minute, 100)), &apart(3, 20), 1);
        assert!(ask(&sim, 2, 3).reason == Reason::NoLease);
        idle(&mut sim, s(1));
        assert!(ask(&sim, 2, 3).allowed);
        idle(&mut sim, s(1));
        assert!(!ask(&sim, 1, 91).allowed);
        idle(&mut sim, ms(gap));
        let answer = ask(&sim, 2, 23);
        assert!(answer.retry_after <= Some(s(5)), "after {gap} ms: {answer:?}");
    }
}

#[test]
fn without_its_store_a_region_knows_when_the_slots_that_it_has_served_free() {
    let (per, algorithm) = (Period::Length { seconds: 900 }, Algorithm::SlidingLog);
    let log = Script::policy(Limit::Quota(Quota { quota: 20, per, algorithm }));
    let mode = Mode::Approximate { max_overshoot: Fraction::percent(30) };
    let mut sim = three(&Policy { mode, on_store_failure: OnStoreFailure::Local, ..log }.as_written());
    sim.stop_store(1, s(25));
    assert!(ask(&sim, 1, 1).allowed);
    idle(&mut sim, s(10));
    let denial = ask(&sim, 1, 20);
    assert_eq!(denial.reason, Reason::OverLimit);
    assert!(denial.retry_after.is_some_and(|retry| (s(890)..s(900)).contains(&retry)), "{denial:?}");
}
