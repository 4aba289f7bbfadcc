//! A region takes a lease when it needs one, keeps it while idle, and loses no tokens on the way.

use crate::support::*;
use quorate_quota::policy::Mode;
use quorate_quota::verdict::Reason;

#[test]
#[ignore = "long"]
fn demand_within_the_reserve_sends_no_lease_request() {
    let mut sim = three(&strict(1_000, Second, 2_000));
    let calls = offer(&mut sim, &SimRng::new(7), &per_second(&[1; 3]), s(300));
    assert!(calls.len() > 600 && admitted(calls) == calls.len());
    assert_eq!(sim.lease_requests(), 0);
}

#[test]
fn a_cold_bucket_gets_tokens_with_its_first_lease_request() {
    for (policy, cost) in [
        (reserving(0, strict(10, Second, 10)), 1),
        (reserving(0, strict(10, Minute, 10)), 1),
        (strict(100, Second, 100), 10),
        (strict(5, Day, 5), 1),
        (strict(100, Hour, 20), 18),
        (strict(1, Second, 1), 1),
    ] {
        let mut sim = three(&waiting(Micros::ZERO, policy.clone()));
        sim.set_cost(Tokens::whole(cost));
        assert!(!sim.request(2).admitted, "the reserve alone must not suffice");
        idle(&mut sim, ms(400));
        assert!(sim.lease_requests() <= 2, "one request for tokens and one to return the rest");
        assert!(sim.request(2).admitted, "{}", name(&policy));
    }
}

#[test]
#[ignore = "long"]
fn a_returning_caller_does_not_wait() {
    for (policy, later) in [(strict(10, Second, 20), 180), (strict(10, Day, 100), 600)] {
        let mut sim = three(&reserving(0, policy.clone()));
        let first = sim.request(1);
        idle(&mut sim, s(later));
        assert_eq!(sim.lease_requests(), 1, "{}", name(&policy));
        let second = sim.request(1);
        assert!(first.admitted && first.has_waited(), "{first:?}");
        assert!(second.admitted && !second.has_waited(), "{}: {second:?}", name(&policy));
    }
}

#[test]
#[ignore = "long"]
fn a_shrinking_lease_loses_neither_tokens_nor_refill() {
    let mut cases = Cases::default();
    for (amount, per, burst) in [(10, Second, 100), (5, Second, 10), (1_000, Hour, 100)] {
        for (gap, seconds) in [(20, 1), (100, 1), (100, 5), (700, 8)] {
            for rest in [2, 4, 7, 40] {
                let (mut sim, size) = (three(&strict(amount, per, burst)), burst as usize);
                sim.play((0..seconds * 1_000).step_by(gap).map(|at| (ms(at), 1)), s(seconds + rest));
                let calls = sim.play(vec![(sim.now(), 1); size], sim.now() + s(1));
                let (passed, ideal) = (admitted(calls), count(calls, |call| call.is_ideal));
                // The other regions keep their reserves of a token or more, and rate is lost while a lease
                // travels.
                let case = format!("burst {burst}, every {gap} ms for {seconds} s, {rest} s later");
                cases.check(passed + (size / 10).max(2) >= ideal, format!("{case}: {passed} of {ideal}"));
            }
        }
    }
    cases.assert_all_met();
}

/// Region 1 leases the whole pool, and gives half of it back after five idle seconds. Region 2 can get
/// only what the pool has heard of, since region 1 is cut off by then.
#[test]
fn the_pool_hears_of_a_return_whose_lease_request_was_lost() {
    let passed_elsewhere = |muted_until| {
        let mut sim = three(&reserving(0, strict(100, Second, 100)));
        assert_eq!(spike(&mut sim, 1, 100), 100);
        sim.play([], s(4));
        let before = sim.lease_requests();
        sim.mute(1);
        sim.play([], s(6));
        assert!(sim.lease_requests() > before, "the lease has shrunk");
        sim.play([], muted_until);
        sim.heal(1);
        sim.play([], s(11));
        sim.partition(1);
        spike(&mut sim, 2, 45)
    };
    assert_eq!(passed_elsewhere(s(11)), 0, "the return is lost, and the lease has not ended");
    assert_eq!(passed_elsewhere(s(6)), 45);
}

/// The three regions owe 200 tokens, which take 40 s to refill.
#[test]
fn regions_without_callers_pay_their_debts_with_few_lease_requests() {
    let mode = Mode::Approximate { max_overshoot: Fraction::percent(300) };
    let mut sim = three(&Policy { mode, ..strict(5, Second, 100) });
    assert_eq!(admitted(sim.play((0..3).flat_map(|region| [(s(0), region); 100]), s(1))), 300);
    idle(&mut sim, s(80));
    assert!(sim.lease_requests() <= 80, "{}", sim.lease_requests());
    assert_eq!(spike(&mut sim, 1, 90), 90);
}

#[test]
#[ignore = "long"]
fn leases_fit_a_lowered_limit_after_one_request_each() {
    let mut cases = Cases::default();
    for rates in [[600, 200, 50], [100, 400, 400], [300, 300, 300]] {
        let mut sim = three(&reserving(0, strict(900, Second, 900)));
        offer(&mut sim, &SimRng::new(1), &per_second(&rates), s(2));
        idle(&mut sim, ms(500));
        sim.change_policy(reserving(0, strict(20, Second, 20)));
        let before = sim.lease_requests();
        let fits = |sim: &Script| (0..3).map(|r| sim.leased_rate(r)).sum::<Rate>() <= Rate::per_second(20);
        while !fits(&sim) && sim.now() < s(10) {
            idle(&mut sim, ms(5));
        }
        let requests = sim.lease_requests() - before;
        cases.check(fits(&sim) && requests <= 3, format!("{rates:?} a second: {requests} lease requests"));
    }
    cases.assert_all_met();
}

#[test]
fn a_request_that_comes_before_its_restarted_region_has_joined_waits_for_its_lease() {
    let policy = waiting(s(5), reserving(0, strict(100, Second, 100)));
    let mut cases = Cases::default();
    // The daemon is back 3 s after the restart.
    for after in (3_000..4_000).step_by(400).map(ms) {
        let mut sim = start(&policy, &apart(3, 200), 1);
        sim.restart(1);
        idle(&mut sim, after);
        let reason = loop {
            let reason = sim.verdict(1, Tokens::whole(1)).map(|verdict| verdict.reason);
            match reason.filter(|reason| *reason != Reason::StoreUnavailable) {
                Some(reason) => break reason,
                None => idle(&mut sim, ms(10)),
            }
            assert!(sim.now() < s(30), "the daemon decides nothing");
        };
        cases.check(reason == Reason::Ok, format!("after {after:?}: {reason:?} at {:?}", sim.now()));
    }
    cases.assert_all_met();
}
