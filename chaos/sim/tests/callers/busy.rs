//! Demand above the limit uses nearly all of it, wherever it is and however it moves.

use crate::support::*;

/// The highest possible use in thousandths, because all rates are discounted for drift.
const CEILING: usize = 990;

/// Its requests never wait.
fn limit() -> Policy {
    waiting(Micros::ZERO, strict(1_000, Second, 2_000))
}

/// Offers 1.5 times the limit. Returns the thousandths used and the lease requests a minute, after 10 s.
fn overload(policy: &Policy, round_trips: &[Vec<i64>], spread: Spread) -> (usize, u64) {
    let (mut sim, rng) = (start(policy, round_trips, 1), SimRng::new(7));
    let rates = spread.rates(Rate::per_second(1_500), round_trips.len());
    offer(&mut sim, &rng, &rates, s(10));
    let before = sim.lease_requests();
    (admitted(offer(&mut sim, &rng, &rates, s(40))) / 30, 2 * (sim.lease_requests() - before))
}

#[test]
#[ignore = "long"]
fn a_busy_limit_is_used_whatever_the_skew() {
    let mut cases = Cases::default();
    let approximate = waiting(Micros::ZERO, approximate(1_000, Second, 2_000));
    for (policy, round_trips, spread) in [
        (&approximate, apart(3, 80), Spread::Mostly(1)),
        (&approximate, five(), Spread::Only(3)),
        (&limit(), five(), Spread::Even),
        (&limit(), five(), Spread::Mostly(3)),
        (&limit(), five(), Spread::Only(3)),
    ] {
        let ((used, requests), regions) = (overload(policy, &round_trips, spread), round_trips.len());
        let figures = format!("{regions} regions, {spread:?}: {used} used, {requests} lease requests");
        cases.check(used >= 970 && requests <= 90 * regions as u64, format!("{}, {figures}", name(policy)));
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn only_idle_reserves_go_unused() {
    let mut cases = Cases::default();
    for &(regions, round_trip) in some(3, &[(3, 80), (5, 200), (9, 80), (3, 200), (5, 80), (9, 200)]) {
        for spread in Spread::ALL {
            let (used, requests) = overload(&limit(), &apart(regions, round_trip), spread);
            // The reserves are 20 thousandths of the rate.
            let unused = if spread == Spread::Only(1) { (20 * (regions - 1)).div_ceil(regions) } else { 0 };
            let case = format!("{regions} regions, {round_trip} ms, {spread:?}");
            let is_met = used >= CEILING - 5 - unused && requests <= 90 * regions as u64;
            cases.check(is_met, format!("{case}: {used} used, {requests} lease requests"));
        }
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn a_region_whose_demand_returns_gets_its_fair_share() {
    let (mut sim, rng) = (three(&limit()), SimRng::new(7));
    offer(&mut sim, &rng, &per_second(&[0, 1_500]), s(20));
    offer(&mut sim, &rng, &per_second(&[700, 700]), s(23));
    let calls = offer(&mut sim, &rng, &per_second(&[700, 700]), s(40));
    let passed = [0, 1].map(|region| admitted_in(calls, region));
    assert!(passed.iter().all(|passed| passed * 100 >= 17_000 * 45), "{passed:?}");
}

/// The milliseconds after `from` until admissions reach 95% of the demand, or of the limit if that is lower.
/// They must hold that over every interval of 50 ms to 2 s from that point.
fn followed_after(calls: &[Call], from: Micros) -> usize {
    let (mut offered, mut used) = (vec![0; 6_000], vec![0; 6_000]);
    for call in calls {
        let at = (call.sent - from).ceil_millis() as usize;
        (offered[at], used[at]) = (offered[at] + 1, used[at] + usize::from(call.admitted));
    }
    let lasts = |begin: &usize| {
        let (mut demand, mut admitted) = (0, 0);
        (*begin..begin + 2_000).all(|at| {
            (demand, admitted) = (demand + offered[at], admitted + used[at]);
            at < begin + 50 || admitted * 100 >= 95 * demand.min(CEILING * (at - begin) / 1_000)
        })
    };
    (0..3_000).find(lasts).unwrap_or(usize::MAX)
}

/// All demand moves to another region. Recovery may take two round trips plus 200 ms.
#[test]
#[ignore = "long"]
fn leases_follow_moving_demand() {
    let mut cases = Cases::default();
    for (round_trips, most) in [(apart(3, 80), 360), (five(), 360), (apart(9, 80), 360), (apart(3, 200), 600)]
    {
        for &load in some(1, &[1_500, 1_000, 500]) {
            let moved = |seed: u64| {
                let (mut sim, rng) = (start(&limit(), &round_trips, seed), SimRng::new(seed));
                let at = s(10) + ms(37 * seed as i64);
                offer(&mut sim, &rng, &per_second(&[0, load, 0]), at);
                followed_after(offer(&mut sim, &rng, &per_second(&[0, 0, load]), at + s(5)), at)
            };
            let times = [0, 1, 2, 3].map(moved);
            let case = format!("{} regions, {} ms, {load}/s", round_trips.len(), round_trips[0][1]);
            let is_met = load < 1_500 || times.iter().all(|time| *time <= most);
            cases.check(is_met, format!("{case}: 95% again after {times:?} ms"));
        }
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn a_region_regains_its_share_within_20_s_of_a_partition() {
    let (mut sim, rng, rates) = (three(&limit()), SimRng::new(7), per_second(&[500; 3]));
    offer(&mut sim, &rng, &rates, s(20));
    sim.partition(2);
    offer(&mut sim, &rng, &rates, s(40));
    let calls = offer(&mut sim, &rng, &rates, s(60));
    let (alone, used) = (admitted_in(calls, 2), admitted(calls) / 20);
    assert!(alone < 500 && used > 900, "{alone} in the partition, {used} thousandths used");
    sim.heal(2);
    offer(&mut sim, &rng, &rates, s(80));
    let back = admitted_in(offer(&mut sim, &rng, &rates, s(100)), 2);
    assert!(back * 3 * 100 >= 20_000 * 90, "{back}");
}

#[test]
#[ignore = "long"]
fn a_crowd_that_retries_without_waiting_gets_the_burst_and_the_rate() {
    let mut cases = Cases::default();
    for regions in [&[0, 1, 2][..], &[1]] {
        let mut sim = three(&waiting(Micros::ZERO, strict(10, Second, 100)));
        let mut crowd: Vec<usize> = regions.iter().copied().cycle().take(300).collect();
        while sim.now() < s(8) {
            let now = sim.now();
            let calls = sim.play(crowd.iter().map(|region| (now, *region)), now + ms(50));
            crowd = calls.iter().filter(|call| !call.admitted).map(|call| call.region).collect();
        }
        let passed = admitted(sim.calls());
        cases.check(passed * 100 >= 180 * 92, format!("in regions {regions:?}: {passed} of 180"));
    }
    cases.assert_all_met();
}

/// A flood that seems to have stopped hands its lease on, and the refill is lost while that travels.
#[test]
#[ignore = "long"]
fn a_flood_that_pauses_every_second_gets_the_rate() {
    let mut sim = three(&waiting(Micros::ZERO, strict(10, Second, 100)));
    for _ in 0..30 {
        let now = sim.now();
        sim.play((0..920).map(|millis| (now + ms(millis), 1)), now + s(1));
    }
    let passed = admitted(sim.calls());
    assert!(passed >= 400 - 18, "{passed} of 400");
}

#[test]
#[ignore = "long"]
fn demand_of_twice_the_quota_uses_all_of_it() {
    for spread in [Spread::Only(0), Spread::Only(2), Spread::Even] {
        let (mut sim, rates) = (three(&hourly_quota(3_000)), spread.rates(Rate::per_second(100), 3));
        assert_eq!(admitted(offer(&mut sim, &SimRng::new(7), &rates, s(60))), 3_000, "{spread:?}");
    }
}

#[test]
#[ignore = "long"]
fn five_times_the_limit_gets_most_of_the_first_second() {
    let mut cases = Cases::default();
    for (round_trip, least) in [(80, 885), (200, 720)] {
        for (rate, burst) in [(1_000, 2_000), (1_000, 1_000), (100, 100), (10, 20)] {
            let mut sim = start(&strict(rate, Second, burst), &apart(3, round_trip), 1);
            let calls = offer(&mut sim, &SimRng::new(7), &per_second(&[0, 5 * rate as i64, 0]), s(1));
            let used = admitted(calls) * 1_000 / count(calls, |call| call.is_ideal);
            // Of the 30 tokens of the smallest limit, the floor leaves two in the other regions.
            let least = least - if burst == 20 { 67 } else { 0 };
            let figures =
                format!("{rate}/s, burst {burst}, {round_trip} ms: {used} thousandths of the ideal");
            cases.check(used >= least, figures);
        }
    }
    cases.assert_all_met();
}
