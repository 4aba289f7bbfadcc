//! What a busy tenant gets right after its region's store has lost its data.

use crate::support::*;
use quorate::quota::limit::{Algorithm, Limit, Period, Quota};
use quorate::quota::policy::{Mode, OnStoreFailure};
use quorate::quota::verdict::Reason;

/// Sends requests this many milliseconds `apart`. Counts their denials, and those that say `over_limit`.
fn steady(sim: &mut Script, apart: i64, seconds: i64) -> (usize, usize) {
    let start = sim.now();
    let arrivals = (0..(seconds * 1_000 + apart - 1) / apart).map(|number| (start + ms(number * apart), 1));
    let calls = sim.play(arrivals, start + s(seconds));
    (count(calls, Call::is_denied), count(calls, |call| call.reason == Some(Reason::OverLimit)))
}

#[test]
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
