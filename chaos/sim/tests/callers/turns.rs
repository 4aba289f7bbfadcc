//! Workers in several regions use all of a bucket that holds only a request or two, and share it fairly.

use crate::support::*;

/// A worker's own round trip, and the step of these scripts.
const STEP: Micros = ms(4);
/// Figures are of the time from here to [`END`].
const SETTLED: Micros = s(12);
const END: Micros = s(66);

/// What a worker waits for after a denial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hint {
    Milliseconds,
    /// `Retry-After`, in whole seconds.
    Header,
}

/// When a worker sends its next request. `None` while it waits for the answer.
fn next_at(call: &Call, hint: Hint) -> Option<Micros> {
    let delay = call.retry_after.unwrap_or_default();
    Some(call.answered? + if hint == Hint::Header { s(delay.ceil_seconds()) } else { delay })
}

/// Runs a worker with endless work in each region that has a cost. Returns their requests `from` a time on.
fn work(sim: &mut Script, costs: [i64; 3], hint: Hint, (from, end): (Micros, Micros)) -> Vec<Call> {
    let mut last = [None::<usize>; 3];
    while sim.now() < end {
        for region in (0..3).filter(|region| costs[*region] > 0) {
            let now = sim.now();
            if last[region].is_none_or(|last| next_at(&sim.calls()[last], hint).is_some_and(|at| at <= now)) {
                last[region] = Some(sim.calls().len());
                sim.set_cost(Tokens::whole(costs[region]));
                sim.play([(now, region)], now);
            }
        }
        let next = last.iter().flatten().map(|last| next_at(&sim.calls()[*last], hint)).min().flatten();
        sim.play([], next.unwrap_or_default().min(end).max(sim.now() + STEP));
    }
    sim.calls().iter().filter(|call| call.sent >= from && call.answered.is_some()).copied().collect()
}

fn tokens(calls: &[Call], costs: [i64; 3]) -> [i64; 3] {
    [0, 1, 2].map(|region| admitted_in(calls, region) as i64 * costs[region])
}

/// The percentage of retries that were admitted.
fn true_hints(calls: &[Call]) -> usize {
    let mut is_retry = [false; 3];
    let retries = calls.iter().filter(|call| std::mem::replace(&mut is_retry[call.region], !call.admitted));
    let retries: Vec<Call> = retries.copied().collect();
    admitted(&retries) * 100 / retries.len().max(1)
}

