//! A sole caller that waits for `Retry-After` is admitted.

use crate::support::*;
use quorate_quota::policy::Mode;

/// How long each caller goes on. An unoptimised build has time only for the beginning.
const LENGTH: Micros = s(if cfg!(debug_assertions) { 30 } else { 300 });

/// Sends one request, and takes the time of the caller's own round trip.
fn request(sim: &mut Script, region: usize) -> Call {
    let call = sim.request(region);
    idle(sim, ms(2));
    call
}

/// Runs a caller that obeys `Retry-After` until `end`. Returns each delay in seconds, and the retry.
fn retries(sim: &mut Script, region: usize, end: Micros) -> Vec<(i64, Call)> {
    let mut retries = Vec::new();
    while sim.now() < end {
        let call = request(sim, region);
        if !call.admitted {
            let seconds = call.retry_after.expect("the cost fits the burst").ceil_seconds().max(1);
            idle(sim, s(seconds) + ms(50));
            retries.push((seconds, request(sim, region)));
        }
    }
    retries
}

#[test]
#[ignore = "long"]
fn a_caller_that_obeys_retry_after_is_admitted() {
    let mut cases = Cases::default();
    // The last number is the seconds that a token takes to refill.
    for (amount, per, burst, refill) in [
        (10, Minute, 1, 6),
        (10, Minute, 3, 6),
        (36, Minute, 3, 2),
        (20, Minute, 20, 3),
        (1, Second, 1, 1),
        (2, Second, 5, 1),
        (5, Second, 5, 1),
        (10, Second, 1, 1),
    ] {
        for policy in [approximate(amount, per, burst), strict(amount, per, burst)] {
            for region in [0, 1] {
                let retries = retries(&mut three(&policy), region, LENGTH);
                let denied = retries.iter().filter(|(_, retry)| !retry.admitted).count();
                let longest = retries.iter().map(|(seconds, _)| *seconds).max().unwrap_or(0);
                let figures =
                    format!("{denied} of {} retries denied, after up to {longest} s", retries.len());
                // The hint lets the region repay its credit first, which shows only with a large burst.
                let repay = i64::from(policy.mode != Mode::Strict && burst >= 20);
                let is_met = denied == 0 && (1..=refill + repay + 2).contains(&longest);
                cases.check(is_met, format!("{}, region {region}: {figures}", name(&policy)));
            }
        }
    }
    cases.assert_all_met();
}
