//! Leases of tenants that do not come back.

use super::log;
use crate::support::*;

fn five_in(seconds: u32) -> Policy {
    reserving(0, log(5, seconds))
}

#[test]
#[ignore = "long"]
fn the_lease_of_one_visit_goes_back_soon_after_the_window() {
    for (window, gone_after) in [(5, 12), (60, 67), (120, 195)] {
        for (pause, waits) in [(window, false), (gone_after, true)] {
            let mut sim = three(&five_in(window));
            assert!(sim.request(1).admitted);
            idle(&mut sim, s(pause.into()));
            let next = sim.request(1);
            assert_eq!((next.admitted, next.has_waited()), (true, waits), "{pause} s, window of {window} s");
        }
    }
}

#[test]
#[ignore = "long"]
fn a_regular_tenant_keeps_the_lease_of_a_short_window() {
    let mut sim = three(&five_in(5));
    for _ in 0..10 {
        assert!(sim.request(1).admitted);
        idle(&mut sim, s(3));
    }
    idle(&mut sim, s(200));
    assert!(!sim.request(1).has_waited());
}
