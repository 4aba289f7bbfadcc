//! Starts and ends individual faults.

use crate::machine::sleep;
use crate::network::Link;
use crate::phase::Phase;
use crate::policies::base::Target;
use crate::policies::{buckets, sliding};
use crate::world::{Effect, World};
use quorate_pool::{LegacyOp, Op, ResetBucket, SetBucket, SetPolicies};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::Policy;
use std::sync::Arc;

/// How long the report marks a region as impaired after a data loss, while its empty buckets refill.
pub const REFILL_TIME: Micros = Micros::seconds(10);

/// Partitions `side` from the other regions. With `one_way`, `side` still receives messages.
pub fn partition(world: &Arc<World>, side: &[usize], one_way: bool, time: Micros) {
    let mut links = Vec::new();
    for index in side {
        for other in (0..world.regions.len()).filter(|other| !side.contains(other)) {
            links.push((*index, other));
            if !one_way {
                links.push((other, *index));
            }
        }
    }
    let how = if one_way { "cannot reach the others" } else { "cut off from the others" };
    degrade_links(world, &links, time, &format!("regions {side:?} {how}"), |link| link.down = true);
}

/// Applies `change` to `links`, and heals them after `time`.
pub fn degrade_links(
    world: &Arc<World>,
    links: &[(usize, usize)],
    time: Micros,
    what: &str,
    change: impl Fn(&mut Link),
) {
    for (from, to) in links {
        world.net.change(*from, *to, &change);
    }
    let mut touched: Vec<usize> = links.iter().flat_map(|(from, to)| [*from, *to]).collect();
    touched.sort_unstable();
    touched.dedup();
    world.record_fault(time, &touched, Effect::Isolates, what.to_owned());
    let (world, links) = (Arc::clone(world), links.to_vec());
    tokio::spawn(async move {
        sleep(time).await;
        // The links are restored already, and a later check may have cut them again.
        if world.history().healed.is_some() {
            return;
        }
        for (from, to) in links {
            world.net.change(from, to, |link| *link = Link::healthy(world.delay));
        }
    });
}

pub fn crash(world: &Arc<World>, index: usize, time: Micros) {
    world.regions[index].crash(&world.consensus);
    if world.rng.percent(30) {
        world.regions[index].store.disk.fail_power();
    }
    world.record_fault(time, &[index], Effect::Disables, format!("r{index}'s daemon crashes"));
    let world = Arc::clone(world);
    tokio::spawn(async move {
        sleep(time).await;
        world.regions[index].start(&world.consensus);
    });
}

pub fn restart(world: &Arc<World>, index: usize) {
    let world = Arc::clone(world);
    world.record_fault(
        Micros::seconds(3),
        &[index],
        Effect::Disables,
        format!("r{index}'s daemon is restarted"),
    );
    tokio::spawn(async move {
        world.regions[index].drain(&world.consensus).await;
        world.regions[index].start(&world.consensus);
    });
}

pub fn lose_data(world: &World, index: usize) {
    world.regions[index].store.lose_data();
    world.record_fault(REFILL_TIME, &[index], Effect::Disables, format!("r{index}'s store loses its data"));
}

pub fn stop_store(world: &Arc<World>, index: usize, time: Micros) {
    world.regions[index].store.set_up(false);
    world.record_fault(time, &[index], Effect::Disables, format!("r{index}'s store is down"));
    let world = Arc::clone(world);
    tokio::spawn(async move {
        sleep(time).await;
        world.regions[index].store.set_up(true);
    });
}

pub fn slow_store(world: &Arc<World>, index: usize, time: Micros, slow: Micros, lost_percent: i64) {
    world.regions[index].store.set_slow(slow, lost_percent);
    let what = format!("r{index}'s store takes up to {} ms each way, {lost_percent}% lost", slow.0 / 1_000);
    world.record_fault(time, &[index], Effect::Disables, what);
    let world = Arc::clone(world);
    tokio::spawn(async move {
        sleep(time).await;
        world.regions[index].store.set_slow(Micros::ZERO, 0);
    });
}

