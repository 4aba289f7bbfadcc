//! Refunded tokens can be spent again, wherever the room for them has gone meanwhile.

use crate::support::*;

/// Spends in ever smaller requests, and returns the sum.
fn exhaust(sim: &mut Script, region: usize) -> i64 {
    let mut spent = 0;
    for cost in [20_000, 4_000, 500] {
        sim.set_cost(Tokens::whole(cost));
        while sim.request(region).admitted {
            spent += cost;
        }
    }
    spent
}

/// Three estimates of 20,000 in these regions come down to 200 each, `gap` apart in others.
fn left_after(sim: &mut Script, (charged, refunded): ([usize; 3], [usize; 3]), pause: i64, gap: i64) -> i64 {
    sim.set_cost(Tokens::whole(20_000));
    charged.into_iter().for_each(|region| assert!(sim.request(region).admitted));
    let from = sim.now() + s(pause);
    sim.set_cost(Tokens::whole(-19_800));
    sim.play((0..).map(|n| from + ms(gap * n)).zip(refunded), from + s(4));
    exhaust(sim, charged[0])
}

#[test]
#[ignore = "long"]
fn refunds_in_a_row_are_all_credited() {
    let mut cases = Cases::default();
    let slow = [strict(100_000, Day, 100_000), approximate(100_000, Hour, 100_000), hourly_quota(100_000)];
    for policy in slow.map(|policy| waiting(s(1), policy)) {
        for (regions, region) in [(1, 0), (3, 1)] {
            for (pause, gap) in [(0, 0), (0, 30), (9, 0), (9, 2), (9, 50), (9, 300), (90, 2)] {
                let mut sim = start(&policy, &apart(regions, 80), 1);
                let left = left_after(&mut sim, ([region; 3], [region; 3]), pause, gap);
                let case = format!("{}, {regions} regions, after {pause} s, every {gap} ms", name(&policy));
                cases.check(left >= 96_000, format!("{case}: {left}"));
            }
        }
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn a_token_bucket_takes_refunds_in_any_region() {
    let mut cases = Cases::default();
    for regions in [([1, 1, 1], [2, 2, 2]), ([1, 1, 1], [0, 1, 2]), ([0, 1, 2], [0, 1, 2])] {
        for (pause, gap) in [(0, 0), (1, 30), (9, 2), (9, 300), (90, 2)] {
            let mut sim = three(&waiting(s(1), strict(100_000, Day, 100_000)));
            let left = left_after(&mut sim, regions, pause, gap);
            // The pool has 95,000, and no refund fills another region's reserve.
            cases.check(left >= 94_000, format!("{regions:?}, after {pause} s, every {gap} ms: {left}"));
        }
    }
    cases.assert_all_met();
}

#[test]
fn a_refund_of_more_than_was_spent_only_fills_the_bucket() {
    let mut sim = three(&waiting(s(1), strict(100_000, Day, 100_000)));
    sim.set_cost(Tokens::whole(5_000));
    assert!(sim.request(1).admitted);
    sim.set_cost(Tokens::whole(-50_000));
    sim.play([(s(4), 2), (s(5), 1), (s(5), 0)], s(9));
    assert_eq!(exhaust(&mut sim, 1), 96_500);
}

#[test]
fn a_refund_outlasts_the_loss_of_its_lease_request_and_counts_once() {
    let mut cases = Cases::default();
    // After 50 ms the request has arrived, and only its answer is lost.
    for (cut_after, cut_for) in [(0, 1), (0, 5), (50, 1), (50, 5)] {
        let mut sim = three(&waiting(s(1), strict(100_000, Day, 100_000)));
        sim.set_cost(Tokens::whole(90_000));
        assert!(sim.request(1).admitted);
        idle(&mut sim, s(9));
        sim.set_cost(Tokens::whole(-40_000));
        if cut_after == 0 {
            sim.mute(1);
        }
        sim.play([(sim.now(), 1)], sim.now() + ms(cut_after.max(20)));
        sim.partition(1);
        idle(&mut sim, s(cut_for));
        sim.heal(1);
        idle(&mut sim, s(12));
        let left = exhaust(&mut sim, 1);
        cases.check((46_500..=50_000).contains(&left), format!("{cut_for} s from {cut_after} ms on: {left}"));
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn other_regions_learn_of_a_refund_that_races_with_a_report() {
    let mut sim = three(&waiting(s(1), reserving(0, hourly_quota(10_000))));
    sim.slow_store(1, ms(8));
    assert!(sim.request(1).admitted);
    idle(&mut sim, s(5));
    let (mut cases, mut left) = (Cases::default(), 9_999);
    for gap in (0..60).map(|round| ms(round % 20)) {
        let start = sim.now();
        sim.set_cost(Tokens::whole(3));
        sim.play([(start, 1)], start + ms(1));
        sim.set_cost(Tokens::whole(-1));
        sim.play([(start + ms(8) + gap, 1)], start + s(3));
        left -= 2;
        let seen = sim.remaining(2);
        cases.check(seen == Some(left), format!("after {gap:?}: {seen:?} of {left}"));
        idle(&mut sim, s(2));
    }
    cases.assert_all_met();
}

#[test]
fn after_data_loss_usage_falls_by_what_the_answer_calls_refunded() {
    for shadow in [false, true] {
        let billed = Policy { shadow, keeps_usage: Some(s(86_400)), ..reserving(30, hourly_quota(1_000)) };
        let mut sim = three(&waiting(s(1), billed).as_written());
        assert!(ask(&sim, 1, 400).allowed);
        idle(&mut sim, s(5));
        sim.lose_data(1);
        idle(&mut sim, s(5));
        assert_eq!(ask(&sim, 1, -300).not_refunded, 200, "the region has room for its reserve");
        idle(&mut sim, s(5));
        assert_eq!(ask(&sim, 0, 0).used, Some(300), "shadow: {shadow}");
    }
}

#[test]
#[ignore = "long"]
fn a_refund_above_the_usage_does_not_fill_a_lost_reserve() {
    let billed = Policy { keeps_usage: Some(s(86_400)), ..reserving(30, hourly_quota(1_000)) };
    for start in [Script::start, Script::with_replicas] {
        let policy = waiting(s(1), billed.clone()).as_written();
        let mut sim = start(policy, &apart(3, 80), 1).expect("the simulation starts");
        idle(&mut sim, s(5));
        sim.lose_data(1);
        idle(&mut sim, s(45));
        sim.give_back();
        idle(&mut sim, s(5));
        assert!(ask(&sim, 1, 10).allowed);
        for (refund, not_refunded) in [(60, 50), (5, 5)] {
            let answer = ask(&sim, 1, -refund);
            assert_eq!((answer.allowed, answer.not_refunded, answer.used), (true, not_refunded, Some(0)));
        }
        assert_eq!(ask(&sim, 1, 30).remaining, 970);
        idle(&mut sim, s(15));
        assert_eq!([0, 1, 2].map(|region| sim.remaining(region)), [Some(970); 3]);
    }
}
