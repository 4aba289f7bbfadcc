//! The overshoot of `approximate` covers only what a region cannot know.

use super::support::*;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::policy::{Mode, OnPartition, OnStoreFailure};

/// More than the overshoot of any of these limits.
const REQUESTS_BEYOND: usize = 12;

fn quota(quota: u64, per: Unit) -> Limit {
    Limit::Quota(Quota { quota, per: Period::Calendar(per), algorithm: Algorithm::FixedWindow })
}

#[test]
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
