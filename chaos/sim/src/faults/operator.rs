//! An operator who finishes an upgrade, and gives back what quotas withhold.

use super::inject::propose_in_background;
use crate::machine::sleep;
use crate::phase::Phase;
use crate::world::{Effect, World};
use quorate_pool::{ChangeNote, FEATURE_LEVEL, GiveBack, GiveBackScope, Op};
use quorate_quota::amount::Micros;
use quorate_raft::Log as _;
use std::sync::Arc;

/// Asks one region after another, as `quorate upgrade finish` would, until the cluster has the newest level.
pub async fn finish_upgrade(world: Arc<World>) {
    for index in (0..world.regions.len()).cycle() {
        if world.bound.with_pool(|pool| pool.cluster().feature_level()) >= FEATURE_LEVEL {
            return;
        }
        sleep(Micros::millis(500)).await;
        let is_due = world.consensus.log(index, 0).is_some_and(|log| log.all_members_support(FEATURE_LEVEL))
            && world.bound.with_pool(|pool| pool.version() > 0);
        if is_due && world.regions[index].is_up() {
            propose_in_background(&world, index, [Op::RaiseFeatureLevel(FEATURE_LEVEL)]);
        }
    }
}

/// Gives back whatever is withheld at random moments of the fault phase.
pub async fn give_back(world: Arc<World>) {
    loop {
        sleep(world.rng.time(Micros::millis(500), Micros::seconds(12))).await;
        if world.phase() != Phase::Faults {
            return;
        }
        let give = world.bound.with_pool(|pool| {
            let withheld = pool.withheld(pool.cluster().time(pool.raft_time())?);
            let policies: Vec<u32> = withheld.iter().filter(|w| w.can_be_given_back).map(|w| w.id).collect();
            (!policies.is_empty()).then(|| GiveBack {
                policies,
                version: pool.version(),
                note: ChangeNote::default(),
            })
        });
        let index = world.rng.index(world.regions.len());
        if let Some(give) = give.filter(|_| world.regions[index].is_up()) {
            world.record_fault(Micros::ZERO, &[index], Effect::None, "what is withheld is given back".into());
            propose_in_background(&world, index, [Op::GiveBack(Box::new(give), GiveBackScope::All)]);
        }
    }
}