/// Together the workers must get 80% of what one gets alone, and each four fifths of an equal share.
fn assert_shared(rate: u64, burst: u64, costs: [i64; 3]) {
    let mut cases = Cases::default();
    for (policy, has_replicas, hint) in [
        (strict(rate, Second, burst), false, Hint::Milliseconds),
        (strict(rate, Second, burst), false, Hint::Header),
        (strict(rate, Second, burst), true, Hint::Milliseconds),
        (approximate(rate, Second, burst), false, Hint::Milliseconds),
    ] {
        let (policy, one, ninth) = (waiting(s(1), policy), [0, costs[1], 0], (END - SETTLED).mul_div(1, 9));
        let alone = 9 * tokens(&work(&mut three(&policy), one, hint, (s(3), s(3) + ninth)), one)[1];
        let start = if has_replicas { Script::with_replicas } else { Script::start };
        let mut sim = start(policy.clone(), &apart(3, 80), 1).expect("the simulation starts");
        let calls = work(&mut sim, costs, hint, (SETTLED, END));
        let got: Vec<i64> = tokens(&calls, costs).into_iter().skip(usize::from(costs[0] == 0)).collect();
        let (all, hints) = (got.iter().sum::<i64>(), true_hints(&calls));
        let is_fair = got.iter().all(|one| one * got.len() as i64 * 5 >= all * 4);
        let is_useful = hints >= if hint == Hint::Header { 75 } else { 95 };
        let case = format!("{}, {hint:?}, replicas {has_replicas}", name(&policy));
        let figures =
            format!("{got:?} of {alone}, {hints}% of retries, {} lease requests", sim.lease_requests());
        cases.check(all * 100 >= alone * 80 && is_fair && is_useful, format!("{case}: {figures}"));
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn workers_share_one_request_a_second() {
    assert_shared(1, 1, [1; 3]);
}

#[test]
#[ignore = "long"]
fn workers_share_five_requests_a_second_without_a_burst() {
    assert_shared(5, 1, [1; 3]);
}

#[test]
#[ignore = "long"]
fn large_requests_get_their_share_beside_small_ones() {
    assert_shared(1_000, 5_000, [0, 200, 3_000]);
}

#[test]
#[ignore = "long"]
fn the_last_worker_gets_the_whole_rate() {
    let mut sim = three(&strict(5, Second, 1));
    work(&mut sim, [1; 3], Hint::Milliseconds, (s(0), s(15)));
    let passed = admitted(&work(&mut sim, [0, 1, 0], Hint::Milliseconds, (s(30), s(40))));
    assert!(passed >= 47, "{passed} of 50");
}

#[test]
#[ignore = "long"]
fn turns_end_once_the_workers_have_left() {
    let mut sim = three(&strict(14, Minute, 1));
    work(&mut sim, [1; 3], Hint::Milliseconds, (s(0), s(60)));
    idle(&mut sim, s(45));
    let before = sim.lease_requests();
    idle(&mut sim, s(30));
    assert_eq!(sim.lease_requests(), before);
}

#[test]
#[ignore = "long"]
fn turns_go_on_without_a_region_that_is_cut_off() {
    let mut cases = Cases::default();
    for at in [10, 14, 18] {
        let mut sim = three(&strict(5, Second, 1));
        work(&mut sim, [1; 3], Hint::Milliseconds, (s(0), s(at)));
        sim.partition(2);
        let got = tokens(&work(&mut sim, [1; 3], Hint::Milliseconds, (s(at + 30), s(at + 48))), [1; 3]);
        cases.check(got[0].min(got[1]) >= 33, format!("cut off at {at} s: {got:?} of 90"));
    }
    cases.assert_all_met();
}

/// The script checks the bound throughout.
#[test]
#[ignore = "long"]
fn turns_resume_after_faults_and_a_lower_limit() {
    let mut sim = three(&strict(10, Second, 2));
    let faults: [fn(&mut Script); 4] = [
        |sim| sim.restart(1),
        |sim| sim.elect(2),
        |sim| sim.lose_data(0),
        |sim| sim.change_policy(strict(5, Second, 1)),
    ];
    for fault in faults {
        let end = sim.now() + s(9);
        work(&mut sim, [1; 3], Hint::Milliseconds, (s(0), end));
        idle(&mut sim, ms(300));
        fault(&mut sim);
        idle(&mut sim, s(3));
    }
    let got = tokens(&work(&mut sim, [1; 3], Hint::Milliseconds, (s(75), s(102))), [1; 3]);
    assert!(got.iter().all(|one| *one >= 35), "{got:?} of 135");
}

/// In turns they would get a third.
#[test]
#[ignore = "long"]
fn callers_below_the_rate_who_never_retry_take_no_turns() {
    let mut cases = Cases::default();
    for (rate, burst) in [(5, 3), (10, 4), (50, 4)] {
        let mut sim = three(&waiting(s(1), strict(rate, Second, burst)));
        let rates = Spread::Even.rates(Rate::per_second(rate as i64).percent(80), 3);
        let calls = offer(&mut sim, &SimRng::new(7), &rates, s(40));
        let figures = format!("{rate}/s, burst {burst}: {} of {}", admitted(calls), calls.len());
        cases.check(admitted(calls) * 3 >= calls.len() * 2, figures);
    }
    cases.assert_all_met();
}
