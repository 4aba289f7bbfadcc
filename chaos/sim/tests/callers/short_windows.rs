//! Standing allotments of customers, and with `on_partition: keep`.

use crate::support::*;
use quorate_bugs::Bug;
use quorate_quota::customers::CustomerTerms;
use quorate_quota::limit::{Algorithm, Amount, Limit, Period, Quota};
use quorate_quota::policy::{LimitOverride, Mode, OnPartition, Plans};
use quorate_quota::verdict::Reason;
use quorate_sim::with_bug;
use std::sync::Arc;

const WINDOW: Micros = s(5);

/// A quota without reserves.
fn quota(quota: u64, seconds: u32) -> Policy {
    let (per, algorithm) = (Period::Length { seconds }, Algorithm::FixedWindow);
    reserving(0, Script::policy(Limit::Quota(Quota { quota, per, algorithm })))
}

/// 100 in each [`WINDOW`].
fn plain() -> Policy {
    quota(100, 5)
}

/// The same for customers, who have 20 on the plan `small`.
fn sold() -> Policy {
    let plans =
        Plans { customer_key: (*plain().name).into(), amounts: [("small".into(), Amount::Quota(20))].into() };
    Policy { plans: Some(Arc::new(plans)), ..plain() }.as_written()
}

fn small() -> CustomerTerms {
    CustomerTerms { plan: Some("small".into()), ..CustomerTerms::default() }
}

fn keeping(policy: Policy) -> Policy {
    Policy { on_partition: Some(OnPartition::Keep), ..policy }
}

/// Runs until the `count`th next window has just begun.
fn turn(sim: &mut Script, count: i64) {
    sim.play([], Micros((sim.now().0 / WINDOW.0 + count) * WINDOW.0) + ms(200));
}

/// Region 1 has had a request in the previous window.
fn warm(mut sim: Script) -> Script {
    turn(&mut sim, 1);
    assert!(sim.request(1).has_waited());
    turn(&mut sim, 1);
    sim
}

/// Like [`spike`], but counts only the requests that pass without a wait.
fn at_once(sim: &mut Script, region: usize, size: usize) -> usize {
    let calls = sim.play(vec![(sim.now(), region); size], sim.now() + s(1));
    count(calls, |call| call.admitted && !call.has_waited())
}

#[test]
fn a_returning_customer_has_half_of_its_own_quota_at_once() {
    for (terms, quota) in [(CustomerTerms::default(), 100), (small(), 20)] {
        let sim = three(&sold());
        sim.set_terms(terms);
        let mut sim = warm(sim);
        assert_eq!(at_once(&mut sim, 1, quota + 5), quota / 2);
        assert_eq!(admitted(sim.calls()), 1 + quota);
    }
}

#[test]
#[ignore = "long"]
fn a_smaller_plan_is_served_exactly_in_any_region() {
    for policy in [sold(), keeping(sold())] {
        for region in [1, 2] {
            let mut sim = warm(three(&policy));
            sim.set_terms(small());
            for window in 0..4 {
                turn(&mut sim, 1);
                assert_eq!(spike(&mut sim, region, 30), 20, "region {region}, window {window}");
            }
        }
    }
}

#[test]
#[ignore = "long"]
fn both_sides_of_a_partition_have_half_of_every_window() {
    for (policy, kept) in [(keeping(plain()), 50), (keeping(sold()), 50), (sold(), 0)] {
        let mut sim = warm(three(&policy));
        sim.partition(1);
        turn(&mut sim, 3);
        for _ in 0..3 {
            turn(&mut sim, 1);
            assert_eq!((spike(&mut sim, 1, 60), spike(&mut sim, 2, 110)), (kept, 100 - kept));
            assert_eq!(sim.request(1).reason, Some(Reason::NoLease));
        }
        sim.heal(1);
        turn(&mut sim, 2);
        assert_eq!(spike(&mut sim, 2, 110), 100);
    }
}

#[test]
fn a_region_that_is_not_heard_returns_nothing() {
    let mut sim = warm(three(&keeping(sold())));
    sim.mute(1);
    turn(&mut sim, 3);
    for _ in 0..2 {
        turn(&mut sim, 1);
        assert_eq!((spike(&mut sim, 2, 60), spike(&mut sim, 1, 60)), (50, 50));
    }
}

