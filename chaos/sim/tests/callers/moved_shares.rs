//! What an unused token bucket lacks after its shares have moved is listed, and can be given back.

use crate::support::*;
use quorate_quota::policy::Mode;
use quorate_quota::verdict::Reason;

fn split(policy: Policy) -> Policy {
    Policy { mode: Mode::Split, ..policy }
}

fn after_change(before: &Policy, after: &Policy) -> Script {
    let mut sim = three(before);
    sim.change_policy(after.clone());
    idle(&mut sim, s(70));
    sim
}

#[test]
fn a_change_to_or_from_split_is_listed_and_given_back() {
    let pooled = waiting(s(1), strict(900, Hour, 900));
    for (before, after, whole) in
        [(split(pooled.clone()), pooled.clone(), 850), (pooled.clone(), split(pooled), 300)]
    {
        let mut sim = after_change(&before, &after);
        let part = sim.withheld().expect("it is listed");
        assert!((840..=885).contains(&part.tokens.floor()) && part.can_be_given_back, "{part:?}");
        assert!(part.until > s(3_300), "{part:?}");
        sim.set_cost(Tokens::whole(100));
        assert!(!sim.request(1).admitted);
        sim.give_back();
        idle(&mut sim, s(2));
        assert_eq!(sim.withheld(), None);
        sim.set_cost(Tokens::whole(whole));
        assert!(sim.request(1).admitted, "{}", name(&after));
    }
}

#[test]
fn another_size_withholds_nothing() {
    let before = split(strict(900, Hour, 900));
    for after in [split(strict(900, Hour, 1_800)), split(strict(90, Hour, 900))] {
        assert_eq!(after_change(&before, &after).withheld(), None, "{}", name(&after));
    }
}

#[test]
fn an_unused_approximate_bucket_says_that_its_whole_burst_is_withheld() {
    let pooled = reserving(0, approximate(4, Hour, 4));
    let mut sim = three(&split(pooled.clone()));
    sim.change_policy(pooled);
    idle(&mut sim, s(18));
    assert_eq!(ask(&sim, 2, 4).reason, Reason::Withheld);
}

#[test]
fn a_reset_fills_a_bucket_whose_burst_has_just_been_raised() {
    let mut sim = after_change(&strict(900, Day, 900), &waiting(s(1), strict(900, Day, 1_800)));
    sim.set_left(Tokens::whole(1_800)).expect("a bucket");
    idle(&mut sim, s(10));
    assert!(ask(&sim, 1, 1_700).allowed);
}

#[test]
fn a_bucket_in_use_refills_its_new_share_between_two_requests() {
    let pooled = strict(9_000, Second, 9_000);
    let mut sim = three(&pooled);
    sim.change_policy(split(pooled));
    idle(&mut sim, s(8));
    assert_eq!(ask(&sim, 1, 1).remaining, 149, "the change has yet to settle");
    // Its key outlasts the pause.
    idle(&mut sim, s(9));
    assert_eq!(ask(&sim, 1, 3_000).reason, Reason::Ok);
}
