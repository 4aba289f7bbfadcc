//! A spike on an idle bucket can use the whole burst in any region, and other regions get the remainder.

use crate::support::*;

/// Enough for a lease request, and for one of the region that gives its lease back.
const WAIT_FOR_RETURN: Micros = ms(400);

/// Sends each region its count of requests within `time`, and runs for 900 ms. Returns how many pass.
fn spikes(sim: &mut Script, counts: &[(usize, usize)], time: Micros) -> usize {
    let (rng, now) = (SimRng::new(1), sim.now());
    let regions = counts.iter().flat_map(|(region, count)| vec![*region; *count]);
    admitted(sim.play(regions.map(|region| (rng.time(now, now + time), region)), now + ms(900)))
}

#[test]
#[ignore = "long"]
fn a_spike_in_one_region_gets_the_whole_burst() {
    let mut cases = Cases::default();
    for (amount, per, burst) in
        [(10, Second, 100), (100, Second, 100), (1_000, Hour, 1_000), (20, Minute, 20), (10, Minute, 3)]
    {
        let size = burst as usize;
        for (policy, kept) in [(approximate(amount, per, burst), 0), (strict(amount, per, burst), size / 25)]
        {
            // The other regions keep their reserves, which the floor raises to a token each.
            let kept = if burst == 20 { 2 } else { kept };
            for region in 0..3 {
                for within in [0, 5, 40, 100] {
                    let passed = spikes(&mut three(&policy), &[(region, size)], ms(within));
                    let figures = format!("{}, region {region}, within {within} ms: {passed}", name(&policy));
                    cases.check(passed + kept >= size, figures);
                }
            }
        }
    }
    cases.assert_all_met();
}