/// Changes the speed of the region's clocks, within the allowed drift.
pub fn change_drift(world: &World, index: usize) {
    let (now, drift_ppm) = (world.time.now(), world.drift_ppm);
    let new_ppm = world.rng.int(-1, 1) * drift_ppm;
    let region = &world.regions[index];
    match world.rng.int(0, 2) {
        0 => region.machine.clocks().monotonic.set_drift(now, new_ppm),
        1 => region.store.set_drift(new_ppm),
        _ => {
            // The worst case: leases run long in the store and short at the leader.
            region.machine.clocks().monotonic.set_drift(now, drift_ppm);
            region.store.set_drift(-drift_ppm);
        }
    }
    world.record_fault(Micros::ZERO, &[index], Effect::None, format!("r{index}'s clocks change their speed"));
}

pub fn change_policies(world: &Arc<World>, index: usize) {
    let (policies, names) = (world.committed_policies(), world.member_names());
    let next = match world.options.sliding {
        true => sliding::changed(&world.rng, policies, &names),
        false => buckets::changed(&world.rng, world.profile, &policies, &names),
    };
    propose_policies(world, index, next);
}

/// Proposes `next` from a region, if its daemon is up. Half of all removals are soon rolled back.
pub fn propose_policies(world: &Arc<World>, index: usize, mut next: Vec<Policy>) {
    if world.options.sharing {
        buckets::vary_sharing(&world.rng, &mut next);
    }
    if world.options.keep {
        buckets::vary_keeping(&world.rng, &mut next);
    }
    let expected = world.rng.percent(50).then(|| world.bound.with_pool(|pool| pool.version()));
    let region = &world.regions[index];
    if !region.is_up() {
        return;
    }
    world.record_fault(Micros::ZERO, &[index], Effect::None, "policies change".to_owned());
    let before = world.committed_policies();
    if next.len() < before.len() && world.rng.percent(50) {
        let world = Arc::clone(world);
        tokio::spawn(async move {
            sleep(world.rng.time(Micros::millis(100), Micros::seconds(8))).await;
            if world.phase() == Phase::Faults && !world.bound.with_pool(|pool| pool.is_settled()) {
                propose_policies(&world, index, before);
            }
        });
    }
    propose_in_background(
        world,
        index,
        [Op::Legacy(LegacyOp::SetPolicies(SetPolicies { expected, policies: next }))],
    );
}

/// Proposes a reset of `target` from a region, if its daemon is up and the policy exists.
pub fn reset_bucket(world: &World, index: usize, target: &Target) {
    let policy = world.bound.with_pool(|pool| {
        pool.policies().find(|view| *view.policy.name == *target.policy).map(|view| view.id)
    });
    let Some(policy) = policy.filter(|_| world.regions[index].is_up()) else { return };
    let what = format!("{} {} is reset", target.policy, target.value);
    world.record_fault(Micros::ZERO, &[index], Effect::None, what);
    propose_in_background(world, index, [Op::SetBucket(set_bucket(policy, target.bucket, None))]);
}

/// Sets what is left of a bucket that has no windows. `None` resets it.
pub fn set_bucket(policy: u32, bucket: BucketId, left: Option<Tokens>) -> SetBucket {
    let reset = ResetBucket { policy, bucket, by: "operator".into(), reason: "test".into() };
    SetBucket { reset, start: None, left, spent: Vec::new() }
}

pub fn propose_in_background(world: &World, index: usize, ops: impl IntoIterator<Item = Op>) {
    world.consensus.propose_in_background(index, ops.into_iter().collect());
}

/// Ends all faults.
pub fn heal(world: &World) {
    let n = world.regions.len() + world.regions.iter().flat_map(|region| &region.standby).count();
    for from in 0..n {
        for to in (0..n).filter(|to| *to != from) {
            world.net.change(from, to, |link| *link = Link::healthy(world.delay));
        }
    }
    for region in &world.regions {
        region.store.set_up(true);
        region.store.set_slow(Micros::ZERO, 0);
        region.heal();
        region.start(&world.consensus);
        region.start_others(&world.consensus);
    }
}
