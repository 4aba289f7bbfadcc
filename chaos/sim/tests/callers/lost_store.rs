//! What a busy tenant gets right after its region's store has lost its data.

use crate::support::*;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota};
use quorate_quota::policy::{Mode, OnStoreFailure};
use quorate_quota::verdict::Reason;

/// A strict quota of 100 per minute, without reserves.
fn per_minute() -> Policy {
    let (per, algorithm) = (Period::Calendar(Minute), Algorithm::FixedWindow);
    reserving(0, Script::policy(Limit::Quota(Quota { quota: 100, per, algorithm })))
}

/// Sends requests this many milliseconds `apart`. Counts their denials, and those that say `over_limit`.
fn steady(sim: &mut Script, apart: i64, seconds: i64) -> (usize, usize) {
    let start = sim.now();
    let arrivals = (0..(seconds * 1_000 + apart - 1) / apart).map(|number| (start + ms(number * apart), 1));
    let calls = sim.play(arrivals, start + s(seconds));
    (count(calls, Call::is_denied), count(calls, |call| call.reason == Some(Reason::OverLimit)))
}

#[test]
#[ignore = "long"]
fn allow_and_count_denies_nobody_for_a_loss_of_data() {
    let denied = |on_store_failure| {
        let mut sim = three(&Policy { on_store_failure, ..approximate(10, Second, 20) });
        steady(&mut sim, 125, 20);
        sim.lose_data(1);
        steady(&mut sim, 125, 90).0
    };
    assert!(denied(OnStoreFailure::Allow) > 0, "the lost lease is missed");
    assert_eq!(denied(OnStoreFailure::AllowAndCount), 0);
}

#[test]
fn a_quota_that_was_spent_before_the_loss_is_not_said_to_be_withheld() {
    for (before, reason) in [(100, Reason::OverLimit), (1, Reason::Withheld)] {
        let mut sim = three(&waiting(s(1), reserving(30, hourly_quota(100))));
        assert_eq!(spike(&mut sim, 1, before), before);
        idle(&mut sim, s(5));
        sim.lose_data(1);
        idle(&mut sim, s(5));
        spike(&mut sim, 2, 100);
        idle(&mut sim, s(5));
        assert_eq!([1, 2].map(|region| sim.request(region).reason), [Some(reason); 2]);
    }
}

#[test]
fn a_split_quota_says_withheld_for_what_its_account_has_lost_unspent() {
    for (before, reason) in [(1_000, Reason::OverLimit), (10, Reason::Withheld)] {
        let mut sim = three(&Policy { mode: Mode::Split, ..hourly_quota(3_000) });
        assert!(ask(&sim, 1, before).allowed);
        idle(&mut sim, s(5));
        sim.lose_data(1);
        idle(&mut sim, s(5));
        let denial = ask(&sim, 1, (1_000 - before).max(1));
        assert_eq!(denial.reason, reason, "after {before}");
        assert_eq!(ask(&sim, 1, 1_001 - before).reason, Reason::OverLimit, "after {before}");
    }
}

#[test]
fn a_lost_allotment_of_a_short_window_is_given_back() {
    let (per, algorithm) = (Period::Calendar(Minute), Algorithm::FixedWindow);
    let mut sim = three(&reserving(0, Script::policy(Limit::Quota(Quota { quota: 100, per, algorithm }))));
    assert!(sim.request(1).admitted);
    idle(&mut sim, s(3));
    sim.lose_data(1);
    idle(&mut sim, s(6));
    sim.give_back();
    idle(&mut sim, s(2));
    assert!(spike(&mut sim, 2, 100) >= 99);
}

#[test]
fn a_tenant_within_its_rate_is_not_over_its_limit_while_its_lost_lease_lasts() {
    let mut sim = three(&reserving(0, strict(10, Second, 20)));
    steady(&mut sim, 143, 20);
    sim.lose_data(1);
    let (denied, over_limit) = steady(&mut sim, 143, 30);
    assert!(denied > 0, "the lost lease is missed");
    assert_eq!(over_limit, 0, "of {denied} denials");
}

#[test]
fn a_reserve_that_was_returned_before_the_loss_is_not_given_back() {
    let mut sim =
        three(&Policy { keeps_usage: Some(s(3_600)), ..waiting(s(0), reserving(30, hourly_quota(100))) });
    // Its lease request draws all reserves, and it never comes back.
    assert!(!ask(&sim, 1, 100).allowed);
    idle(&mut sim, s(15));
    sim.lose_data(2);
    idle(&mut sim, s(15));
    sim.give_back();
    sim.report(0, Tokens::whole(40));
    idle(&mut sim, s(5));
    assert_eq!(sim.remaining(0), Some(60));
}

#[test]
fn a_returned_reserve_is_not_given_back_to_a_quota_without_usage() {
    let mut sim = three(&waiting(s(1), reserving(30, hourly_quota(900))));
    assert!(ask(&sim, 2, 900).allowed && ask(&sim, 2, -300).allowed);
    idle(&mut sim, s(5));
    sim.lose_data(1);
    idle(&mut sim, s(6));
    sim.give_back();
    idle(&mut sim, s(5));
    assert_eq!(spike(&mut sim, 2, 500), 300);
}

