//! Tasks that decide which fault happens when.

use super::inject::{
    REFILL_TIME, change_drift, change_policies, crash, degrade_links, lose_data, partition, propose_policies,
    reset_bucket, restart, slow_store, stop_store,
};
use super::members::change_members;
use crate::machine::sleep;
use crate::network::Link;
use crate::phase::Phase;
use crate::policies::base::Churn;
use crate::policies::quotas;
use crate::world::{Effect, World};
use quorate_quota::amount::Micros;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Every reset loosens the checked bound for the rest of the run, so a run attempts only a few.
const RESETS_MAX: usize = 5;

/// Injects random faults until the fault phase ends.
pub async fn inject_faults(world: Arc<World>) {
    let gap_max_millis = world.profile.fault_gap_max_millis(&world.rng);
    while world.phase() == Phase::Faults {
        sleep(world.rng.time(Micros::millis(100), Micros::millis(gap_max_millis))).await;
        if world.phase() == Phase::Faults {
            inject_one(&world);
        }
    }
}

fn inject_one(world: &Arc<World>) {
    let n = world.regions.len();
    let (a, b) = (world.rng.index(n), world.rng.index(n));
    // Vary the length, so that only some faults outlast a lease.
    let longest = Micros::seconds(world.rng.pick(&[2, 25, 25, 80]));
    let duration = world.rng.time(Micros::millis(200), longest);
    match world.rng.int(0, 27) {
        12..=14 | 17 | 19 | 25 | 26 if world.keeps_data => {}
        0 => partition(world, &[a], false, duration),
        1 => partition(world, &[a], true, duration),
        2 => {
            let mut side: Vec<usize> = (0..n).collect();
            world.rng.shuffle(&mut side);
            side.truncate(n / 2);
            partition(world, &side, false, duration);
        }
        3 if a != b => {
            degrade_links(world, &[(a, b)], duration, &format!("r{a} cannot reach r{b}"), |l| l.down = true)
        }
        4 | 5 => {
            let (lost, duplicated, late) = (world.rng.int(0, 60), world.rng.int(0, 30), world.rng.int(0, 15));
            let what = format!("lines of r{a}: {lost}% lost, {duplicated}% doubled, {late}% very late");
            degrade_links(world, &world.links_of(a), duration, &what, move |l| {
                (l.lost_percent, l.duplicated_percent, l.late_percent) = (lost, duplicated, late);
            });
        }
        6 => {
            let delay_max = world.rng.time(Micros::millis(200), Micros::seconds(3));
            let what = format!("lines of r{a} take up to {} ms", delay_max.0 / 1_000);
            degrade_links(world, &world.links_of(a), duration, &what, move |l| l.delay_max = delay_max);
        }
        7 | 8 => {
            let time = world.rng.time(Micros::millis(10), Micros::seconds(20));
            world.regions[a].machine.pause(time);
            world.record_fault(time, &[a], Effect::Disables, format!("r{a}'s daemon stands still"));
        }
        9 | 10 => crash(world, a, duration),
        11 => restart(world, a),
        12 | 13 => lose_data(world, a),
        14 => {
            world.regions[a].store.roll_back();
            world.record_fault(
                REFILL_TIME,
                &[a],
                Effect::Disables,
                format!("r{a}'s store goes back to an older state"),
            );
        }
        15 => stop_store(world, a, duration.min(Micros::seconds(8))),
        16 => {
            let slow = Micros::millis(world.rng.pick(&[2, 15, 40, 400]));
            let lost_percent = world.rng.pick(&[0, 5, 30]);
            slow_store(world, a, duration, slow, lost_percent);
        }
        17 => {
            let by = Micros::seconds(world.rng.int(-7_200, 7_200));
            world.regions[a].store.step_clock(by);
            world.record_fault(
                REFILL_TIME,
                &[a],
                Effect::Disables,
                format!("r{a}'s store's clock is set by {} s", by.0 / 1_000_000),
            );
        }
        18 => change_drift(world, a),
        19 => {
            let by = Micros::seconds(world.rng.int(-7_200, 7_200));
            let now = world.time.now();
            let region = &world.regions[a];
            world
                .quotas
                .clocks(now, std::iter::once((region.name.clone(), region.machine.clocks().wall.at(now))));
            region.machine.clocks().wall.step(now, by);
            world.record_fault(
                Micros::ZERO,
                &[a],
                Effect::None,
                format!("r{a}'s wall clock is set by {} s", by.0 / 1_000_000),
            );
        }
        20 | 21 => {
            world.consensus.force_election(a);
            world.record_fault(Micros::ZERO, &[a], Effect::None, format!("r{a} stands for election"));
        }
        22..25 => change_policies(world, a),
        25 | 26 => change_members(world, a),
        _ => world.regions[a].store.save(),
    }
}

