//! A denial's reason, numbers and retry are true, for every kind of limit.

use crate::support::*;
use quorate_quota::limit::{Algorithm, Concurrent, Limit, Period, Quota};
use quorate_quota::policy::{Mode, OnStoreFailure};
use quorate_quota::verdict::Reason;

/// With the default `wait`.
fn bucket(per_minute: u64, burst: u64) -> Policy {
    waiting(s(1), strict(per_minute, Minute, burst))
}

fn daily(algorithm: Algorithm, quota: u64) -> Policy {
    let per = Period::Length { seconds: 86_400 };
    Script::policy(Limit::Quota(Quota { quota, per, algorithm })).as_written()
}

/// Limits of 100 that hardly grow during a test.
fn hundreds() -> [Policy; 3] {
    [bucket(1, 100), daily(Algorithm::FixedWindow, 100), daily(Algorithm::SlidingLog, 100)]
}

#[test]
fn a_denial_has_the_numbers_of_a_read() {
    for policy in hundreds() {
        let mut sim = three(&policy);
        assert!(ask(&sim, 0, 40).allowed);
        idle(&mut sim, s(6));
        let (read, denial) = (ask(&sim, 1, 0), ask(&sim, 1, 80));
        assert_eq!(
            (denial.reason, denial.remaining),
            (Reason::OverLimit, read.remaining),
            "{}",
            name(&policy)
        );
        for (of_read, of_denial) in
            [(Some(read.reset), Some(denial.reset)), (read.until_full, denial.until_full)]
        {
            let apart = of_read.unwrap_or_default() - of_denial.unwrap_or_default();
            assert!(apart.0.abs() < s(1).0, "{read:?}\n{denial:?}");
        }
    }
}

#[test]
fn a_cut_off_region_knows_a_tenant_that_is_over_its_limit() {
    for policy in hundreds() {
        let mut sim = three(&policy);
        assert!(ask(&sim, 2, 90).allowed);
        idle(&mut sim, s(6));
        sim.partition(2);
        for pause in [4, 30] {
            idle(&mut sim, s(pause));
            let denial = ask(&sim, 2, 50);
            assert_eq!(denial.reason, Reason::OverLimit, "{} after {pause} s", name(&policy));
            assert!(denial.retry_after > Some(s(35 * 60)), "{denial:?}");
        }
    }
}

#[test]
fn a_cut_off_region_shows_its_own_tokens_whatever_the_cost() {
    for policy in hundreds() {
        let mut sim = three(&policy);
        sim.partition(2);
        idle(&mut sim, s(16));
        // An idle region of the simulation notices the partition by its first lease request.
        let [small, large, read] = [50, 99, 0].map(|cost| ask(&sim, 2, cost));
        assert_eq!(small.reason, Reason::NoLease, "{}", name(&policy));
        assert_eq!([small.remaining, large.remaining], [read.remaining; 2], "{}", name(&policy));
    }
}

