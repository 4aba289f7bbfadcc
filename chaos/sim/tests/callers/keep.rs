//! `on_partition: keep`.

use crate::support::*;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota};
use quorate_quota::policy::{Mode, OnPartition};
use quorate_quota::verdict::Reason;

fn keeping(policy: Policy) -> Policy {
    Policy { on_partition: Some(OnPartition::Keep), ..reserving(0, policy) }
}

#[test]
fn both_sides_of_a_partition_have_half() {
    for policy in [strict(100, Second, 100), strict(1_000, Hour, 100)] {
        let mut sim = three(&keeping(policy));
        assert!(sim.request(1).admitted);
        idle(&mut sim, s(10));
        sim.partition(1);
        idle(&mut sim, s(30));
        assert_eq!(spike(&mut sim, 1, 80), 50);
        // The pool refills while these wait.
        assert!((50..=62).contains(&spike(&mut sim, 2, 80)));
    }
}

#[test]
#[ignore = "long"]
fn a_flood_that_ends_in_a_partition_leaves_the_kept_part() {
    let mut sim = three(&keeping(strict(100, Second, 100)));
    let (rng, flood) = (SimRng::new(3), per_second(&[0, 1_000]));
    offer(&mut sim, &rng, &flood, s(3));
    sim.partition(1);
    offer(&mut sim, &rng, &flood, s(4));
    idle(&mut sim, s(30));
    assert_eq!(spike(&mut sim, 1, 50), 50);
}

#[test]
fn a_region_that_is_not_heard_answers_no_claim() {
    let mut sim = three(&keeping(strict(100, Second, 100)));
    assert!(sim.request(1).admitted);
    idle(&mut sim, s(10));
    sim.mute(1);
    idle(&mut sim, s(5));
    spike(&mut sim, 2, 100);
    idle(&mut sim, s(20));
    assert_eq!(spike(&mut sim, 1, 50), 50);
}

#[test]
fn a_lease_from_before_the_setting_is_kept_through_a_flapping_link() {
    let policy = strict(100, Second, 100);
    let mut sim = three(&reserving(0, policy.clone()));
    assert!(sim.request(1).admitted);
    sim.change_policy(keeping(policy));
    for _ in 0..3 {
        idle(&mut sim, s(10));
        sim.partition(1);
        idle(&mut sim, s(20));
        sim.heal(1);
    }
    sim.partition(1);
    assert_eq!(spike(&mut sim, 1, 50), 50);
}

#[test]
fn a_kept_part_is_returned_after_the_last_leased_policy_has_gone() {
    let policy = strict(100, Second, 100);
    let mut sim = three(&keeping(policy.clone()));
    assert!(sim.request(1).admitted);
    idle(&mut sim, s(10));
    sim.mute(1);
    sim.change_policy(Policy { mode: Mode::Split, ..policy });
    idle(&mut sim, s(30));
    assert!(sim.leased_rate(1).is_positive());
    sim.heal(1);
    idle(&mut sim, s(20));
    assert!(!sim.leased_rate(1).is_positive());
}

#[test]
#[ignore = "long"]
fn tokens_that_a_silent_region_took_with_it_are_not_blamed_on_the_tenant() {
    let policy = strict(100, Minute, 100);
    for policy in [reserving(0, policy.clone()), keeping(policy)] {
        let mut sim = three(&policy);
        sim.set_cost(Tokens::whole(20));
        assert!(sim.request(1).admitted);
        idle(&mut sim, s(60));
        sim.partition(1);
        idle(&mut sim, s(14));
        sim.set_cost(Tokens::whole(95));
        for _ in 0..2 {
            assert_eq!(sim.request(2).reason, Some(Reason::NoLease), "{:?}", policy.on_partition);
        }
        sim.heal(1);
        idle(&mut sim, s(90));
        assert!((0..3).any(|_| sim.request(2).admitted));
        assert_eq!(sim.request(2).reason, Some(Reason::OverLimit));
    }
}

/// The percentage of each region's requests that pass without a majority. Region 0 has had the first request,
/// and then each its `rates` until the `cut`, and beyond it.
fn served_without_majority(policy: Policy, rates: &[i64], cut: Micros) -> [usize; 3] {
    let (mut sim, rng, rates) = (three(&keeping(policy)), SimRng::new(7), per_second(rates));
    assert!(sim.request(0).admitted);
    idle(&mut sim, s(10));
    offer(&mut sim, &rng, &rates, cut);
    (0..2).for_each(|region| sim.partition(region));
    offer(&mut sim, &rng, &rates, cut + s(20));
    let calls = offer(&mut sim, &rng, &rates, cut + s(30));
    [0, 1, 2]
        .map(|region| 100 * admitted_in(calls, region) / count(calls, |call| call.region == region).max(1))
}

fn per_two_seconds(quota: u64, algorithm: Algorithm) -> Policy {
    Script::policy(Limit::Quota(Quota { quota, per: Period::Length { seconds: 2 }, algorithm })).as_written()
}

#[test]
#[ignore = "long"]
fn evenly_busy_regions_keep_even_parts() {
    let [slots, quota] =
        [Algorithm::SlidingLog, Algorithm::FixedWindow].map(|kind| per_two_seconds(240, kind));
    let mut cases = Cases::default();
    // A region acknowledges the reductions of its quotas' parts at most once a minute.
    for (policy, cut) in [(strict(120, Second, 120), s(40)), (slots, s(40)), (quota, s(160))] {
        let served = served_without_majority(policy.clone(), &[30, 30, 30], cut);
        // Half of the limit serves two thirds of the requests.
        let is_even = served.iter().all(|percent| *percent >= 45) && served.iter().sum::<usize>() >= 3 * 58;
        cases.check(is_even, format!("{}: {served:?}", name(&policy)));
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn a_busy_region_keeps_more_than_quiet_ones() {
    let mut cases = Cases::default();
    for policy in [strict(120, Second, 120), per_two_seconds(240, Algorithm::SlidingLog)] {
        let served = served_without_majority(policy.clone(), &[0, 50, 5], s(40));
        // An even share would serve 40% of the busy region's requests.
        cases.check(served[1] >= 70 && served[2] >= 80, format!("{}: {served:?}", name(&policy)));
    }
    cases.assert_all_met();
}

#[test]
fn a_part_that_holds_only_one_request_is_not_divided() {
    let mut sim = three(&keeping(strict(100, Second, 100)));
    sim.set_cost(Tokens::whole(30));
    for region in 0..3 {
        assert!(sim.request(region).admitted);
        idle(&mut sim, s(15));
    }
    (0..2).for_each(|region| sim.partition(region));
    idle(&mut sim, s(20));
    assert_eq!((0..3).filter(|region| sim.request(*region).admitted).count(), 1);
}
