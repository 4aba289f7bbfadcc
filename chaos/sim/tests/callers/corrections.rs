//! After a correction, regions admit the stated amount and never more.

use crate::support::*;
use quorate_quota::verdict::Reason;

fn set_left(sim: &mut Script, left: usize) {
    sim.set_left(Tokens::whole(left as i64)).expect("a quota");
}

/// Sends spikes to a region until three in a row admit nothing. Returns the total admitted.
fn admit_all(sim: &mut Script, region: usize, count: usize) -> usize {
    let mut passed = Vec::new();
    while !passed.ends_with(&[0; 3]) {
        passed.push(spike(sim, region, count));
    }
    passed.iter().sum()
}

#[test]
#[ignore = "long"]
fn any_region_admits_exactly_the_corrected_amount() {
    // Each case has the spending per region, out of a quota of 200, and the stated amount.
    for (spent, left) in
        [([200, 0, 0], 60), ([60, 60, 60], 200), ([9, 0, 30], 5), ([0, 0, 0], 0), ([0, 40, 0], 170)]
    {
        for region in [0, 2] {
            let mut sim = three(&hourly_quota(200));
            for (spender, count) in spent.into_iter().enumerate() {
                spike(&mut sim, spender, count);
            }
            set_left(&mut sim, left);
            idle(&mut sim, s(2));
            assert_eq!(admit_all(&mut sim, region, 70), left, "{spent:?}, then {left} in region {region}");
        }
    }
}

#[test]
#[ignore = "long"]
fn requests_in_flight_count_against_the_correction() {
    let (mut sim, rng, rates) = (three(&hourly_quota(1_000)), SimRng::new(7), per_second(&[100; 3]));
    offer(&mut sim, &rng, &rates, s(2));
    set_left(&mut sim, 500);
    let before = admitted(sim.calls());
    offer(&mut sim, &rng, &rates, s(20));
    assert_eq!(admitted(sim.calls()) - before, 500);
}

#[test]
#[ignore = "long"]
fn a_partitioned_regions_tokens_count_as_unspent() {
    let mut sim = three(&hourly_quota(1_000));
    assert_eq!(spike(&mut sim, 2, 30), 30);
    sim.partition(2);
    set_left(&mut sim, 600);
    idle(&mut sim, s(2));
    let others = admit_all(&mut sim, 0, 500);
    assert!((300..600).contains(&others), "{others}");
    let alone = admit_all(&mut sim, 2, 20);
    sim.heal(2);
    idle(&mut sim, s(2));
    let rest = admit_all(&mut sim, 1, 300);
    // The pool did not know of the spending since region 2's last lease request, which is at most 30.
    assert!((570..=600).contains(&(others + alone + rest)), "{others} {alone} {rest}");
}

/// A bucket of 1,000 that hardly refills, and whose `remaining` lacks no reserves.
fn slow_bucket() -> Script {
    let mut sim = three(&waiting(s(1), reserving(0, strict(1_000, Day, 1_000))));
    sim.set_cost(Tokens::whole(300));
    sim
}

fn remaining_later(sim: &mut Script) -> [u64; 3] {
    idle(sim, s(5));
    [0, 1, 2].map(|region| sim.remaining(region).expect("an answer"))
}

#[test]
fn a_token_bucket_has_the_corrected_amount_although_its_lease_was_being_returned() {
    let mut cases = Cases::default();
    for (after, left) in (1_900..2_300).step_by(50).zip([1_000, 900].into_iter().cycle()) {
        let mut sim = slow_bucket();
        sim.play([(s(0), 1)], ms(after));
        set_left(&mut sim, left);
        let seen = remaining_later(&mut sim);
        cases.check(seen.iter().all(|seen| seen.abs_diff(left as u64) <= 1), format!("{after} ms: {seen:?}"));
    }
    cases.assert_all_met();
}

#[test]
fn a_lease_that_follows_a_correction_costs_only_what_is_spent() {
    let mut cases = Cases::default();
    // A slow store lets the region read the correction and the lease together.
    for (before, requests) in [(20, 1), (38, 1), (0, 1), (30, 2), (38, 2)] {
        let mut sim = slow_bucket();
        sim.slow_store(1, ms(4));
        sim.play((0..requests).map(|number| (ms(12 * number), 1)), ms(before));
        set_left(&mut sim, 1_000);
        let (seen, least) = (remaining_later(&mut sim), 999 - 300 * requests as u64);
        cases.check(seen.iter().all(|seen| *seen >= least), format!("{requests} at -{before} ms: {seen:?}"));
    }
    cases.assert_all_met();
}

#[test]
fn nothing_is_withheld_of_an_amount_that_was_set_after_data_loss() {
    let mut sim = three(&waiting(s(1), reserving(30, hourly_quota(100))));
    sim.lose_data(1);
    idle(&mut sim, s(15));
    set_left(&mut sim, 50);
    idle(&mut sim, s(2));
    assert_eq!(ask(&sim, 0, 51).reason, Reason::OverLimit);
    sim.give_back();
    idle(&mut sim, s(2));
    assert_eq!(admit_all(&mut sim, 0, 20), 50);
}
