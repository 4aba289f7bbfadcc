//! A quota denies no caller while tokens remain.

use crate::support::*;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota};
use quorate_quota::policy::Mode;

#[test]
#[ignore = "long"]
fn a_first_spike_is_admitted_in_any_region() {
    for (size, count) in [(1_000, 100), (20, 15), (10_000, 1_000), (50, 40), (5, 5)] {
        for (regions, region) in [(1, 0), (3, 0), (3, 1), (3, 2)] {
            let mut sim = start(&hourly_quota(size), &apart(regions, 80), 1);
            assert_eq!(spike(&mut sim, region, count), count, "{size}, region {region} of {regions}");
        }
    }
}

#[test]
#[ignore = "long"]
fn an_idle_region_does_not_reduce_another_regions_spike() {
    for (size, first, pause, second) in [(100, 20, 30, 70), (10_000, 200, 7, 9_000)] {
        let mut sim = three(&hourly_quota(size));
        assert_eq!(spike(&mut sim, 1, first), first);
        idle(&mut sim, s(pause));
        assert_eq!(spike(&mut sim, 2, second), second);
    }
}

fn per_minute(quota: u64) -> Policy {
    let (per, algorithm) = (Period::Calendar(Minute), Algorithm::FixedWindow);
    Policy { limit: Limit::Quota(Quota { quota, per, algorithm }), ..hourly_quota(quota) }
}

#[test]
#[ignore = "long"]
fn one_request_can_have_a_whole_quota_with_the_reserves_of_other_regions() {
    let mut cases = Cases::default();
    for (policy, cost) in
        [(per_minute(10), 9), (per_minute(10), 10), (per_minute(1_000), 1_000), (hourly_quota(1_000), 1_000)]
    {
        let mut sim = three(&waiting(s(1), policy.clone()));
        sim.set_cost(Tokens::whole(cost));
        let regions: &[usize] = if policy.has_standing_allotments() { &[1, 1, 2] } else { &[1] };
        for (window, region) in regions.iter().enumerate() {
            let passed = [*region, 0].map(|region| sim.request(region).admitted);
            cases.check(
                passed == [true, false],
                format!("{cost} of {}, window {window}: {passed:?}", name(&policy)),
            );
            idle(&mut sim, s(60));
        }
    }
    cases.assert_all_met();
}

/// Region 1 was `busy` two minutes ago, so it holds most of this window as a standing allotment.
fn held_by_idle_region(policy: &Policy, busy: usize) -> Script {
    let mut sim = start(policy, &apart(3, 40), 1);
    for _ in 0..2 {
        assert_eq!(spike(&mut sim, 1, busy), busy);
    }
    idle(&mut sim, s(118));
    sim
}

