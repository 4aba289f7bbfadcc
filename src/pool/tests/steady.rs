//! Utilisation of a limit under random arrivals, in thousandths.

use super::net::*;
use super::support::Rng;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::limit::Unit;
use crate::quota::policy::*;

fn uniform(_: usize, _: i64) -> i64 {
    500
}

fn skewed(i: usize, _: i64) -> i64 {
    if i == 1 { 1_350 } else { 75 }
}

fn solo(i: usize, _: i64) -> i64 {
    if i == 1 { 1_500 } else { 0 }
}

fn uniform_five(_: usize, _: i64) -> i64 {
    300
}

fn skewed_five(i: usize, _: i64) -> i64 {
    if i == 3 { 1_350 } else { 37 }
}

fn solo_five(i: usize, _: i64) -> i64 {
    if i == 3 { 1_500 } else { 0 }
}

/// Steady demand of 1.5 times the limit.
#[test]
fn a_busy_limit_is_used_whatever_the_skew() {
    let limit = || strict(1_000, Unit::Second, 2_000);
    let approximate = || {
        let mode = Mode::Approximate { max_overshoot: Fraction::percent(10) };
        Policy { mode, ..limit() }
    };
    let cases: [(&str, Net, Load); 8] = [
        ("three, approximate, 90/10", Net::three(approximate()), skewed),
        ("five, approximate, one", Net::five(approximate()), solo_five),
        ("three, uniform", Net::three(limit()), uniform),
        ("three, 90/10", Net::three(limit()), skewed),
        ("three, one", Net::three(limit()), solo),
        ("five, uniform", Net::five(limit()), uniform_five),
        ("five, 90/10", Net::five(limit()), skewed_five),
        ("five, one", Net::five(limit()), solo_five),
    ];
    for (name, mut net, load) in cases {
        net.run(s(10), load);
        let requests = net.lease_requests;
        net.run(s(70), load);
        let (used, requests) = (net.used(s(10), s(70)), net.lease_requests - requests);
        println!("{name}: {used} thousandths used, {requests} lease requests in 60 s");
        assert!(used >= 970, "{name}: {used}");
        assert!(requests <= 90 * net.regions.len() as i64, "{name}: {requests} lease requests in 60 s");
    }
}

/// The highest possible utilisation, because all rates are discounted by the clock drift.
const CEILING: i64 = 990;

/// Covers 3 to 9 regions, near and far. `FIGURES=all` prints the figures for `benches/README.md`.
#[test]
fn only_idle_reserves_go_unused() {
    type Spread = fn(usize, usize) -> i64;
    let spreads: [(&str, Spread); 3] = [
        ("even", |_, count| 1_500 / count as i64),
        ("9 in 10 in one", |i, count| if i == 1 { 1_350 } else { 150 / (count as i64 - 1) }),
        ("all in one", |i, _| if i == 1 { 1_500 } else { 0 }),
    ];
    let all = [(3, 80), (5, 200), (9, 80), (3, 200), (5, 80), (9, 200)];
    let some = if std::env::var_os("FIGURES").is_some() { all.len() } else { 3 };
    for (count, rtt) in all.into_iter().take(some) {
        for (name, spread) in spreads {
            let mut net = Net::apart(strict(1_000, Unit::Second, 2_000), count, rtt);
            net.drive(s(10), spread);
            let (requests, bytes) = (net.lease_requests, net.bytes);
            net.drive(s(70), spread);
            let used = net.used(s(10), s(70));
            let (requests, bytes) = (net.lease_requests - requests, net.bytes - bytes);
            println!(
                "{count} regions, {rtt} ms, {name}: {used} thousandths used; in a minute {requests} lease requests, {bytes} bytes"
            );
            // The reserves are 20 thousandths of the rate.
            let idle = (0..count).filter(|i| spread(*i, count) == 0).count();
            let unused = (20 * idle).div_ceil(count) as i64;
            assert!(used >= CEILING - 5 - unused, "{count} regions, {rtt} ms, {name}: {used}");
        }
    }
}

