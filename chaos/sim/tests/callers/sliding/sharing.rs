//! Busy buckets in several regions.

use super::*;
use quorate_quota::policy::OnPartition;

#[test]
#[ignore = "long"]
fn a_steady_tenant_below_its_limit_is_not_denied() {
    let mut cases = Cases::default();
    // A request that has waited counts from its admission, which is up to a third of a second later.
    for (quota, seconds, percent) in [(10, 1, 60), (10, 10, 80), (60, 60, 80), (300, 10, 80), (100, 90, 80)] {
        for name in ["stays", "moves", "roams"] {
            let (mut sim, rng) = (three(&window(quota as u64, seconds as u32)), SimRng::new(1));
            let (gap, sent) = (s(seconds).mul_div(100, percent * quota), (3 * quota).max(100));
            let region = |number: i64| match name {
                "stays" => 1,
                "moves" => (number * 3 / sent) as usize,
                _ => rng.index(3),
            };
            let arrivals = (0..sent).map(|number| (gap.mul_div(number, 1), region(number)));
            let calls = sim.play(arrivals, gap.mul_div(sent, 1) + s(1));
            let (denied, waited) = (count(calls, Call::is_denied), count(calls, Call::has_waited));
            let figures =
                format!("{denied} of {sent} denied, {waited} waited, {} asks", sim.lease_requests());
            cases.check(denied == 0, format!("{quota} in {seconds} s, {name}: {figures}"));
        }
    }
    cases.assert_all_met();
}

/// Checks the percentages of the `ideal` that the regions get together, and each.
fn check_shares(
    cases: &mut Cases,
    calls: &[Call],
    ideal: usize,
    (together, each): (usize, usize),
    case: &str,
) {
    let (shares, all) = ([0, 1, 2].map(|region| admitted_in(calls, region)), admitted(calls));
    let is_met = all * 100 >= ideal * together && shares.iter().all(|share| share * 100 >= ideal * each);
    let waited = count(calls, Call::has_waited);
    cases.check(is_met, format!("{case}: {shares:?} of {ideal}, {waited} of {} waited", calls.len()));
}

