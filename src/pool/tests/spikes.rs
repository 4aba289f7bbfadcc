//! A spike on an idle bucket can use the whole burst in any region, and other regions soon get the remainder.

use super::net::*;
use super::support::*;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::limit::Unit;
use crate::quota::policy::*;

/// Enough for one lease request.
const WAIT: Micros = Micros::millis(250);
/// Enough for a lease request, and one of the region that gives its lease back.
const WAIT_FOR_RETURN: Micros = Micros::millis(400);

fn approximate(amount: u64, per: Unit, burst: u64) -> Policy {
    Policy { mode: Mode::Approximate { max_overshoot: Fraction::percent(10) }, ..strict(amount, per, burst) }
}

/// An untouched bucket in three regions, 80 ms apart; region 0 leads.
fn untouched(policy: Policy, seed: u64) -> Net {
    let mut net = Net::three(policy);
    (net.wait, net.rng) = (WAIT, Rng(seed));
    net.run(s(100), |_, _| 0);
    net
}

/// Sends `count` requests to each region over `within` milliseconds. Returns how many each region admits.
fn spike(net: &mut Net, count: [usize; 3], within: i64) -> [usize; 3] {
    let (from, first) = (net.now, net.outcomes.len());
    let mut arrivals: Vec<Vec<i64>> = Vec::new();
    for count in count {
        arrivals.push((0..count).map(|_| from + net.rng.int(0, within * MS)).collect());
    }
    net.arrive(Micros(from + 900 * MS), &mut |_, region, now| {
        let before = arrivals[region].len();
        arrivals[region].retain(|at| *at > now);
        before - arrivals[region].len()
    });
    [0, 1, 2].map(|region| {
        net.outcomes[first..].iter().filter(|outcome| outcome.region == region && outcome.admitted).count()
    })
}

#[test]
fn a_spike_in_one_region_gets_the_whole_burst() {
    let limits = [
        (10, Unit::Second, 100),
        (100, Unit::Second, 100),
        (1_000, Unit::Hour, 1_000),
        (20, Unit::Minute, 20),
        (10, Unit::Minute, 3),
    ];
    for (amount, per, burst) in limits {
        for (policy, kept) in
            [(approximate(amount, per, burst), 0), (strict(amount, per, burst), burst as usize * 4 / 100)]
        {
            for region in 0..3 {
                for within in [0, 5, 40, 100] {
                    let mut net = untouched(policy.clone(), 1);
                    let mut count = [0; 3];
                    count[region] = burst as usize;
                    let passed = spike(&mut net, count, within)[region];
                    println!(
                        "{} {:?} region {region} within {within} ms: {passed}, {} lease requests",
                        policy.limit, policy.mode, net.lease_requests
                    );
                    // The other regions keep their reserves, which the floor raises to a token each.
                    let kept = if burst == 20 { 2 } else { kept };
                    assert!(passed + kept >= burst as usize, "{}: {passed}", policy.limit);
                }
            }
        }
    }
}

#[test]
fn a_second_spike_elsewhere_gets_the_remainder() {
    for policy in
        [approximate(10, Unit::Second, 100), strict(10, Unit::Second, 100), strict(20, Unit::Minute, 100)]
    {
        for (first, second) in [(0, 1), (1, 0), (1, 2)] {
            for (count, rest) in [(1, 95), (5, 91), (30, 66), (60, 36)] {
                let mut net = untouched(policy.clone(), 1);
                net.wait = WAIT_FOR_RETURN;
                let mut spikes = [0; 3];
                spikes[first] = count;
                let before = spike(&mut net, spikes, 20)[first];
                spikes = [0; 3];
                spikes[second] = rest;
                let after = spike(&mut net, spikes, 20)[second];
                println!(
                    "{} {first} {second}: {before} of {count}, {after} of {rest}, {} lease requests",
                    policy.limit, net.lease_requests
                );
                assert!(before == count && after + 3 >= rest, "{before} of {count}, then {after} of {rest}");
            }
        }
    }
}

#[test]
fn simultaneous_spikes_share_the_burst() {
    for policy in [approximate(10, Unit::Second, 100), strict(10, Unit::Second, 100)] {
        for within in [0, 40] {
            let mut net = untouched(policy.clone(), 1);
            net.wait = WAIT_FOR_RETURN;
            let passed = spike(&mut net, [33; 3], within);
            println!(
                "{} within {within} ms: {passed:?}, {} lease requests",
                policy.limit, net.lease_requests
            );
            assert!(passed.iter().sum::<usize>() >= 85, "{passed:?}");
        }
    }
}

/// Sends sequential requests round-robin to the regions. Returns the tokens admitted before the first denial.
fn round_robin(net: &mut Net, pause: i64) -> Tokens {
    let mut passed = Tokens::ZERO;
    let requests = usize::try_from(net.limit.1.0 / net.cost.0).unwrap();
    for region in (0..net.regions.len()).cycle().take(requests) {
        let number = net.outcomes.len();
        net.request(region);
        while !net.is_answered(region, number) {
            net.run(Micros(net.now + 1), |_, _| 0);
        }
        if !net.outcomes[number].admitted {
            return passed;
        }
        passed += net.cost;
        net.run(Micros(net.now + pause * MS), |_, _| 0);
    }
    passed
}

#[test]
fn round_robin_requests_get_most_of_the_burst() {
    let limits = [
        (1, Unit::Second, 1_000, 20),
        (10, Unit::Second, 100, 1),
        (10, Unit::Second, 100, 10),
        (1_000, Unit::Hour, 1_000, 1),
        (1_000, Unit::Hour, 1_000, 100),
        (20, Unit::Minute, 20, 1),
    ];
    for (amount, per, burst, cost) in limits {
        for policy in [approximate(amount, per, burst), strict(amount, per, burst)] {
            for pause in [5, 100] {
                let mut net = untouched(policy.clone(), 1);
                (net.wait, net.cost) = (s(1), Tokens::whole(cost));
                let passed = round_robin(&mut net, pause).floor();
                let what = format!("{} by {cost}, {pause} ms apart: {passed}", policy.limit);
                println!("{what}, {:?}, {} lease requests", policy.mode, net.lease_requests);
                // Each other region may strand a fraction of one request's cost.
                let stranded = 2 * cost;
                assert!(passed + stranded >= i64::try_from(burst * 8 / 10).unwrap(), "{what}");
            }
        }
    }
}
