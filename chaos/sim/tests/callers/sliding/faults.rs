//! What partitions and data loss cost.

use super::*;
use quorate_quota::policy::OnPartition;

#[test]
#[ignore = "long"]
fn a_short_cut_does_not_lock_slots_for_a_long_window() {
    for idle_for in [3, 70] {
        let mut sim = three(&reserving(0, log(20, 5 * 3_600)));
        assert!(ask(&mut sim, 1, 4).admitted);
        idle(&mut sim, s(idle_for));
        sim.partition(1);
        idle(&mut sim, s(13));
        assert_eq!(ask(&mut sim, 2, 16).reason, Some(Reason::NoLease));
        sim.heal(1);
        idle(&mut sim, s(8));
        assert!(ask(&mut sim, 2, 16).admitted, "after {idle_for} s");
        assert_eq!(admitted(&rotate(&mut sim, 6, s(1))), 0);
    }
}

#[test]
#[ignore = "long"]
fn a_cut_off_region_does_not_promise_a_lease() {
    let mut sim = three(&log(5, 900));
    sim.partition(1);
    idle(&mut sim, s(15));
    let denial = ask(&mut sim, 1, 1);
    assert_eq!((denial.reason, denial.retry_after), (Some(Reason::NoLease), Some(s(10))));
}

#[test]
#[ignore = "long"]
fn a_region_leases_again_after_a_cut_or_a_restart() {
    let mut sim = three(&reserving(0, log(20, 3_600)));
    assert!(ask(&mut sim, 1, 8).admitted);
    sim.partition(1);
    idle(&mut sim, s(15));
    sim.heal(1);
    idle(&mut sim, s(8));
    assert!(ask(&mut sim, 1, 8).admitted);
    sim.restart(1);
    idle(&mut sim, s(8));
    assert_eq!(remaining(&mut sim), [4; 3]);
    assert_eq!(spike(&mut sim, 1, 9), 4);
}

#[test]
fn lost_slots_are_withheld_for_one_window() {
    for region in [1, 2] {
        let mut sim = three(&reserving(30, log(100, 20)));
        assert!(ask(&mut sim, 1, 20).admitted);
        idle(&mut sim, s(3));
        sim.lose_data(1);
        idle(&mut sim, s(3));
        assert_eq!(ask(&mut sim, region, 60).reason, Some(Reason::Withheld), "r{region}");
        assert!(ask(&mut sim, region, 5).admitted);
        // The lease counts from the end of its liveness.
        idle(&mut sim, s(31));
        assert!(ask(&mut sim, region, 80).admitted, "r{region}");
    }
}

#[test]
fn a_reserve_is_never_lent() {
    let mut sim = three(&reserving(30, log(100, 900)));
    assert_eq!((0..3).map(|_| spike(&mut sim, 1, 50)).sum::<usize>(), 80);
    sim.partition(2);
    assert_eq!(spike(&mut sim, 2, 20), 10);
}

#[test]
#[ignore = "long"]
fn with_keep_both_sides_of_a_partition_have_half_in_every_window() {
    let mut sim = three(&Policy { on_partition: Some(OnPartition::Keep), ..reserving(0, log(20, 10)) });
    assert!(sim.request(1).admitted);
    idle(&mut sim, s(3));
    sim.partition(1);
    idle(&mut sim, s(15));
    for _ in 0..2 {
        idle(&mut sim, s(10));
        assert_eq!([1, 2].map(|region| spike(&mut sim, region, 15)), [10, 10]);
    }
}

#[test]
#[ignore = "long"]
fn a_region_that_decides_alone_has_the_rest_of_the_limit_once() {
    let mut sim = three(&Policy { on_partition: Some(OnPartition::Local), ..overshooting(1, log(20, 60)) });
    assert!(ask(&mut sim, 2, 5).admitted);
    idle(&mut sim, s(3));
    sim.partition(1);
    idle(&mut sim, s(15));
    assert_eq!([(); 2].map(|()| spike(&mut sim, 1, 20)), [15, 0]);
    sim.heal(1);
    idle(&mut sim, s(12));
    assert_eq!(admitted(&rotate(&mut sim, 6, s(1))), 0);
    idle(&mut sim, s(45));
    assert_eq!(spike(&mut sim, 0, 30), 20);
}

#[test]
#[ignore = "long"]
fn a_bucket_that_was_decided_alone_gets_leases_again() {
    for refund in [0, 1] {
        let policy = Policy { on_partition: Some(OnPartition::Local), ..overshooting(1, log(5, 900)) };
        let mut sim = start(&policy, &apart(3, 150), 1);
        sim.partition(1);
        idle(&mut sim, s(8));
        assert!(ask(&mut sim, 1, 1).admitted);
        ask(&mut sim, 1, -refund);
        idle(&mut sim, s(8));
        sim.heal(1);
        idle(&mut sim, s(12));
        assert_eq!(ask(&mut sim, 1, 1).reason, Some(Reason::Ok), "after a refund of {refund}");
    }
}

#[test]
#[ignore = "long"]
fn other_regions_learn_what_a_region_has_used_or_refunded_in_a_partition() {
    let mut cases = Cases::default();
    // The longer partition outlasts the lease.
    for (cost, lasts) in [(3, 6), (-10, 6), (3, 20), (-10, 20)] {
        let mut sim = three(&reserving(0, log(100, 900)));
        assert!(ask(&mut sim, 1, 10).admitted);
        idle(&mut sim, s(5));
        sim.partition(1);
        idle(&mut sim, s(4));
        assert!(crate::support::ask(&sim, 1, cost).allowed);
        idle(&mut sim, s(lasts - 4));
        sim.heal(1);
        idle(&mut sim, s(5));
        let seen = sim.remaining(0);
        cases.check(
            seen == Some((90 - cost) as u64),
            format!("{cost} in a cut of {lasts} s: {seen:?} remain"),
        );
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn a_lease_request_from_the_end_of_a_partition_strands_no_slots() {
    let mut cases = Cases::default();
    for lasts in (20_000..22_000).step_by(350) {
        let mut sim = start(&waiting(s(1), reserving(0, log(100, 900))), &apart(3, 150), 1);
        sim.partition(2);
        idle(&mut sim, ms(lasts));
        assert!(sim.request(0).admitted && !sim.request(2).admitted);
        idle(&mut sim, ms(100));
        sim.heal(2);
        idle(&mut sim, s(10));
        cases.check(ask(&mut sim, 2, 99).admitted, format!("a partition of {lasts} ms"));
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn other_regions_learn_what_a_region_has_used_just_before_a_partition() {
    let mut cases = Cases::default();
    for (regions, is_first, lasts) in
        [(2, true, 6), (2, true, 20), (2, false, 20), (3, true, 6), (3, false, 6)]
    {
        let mut sim = start(&reserving(0, log(100, 900)), &apart(regions, 80), 1);
        if !is_first {
            assert!(ask(&mut sim, 1, 10).admitted);
            idle(&mut sim, s(3));
            assert!(ask(&mut sim, 1, 1).admitted);
            idle(&mut sim, ms(300));
        }
        assert!(ask(&mut sim, 1, 3).admitted);
        sim.partition(1);
        idle(&mut sim, s(lasts));
        sim.heal(1);
        idle(&mut sim, s(8));
        let (seen, left) = (sim.remaining(0), if is_first { 97 } else { 86 });
        cases.check(seen == Some(left), format!("{regions} regions, a cut of {lasts} s: {seen:?} of {left}"));
    }
    cases.assert_all_met();
}
