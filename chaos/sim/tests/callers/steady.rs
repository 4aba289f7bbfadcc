//! Demand below the limit is rarely denied or delayed.

use crate::support::*;

/// Counts of requests.
#[derive(Default)]
struct Totals {
    offered: usize,
    admitted: usize,
    ideal: usize,
    /// Of those that an ideal limiter admits.
    denied_or_delayed: usize,
}

impl Totals {
    /// Offers these rates, and counts the requests after the first 10 s.
    fn add(&mut self, mut sim: Script, seed: u64, rates: &[Rate], end: Micros) {
        let rng = SimRng::new(seed);
        offer(&mut sim, &rng, rates, s(10));
        let calls = offer(&mut sim, &rng, rates, end);
        self.offered += calls.len();
        self.admitted += admitted(calls);
        self.ideal += count(calls, |call| call.is_ideal);
        let is_hindered = |call: &Call| call.answered.is_some() && (call.has_waited() || !call.admitted);
        self.denied_or_delayed += count(calls, |call| call.is_ideal && is_hindered(call));
    }

    fn denied_or_delayed_ppm(&self) -> usize {
        self.denied_or_delayed * 1_000_000 / self.offered
    }
}

/// Offers `percent` of 1,000/s with a burst of 2,000, in a run for each seed.
fn under(percent: i64, (regions, round_trip): (usize, i64), spread: Spread, seeds: &[u64]) -> Totals {
    let (mut totals, rates) = (Totals::default(), spread.rates(Rate::per_second(10 * percent), regions));
    for &seed in seeds {
        let sim = start(&strict(1_000, Second, 2_000), &apart(regions, round_trip), seed);
        totals.add(sim, seed, &rates, s(40));
    }
    totals
}

/// The number of regions, and their round trip.
const CLUSTERS: [(usize, i64); 6] = [(3, 80), (9, 80), (5, 200), (3, 200), (5, 80), (9, 200)];

