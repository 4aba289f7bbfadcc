//! A token bucket with `on_partition: local`.

use super::support::*;
use quorate_quota::policy::OnPartition;

/// The most that was admitted in any time, beyond the refill at this rate `per_second`.
fn largest_burst(calls: &[Call], per_second: i64) -> i64 {
    let (mut used, mut before, mut most) = (Tokens::ZERO, Micros::ZERO, Tokens::ZERO);
    for call in calls.iter().filter(|call| call.admitted) {
        used = (used - Rate::per_second(per_second).during(call.sent - before)).or_zero() + Tokens::whole(1);
        (before, most) = (call.sent, most.max(used));
    }
    most.floor()
}

/// The region's lease is idle while it decides alone, so it goes back. After some of these partitions its
/// tokens are on their way to the pool just as the local bucket hands back.
#[test]
#[ignore = "long"]
fn a_tenant_in_one_region_gets_no_second_burst_after_a_partition() {
    let policy = Policy { on_partition: Some(OnPartition::Local), ..approximate(10, Second, 100) };
    let mut cases = Cases::default();
    for length in (3_000..5_000).step_by(150).map(ms) {
        let mut sim = start(&policy, &apart(3, 200), 1);
        let flood = |sim: &mut Script, time: Micros| {
            let start = sim.now();
            sim.play((0..time.0).step_by(70_000).map(|after| (start + Micros(after), 1)), start + time);
        };
        flood(&mut sim, s(15));
        sim.partition(1);
        flood(&mut sim, length);
        sim.heal(1);
        flood(&mut sim, s(15));
        let burst = largest_burst(sim.calls(), 10);
        cases.check((80..=110).contains(&burst), format!("cut off for {length:?}: {burst} at once"));
    }
    cases.assert_all_met();
}