#[test]
#[ignore = "long"]
fn a_crowd_gets_the_standing_allotment_of_an_idle_region() {
    let mut cases = Cases::default();
    for mode in [Mode::Strict, Mode::Approximate { max_overshoot: Fraction::percent(20) }] {
        for (quota, crowd) in [(100, 95), (20, 17)] {
            for gap in [0, 1, 2, 3, 5, 10, 20] {
                let mut sim =
                    held_by_idle_region(&Policy { mode, ..per_minute(quota) }, quota as usize * 2 / 5);
                let from = sim.now();
                let passed = admitted(sim.play((0..crowd).map(|n| (from + ms(gap * n), 2)), from + s(3)));
                let case = format!("{}, every {gap} ms: {passed} of {crowd}", mode.name());
                cases.check(passed == crowd as usize, case);
            }
        }
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn a_request_is_served_while_its_region_returns_its_tokens() {
    for later in (0..200).step_by(20) {
        let mut sim = held_by_idle_region(&reserving(0, per_minute(100)), 40);
        sim.set_cost(Tokens::whole(25));
        assert!(sim.request(2).admitted, "this empties the pool");
        sim.set_cost(Tokens::whole(1));
        let from = sim.now() + s(2);
        assert_eq!(
            admitted(sim.play([(from, 2), (from + ms(later), 1)], from + s(2))),
            2,
            "{later} ms later"
        );
    }
}

/// A key can expire within its window if cluster time stalls.
#[test]
fn an_expired_allotment_is_not_granted_again() {
    let mut sim = three(&reserving(0, hourly_quota(100)));
    assert_eq!(spike(&mut sim, 1, 30), 30);
    sim.expire_keys(1);
    let later: usize = (0..3).map(|_| spike(&mut sim, 1, 40)).sum();
    assert!((50..=70).contains(&later), "{later}");
}

#[test]
#[ignore = "long"]
fn the_last_token_is_usable_anywhere() {
    for size in [4, 20, 100, 1_000] {
        for regions in [[0, 1, 2], [2, 1, 0], [1, 1, 1]] {
            let mut sim = three(&hourly_quota(size as u64));
            let mut passed: usize = regions.iter().map(|region| spike(&mut sim, *region, size / 4)).sum();
            let mut turns = regions.into_iter().cycle().take(2 * size + 9);
            while let Some(region) = turns.next().filter(|_| passed < size) {
                passed += spike(&mut sim, region, 1);
            }
            assert_eq!((passed, spike(&mut sim, 0, 3)), (size, 0), "{regions:?}");
        }
    }
}

#[test]
fn unspent_tokens_return_after_a_partition() {
    let mut sim = three(&hourly_quota(1_000));
    assert_eq!(spike(&mut sim, 2, 30), 30);
    sim.partition(2);
    assert_eq!(spike(&mut sim, 2, 20), 20, "the partitioned region spends its allotment");
    let others = spike(&mut sim, 0, 1_000);
    assert!(others < 950, "{others}");
    sim.heal(2);
    for _ in 0..10 {
        spike(&mut sim, 1, 980 - others);
    }
    assert_eq!(admitted(sim.calls()), 1_000);
}

/// Cluster time stands still at 5 s past the minute for 100 s. Region 1 is cut off, and runs on.
#[test]
fn a_share_does_not_move_in_a_window_that_a_region_entered_early() {
    let given_to = |region: usize| {
        let weights = (0..3).map(|i| (format!("r{i}").into(), u32::from(i == region))).collect();
        Policy { mode: Mode::Split, weights, ..per_minute(100) }
    };
    let mut sim = three(&given_to(1));
    sim.partition(1);
    [0, 2].into_iter().for_each(|region| sim.step_wall_clock(region, s(-100)));
    sim.play([], s(60));
    assert_eq!(spike(&mut sim, 1, 100), 100, "region 1 is in the second window");
    sim.heal(1);
    sim.change_policy(given_to(2));
    sim.play([], s(160));
    assert_eq!(spike(&mut sim, 2, 100), 0, "now the others are too");
    sim.play([], s(220));
    assert_eq!(spike(&mut sim, 2, 100), 100, "the third window has the new shares");
}

#[test]
fn what_is_refunded_in_a_partition_is_usable_there_and_afterwards_anywhere() {
    let mut cases = Cases::default();
    for lasts in [10, 150] {
        let mut sim = three(&waiting(s(1), reserving(0, hourly_quota(1_000))));
        assert!(ask(&sim, 2, 900).allowed);
        idle(&mut sim, s(5));
        sim.partition(2);
        idle(&mut sim, s(5));
        assert!(ask(&sim, 2, -900).allowed);
        idle(&mut sim, s(10));
        let is_served = ask(&sim, 2, 500).allowed;
        cases.check(is_served, format!("in a partition of {lasts} s more"));
        idle(&mut sim, s(lasts));
        sim.heal(2);
        idle(&mut sim, s(10));
        cases.check(
            ask(&sim, 1, if is_served { 500 } else { 1_000 }).allowed,
            format!("after {lasts} s more"),
        );
    }
    cases.assert_all_met();
}

#[test]
fn a_request_gets_all_that_is_left_in_other_regions_and_no_overshoot_on_top() {
    let mode = Mode::Approximate { max_overshoot: Fraction::percent(10) };
    let mut sim = three(&waiting(s(1), Policy { mode, ..hourly_quota(500) }));
    assert!(ask(&sim, 0, 20).allowed && ask(&sim, 1, 20).allowed);
    idle(&mut sim, s(4));
    assert!(!ask(&sim, 2, 465).allowed);
    assert!(ask(&sim, 2, 460).allowed);
}

#[test]
fn a_region_takes_no_stock_that_it_would_return_at_once() {
    let mut cases = Cases::default();
    for spent in [80, 160, 240] {
        let mut sim = three(&waiting(s(1), hourly_quota(1_000)));
        assert!(ask(&sim, 0, spent).allowed);
        idle(&mut sim, s(10));
        let before = sim.lease_requests();
        assert!(ask(&sim, 1, 80).allowed);
        idle(&mut sim, s(10));
        let asked = sim.lease_requests() - before;
        cases.check(asked <= 5, format!("{asked} lease requests after {spent} were spent"));
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn a_region_counts_on_the_pool_from_the_start_of_the_first_pooled_window() {
    let (per, algorithm) = (Period::Calendar(Minute), Algorithm::FixedWindow);
    let pooled = waiting(s(1), Script::policy(Limit::Quota(Quota { quota: 900, per, algorithm })));
    let mut cases = Cases::default();
    for (seed, start) in (1..).zip([Script::start, Script::with_replicas]) {
        let split = Policy { mode: Mode::Split, ..pooled.clone() };
        let mut sim = start(split, &apart(3, 180), seed).expect("the simulation starts");
        sim.change_policy(pooled.clone());
        idle(&mut sim, s(15));
        let retry = ask(&sim, 1, 800).retry_after.expect("the next window");
        idle(&mut sim, retry + ms(10));
        let again = ask(&sim, 1, 800);
        cases.check(again.allowed, format!("seed {seed}: {:?}", again.reason));
    }
    cases.assert_all_met();
}