#[test]
fn a_region_whose_demand_returns_gets_its_fair_share() {
    let mut net = Net::three(strict(1_000, Unit::Second, 2_000));
    net.run(s(20), solo);
    net.run(s(40), |i, _| 700 * i64::from(i < 2));
    let (new, old) = (net.count(s(23), s(40), Some(0)), net.count(s(23), s(40), Some(1)));
    assert!(new * 100 >= 17_000 * 45 && old * 100 >= 17_000 * 45, "{new} {old}");
}

/// The milliseconds after `from` until admissions reach 95% of the demand, or of the limit if that is lower.
/// They must hold that over every interval of 50 ms to 2 s from that point.
fn followed_after(net: &Net, from: Micros) -> usize {
    let (mut offered, mut used) = (vec![0; 6_000], vec![0; 6_000]);
    for o in net.outcomes.iter().filter(|o| o.at >= from.0) {
        offered[((o.at - from.0) / MS) as usize] += 1;
        used[((o.end - from.0) / MS) as usize] += i64::from(o.admitted);
    }
    let lasts = |begin: &usize| {
        let (mut demand, mut admitted) = (0, 0);
        (*begin..begin + 2_000).all(|at| {
            (demand, admitted) = (demand + offered[at], admitted + used[at]);
            let brought = CEILING * (at - begin) as i64 / 1_000;
            at < begin + 50 || admitted * 100 >= 95 * demand.min(brought)
        })
    };
    (0..3_000).find(lasts).unwrap_or(usize::MAX)
}

/// All demand moves to another region. Recovery may take two round trips plus one 200 ms round.
#[test]
fn leases_follow_moving_demand() {
    type Make = fn() -> Net;
    let cases: [(&str, Make, usize); 4] = [
        ("three regions, 80 ms", || Net::three(strict(1_000, Unit::Second, 2_000)), 360),
        ("five, 80 to 250 ms", || Net::five(strict(1_000, Unit::Second, 2_000)), 360),
        ("nine, 80 ms", || Net::apart(strict(1_000, Unit::Second, 2_000), 9, 80), 360),
        ("three, 200 ms", || Net::apart(strict(1_000, Unit::Second, 2_000), 3, 200), 600),
    ];
    let (seeds, loads) = if std::env::var_os("FIGURES").is_some() { (12, 3) } else { (4, 1) };
    for (name, make, most) in cases {
        for load in [1_500, 1_000, 500].into_iter().take(loads) {
            let moved = |seed: i64| {
                let mut net = make();
                net.rng = Rng(seed as u64);
                let at = s(20) + Micros::millis(seed * 37);
                net.offer(at, &|i, _| i64::from(i == 1) * load);
                net.offer(at + s(5), &|i, _| i64::from(i == 2) * load);
                followed_after(&net, at)
            };
            let mut seen: Vec<_> = (0..seeds).map(moved).collect();
            seen.sort_unstable();
            let (half, last) = (seen[seen.len() / 2], seen[seen.len() - 1]);
            println!("{name}, {load}/s: 95% again after {half} ms, at most {last}");
            assert!(load < 1_500 || last <= most, "{name}: {seen:?}");
        }
    }
}

/// A region is partitioned during a short spike. Its stale demand must not withhold rate from the others.
#[test]
fn a_partition_during_a_spike_does_not_starve_other_regions() {
    let fraction = Fraction::percent(15);
    let policy =
        Policy { reserve: Reserve { rate: fraction, burst: fraction }, ..strict(60, Unit::Second, 60) };
    for spike_ms in [500, 1_000, 2_000, 3_000] {
        for seed in 0..10 {
            let mut net = Net::apart(policy.clone(), 3, 110);
            net.rng = Rng(seed);
            net.run(s(7), |_, _| 14);
            net.run(s(8), |_, _| 100);
            net.partitioned = Some(2);
            let end = s(8) + Micros::millis(spike_ms);
            net.run(end, |_, _| 100);
            net.run(s(17), |_, _| 14);

            for region in 0..2 {
                let from = end + s(1);
                let offered = net.outcomes.iter().filter(|o| o.at >= from.0 && o.region == region).count();
                let admitted = net.count(from, s(17), Some(region));
                assert!(
                    admitted * 100 >= offered as i64 * 85,
                    "{spike_ms} ms, seed {seed}: {admitted} of {offered}"
                );
            }
        }
    }
}

