//! Tokens that callers have not spent stay usable, whatever traffic came before.

use super::net::*;
use super::quotas::{spike, waiting};
use crate::quota::amount::Micros;
use crate::quota::limit::Unit;

/// Sends one request every `gap` ms to region 1 for `seconds`, and then none for `rest` seconds.
fn trickle(net: &mut Net, gap: i64, seconds: i64, rest: i64) {
    let (from, end) = (net.now, Micros(net.now) + s(seconds));
    net.arrive(end + s(rest), &mut |_, region, now| {
        usize::from(region == 1 && now < end.0 && (now - from) % (gap * MS) == 0)
    });
}

#[test]
fn a_shrinking_lease_loses_neither_tokens_nor_refill() {
    let limits = [(10, Unit::Second, 100), (5, Unit::Second, 10), (1_000, Unit::Hour, 100)];
    for (amount, per, burst) in limits {
        for (gap, seconds) in [(20, 1), (100, 1), (100, 5), (700, 8)] {
            for rest in [2, 4, 7, 40] {
                let mut net = Net::three(strict(amount, per, burst));
                net.wait = Micros::millis(250);
                net.run(s(1), |_, _| 0);
                trickle(&mut net, gap, seconds, rest);
                let first = net.outcomes.len();
                let passed = spike(&mut net, 1, burst as usize);
                let ideal = net.outcomes[first..].iter().filter(|outcome| outcome.ideal).count();
                // The other regions keep their reserves of a token or more, and rate is lost while a lease
                // travels.
                assert!(
                    passed + (burst as usize / 10).max(2) >= ideal,
                    "burst {burst}, every {gap} ms for {seconds} s, {rest} s later: {passed} of {ideal}"
                );
            }
        }
    }
}

#[test]
fn the_end_of_a_spike_gets_the_pools_last_tokens() {
    for rtt in [2, 40, 80] {
        let mut net = Net::apart(unreserved(strict(50, Unit::Second, 50)), 3, rtt);
        net.wait = Micros::millis(250);
        net.run(s(1), |_, _| 0);
        // Three waiting requests lease 48 tokens.
        let from = net.now;
        net.arrive(s(2), &mut |_, region, now| match (region, (now - from) / MS) {
            (0, 0) => 3,
            (0, 45) => 47,
            _ => 0,
        });
        assert_eq!(net.outcomes.iter().filter(|outcome| outcome.admitted).count(), 50, "{rtt} ms");
    }
}

#[test]
fn waiting_callers_outrank_a_region_that_used_the_quota_before() {
    let mut net = waiting(10_000, 3);
    assert_eq!(spike(&mut net, 1, 200), 200);
    net.run(Micros(net.now) + s(7), |_, _| 0);
    assert_eq!(spike(&mut net, 2, 9_000), 9_000);
}