/// Partitions regions for longer than a lease, to check that permits end with the lease behind them.
/// Renews the partition, because other faults heal links.
pub async fn isolate_regions(world: Arc<World>) {
    while world.phase() == Phase::Faults {
        sleep(world.rng.time(Micros::seconds(2), Micros::seconds(15))).await;
        let isolated = world.rng.index(world.regions.len());
        let duration = world.rng.time(Micros::seconds(12), Micros::seconds(45));
        let end = world.time.now() + duration;
        world.record_fault(
            duration,
            &[isolated],
            Effect::Isolates,
            format!("r{isolated} stays cut off from the others"),
        );
        while world.phase() == Phase::Faults && world.time.now() < end {
            for (from, to) in world.links_of(isolated) {
                world.net.change(from, to, |link| link.down = true);
            }
            sleep(Micros::millis(50)).await;
        }
        for (from, to) in world.links_of(isolated) {
            world.net.change(from, to, |link| *link = Link::healthy(world.delay));
        }
    }
}

/// Changes a policy repeatedly during the fault phase. Rarely, removes it and adds it again.
pub async fn churn_policy(world: Arc<World>, policy: Churn) {
    let gap_max = Micros::seconds(world.rng.pick(&policy.gaps_max_seconds));
    loop {
        sleep(world.rng.time(Micros::seconds(2), gap_max)).await;
        if world.phase() != Phase::Faults {
            return;
        }
        let (mut next, names) = (world.committed_policies(), world.member_names());
        match next.iter().position(|known| &*known.name == policy.name) {
            Some(at) if world.rng.percent(if policy.name == quotas::NAME { 12 } else { 4 }) => {
                drop(next.remove(at))
            }
            Some(at) => (policy.change)(&world.rng, &mut next[at], &names),
            None => next.push((policy.random)(&world.rng, &names)),
        }
        propose_policies(&world, world.rng.index(world.regions.len()), next);
    }
}

/// Resets random token buckets during the fault phase.
pub async fn reset_buckets(world: Arc<World>) {
    let targets: Vec<_> = world.targets.iter().filter(|target| target.policy != quotas::NAME).collect();
    for _ in 0..RESETS_MAX {
        // After a short gap, regions may still be applying the previous reset.
        let gap_max = Micros::seconds(world.rng.pick(&[1, 20, 50]));
        sleep(world.rng.time(Micros::millis(100), gap_max)).await;
        if world.phase() != Phase::Faults {
            return;
        }
        reset_bucket(&world, world.rng.index(world.regions.len()), world.rng.pick(&targets));
    }
}

/// Adds and removes regions throughout the fault phase. Often partitions the region, so that it misses its
/// own change.
pub async fn churn_members(world: Arc<World>) {
    loop {
        sleep(world.rng.time(Micros::millis(300), Micros::seconds(5))).await;
        if world.phase() != Phase::Faults {
            return;
        }
        if world.members_changing.load(Ordering::Relaxed) {
            continue;
        }
        let outsider = world.regions.iter().position(|region| !region.is_member());
        let index = outsider.unwrap_or_else(|| world.rng.index(world.regions.len()));
        change_members(&world, index);
        if world.rng.percent(40) {
            let duration = world.rng.time(Micros::seconds(2), Micros::seconds(40));
            partition(&world, &[index], false, duration);
            sleep(duration).await;
        }
    }
}