#[test]
fn a_leader_change_does_not_starve_regions() {
    let fraction = Fraction::percent(30);
    let policy =
        Policy { reserve: Reserve { rate: fraction, burst: fraction }, ..strict(60, Unit::Second, 120) };
    let mut net = Net::apart(policy, 5, 80);
    net.run(s(10), |i, _| 60 * i64::from(i == 3));
    net.run(s(18), |_, _| 60);

    net.term += 1;
    net.run(s(30), |_, _| 60);
    for second in 18..29 {
        let admitted = net.count(s(second), s(second + 1), None);
        assert!(admitted >= 54, "{admitted} at {second} s");
    }
}

/// A partitioned region holds most of the rate and a second region the rest. A third gets a share of that
/// rest.
#[test]
fn connected_regions_share_the_rate_outside_a_partition() {
    let mut net = Net::apart(strict(300, Unit::Second, 300), 4, 80);
    net.run(s(5), |i, _| [0, 0, 400, 75][i]);
    net.partitioned = Some(2);
    net.run(s(7), |i, _| [0, 0, 400, 75][i]);
    net.run(s(11), |i, _| [150, 0, 400, 75][i]);
    let (new, old) = (net.count(s(8), s(11), Some(0)), net.count(s(8), s(11), Some(3)));
    println!("{new} {old}");
    assert!(new >= 3 * 25, "{new} in 3 s, the other {old}");
}

#[test]
fn simultaneous_retrying_callers_get_the_burst() {
    for (name, places) in [("over three", vec![0, 1, 2]), ("in one", vec![1])] {
        let mut net = Net::three(strict(10, Unit::Second, 100));
        net.run(s(1), |_, _| 0);
        // 300 simultaneous requests, each retried every 50 ms until admitted.
        let mut waiting: Vec<usize> = (0..300).map(|i| places[i % places.len()]).collect();
        while net.now < s(9).0 {
            waiting.retain(|i| !net.request(*i));
            let next = Micros(net.now + 50 * MS);
            net.run(next, |_, _| 0);
        }
        let (all, ideal) = (net.count(s(1), s(9), None), 180);
        println!("{name}: {all} of {ideal}, {} lease requests", net.lease_requests);
        assert!(all * 100 >= ideal * 92, "{name}: {all} of {ideal}");
    }
}

#[test]
fn a_region_regains_its_share_within_two_leases_of_a_partition() {
    let mut net = Net::three(strict(1_000, Unit::Second, 2_000));
    net.run(s(20), uniform);
    net.partitioned = Some(2);
    net.run(s(60), uniform);
    let (alone, others) = (net.count(s(40), s(60), Some(2)), net.used(s(40), s(60)));
    net.heal();
    net.run(s(100), uniform);
    let back = net.count(s(80), s(100), Some(2));
    println!("partitioned: {alone} in 20 s, the others made up to {others}; after 20 s: {back} in 20 s");
    assert!(alone < 500 && others > 900, "{alone} {others}");
    assert!(back * 3 * 100 >= 20_000 * 90, "{back}");
}

#[test]
fn demand_within_the_reserve_sends_no_lease_request() {
    let mut net = Net::three(strict(1_000, Unit::Second, 2_000));
    net.run(s(300), |_, _| 1);
    assert_eq!(net.lease_requests, 0);
    assert!(net.count(s(0), s(300), None) > 600);
}

/// In each case the reserve holds less than one request's cost.
#[test]
fn a_cold_bucket_gets_tokens_with_its_first_lease_request() {
    for (limit, cost) in [
        (unreserved(strict(10, Unit::Second, 10)), 1),
        (unreserved(strict(10, Unit::Minute, 10)), 1),
        (strict(100, Unit::Second, 100), 10),
        (strict(5, Unit::Day, 5), 1),
        (strict(100, Unit::Hour, 20), 18),
        (strict(1, Unit::Second, 1), 1),
    ] {
        let mut net = Net::three(limit.clone());
        net.cost = Tokens::whole(cost);
        net.run(s(3), |_, _| 0);
        assert!(!net.request(2), "the reserve alone must not suffice");
        net.run(s(3) + Micros::millis(400), |_, _| 0);
        assert!(net.lease_requests <= 2, "one request for tokens and one to return the rest");
        assert!(net.request(2), "{limit:?}");
    }
}
