//! Adds and removes regions as an operator would, retrying each step until it succeeds.

use crate::machine::sleep;
use crate::phase::Phase;
use crate::world::{Effect, World};
use quorate_pool::{AddRegion, Member, MemberPhase, Op, Pool, RemoveRegion};
use quorate_quota::amount::Micros;
use quorate_raft::Log as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

const MEMBERS_MIN: usize = 2;

/// Adds the region if it is no member, and otherwise removes it. Only one change runs at a time.
pub fn change_members(world: &Arc<World>, index: usize) {
    if !world.consensus.supports_member_changes() || world.members_changing.swap(true, Ordering::Relaxed) {
        return;
    }
    let members = world.regions.iter().filter(|region| region.is_member()).count();
    let world = Arc::clone(world);
    tokio::spawn(async move {
        if !world.regions[index].is_member() {
            join(&world, index).await;
        } else if members > MEMBERS_MIN {
            let dead = world.rng.percent(50);
            leave(&world, index, dead).await;
        }
        world.members_changing.store(false, Ordering::Relaxed);
    });
}

async fn join(world: &Arc<World>, index: usize) {
    let region = &world.regions[index];
    world.record_fault(Micros::ZERO, &[index], Effect::None, format!("r{index} joins"));
    region.joined_after_version.store(world.bound.with_pool(Pool::version), Ordering::Relaxed);
    let previous = committed_member(world, index).map_or(0, |member| member.node);
    let add = Op::AddRegion(AddRegion { name: region.name.clone(), previous });
    let node = loop {
        match committed_member(world, index) {
            Some(member) if member.phase == MemberPhase::Active => break member.node,
            _ if world.phase() == Phase::Over => return,
            _ => propose(world, add.clone()).await,
        }
    };
    world.consensus.lose_disk(index);
    region.store.disk.lose();
    region.set_node(node);
    region.start(&world.consensus);
    region.start_others(&world.consensus);
    set_voter(world, index, true).await;
    world.member_changes.fetch_add(1, Ordering::Relaxed);
}

/// Removes a region. A live region acknowledges its removal; the operator vouches for a `dead` one.
async fn leave(world: &Arc<World>, index: usize, dead: bool) {
    let region = &world.regions[index];
    let Some(member) = committed_member(world, index) else { return };
    let how = if dead { "dies for good and is removed" } else { "leaves" };
    world.record_fault(Micros::seconds(30), &[index], Effect::Disables, format!("r{index} {how}"));
    if dead {
        region.set_node(0); // Prevents a restart.
        region.shut_down(&world.consensus);
    }
    let remove = RemoveRegion { region: member.id, node: member.node, presume_dead: dead };
    loop {
        match committed_member(world, index) {
            Some(member) if member.phase == MemberPhase::Removed => break,
            Some(member) if member.phase != MemberPhase::Active && dead => break,
            _ if world.phase() == Phase::Over => return,
            Some(member) if member.phase == MemberPhase::Active => {
                propose(world, Op::RemoveRegion(remove)).await
            }
            _ => sleep(Micros::millis(500)).await,
        }
    }
    set_voter(world, index, false).await;
    if !dead {
        region.set_node(0);
        region.shut_down(&world.consensus);
    }
    region.store.lose_data();
    if dead {
        // The manual's step: a replica that starts on a replaced primary would find the region's old edition.
        region.replicas.iter().for_each(|replica| replica.route.server().lose_data());
    }
    world.member_changes.fetch_add(1, Ordering::Relaxed);
}

/// Adds or removes a voter, and waits until the change commits.
async fn set_voter(world: &World, index: usize, is_voter: bool) {
    while world.phase() != Phase::Over {
        if let Some(mut voters) = world.consensus.voters() {
            if voters.contains(&index) == is_voter {
                return;
            }
            if is_voter {
                voters.push(index);
            } else {
                voters.retain(|voter| *voter != index);
            }
            world.consensus.set_voters(voters);
        }
        sleep(Micros::millis(300)).await;
    }
}

/// Proposes `op` once from a random running region.
async fn propose(world: &World, op: Op) {
    let up: Vec<usize> = (0..world.regions.len()).filter(|i| world.regions[*i].is_up()).collect();
    if !up.is_empty()
        && let Some(log) = world.consensus.log(world.rng.pick(&up), 0)
    {
        // The caller reads the result from the committed pool.
        let _ = log.propose(vec![op], Instant::now() + Duration::from_secs(2)).await;
    }
    sleep(Micros::millis(200)).await;
}

/// The region's membership in the committed pool.
fn committed_member(world: &World, index: usize) -> Option<Member> {
    let name = &world.regions[index].name;
    world.bound.with_pool(|pool| pool.members().find(|member| member.name == *name))
}