#[test]
#[ignore = "long"]
fn demand_below_the_limit_is_admitted_without_waiting() {
    let mut cases = Cases::default();
    for &cluster in some(2, &CLUSTERS) {
        for spread in Spread::ALL {
            for &percent in some(1, &[95, 90, 80]) {
                let ppm = under(percent, cluster, spread, &[7, 8]).denied_or_delayed_ppm();
                let is_met = if spread == Spread::Only(1) { ppm == 0 } else { ppm < 300 };
                cases.check(is_met, format!("{cluster:?}, {spread:?}, {percent}%: {ppm} ppm"));
            }
        }
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn demand_above_the_limit_gets_what_an_ideal_limiter_admits() {
    let mut cases = Cases::default();
    for &cluster @ (regions, _) in some(2, &CLUSTERS) {
        for spread in Spread::ALL {
            let Totals { admitted, ideal, .. } = under(150, cluster, spread, &[7]);
            // Idle regions leave their reserves unused, which are 20 thousandths of the rate in all.
            let unused = if spread == Spread::Only(1) { 20 * (regions - 1) / regions } else { 0 };
            let is_met = ideal.saturating_sub(admitted) * 1_000 / ideal <= regions + unused;
            cases.check(is_met, format!("{cluster:?}, {spread:?}: {admitted} of {ideal}"));
        }
    }
    cases.assert_all_met();
}

/// The k-th of twenty buckets gets 90% of its limit, divided by k.
#[test]
#[ignore = "long"]
fn sparse_buckets_are_served_at_once() {
    let mut cases = Cases::default();
    for reserve in [5, 20, 50] {
        for spread in Spread::ALL {
            let (mut totals, mut policy) = (Totals::default(), strict(10, Second, 20));
            policy.reserve.burst = Fraction::percent(reserve);
            for k in 1..=20 {
                totals.add(
                    three(&policy),
                    k as u64,
                    &spread.rates(Rate::per_second(9).mul_div(1, k), 3),
                    s(70),
                );
            }
            let ppm = totals.denied_or_delayed_ppm();
            cases.check(ppm < 40_000, format!("reserve {reserve}%, {spread:?}: {ppm} ppm"));
        }
    }
    cases.assert_all_met();
}

/// Picks the region of the n-th request.
type Route = fn(&SimRng, usize) -> usize;

/// Each route with its allowed denials in a million.
const ROUTES: [(&str, Route, usize); 5] = [
    ("all in the leader's", |_, _| 0, 100),
    ("all in another", |_, _| 1, 100),
    ("in turn", |_, n| n % 3, 100),
    ("at random", |rng, _| rng.index(3), 40_000),
    ("9 in 10 in one", |rng, _| if rng.percent(90) { 1 } else { rng.pick(&[0, 2]) }, 40_000),
];

/// Requests come at even intervals, with 10% jitter.
#[test]
#[ignore = "long"]
fn few_requests_are_denied_at_80_percent_of_a_limit() {
    let mut cases = Cases::default();
    for (amount, per, burst, gap, seconds) in [
        (20, Minute, 20, ms(3_750), 1_200),
        (1_000, Hour, 1_000, ms(4_500), 1_200),
        (50, Second, 50, ms(25), 100),
        (10, Minute, 1, ms(7_500), 1_200),
        (100, Second, 100, Micros(12_500), 100),
    ] {
        for policy in [approximate(amount, per, burst), strict(amount, per, burst)] {
            for (route_name, route, most) in ROUTES {
                let (mut sim, rng, offered) = (three(&policy), SimRng::new(3), s(seconds).0 / gap.0);
                let time = |n| Micros(gap.0 * n + rng.int(0, gap.0 / 10));
                let arrivals = (0..offered).map(|n| (time(n), route(&rng, n as usize)));
                let denied = count(sim.play(arrivals, s(seconds + 1)), Call::is_denied);
                let figures = format!("{}, {route_name}: {denied} of {offered} denied", name(&policy));
                cases.check(denied * 1_000_000 <= offered as usize * most, figures);
            }
        }
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn random_demand_of_80_percent_of_a_quota_is_never_denied() {
    let mut cases = Cases::default();
    for (size, weights) in [(7_200, [1, 1, 1]), (7_200, [8, 1, 1]), (72_000, [0, 0, 1]), (720, [1, 3, 1])] {
        let rate = Rate::per_second(size).percent(80).mul_div(1, 3_600);
        let rates = weights.map(|weight| rate.mul_div(weight, weights.iter().sum()));
        let mut sim = three(&hourly_quota(size as u64));
        let denied = count(offer(&mut sim, &SimRng::new(7), &rates, s(900)), Call::is_denied);
        cases.check(denied == 0, format!("{size}, {weights:?}: {denied} of {} denied", sim.calls().len()));
    }
    cases.assert_all_met();
}

/// No request is denied, even one that arrives just after the lease loop ran.
#[test]
#[ignore = "long"]
fn the_first_requests_of_all_regions_wait_and_are_admitted() {
    let mut cases = Cases::default();
    for seed in 0..160 {
        let mut sim = start(&waiting(s(1), strict(100, Second, 100)), &apart(3, 80), seed);
        let rng = SimRng::new(seed);
        let (from, jitter) = (rng.time(s(0), s(2)), rng.time(Micros(1), ms(80)));
        let (end, mut arrivals) = (from + s(3), Vec::new());
        for region in 0..3 {
            let next = |at: &Micros| Some(*at + rng.time(ms(100) - jitter, ms(100) + jitter));
            let times = std::iter::successors(Some(rng.time(from, from + ms(100))), next);
            arrivals.extend(times.take_while(|at| *at < end).map(|at| (at, region)));
        }
        let (denied, requests) = (count(sim.play(arrivals, end), Call::is_denied), sim.lease_requests());
        let figures = format!("seed {seed}: {denied} denied, {requests} lease requests");
        cases.check(denied == 0 && requests <= 3 * 12, figures);
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn a_burst_of_one_serves_a_steady_caller_who_turns_to_another_region() {
    let mut sim = three(&waiting(s(1), strict(10, Minute, 1)));
    let region = |number: i64| if number % 12 == 11 { 2 } else { 1 };
    let calls = sim.play((0..48).map(|number| (ms(7_500 * number), region(number))), s(360));
    assert_eq!(admitted(calls), 48);
}