#[test]
fn a_loss_of_data_in_a_partition_costs_only_its_window() {
    let mut sim = warm(three(&keeping(sold())));
    sim.partition(1);
    turn(&mut sim, 4);
    assert_eq!(spike(&mut sim, 1, 30), 30);
    sim.lose_data(1);
    idle(&mut sim, s(1));
    assert_eq!(spike(&mut sim, 1, 60), 0);
    turn(&mut sim, 2);
    assert_eq!(spike(&mut sim, 1, 60), 50);
}

#[test]
fn the_majority_has_half_of_a_smaller_plan_that_the_holder_has_heard_of() {
    let mut sim = warm(three(&keeping(sold())));
    sim.set_terms(small());
    turn(&mut sim, 2);
    sim.partition(1);
    turn(&mut sim, 4);
    assert_eq!((spike(&mut sim, 1, 30), spike(&mut sim, 2, 30)), (10, 10));
}

#[test]
#[ignore = "long"]
fn replicas_get_the_kept_part_even_after_their_member_restarts() {
    let sim = Script::with_replicas(keeping(sold()), &apart(3, 80), 1);
    let mut sim = warm(sim.expect("the simulation starts"));
    // The simulation's Raft forgets commits at a restart, back to the last change of a customer.
    sim.register();
    idle(&mut sim, s(1));
    sim.partition(1);
    turn(&mut sim, 3);
    for _ in 0..2 {
        // The region's three daemons take turns, with five requests each.
        for window in 0..3 {
            turn(&mut sim, 1);
            assert_eq!(spike(&mut sim, 1, 5), 5, "window {window}");
        }
        sim.restart(1);
        turn(&mut sim, 3);
    }
}

/// Asserts that a `history` admits exactly the `limit` in its last window, and more with the `bug`.
#[track_caller]
fn assert_caught(bug: Bug, limit: usize, history: fn() -> usize) {
    assert_eq!(history(), limit);
    match with_bug(Some(bug), || std::panic::catch_unwind(history)).expect("a build with hooks") {
        Ok(admitted) => assert!(admitted > limit, "{bug}: {admitted}"),
        Err(panic) => assert!(panic.downcast_ref::<String>().is_some_and(|text| text.starts_with("Q1"))),
    }
}

#[test]
fn a_smaller_plan_holds_before_the_pool_has_fitted_the_allotment() {
    assert_caught(Bug::StandingAboveLimit, 20, || {
        // The pool fits a bucket that takes overrides only when a region runs low.
        let mut sim = warm(three(&Policy { limit_override: Some(LimitOverride::Global), ..sold() }));
        sim.set_terms(small());
        turn(&mut sim, 1);
        spike(&mut sim, 1, 30)
    });
}

#[test]
fn a_kept_part_counts_while_its_region_has_not_heard_that_it_has_ended() {
    for bug in [Bug::KeptStandingUncounted, Bug::KeptStandingReducedAtOnce] {
        assert_caught(bug, 100, || {
            let mut sim = warm(three(&keeping(sold())));
            sim.partition(1);
            sim.change_policy(sold());
            turn(&mut sim, 4);
            spike(&mut sim, 1, 60) + spike(&mut sim, 2, 60)
        });
    }
}

#[test]
fn an_ended_part_counts_in_the_window_in_which_its_region_returns() {
    assert_caught(Bug::KeptStandingFreedMidWindow, 99, || {
        let mut sim = three(&keeping(quota(100, 30)));
        assert_eq!(spike(&mut sim, 1, 1), 1);
        sim.partition(1);
        sim.change_policy(keeping(quota(99, 30)));
        // The second window begins at 25 s.
        sim.play([], s(26));
        assert_eq!(spike(&mut sim, 1, 10), 10);
        sim.heal(1);
        idle(&mut sim, s(20));
        10 + spike(&mut sim, 2, 100)
    });
}

#[test]
fn what_a_region_has_admitted_alone_counts_everywhere_after_the_partition() {
    let mode = Mode::Approximate { max_overshoot: Fraction::percent(1) };
    let mut sim = three(&Policy { mode, on_partition: Some(OnPartition::Local), ..quota(100, 60) });
    sim.partition(1);
    // The region knows of the partition by the next window, so no request waits for a lease there.
    let window_left = ask(&sim, 1, 10).reset;
    idle(&mut sim, window_left + s(1));
    assert!(ask(&sim, 1, 60).allowed);
    sim.heal(1);
    idle(&mut sim, s(10));
    assert_eq!(ask(&sim, 0, 50).reason, Reason::OverLimit);
    assert!(ask(&sim, 0, 40).allowed);
}
