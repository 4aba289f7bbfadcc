//! Permits under `on_fault: serve`, and through changes in one region.

use crate::support::*;
use quorate_quota::limit::{Concurrent, Limit};
use quorate_quota::policy::{Mode, OnPartition, OnStoreFailure, Plans};
use quorate_quota::verdict::Reason;
use std::collections::BTreeSet;
use std::sync::Arc;

const TTL: Micros = s(60);

fn permits(permits: u64) -> Policy {
    Script::policy(Limit::Concurrent(Concurrent { permits, ttl: TTL }))
}

fn served(count: u64) -> Policy {
    let (on_partition, on_store_failure) = (Some(OnPartition::Local), OnStoreFailure::AllowAndCount);
    Policy { mode: Mode::APPROXIMATE, on_partition, on_store_failure, ..permits(count) }
}

/// Three regions, with members alone and with replicas.
fn clusters(policy: &Policy) -> [Script; 2] {
    [three(policy), Script::with_replicas(policy.clone(), &apart(3, 80), 1).expect("the simulation starts")]
}

/// Acquires permits until one is denied, or a hundred are held.
fn hold_all(sim: &Script, region: usize) -> Vec<String> {
    std::iter::from_fn(|| sim.hold(region)).take(100).collect()
}

/// How many are renewed for a whole `ttl`.
fn renewed(sim: &Script, region: usize, held: &[String]) -> usize {
    held.iter().filter(|handle| sim.renew(region, handle).is_some_and(|left| left > TTL.percent(95))).count()
}

fn release_all(sim: &Script, region: usize, held: &[String]) {
    held.iter().for_each(|handle| sim.release(region, handle));
}

#[test]
#[ignore = "long"]
fn any_connected_region_gets_the_limit_and_no_more() {
    assert_eq!(hold_all(&three(&permits(30)), 1).len(), 29, "another region has a reserve under `strict`");
    for mut sim in clusters(&served(30)) {
        for region in [1, 2, 0] {
            let held = hold_all(&sim, region);
            assert_eq!((held.len(), sim.hold((region + 1) % 3)), (30, None));
            release_all(&sim, region, &held);
            idle(&mut sim, s(1));
        }
    }
}

#[test]
fn a_shadow_s_permits_count_everywhere_once_the_pool_has_room_for_them() {
    let mut sim = three(&Policy { shadow: true, ..reserving(0, permits(10)) });
    // A shadow waits for no lease, so both regions find the pool full.
    let [first, second] = [0, 2].map(|region| Vec::from_iter((0..10).filter_map(|_| sim.hold(region))));
    idle(&mut sim, s(10));
    release_all(&sim, 0, &first);
    idle(&mut sim, s(5));
    assert_eq!(sim.acquire(0, 1).map(|verdict| verdict.reason), Some(Reason::Shadow));
    release_all(&sim, 2, &second);
    idle(&mut sim, s(5));
    assert_eq!(sim.acquire(0, 10).map(|verdict| verdict.reason), Some(Reason::Ok));
    idle(&mut sim, s(5));
    let requests = sim.lease_requests();
    idle(&mut sim, s(10));
    assert!(sim.lease_requests() <= requests + 2, "no region goes on asking");
}

#[test]
#[ignore = "long"]
fn both_sides_of_a_partition_get_the_limit_and_are_exact_again_afterwards() {
    for mut sim in clusters(&served(5)) {
        let before = hold_all(&sim, 2);
        sim.partition(2);
        assert_eq!((before.len(), sim.hold(2)), (5, None));
        release_all(&sim, 2, &before);
        idle(&mut sim, s(15));
        let (alone, majority) = (hold_all(&sim, 2), hold_all(&sim, 0));
        assert_eq!((alone.len(), majority.len()), (5, 5));
        release_all(&sim, 0, &majority);
        // The partition outlasts every lease.
        for _ in 0..9 {
            idle(&mut sim, s(20));
            assert_eq!((renewed(&sim, 2, &alone), sim.hold(2)), (5, None));
        }
        sim.release(2, &alone[0]);
        sim.heal(2);
        idle(&mut sim, s(10));
        assert_eq!((hold_all(&sim, 1).len(), renewed(&sim, 2, &alone[1..])), (1, 4));
    }
}

#[test]
#[ignore = "long"]
fn what_holders_do_without_the_store_counts_when_it_is_back() {
    let split = Policy { mode: Mode::Split, wait: Micros::ZERO, on_partition: None, ..served(9) };
    for mut sim in [served(3), split].iter().flat_map(clusters) {
        let before = hold_all(&sim, 1);
        sim.stop_store(1, s(80));
        release_all(&sim, 1, &before[1..]);
        let mut held = vec![before[0].clone(), sim.hold(1).expect("a permit")];
        // Each of these may meet another daemon.
        sim.release(1, &sim.hold(1).expect("a permit"));
        for _ in 0..3 {
            idle(&mut sim, s(20));
            assert_eq!(renewed(&sim, 1, &held), 2);
        }
        sim.release(1, &sim.hold(1).expect("a permit"));
        idle(&mut sim, s(24));
        held.extend(hold_all(&sim, 1));
        assert_eq!((held.len(), renewed(&sim, 1, &held)), (3, 3));
    }
}

/// Permits that wait for the store reach it in the order of their ids, so a seed repeats only if they do.
#[test]
fn a_seed_gives_its_permits_the_same_ids_each_time() {
    let handles = || {
        let sim = Script::with_replicas(served(3), &apart(2, 80), 1).expect("the simulation starts");
        sim.stop_store(1, s(5));
        Vec::from_iter((0..15).filter_map(|_| sim.hold(1)))
    };
    let first = handles();
    assert_eq!(first, handles());
    assert_eq!(BTreeSet::from_iter(&first).len(), 15, "three daemons share no id");
}