#[test]
#[ignore = "long"]
fn floods_share_a_limit_that_one_region_had() {
    let mut cases = Cases::default();
    // In a brief window, the order of the first claims decides much.
    let brief = (1..=8).map(|seed| (30, 1, 60, seed));
    for (quota, seconds, rate, seed) in brief.chain([(100, 5, 40, 1), (6, 5, 10, 1)]) {
        let (mut sim, rng) = (three(&window(quota as u64, seconds as u32)), SimRng::new(seed));
        offer(&mut sim, &rng, &per_second(&[0, rate]), s(2 * seconds));
        offer(&mut sim, &rng, &per_second(&[rate; 3]), s(5 * seconds + 3));
        let before = sim.lease_requests();
        let calls = offer(&mut sim, &rng, &per_second(&[rate; 3]), s(11 * seconds + 3)).to_vec();
        let case = format!("{quota} in {seconds} s, seed {seed}, {} asks", sim.lease_requests() - before);
        check_shares(&mut cases, &calls, 6 * quota, (85, 25), &case);
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn workers_that_obey_retry_after_share_a_limit() {
    let mut cases = Cases::default();
    // A single slot is idle for two round trips whenever it changes hands.
    for (quota, seconds, percents) in
        [(1, 1, (80, 15)), (2, 5, (90, 15)), (5, 1, (90, 15)), (30, 5, (90, 15))]
    {
        let mut sim = three(&log(quota as u64, seconds as u32));
        let mut last = [None::<usize>; 3];
        while sim.now() < s(60) {
            for (region, last) in last.iter_mut().enumerate() {
                let next = |call: Call| Some(call.answered? + call.retry_after.unwrap_or_default());
                let due = last.map_or(Some(s(3 * region as i64)), |number| next(sim.calls()[number]));
                if due.is_some_and(|due| due <= sim.now()) {
                    *last = Some(sim.calls().len());
                    sim.play([(sim.now(), region)], sim.now());
                }
            }
            idle(&mut sim, ms(10));
        }
        let case = format!("{quota} in {seconds} s, {} asks", sim.lease_requests());
        check_shares(&mut cases, sim.calls(), quota * 60 / seconds, percents, &case);
    }
    cases.assert_all_met();
}

#[test]
fn a_region_that_denied_one_request_takes_no_occupied_slots_of_another() {
    let mut sim = three(&log(10, 10));
    assert!(ask(&mut sim, 0, 10).admitted);
    idle(&mut sim, s(3));
    assert!(ask(&mut sim, 2, 8).is_denied());
    idle(&mut sim, s(9));
    assert!(ask(&mut sim, 0, 9).admitted);
    idle(&mut sim, s(5));
    assert!(ask(&mut sim, 2, 1).admitted);
    idle(&mut sim, ms(5_500));
    assert!(ask(&mut sim, 0, 9).admitted);
}

#[test]
fn other_regions_learn_of_the_use_of_slots_that_have_freed() {
    let mut sim = three(&log(10, 10));
    assert!(ask(&mut sim, 1, 1).admitted);
    assert_eq!(spike(&mut sim, 0, 9), 9);
    idle(&mut sim, s(11));
    assert!(ask(&mut sim, 0, 1).admitted);
    idle(&mut sim, s(3));
    assert_eq!(sim.remaining(1), Some(9));
}

#[test]
#[ignore = "long"]
fn other_regions_miss_at_most_a_tenth_of_what_a_region_uses_alone() {
    let mut cases = Cases::default();
    for (seconds, used) in [(10, 20), (30, 50), (60, 20)] {
        let (mut sim, gap) = (three(&log(100, seconds as u32)), s(seconds).mul_div(1, used));
        let mut most = 0;
        for number in 1..=5 * used {
            let due = gap.mul_div(number, 1);
            sim.play([(due, 0)], due + gap.percent(50));
            if number > used {
                most = most.max(sim.remaining(1).expect("an answer") as i64);
            }
        }
        // A report takes up to 2 s.
        let allowed = 100 - used + 10 + 2 * used / seconds + 1;
        let asks = sim.lease_requests() as i64;
        // Each report tells of a tenth or more. Three requests get the lease and fill the stock.
        let is_met = most <= allowed && asks <= 5 * used / 10 + 3;
        cases.check(is_met, format!("{used} of 100 in {seconds} s: up to {most} seem left, {asks} asks"));
    }
    cases.assert_all_met();
}

#[test]
fn a_region_that_has_given_up_occupied_slots_still_gets_the_free_ones() {
    let mut sim = three(&waiting(s(1), reserving(0, log(100, 900))));
    assert!(ask(&mut sim, 0, 60).admitted);
    for _ in 0..3 {
        idle(&mut sim, s(2));
        assert!(!ask(&mut sim, 1, 90).admitted);
    }
    idle(&mut sim, s(5));
    assert!(ask(&mut sim, 0, 10).admitted);
    assert_eq!(remaining(&mut sim), [30; 3]);
}

#[test]
#[ignore = "long"]
fn the_renewal_of_a_kept_part_does_not_withdraw_the_claim_for_a_retry() {
    let mut cases = Cases::default();
    let policy = Policy { on_partition: Some(OnPartition::Keep), ..log(100, 70) };
    for pause in (0..1_000).step_by(100) {
        let mut sim = start(&waiting(s(0), policy.clone()), &apart(3, 200), 1);
        for (region, cost) in [(1, 5), (1, 5), (2, 30), (2, 45)] {
            ask(&mut sim, region, cost);
            idle(&mut sim, s(1));
        }
        idle(&mut sim, ms(pause));
        let left = sim.remaining(2).expect("an answer") as i64;
        assert!(!ask(&mut sim, 2, left).admitted);
        idle(&mut sim, s(2));
        cases.check(ask(&mut sim, 2, left).admitted, format!("{left} after {pause} ms"));
    }
    cases.assert_all_met();
}