#[test]
fn a_retry_passes_although_other_regions_hold_the_refill() {
    let mut cases = Cases::default();
    for pause in [0, 1, 3] {
        let mut sim = three(&bucket(30, 20));
        assert!(ask(&sim, 0, 9).allowed && ask(&sim, 1, 9).allowed);
        idle(&mut sim, s(pause));
        let retry = ask(&sim, 2, 6).retry_after.expect("a denial");
        idle(&mut sim, s(retry.ceil_seconds()));
        let again = ask(&sim, 2, 6);
        cases.check(
            again.allowed && retry < s(16),
            format!("after {pause} s: {retry:?}, then {:?}", again.retry_after),
        );
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn a_roaming_caller_gets_the_last_tokens_of_a_quota() {
    for gap in [0, 20, 300] {
        let mut sim = three(&daily(Algorithm::FixedWindow, 1_000));
        assert!(ask(&sim, 0, 880).allowed);
        let mut reasons = Vec::new();
        for number in 0..120 {
            idle(&mut sim, ms(gap));
            reasons.push(ask(&sim, number % 3, 1).reason);
        }
        assert_eq!(reasons.iter().position(|reason| *reason != Reason::Ok), None, "{gap} ms: {reasons:?}");
    }
}

#[test]
fn lost_credit_is_not_deducted_from_what_remains() {
    let mode = Mode::Approximate { max_overshoot: Fraction::percent(30) };
    let mut sim = three(&waiting(s(1), reserving(0, Policy { mode, ..hourly_quota(1_000) })));
    sim.lose_data(1);
    idle(&mut sim, s(5));
    assert_eq!([1, 2].map(|region| sim.remaining(region)), [Some(1_000); 2]);
    sim.set_cost(Tokens::whole(900));
    assert!(sim.request(1).admitted);
    idle(&mut sim, s(5));
    assert_eq!([1, 2].map(|region| sim.remaining(region)), [Some(100); 2]);
    sim.set_left(Tokens::whole(400)).expect("a window");
    idle(&mut sim, s(5));
    assert_eq!([1, 2].map(|region| sim.remaining(region)), [Some(400); 2]);
}

#[test]
fn without_its_store_a_region_serves_its_share_of_an_unused_sliding_limit_once() {
    for mode in [Mode::Split, Mode::Approximate { max_overshoot: Fraction::percent(100) }] {
        let logins = reserving(0, daily(Algorithm::SlidingLog, 6));
        let mut sim = three(&Policy { mode, on_store_failure: OnStoreFailure::Local, ..logins }.as_written());
        assert!(ask(&sim, 2, 1).allowed, "{mode:?}");
        for expected in [[2, 0], [0, 0]] {
            let passed = [1, 2].map(|region| {
                sim.stop_store(region, s(5));
                (0..8).filter(|_| ask(&sim, region, 1).allowed).count()
            });
            assert_eq!(passed, expected, "{mode:?}");
            let denial = ask(&sim, 2, 1);
            assert_eq!(denial.reason, Reason::StoreUnavailable, "{mode:?} at {:?}: {denial:?}", sim.now());
            idle(&mut sim, s(20));
            ask(&sim, 1, 0);
            ask(&sim, 2, 0);
        }
    }
}

#[test]
#[ignore = "long"]
fn a_caller_that_cannot_wait_finds_the_last_tokens_at_its_retry() {
    let mut sim = three(&waiting(s(0), daily(Algorithm::FixedWindow, 4)));
    for _ in 0..4 {
        let first = ask(&sim, 1, 1);
        assert_eq!(first.reason, Reason::NoLease);
        idle(&mut sim, s(first.retry_after.expect("a retry").ceil_seconds()));
        assert_eq!(ask(&sim, 1, 1).reason, Reason::Ok);
        idle(&mut sim, s(10));
    }
}

#[test]
#[ignore = "long"]
fn an_approximate_sliding_limit_in_one_region_knows_when_its_slots_free() {
    let mode = Mode::Approximate { max_overshoot: Fraction::percent(1) };
    let mut sim = start(&Policy { mode, ..daily(Algorithm::SlidingLog, 20) }, &apart(1, 0), 1);
    assert!(ask(&sim, 0, 20).allowed);
    idle(&mut sim, s(3_600));
    let denial = ask(&sim, 0, 12);
    assert!(denial.retry_after.is_some_and(|retry| retry < s(84_000)), "{denial:?}");
}

#[test]
fn remaining_counts_the_part_of_another_region_s_debt_that_its_credit_covers() {
    let mut sim = three(&waiting(s(1), approximate(1_000, Day, 1_000)));
    sim.report(2, Tokens::whole(1_001));
    idle(&mut sim, s(5));
    let admitted = ask(&sim, 1, 1);
    assert_eq!((admitted.allowed, admitted.remaining), (true, 0));
    assert_eq!([0, 1, 2].map(|region| sim.remaining(region)), [Some(0); 3]);
}

#[test]
#[ignore = "long"]
fn remaining_is_true_while_a_region_returns_empty_burst() {
    let mut cases = Cases::default();
    for seed in 1..=12 {
        let sim = start(&reserving(0, bucket(1, 100_000)), &apart(3, 80), seed);
        sim.slow_store(2, ms(8));
        let mut left = 100_000;
        for cost in [5_000, 30_000, 10_000] {
            assert!(ask(&sim, 2, cost).allowed);
            left -= cost as u64;
            let all = [(); 20].map(|()| ask(&sim, 2, 0).remaining);
            let is_true = all.iter().all(|remaining| remaining.abs_diff(left) <= 1);
            cases.check(is_true, format!("seed {seed}: {all:?} of {left}"));
        }
    }
    cases.assert_all_met();
}

#[test]
fn permits_that_another_region_has_just_stocked_are_not_said_to_be_in_use() {
    let limit = Limit::Concurrent(Concurrent { permits: 1_000, ttl: s(60) });
    for (cost, reason) in [(980, Reason::NoLease), (981, Reason::OverLimit)] {
        let mut sim = three(&waiting(s(0), reserving(0, Script::policy(limit.clone()))));
        let mut acquire = |region, cost| {
            idle(&mut sim, ms(700));
            sim.acquire(region, cost).map(|verdict| verdict.reason)
        };
        assert_eq!([acquire(1, 20), acquire(1, 20)], [Some(Reason::NoLease), Some(Reason::Ok)]);
        assert_eq!(acquire(2, cost), Some(reason), "a cost of {cost}");
    }
}

#[test]
fn a_replica_waits_for_a_lease_again_after_a_partition() {
    let policy = waiting(s(3), reserving(0, daily(Algorithm::SlidingLog, 1_000)));
    let mut sim = Script::with_replicas(policy, &apart(3, 400), 1).expect("the simulation starts");
    assert!(ask(&sim, 1, 1).allowed);
    // Requests go to the region's three daemons in turn.
    let of_daemons = |sim: &Script| [(); 3].map(|()| ask(sim, 2, 300).reason);
    sim.partition(2);
    for _ in 0..2 {
        assert_eq!(of_daemons(&sim), [Reason::NoLease; 3]);
        idle(&mut sim, s(2));
    }
    sim.heal(2);
    idle(&mut sim, s(4));
    assert_eq!(of_daemons(&sim), [Reason::Ok; 3]);
}