#[test]
#[ignore = "long"]
fn data_loss_denies_nobody_and_held_permits_count_again() {
    let split = Policy { mode: Mode::Split, wait: Micros::ZERO, on_partition: None, ..served(12) };
    for (policy, next) in [(served(4), 1), (served(4), 2), (split, 1)] {
        for pause in [0, 1, 10] {
            let mut sim = three(&policy);
            let held = hold_all(&sim, 1);
            release_all(&sim, 1, &held[2..]);
            sim.lose_data(1);
            idle(&mut sim, s(pause));
            let first = sim.hold(next);
            assert!(
                first.is_some() && renewed(&sim, 1, &held[..2]) == 2,
                "{} after {pause} s",
                name(&policy)
            );
            idle(&mut sim, s(10));
            assert_eq!(hold_all(&sim, next).len(), 1, "{} in {next} after {pause} s", name(&policy));
        }
    }
}

#[test]
fn a_permit_that_has_ended_is_not_renewed() {
    let mut sim = three(&served(2));
    let held = hold_all(&sim, 1);
    sim.release(1, &held[0]);
    assert_eq!(sim.renew(1, &held[0]), None);
    idle(&mut sim, TTL + s(5));
    assert_eq!(sim.renew(1, &held[1]), None);
}

/// Ways to write a policy of permits, with or without customers.
fn spellings(has_customers: bool) -> Vec<Policy> {
    let split = |policy| Policy { mode: Mode::Split, wait: Micros::ZERO, ..policy };
    let brief = Policy { limit: Limit::Concurrent(Concurrent { permits: 4, ttl: s(30) }), ..permits(4) };
    let weighted = Policy { weights: [("r0".into(), 7)].into(), ..reserving(100, permits(4)) };
    let all = [
        permits(4),
        split(permits(4)),
        reserving(50, permits(4)),
        weighted,
        brief,
        served(4),
        permits(40),
        split(permits(6)),
    ];
    let with_plans = |policy: Policy| {
        let plans = Plans { customer_key: policy.name.clone(), amounts: Default::default() };
        Policy { plans: has_customers.then(|| Arc::new(plans)), ..policy }
    };
    all.map(with_plans).into()
}

/// Each change between two spellings, in a running region.
fn changes() -> impl Iterator<Item = (Policy, Policy, String)> {
    let pairs = |all: Vec<Policy>| {
        (0..all.len() * all.len()).map(move |at| (all[at / all.len()].clone(), all[at % all.len()].clone()))
    };
    let different = [false, true].map(spellings).into_iter().flat_map(pairs).filter(|(from, to)| from != to);
    different.map(|(from, to)| {
        let text = |of: &Policy| format!("{} {:?}", name(of), of.reserve.burst);
        let about = format!("{} to {}, customers: {}", text(&from), text(&to), to.plans.is_some());
        (from, to, about)
    })
}

fn size(policy: &Policy) -> usize {
    policy.permits().map_or(0, |of| of.permits as usize)
}

#[test]
#[ignore = "long"]
fn in_one_region_a_change_withholds_no_permit_and_forgets_none() {
    withholds_none_and_forgets_none(changes().step_by(17));
}

#[test]
#[ignore = "long"]
fn in_one_region_no_change_withholds_a_permit_or_forgets_one() {
    withholds_none_and_forgets_none(changes());
}

fn withholds_none_and_forgets_none(changes: impl Iterator<Item = (Policy, Policy, String)>) {
    for (from, to, about) in changes {
        let mut sim = start(&from, &apart(1, 0), 1);
        // The region's lease is as large as it can be.
        let mut held = hold_all(&sim, 0);
        release_all(&sim, 0, &held.split_off(2));
        sim.change_policy(to.clone());
        // At once, while the change settles, and afterwards.
        for pause in [ms(100), s(10)].into_iter().chain([s(25); 9]) {
            idle(&mut sim, pause);
            let is_renewed = |handle: &String| sim.renew(0, handle).is_some_and(|left| left > s(29));
            assert!(held.iter().all(is_renewed), "{about} at {:?}", sim.now());
            let more = hold_all(&sim, 0);
            assert_eq!(2 + more.len(), size(&to), "{about} at {:?}", sim.now());
            release_all(&sim, 0, &more);
        }
    }
}

#[test]
#[ignore = "long"]
fn data_loss_around_such_a_change_frees_no_permit_that_is_held() {
    frees_no_held_permit(changes().step_by(23));
}

#[test]
#[ignore = "long"]
fn data_loss_around_any_change_frees_no_permit_that_is_held() {
    frees_no_held_permit(changes());
}

fn frees_no_held_permit(changes: impl Iterator<Item = (Policy, Policy, String)>) {
    for (from, to, about) in changes {
        for is_lost_first in [false, true] {
            // `allow_and_count` frees them by design.
            if to.counts_permits_later() || from.counts_permits_later() && is_lost_first {
                continue;
            }
            let mut sim = start(&from, &apart(1, 0), 1);
            let held = hold_all(&sim, 0).len();
            for loses in [is_lost_first, !is_lost_first] {
                if loses {
                    sim.lose_data(0)
                } else {
                    sim.change_policy(to.clone())
                }
                idle(&mut sim, s(3));
            }
            assert!(
                held + hold_all(&sim, 0).len() <= held.max(size(&to)),
                "{about}, lost first: {is_lost_first}"
            );
            idle(&mut sim, s(300));
            assert_eq!(hold_all(&sim, 0).len(), size(&to), "{about}, lost first: {is_lost_first}");
        }
    }
}
