//! A limit of a few requests a minute loses none of them to the division among regions.

use crate::support::*;
use quorate_quota::limit::TokenBucket;

/// The second region gets the remainder within its wait, even if the first learns of the demand late.
#[test]
#[ignore = "long"]
fn a_second_region_gets_the_rest_of_a_slow_limit() {
    let mut cases = Cases::default();
    for seed in 0..500 {
        let mut sim = start(&waiting(s(2), reserving(0, strict(4, Minute, 4))), &apart(3, 80), seed);
        let rng = SimRng::new(seed);
        let ((first, second), late) = (rng.pick(&[(0, 1), (1, 0), (1, 2)]), rng.time(ms(0), ms(800)));
        sim.play([(ms(0), first); 3], ms(1));
        while sim.calls().iter().any(|call| call.answered.is_none()) {
            idle(&mut sim, ms(1));
        }
        if first != 0 {
            sim.partition(first);
        }
        sim.play([(sim.now(), second); 4], sim.now() + late);
        sim.heal(first);
        idle(&mut sim, s(2));
        let passed = admitted(sim.calls());
        cases.check(passed == 4, format!("seed {seed}, regions {first} and {second}, {late:?}: {passed}"));
    }
    cases.assert_all_met();
}

/// Picks the region of the n-th caller.
type Route = fn(usize) -> usize;

const ROUTES: [(&str, Route); 5] = [
    ("region 0, the leader", |_| 0),
    ("region 1", |_| 1),
    ("region 2", |_| 2),
    ("in turn", |number| number % 3),
    ("hopping", |number| number / 5 % 3),
];
const RETRY_GAP: Micros = ms(500);

/// One who has not been admitted yet.
struct Caller {
    came: Micros,
    region: usize,
    tries_at: Micros,
    /// The number of its newest call.
    call: Option<usize>,
}

/// Sends a caller whenever a token has refilled, who retries until admitted. Returns the number of callers,
/// and how long each admitted one took.
fn take_each_token(sim: &mut Script, every: Micros, route: Route, end: Micros) -> (usize, Vec<Micros>) {
    let (mut callers, mut came, mut delays) = (Vec::<Caller>::new(), 0, Vec::new());
    loop {
        let comes_at = Micros(every.0 * (came as i64 + 1));
        let next = callers.iter().map(|caller| caller.tries_at).fold(comes_at, Micros::min);
        sim.play([], next.min(end));
        callers.retain(|caller| {
            let admitted = caller.call.map(|number| sim.calls()[number]).filter(|call| call.admitted);
            delays.extend(admitted.and_then(|call| call.answered).map(|at| at - caller.came));
            admitted.is_none()
        });
        if next >= end {
            return (came, delays);
        }
        if next == comes_at {
            came += 1;
            callers.push(Caller { came: next, region: route(came), tries_at: next, call: None });
        }
        for caller in callers.iter_mut().filter(|caller| caller.tries_at == next) {
            (caller.call, caller.tries_at) = (Some(sim.calls().len()), next + RETRY_GAP);
            sim.play([(next, caller.region)], next);
        }
    }
}

#[test]
#[ignore = "long"]
fn every_token_of_a_slow_limit_is_usable_anywhere() {
    let mut cases = Cases::default();
    // A limit, whether it has reserves, the length of the run, and the seconds in which every caller passes.
    let limits = [
        (10, Minute, 10, false, 600, Some(40)),
        (10, Minute, 1, true, 600, None),
        (10, Minute, 60, true, 600, None),
        (1, Minute, 5, true, 1_800, Some(15)),
        (1, Minute, 1, true, 1_800, None),
        (100, Hour, 20, false, 1_800, None),
    ];
    for &(amount, per, burst, has_reserves, seconds, soon) in some(4, &limits) {
        let policy = strict(amount, per, burst);
        let policy = if has_reserves { policy } else { reserving(0, policy) };
        let rate = TokenBucket { amount, per, burst }.rate().discount(DRIFT_PPM);
        let (every, burst) = (rate.time_for(Tokens::whole(1)).expect("a rate"), burst as usize);
        for &(round_trip, wait) in some(1, &[(80, 250), (200, 500)]) {
            for (route_name, route) in ROUTES {
                let mut sim = start(&waiting(ms(wait), policy.clone()), &apart(3, round_trip), 1);
                let of_burst = spike(&mut sim, route(0), burst);
                let (came, delays) = take_each_token(&mut sim, every, route, s(seconds));
                let (used, longest) = (delays.len(), delays.into_iter().max().unwrap_or_default());
                let reserved_elsewhere = if burst == 60 { 2 } else { 0 };
                let is_met = of_burst + reserved_elsewhere == burst
                    && used * 100 >= came * 85
                    && soon.is_none_or(|soon| used == came && longest < s(soon));
                let case = format!("{}, {round_trip} ms, {route_name}", policy.limit);
                let later = format!("{used} of {came} afterwards, within {} ms", longest.ceil_millis());
                cases.check(is_met, format!("{case}: {of_burst} of the burst, {later}"));
            }
        }
    }
    cases.assert_all_met();
}
