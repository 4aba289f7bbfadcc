//! What a bucket has when its tenant returns after a fault.

use crate::support::*;

#[test]
#[ignore = "long"]
fn a_restart_keeps_what_is_known_of_unused_buckets() {
    let mut sim = three(&reserving(30, strict(10, Minute, 20)));
    // A reserve grows from two tokens to six, by one a minute.
    sim.change_policy(reserving(30, strict(10, Minute, 60)));
    idle(&mut sim, s(480));
    sim.restart(1);
    idle(&mut sim, s(20));
    sim.partition(1);
    assert_eq!(spike(&mut sim, 1, 10), 6);
}

#[test]
#[ignore = "long"]
fn an_idle_bucket_keeps_its_tokens_after_data_loss() {
    let mut sim = three(&waiting(s(1), reserving(30, strict(10, Day, 60))));
    sim.lose_data(1);
    idle(&mut sim, s(60));
    // The reserve is lost, so the pool's 42 tokens serve this request and refill it.
    assert!(sim.request(1).admitted);
    idle(&mut sim, s(480));
    assert_eq!((0..60).filter(|_| sim.request(1).admitted).count(), 41);
}

#[test]
fn a_lease_that_a_large_reserve_refills_is_not_evened_out_again_and_again() {
    let mut cases = Cases::default();
    for (first, second) in [(25, 50), (40, 30), (45, 45)] {
        let reserve = Reserve { rate: Fraction::percent(50), burst: Fraction::percent(10) };
        let mut sim = three(&Policy { reserve, ..waiting(s(1), strict(240, Minute, 100)) });
        for (region, requests) in [(0, first), (1, second)] {
            (0..requests).for_each(|_| drop(ask(&sim, region, 1)));
        }
        idle(&mut sim, s(3));
        let before = sim.lease_requests();
        idle(&mut sim, s(45));
        let requests = sim.lease_requests() - before;
        cases.check(requests <= 2, format!("after {first} and {second} requests: {requests} lease requests"));
    }
    cases.assert_all_met();
}
