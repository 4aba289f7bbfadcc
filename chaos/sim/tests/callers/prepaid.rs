//! Prepaid credit is decided in the caller's region, and all of it can be spent.

use crate::support::*;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota};
use quorate_quota::policy::{Mode, Plans};

const LARGE: u64 = 100_000_000;

fn with_credit(quota: u64) -> Script {
    in_mode(Mode::Strict, quota)
}

fn in_mode(mode: Mode, quota: u64) -> Script {
    in_regions(3, mode, quota)
}

fn in_regions(regions: usize, mode: Mode, quota: u64) -> Script {
    let limit = Limit::Quota(Quota { quota, per: Period::Never, algorithm: Algorithm::FixedWindow });
    let policy = reserving(0, Script::policy(limit));
    let plans = Plans { customer_key: policy.name.clone(), amounts: Default::default() };
    let mut sim =
        start(&Policy { mode, plans: Some(plans.into()), ..policy }.as_written(), &apart(regions, 80), 1);
    sim.register();
    idle(&mut sim, s(1));
    sim
}

fn spend(sim: &mut Script, region: usize, cost: i64) -> bool {
    sim.set_cost(Tokens::whole(cost));
    sim.request(region).admitted
}

/// Like the tokens of a chat: 8,000 at the median, with a long tail.
fn chat_cost(rng: &SimRng) -> i64 {
    rng.int(500, rng.pick(&[2_000, 2_000, 10_000, 15_000, 20_000, 30_000, 40_000, 125_000]))
}

#[test]
#[ignore = "long"]
fn hardly_any_request_waits_for_a_large_balance() {
    let mut cases = Cases::default();
    for (gap, regions, requests) in [(ms(9), 1, 1_500), (s(1), 1, 200), (s(1), 3, 400), (s(70), 1, 100)] {
        let (mut sim, rng, mut spent) = (with_credit(LARGE), SimRng::new(1), 0);
        for _ in 0..requests {
            let (cost, now) = (chat_cost(&rng), sim.now());
            sim.set_cost(Tokens::whole(cost));
            sim.play([(now, 2 - rng.index(regions))], now + gap);
            spent += cost.unsigned_abs();
        }
        idle(&mut sim, s(3));
        assert_eq!(admitted(sim.calls()), requests);
        assert_eq!([0, 1, 2].map(|region| sim.remaining(region)), [Some(LARGE - spent); 3]);
        let (waited, asked) = (count(sim.calls(), Call::has_waited), sim.lease_requests());
        let case = format!("every {gap:?} in {regions}: {waited} of {requests} wait, {asked} lease requests");
        cases.check(waited * 50 <= requests, case);
    }
    cases.assert_all_met();
}

#[test]
fn hardly_any_request_waits_for_a_small_balance() {
    let mut cases = Cases::default();
    // The first request in each region waits, and so do the last ones.
    for (regions, called, waits_max) in [(1, 1, 2), (3, 1, 3), (3, 3, 9)] {
        let mut sim = in_regions(regions, Mode::Strict, 40_000);
        sim.set_cost(Tokens::whole(1_000));
        let from = sim.now();
        let calls = sim.play((0..41).map(|n| (from + s(n), regions - 1 - n as usize % called)), from + s(45));
        assert_eq!(admitted(calls), 40);
        let waited = count(calls, |call| call.admitted && call.has_waited());
        cases.check(waited <= waits_max, format!("in {called} of {regions}: {waited} of 40 wait"));
    }
    cases.assert_all_met();
}

#[test]
fn a_region_that_is_away_leaves_half_of_a_small_balance() {
    for spent_elsewhere in [0, 3_000] {
        let mut sim = with_credit(7_000);
        assert!(spend(&mut sim, 2, 1_000));
        idle(&mut sim, s(3));
        assert!(spend(&mut sim, 1, spent_elsewhere));
        idle(&mut sim, s(3));
        sim.partition(2);
        assert!(spend(&mut sim, 1, (6_000 - spent_elsewhere) / 2), "{spent_elsewhere}");
    }
}