/// The idle region holds half of the pool. After 80 s its daemon has forgotten the bucket.
#[test]
#[ignore = "long"]
fn a_spike_after_steady_use_gets_the_burst() {
    let mut cases = Cases::default();
    for (rest, gap, length) in [(25, 100, 3_000), (25, 100, 5_500), (25, 130, 9_000), (80, 100, 5_500)] {
        let mut sim = three(&strict(10, Second, 100));
        assert_eq!(spike(&mut sim, 1, 95), 95);
        sim.play((0..length).step_by(gap).map(|at| (s(rest) + ms(at), 1)), s(rest) + ms(length));
        // The other regions keep over three tokens, up to four stay empty, and refill is 2% slow.
        let passed = spike(&mut sim, 1, 100);
        cases.check(passed >= 91, format!("after {rest} s, every {gap} ms for {length} ms: {passed}"));
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn a_second_spike_elsewhere_gets_the_remainder() {
    let mut cases = Cases::default();
    let slow = strict(20, Minute, 100);
    for policy in [approximate(10, Second, 100), strict(10, Second, 100), slow.clone()] {
        for (first, second) in [(0, 1), (1, 0), (1, 2)] {
            for (count, rest) in [(1, 95), (5, 91), (30, 66), (60, 36)] {
                // A lease request takes 80 ms from the leader's region, and 160 ms from the others.
                let takes_longer = first != 0 && second != 0 || policy == slow && count == 5;
                let wait = if takes_longer { WAIT_FOR_RETURN } else { policy.wait };
                let mut sim = three(&waiting(wait, policy.clone()));
                let before = spikes(&mut sim, &[(first, count)], ms(20));
                let after = spikes(&mut sim, &[(second, rest)], ms(20));
                let figures = format!("{before} of {count} in {first}, then {after} of {rest} in {second}");
                cases.check(before == count && after + 3 >= rest, format!("{}: {figures}", name(&policy)));
            }
        }
    }
    cases.assert_all_met();
}

/// If the spender's last tokens came early, it tells of them only once it has been idle for 2 s.
#[test]
fn other_regions_know_of_a_spent_burst_within_four_seconds() {
    for per in [Minute, Day] {
        let mut sim = three(&strict(6, per, 30));
        let spent = spike(&mut sim, 0, 40) + spike(&mut sim, 0, 4);
        assert!((27..=30).contains(&spent), "{per:?}: {spent} of 30");
        idle(&mut sim, s(4));
        for region in [1, 2] {
            let told = sim.remaining(region).expect("an answer");
            assert!(told <= 3, "{per:?}: region {region} says that {told} are left");
        }
    }
}

#[test]
fn simultaneous_spikes_share_the_burst() {
    let mut cases = Cases::default();
    for policy in [approximate(10, Second, 100), strict(10, Second, 100)] {
        for (within, wait) in [(0, WAIT_FOR_RETURN), (40, policy.wait)] {
            let mut sim = three(&waiting(wait, policy.clone()));
            let passed = spikes(&mut sim, &[(0, 33), (1, 33), (2, 33)], ms(within));
            cases.check(passed >= 85, format!("{}, within {within} ms: {passed}", name(&policy)));
        }
    }
    cases.assert_all_met();
}

#[test]
fn the_end_of_a_spike_gets_the_pools_last_tokens() {
    for round_trip in [2, 40, 80] {
        let mut sim = start(&reserving(0, strict(50, Second, 50)), &apart(3, round_trip), 1);
        // The first three lease nearly everything.
        let arrivals = [vec![(ms(0), 0); 3], vec![(ms(45), 0); 47]].concat();
        assert_eq!(admitted(sim.play(arrivals, s(1))), 50, "{round_trip} ms");
    }
}

/// The other region's return reaches the pool while a further lease request is on its way.
#[test]
#[ignore = "long"]
fn a_spike_waits_for_tokens_that_its_region_has_yet_to_read() {
    let mut cases = Cases::default();
    for round_trip in [2, 4, 6, 8, 12] {
        for per_ms in [1, 2, 3] {
            let mut sim = start(&strict(50, Second, 100), &apart(3, round_trip), 1);
            assert_eq!(spike(&mut sim, 2, 85), 85);
            let from = sim.now() + s(30);
            let passed = admitted(sim.play((0..85).map(|n| (from + ms(n / per_ms), 1)), from + s(1)));
            cases.check(passed == 85, format!("{round_trip} ms apart, {per_ms} a millisecond: {passed}"));
        }
    }
    cases.assert_all_met();
}

/// The lease of a slow bucket shrinks two seconds after its last request.
#[test]
#[ignore = "long"]
fn a_spike_waits_for_tokens_that_its_region_is_returning() {
    let mut cases = Cases::default();
    for (later, gap) in (1_980..2_160).step_by(15).zip([0, 1].into_iter().cycle()) {
        // A spike that builds up needs a second lease request.
        let policy = strict(1_000, Hour, 100);
        let mut sim = three(&waiting(if gap == 0 { policy.wait } else { WAIT_FOR_RETURN }, policy));
        assert_eq!(spike(&mut sim, 1, 20), 20);
        let passed = admitted(sim.play((0..70).map(|n| (ms(later + n * gap), 1)), s(4)));
        cases.check(passed == 70, format!("{later} ms later, every {gap} ms: {passed}"));
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn a_caller_who_rotates_through_the_regions_gets_every_token_of_a_slow_bucket() {
    let mut cases = Cases::default();
    for burst in [9, 12, 13, 20] {
        for seed in 1..=8 {
            let (mut sim, rng) = (three(&waiting(s(5), strict(3, Day, burst))), SimRng::new(seed));
            let is_admitted = |number: &usize| {
                idle(&mut sim, rng.time(ms(0), ms(100)));
                sim.request(number % 3).admitted
            };
            let passed = (0..burst as usize + 3).filter(is_admitted).count();
            cases.check(passed == burst as usize, format!("seed {seed}: {passed} of {burst}"));
        }
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn a_caller_who_rotates_through_the_regions_gets_most_of_the_burst() {
    let mut cases = Cases::default();
    for (amount, per, burst, cost) in [
        (1, Second, 1_000, 20),
        (10, Second, 100, 1),
        (10, Second, 100, 10),
        (1_000, Hour, 1_000, 1),
        (1_000, Hour, 1_000, 100),
        (20, Minute, 20, 1),
    ] {
        let with_overshoot = (approximate(amount, per, burst), burst * 11 / 10);
        for (policy, whole) in [with_overshoot, (strict(amount, per, burst), burst)] {
            for pause in [5, 100] {
                let mut sim = three(&waiting(s(1), policy.clone()));
                sim.set_cost(Tokens::whole(cost as i64));
                let (mut passed, mut regions) = (0, (0..3).cycle());
                while passed + cost <= whole && regions.next().is_some_and(|next| sim.request(next).admitted)
                {
                    passed += cost;
                    idle(&mut sim, ms(pause));
                }
                // Each other region may strand a part of one request.
                let figures = format!("{} by {cost}, {pause} ms apart: {passed}", name(&policy));
                cases.check(passed + 2 * cost >= burst * 8 / 10, figures);
            }
        }
    }
    cases.assert_all_met();
}
