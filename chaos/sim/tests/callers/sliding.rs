//! Sliding limits over all regions.

mod changes;
mod faults;
mod passing;
mod sharing;

use crate::support::*;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota};
use quorate_quota::policy::Mode;
use quorate_quota::verdict::Reason;

fn sliding(algorithm: Algorithm, quota: u64, seconds: u32) -> Policy {
    Script::policy(Limit::Quota(Quota { quota, per: Period::Length { seconds }, algorithm })).as_written()
}

fn log(quota: u64, seconds: u32) -> Policy {
    sliding(Algorithm::SlidingLog, quota, seconds)
}

fn window(quota: u64, seconds: u32) -> Policy {
    sliding(Algorithm::SlidingWindow, quota, seconds)
}

fn overshooting(percent: u32, policy: Policy) -> Policy {
    Policy { mode: Mode::Approximate { max_overshoot: Fraction::percent(percent) }, ..policy }
}

fn ask(sim: &mut Script, region: usize, cost: i64) -> Call {
    sim.set_cost(Tokens::whole(cost));
    let call = sim.request(region);
    sim.set_cost(Tokens::whole(1));
    call
}

/// Sends `count` requests to the regions in turn, each a `gap` after the last answer.
fn rotate(sim: &mut Script, count: usize, gap: Micros) -> Vec<Call> {
    let attempt = |number| {
        idle(sim, gap);
        sim.request(number % 3)
    };
    (0..count).map(attempt).collect()
}

/// What each region says is left, once all have reported.
fn remaining(sim: &mut Script) -> [u64; 3] {
    idle(sim, s(3));
    [0, 1, 2].map(|region| sim.remaining(region).expect("an answer"))
}

#[test]
#[ignore = "long"]
fn a_caller_who_rotates_through_the_regions_gets_exactly_its_limit() {
    let mut cases = Cases::default();
    for (quota, gap) in [(5, 0), (5, 30), (5, 250), (10, 0), (10, 100)] {
        let mut sim = three(&log(quota as u64, 900));
        let calls = rotate(&mut sim, 60 * quota, ms(gap));
        let (first, all) = (admitted(&calls[..quota]), admitted(&calls));
        let (waited, asked) = (count(&calls, Call::has_waited), sim.lease_requests() as usize);
        cases.check(
            (first, all) == (quota, quota) && waited * 50 <= calls.len() && asked <= 4 * quota,
            format!(
                "{quota} every {gap} ms: {first} first, {all} in all, {waited} waited, {asked} lease requests"
            ),
        );
    }
    cases.assert_all_met();
}

#[test]
fn simultaneous_requests_in_all_regions_get_exactly_the_limit() {
    let mut cases = Cases::default();
    for (quota, sent) in [(5, 20), (5, 5), (1, 3), (10, 10), (60, 60), (60, 200)] {
        let mut sim = three(&log(quota as u64, 900));
        let got = admitted(sim.play((0..sent).map(|number| (s(0), number % 3)), s(2)));
        cases.check(got == quota, format!("{sent} at once: {got} of {quota}"));
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn a_small_limit_is_whole_in_one_region() {
    for seconds in [10, 900] {
        let mut sim = three(&window(10, seconds));
        assert_eq!((0..20).take_while(|_| sim.request(1).admitted).count(), 10);
    }
}

#[test]
#[ignore = "long"]
fn retry_after_is_true_in_every_region() {
    let mut cases = Cases::default();
    for (policy, each, cost) in [(log(5, 20), 1, 1), (log(5, 20), 1, 3), (window(1_000, 20), 190, 500)] {
        for region in 0..3 {
            let mut sim = three(&policy);
            sim.set_cost(Tokens::whole(each));
            let spent = rotate(&mut sim, 5, s(2));
            assert_eq!(admitted(&spent), 5);
            idle(&mut sim, s(1));
            let denial = ask(&mut sim, region, cost);
            idle(&mut sim, denial.retry_after.expect("a denial"));
            let late = sim.now() - (spent[((cost - 1) / each) as usize].sent + s(20));
            let retry = ask(&mut sim, region, cost);
            cases.check(
                denial.reason == Some(Reason::OverLimit)
                    && !denial.has_waited()
                    && retry.admitted
                    && late < s(1),
                format!("{cost} of {}: {denial:?}, then {:?}, {late:?} late", policy.limit, retry.reason),
            );
        }
    }
    cases.assert_all_met();
}

#[test]
fn all_regions_agree_on_what_remains() {
    let mut sim = three(&log(10, 15));
    assert_eq!(remaining(&mut sim), [10; 3]);
    for (region, cost, left) in [(1, 1, 9), (1, 2, 7), (2, 4, 3), (0, 3, 0)] {
        assert!(ask(&mut sim, region, cost).admitted);
        assert_eq!(remaining(&mut sim), [left; 3]);
    }
    idle(&mut sim, s(4));
    assert_eq!(remaining(&mut sim), [3; 3]);
}

#[test]
#[ignore = "long"]
fn credit_serves_without_a_wait_and_closes_once_the_limit_is_used() {
    let mut sim = three(&overshooting(30, reserving(0, log(100, 900))));
    let first = ask(&mut sim, 1, 10);
    assert!(first.admitted && !first.has_waited());
    assert_eq!(remaining(&mut sim), [90; 3]);
    let got = admitted(&rotate(&mut sim, 130, ms(200)));
    assert!((90..=95).contains(&got), "{got}");
}

#[test]
#[ignore = "long"]
fn denied_attempts_send_no_lease_requests_and_an_idle_bucket_only_its_return() {
    let mut sim = three(&log(5, 70));
    assert_eq!(admitted(&rotate(&mut sim, 9, s(1))), 5);
    let before = sim.lease_requests();
    assert_eq!(count(&rotate(&mut sim, 100, ms(500)), |call| call.admitted || call.has_waited()), 0);
    idle(&mut sim, s(60));
    assert_eq!(sim.lease_requests(), before);
    idle(&mut sim, s(200));
    assert_eq!(sim.lease_requests(), before + 3, "each region returns its lease a minute after the window");
}