#[test]
fn a_returned_reserve_outlasts_the_region_s_next_request() {
    for asks_first in [true, false] {
        let mut sim = three(&waiting(s(1), reserving(30, hourly_quota(900))));
        assert!(ask(&sim, 2, 900).allowed && ask(&sim, 2, -900).allowed);
        idle(&mut sim, s(5));
        sim.lose_data(1);
        idle(&mut sim, s(6));
        assert!(!asks_first || ask(&sim, 1, 1).allowed);
        sim.give_back();
        idle(&mut sim, s(5));
        assert!(asks_first || ask(&sim, 1, 1).allowed);
        idle(&mut sim, s(5));
        assert_eq!(spike(&mut sim, 2, 1_000), 899, "asks first: {asks_first}");
    }
}

#[test]
#[ignore = "long"]
fn the_pool_and_the_store_agree_on_a_loss_just_before_a_window() {
    let (per, algorithm) = (Period::Length { seconds: 120 }, Algorithm::FixedWindow);
    let policy = reserving(30, Script::policy(Limit::Quota(Quota { quota: 900, per, algorithm })));
    for (before, is_listed) in [(200, true), (700, true), (1_300, false), (1_800, false)] {
        let mut sim = three(&policy);
        let left = ask(&sim, 0, 0).reset;
        idle(&mut sim, left - ms(before));
        sim.lose_data(1);
        idle(&mut sim, s(8));
        let whole = ask(&sim, 1, 900);
        assert_eq!(sim.withheld().is_some(), is_listed, "{before} ms");
        assert_eq!(whole.reason, if is_listed { Reason::Withheld } else { Reason::Ok }, "{before} ms");
        sim.give_back();
        idle(&mut sim, s(5));
        assert_eq!(spike(&mut sim, 1, 1_000), if is_listed { 900 } else { 0 }, "{before} ms");
    }
}

#[test]
fn a_lost_allotment_is_never_said_to_be_spent() {
    for after in (0..1_200).step_by(100) {
        let mut sim = three(&per_minute());
        assert!(ask(&sim, 1, 60).allowed && ask(&sim, 1, -60).allowed);
        idle(&mut sim, s(3));
        sim.lose_data(1);
        idle(&mut sim, ms(after));
        assert_ne!(ask(&sim, 2, 100).reason, Reason::OverLimit, "{after} ms after the loss");
    }
}

#[test]
fn replicas_count_what_is_given_back_of_a_split_quota() {
    let policy = Policy { mode: Mode::Split, ..hourly_quota(3_000) };
    let mut sim = Script::with_replicas(policy, &apart(3, 80), 1).expect("the simulation starts");
    let of_daemons = |sim: &Script| [(); 3].map(|()| sim.remaining(1));
    sim.lose_data(1);
    // Its Redis may have failed over, so the new data starts late.
    idle(&mut sim, s(40));
    assert!((0..3).all(|_| ask(&sim, 1, 1).allowed));
    assert_eq!(of_daemons(&sim), [Some(897); 3]);
    sim.give_back();
    idle(&mut sim, s(3));
    assert_eq!(of_daemons(&sim), [Some(997); 3]);
    assert_eq!(spike(&mut sim, 1, 1_000), 997);
}

#[test]
fn a_loss_of_data_does_not_hide_a_lease_that_a_partition_has_ended() {
    let mut sim = three(&waiting(s(1), reserving(0, strict(5, Hour, 10))));
    assert!(ask(&sim, 0, 2).allowed);
    idle(&mut sim, ms(1_500));
    sim.partition(0);
    idle(&mut sim, s(11));
    // Its lease request replaces the record once the region is back.
    assert!(!ask(&sim, 0, 5).allowed);
    idle(&mut sim, s(10));
    sim.heal(0);
    idle(&mut sim, s(3));
    sim.lose_data(0);
    idle(&mut sim, s(30));
    assert_eq!(ask(&sim, 2, 8).reason, Reason::NoLease);
}

#[test]
fn a_lost_standing_allotment_is_withheld_in_a_window_that_nobody_has_opened() {
    let mut sim = three(&per_minute());
    let left = ask(&sim, 1, 30).reset;
    idle(&mut sim, left + s(5));
    sim.lose_data(1);
    idle(&mut sim, s(5));
    for region in [2, 1, 0] {
        assert_eq!(ask(&sim, region, 100).reason, Reason::Withheld, "region {region}");
        idle(&mut sim, s(3));
    }
}

#[test]
fn a_returned_reserve_that_is_lost_shrinks_with_its_quota() {
    let quota =
        |size| Policy { keeps_usage: Some(s(3_600)), ..waiting(s(1), reserving(30, hourly_quota(size))) };
    let mut sim = three(&quota(900));
    assert!(ask(&sim, 2, 900).allowed && ask(&sim, 2, -900).allowed);
    idle(&mut sim, s(5));
    sim.lose_data(1);
    idle(&mut sim, s(5));
    sim.change_policy(quota(300));
    idle(&mut sim, s(20));
    assert_eq!([300, 100].map(|count| spike(&mut sim, 2, count)), [300, 0]);
}

#[test]
fn what_lost_data_had_used_is_not_withheld_after_a_give_back() {
    let mut sim =
        three(&Policy { keeps_usage: Some(s(3_600)), ..waiting(s(1), reserving(30, hourly_quota(900))) });
    assert!(ask(&sim, 1, 20).allowed);
    idle(&mut sim, s(5));
    sim.lose_data(1);
    idle(&mut sim, s(6));
    sim.give_back();
    idle(&mut sim, s(5));
    assert!(ask(&sim, 2, 880).allowed);
    // Its usage is not reported yet.
    assert_eq!(ask(&sim, 0, 1).reason, Reason::OverLimit);
}
