//! Refunds, corrections and new sizes.

use super::*;

/// All of 10 in 15 minutes, used in three regions.
fn used_up() -> Script {
    let mut sim = three(&log(10, 900));
    assert_eq!(admitted(&rotate(&mut sim, 12, ms(300))), 10);
    sim
}

#[test]
fn a_refund_frees_slots_for_every_region() {
    let mut sim = used_up();
    for region in [1, 2] {
        ask(&mut sim, 1, -2);
        idle(&mut sim, ms(500));
        assert_eq!(spike(&mut sim, region, 4), 2);
    }
}

#[test]
fn a_correction_leaves_what_it_states() {
    let mut sim = used_up();
    for (region, left) in [(1, 10), (2, 3), (0, 7)] {
        for left in [5, 0, left] {
            sim.set_left(Tokens(left)).expect("a correction");
            assert_eq!(remaining(&mut sim), [left as u64; 3]);
        }
        assert_eq!(spike(&mut sim, region, 12), left as usize);
    }
}

/// Region 0 is to occupy most of the slots, and has never leased one.
#[test]
fn a_correction_holds_before_a_region_has_applied_it() {
    for store_is_away in [ms(0), s(8)] {
        let mut sim = three(&reserving(0, log(100, 70)));
        sim.stop_store(0, store_is_away);
        sim.set_left(Tokens(4)).expect("a correction");
        idle(&mut sim, ms(100));
        assert!(!ask(&mut sim, 2, 10).admitted, "{store_is_away:?}");
        idle(&mut sim, s(15));
        assert_eq!(spike(&mut sim, 2, 45), 4, "{store_is_away:?}");
    }
}

#[test]
fn a_correction_counts_no_slot_of_lost_data() {
    let mut sim = three(&reserving(0, log(100, 70)));
    assert!(ask(&mut sim, 0, 20).admitted);
    idle(&mut sim, s(3));
    sim.lose_data(0);
    idle(&mut sim, s(15));
    sim.set_left(Tokens(40)).expect("a correction");
    assert_eq!(remaining(&mut sim), [40; 3]);
    assert_eq!(spike(&mut sim, 2, 45), 40);
}

#[test]
#[ignore = "long"]
fn a_new_size_counts_what_was_used() {
    let mut sim = used_up();
    for (quota, sent, passing) in [(40, 6, 6), (18, 6, 2), (8, 6, 0), (21, 6, 3)] {
        sim.change_policy(log(quota, 900));
        idle(&mut sim, s(3));
        assert_eq!(admitted(&rotate(&mut sim, sent, ms(300))), passing, "of {quota}");
    }
}

#[test]
#[ignore = "long"]
fn a_lower_limit_counts_a_used_reserve_from_the_next_check_there() {
    let mut sim = three(&reserving(30, log(1_000, 900)));
    assert!(ask(&mut sim, 1, 40).admitted);
    sim.change_policy(reserving(30, log(20, 900)));
    idle(&mut sim, s(5));
    assert!(!ask(&mut sim, 1, 0).admitted);
    idle(&mut sim, s(3));
    assert_eq!(admitted(&rotate(&mut sim, 6, ms(300))), 0);
}