#[test]
fn the_loss_of_the_leader_denies_nobody() {
    for gap in [1_000, 20] {
        let mut sim = with_credit(LARGE);
        let steady = |sim: &mut Script| {
            let from = sim.now();
            let calls = sim.play((0..15_000 / gap).map(|n| (from + ms(gap * n), 1)), from + s(15));
            count(calls, |call| !call.admitted || call.has_waited())
        };
        steady(&mut sim);
        sim.partition(0);
        assert_eq!(steady(&mut sim), 0, "every {gap} ms");
    }
}

#[test]
fn a_region_without_callers_holds_at_most_a_fiftieth_of_the_balance() {
    for spent_elsewhere in [1, 80_000] {
        let mut sim = with_credit(100_000);
        assert!(spend(&mut sim, 2, 5_000));
        idle(&mut sim, s(90));
        assert!(spend(&mut sim, 1, spent_elsewhere));
        idle(&mut sim, s(3));
        sim.partition(2);
        assert!(spend(&mut sim, 1, (95_000 - spent_elsewhere) * 98 / 100), "{spent_elsewhere}");
    }
}

#[test]
#[ignore = "long"]
fn the_last_token_of_credit_is_usable_anywhere() {
    for (pause, last) in [(0, 0), (0, 2), (3, 1), (90, 2)] {
        let mut sim = with_credit(10_000);
        (0..3).for_each(|region| assert!(spend(&mut sim, region, 100)));
        idle(&mut sim, s(pause));
        assert!(spend(&mut sim, last, 9_700), "all at once in {last}, after {pause} s");
        assert!((0..3).all(|region| !spend(&mut sim, region, 1)));
    }
    let mut sim = with_credit(300);
    assert_eq!((0..310).position(|n| !spend(&mut sim, n % 3, 1)), Some(300));
}

#[test]
fn a_region_that_is_cut_off_still_tells_the_balance() {
    let mut sim = with_credit(100_000);
    assert!(spend(&mut sim, 2, 10));
    idle(&mut sim, s(3));
    sim.partition(2);
    idle(&mut sim, s(20));
    assert!(spend(&mut sim, 2, 90) && !spend(&mut sim, 2, 5_000));
    assert!(sim.calls()[2].retry_after.is_some());
    assert_eq!(sim.remaining(2), Some(99_900));
    sim.heal(2);
    idle(&mut sim, s(15));
    assert_eq!([0, 1, 2].map(|region| sim.remaining(region)), [Some(99_900); 3]);
}

#[test]
fn approximate_credit_needs_no_first_wait_and_stays_within_its_overshoot() {
    let mut sim = in_mode(Mode::Approximate { max_overshoot: Fraction::percent(3) }, 10_000);
    assert!(spend(&mut sim, 1, 50) && !sim.calls()[0].has_waited());
    idle(&mut sim, s(5));
    assert_eq!([0, 1, 2].map(|region| sim.remaining(region)), [Some(9_950); 3]);
    let more = (0..250).filter(|n| spend(&mut sim, n % 3, 50)).count();
    assert!((199..=205).contains(&more), "{more}");
}

#[test]
#[ignore = "long"]
fn credit_that_was_refunded_in_a_partition_is_usable_anywhere_afterwards() {
    let mut cases = Cases::default();
    // The region notices the partition after the first of these times.
    for (after, lasts) in [(0, 10), (5, 10), (5, 150)] {
        let mut sim = with_credit(1_000);
        assert!(spend(&mut sim, 2, 900));
        idle(&mut sim, s(5));
        sim.partition(2);
        idle(&mut sim, s(after));
        assert!(ask(&sim, 2, -900).allowed);
        idle(&mut sim, s(lasts));
        sim.heal(2);
        idle(&mut sim, s(10));
        cases.check(
            spend(&mut sim, 1, 1_000),
            format!("a refund {after} s into a partition of {lasts} s more"),
        );
    }
    cases.assert_all_met();
}
