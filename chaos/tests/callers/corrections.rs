//! After a correction of a quota, regions admit the stated amount and never more.

use crate::support::*;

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
fn requests_in_flight_count_against_the_correction() {
    let (mut sim, rng, rates) = (three(&hourly_quota(1_000)), SimRng::new(7), per_second(&[100; 3]));
    offer(&mut sim, &rng, &rates, s(2));
    set_left(&mut sim, 500);
    let before = admitted(sim.calls());
    offer(&mut sim, &rng, &rates, s(20));
    assert_eq!(admitted(sim.calls()) - before, 500);
}

#[test]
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
