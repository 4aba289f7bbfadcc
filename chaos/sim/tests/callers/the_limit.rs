//! The overshoot of `approximate` covers only what a region cannot know.

use super::support::*;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::policy::{Charging, Mode, OnPartition, OnStoreFailure};

/// More than the overshoot of any of these limits.
const REQUESTS_BEYOND: usize = 12;

fn quota(quota: u64, per: Unit) -> Limit {
    Limit::Quota(Quota { quota, per: Period::Calendar(per), algorithm: Algorithm::FixedWindow })
}

#[test]
#[ignore = "long"]
fn a_caller_that_takes_three_regions_in_turn_gets_the_limit_and_no_more() {
    let log = Quota { quota: 5, per: Period::Length { seconds: 900 }, algorithm: Algorithm::SlidingLog };
    let limits = [
        (quota(3, Day), 3),
        (quota(100, Unit::Month), 100),
        (Limit::TokenBucket(TokenBucket { amount: 20, per: Day, burst: 20 }), 20),
        (Limit::Quota(log), 5),
        (quota(5, Hour), 5),
    ];
    let mut cases = Cases::default();
    for (limit, size) in limits {
        let denying = Policy { mode: Mode::APPROXIMATE, ..Script::policy(limit) }.as_written();
        let serving = Policy {
            on_partition: Some(OnPartition::Local),
            on_store_failure: OnStoreFailure::AllowAndCount,
            ..denying.clone()
        };
        for (policy, on_fault) in [(denying, ""), (serving, ", on_fault: serve")] {
            let mut sim = three(&policy);
            for number in 0..size + REQUESTS_BEYOND {
                sim.request(number % 3);
                idle(&mut sim, s(1));
            }
            let (all, first) = (admitted(sim.calls()), admitted(&sim.calls()[..size]));
            let figures = format!("{}{on_fault}: {all} pass, and {first} of the first {size}", name(&policy));
            cases.check((all, first) == (size, size), figures);
        }
    }
    cases.assert_all_met();
}

#[test]
fn a_region_that_has_spent_a_short_window_alone_tells_the_others() {
    let policy = Policy { mode: Mode::APPROXIMATE, ..reserving(0, Script::policy(quota(20, Minute))) };
    let mut sim = three(&policy);
    assert!(ask(&sim, 0, 20).allowed);
    idle(&mut sim, s(5));
    assert_eq!([1, 2].map(|region| ask(&sim, region, 1).allowed), [false; 2]);
}

#[test]
fn a_region_that_waits_to_pay_a_debt_leaves_the_rest_of_a_slow_bucket_in_sight() {
    let (limit, mode) = (strict(3, Day, 6).limit, Mode::Approximate { max_overshoot: Fraction::percent(50) });
    let policy = Policy { mode, charge: Charging::Always, ..Script::policy(limit) };
    // The first region's second request finds its overdraft spent, before any region has a lease.
    let together = (0..3).flat_map(|first| [1, 2].map(|step| ([0, 0, 0, 1], first, step)));
    // Here the last request needs the bucket's very last millionth.
    let exact = ([0, 3, 3, 1], 1, 1);
    let mut cases = Cases::default();
    for (times, first, step) in together.chain([exact]) {
        let region = |number: usize| -> usize { (first + step * number) % 3 };
        let mut sim = start(&policy, &apart(3, 10), 1);
        (0..3).for_each(|region| sim.slow_store(region, ms(1)));
        sim.play(times.map(ms).into_iter().zip((0..).map(region)), ms(10));
        while sim.calls().iter().any(|call| call.answered.is_none()) {
            idle(&mut sim, ms(1));
        }
        sim.request(region(4));
        sim.request(region(5));
        let passed = admitted(sim.calls());
        cases.check(passed == 6, format!("at {times:?} ms, from {first} by {step}: {passed} of 6 pass"));
    }
    cases.assert_all_met();
}
