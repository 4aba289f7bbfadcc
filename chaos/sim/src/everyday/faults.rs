//! Injects one fault or change at a time, and tells the model what it may cost.

use super::model::Model;
use crate::faults::inject::{partition, propose_policies};
use crate::liveness::unsettled_reason;
use crate::machine::sleep;
use crate::policies::everyday::BUCKET;
use crate::policies::quotas;
use crate::violation::Violation;
use crate::world::World;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::lease_times::LEASE_MAX;
use quorate_quota::limit::Limit;
use quorate_quota::policy::Share;
use std::sync::Arc;

/// Time for regions to reconnect after a fault or a change.
const RECOVERY_TIME: Micros = Micros::seconds(4);
/// Far longer than any lease, and so than a change takes to settle.
const RECOVERY_MAX: Micros = Micros::seconds(600);
/// Time for regions to acknowledge a change.
const CHANGE_TIME: Micros = Micros::seconds(8);

/// Injects one fault or change, and waits for the cluster to recover.
pub async fn disturb(world: &Arc<World>, model: &mut Model) -> Option<Violation> {
    let region = world.rng.index(world.regions.len());
    let duration = world.rng.time(Micros::millis(500), Micros::seconds(15));
    let what = match world.rng.int(0, 5) {
        0 => {
            world.regions[region].store.lose_data();
            model.lose_data(world, region, world.time.now() + RECOVERY_TIME);
            format!("r{region}'s store loses its data")
        }
        1 => {
            world.regions[region].drain(&world.consensus).await;
            world.regions[region].start(&world.consensus);
            format!("r{region}'s daemon is restarted")
        }
        2 => {
            world.regions[region].crash(&world.consensus);
            sleep(duration).await;
            world.regions[region].start(&world.consensus);
            format!("r{region}'s daemon crashes, and starts again")
        }
        3 => {
            partition(world, &[region], false, duration);
            sleep(duration).await;
            format!("r{region} was cut off for {} ms", duration.0 / 1_000)
        }
        4 => {
            world.consensus.force_election(region);
            format!("r{region} stands for election")
        }
        _ => change_limit(world, model, region).await,
    };
    // Leased tokens and permits may be unavailable until their leases expire.
    let is_leased = |at: &usize| world.targets[*at].policy != quotas::NAME;
    for at in Vec::from_iter(model.by_target.keys().copied().filter(is_leased)) {
        model.set_left(world, at, Tokens::ZERO, world.time.now() + LEASE_MAX);
    }
    model.record(world, what);
    recover(world).await
}

/// Waits until every region is up and uses the current policies, and a leader has led for a while.
pub async fn recover(world: &World) -> Option<Violation> {
    let mut term_before = None;
    let deadline = world.time.now() + RECOVERY_MAX;
    while world.time.now() < deadline {
        let violation = world.run_until(world.time.now() + RECOVERY_TIME.percent(50)).await;
        let term = world.consensus.stamp().map(|stamp| stamp.term);
        if violation.is_some() || term.is_some() && term == term_before && unsettled_reason(world).is_none() {
            return violation;
        }
        term_before = term;
    }
    let why = unsettled_reason(world).unwrap_or_else(|| "there is no leader".into());
    Some(Violation { at: world.time.now(), message: format!("L1: {why}") })
}

/// Scales one limit. Tokens that were spent stay spent.
async fn change_limit(world: &Arc<World>, model: &mut Model, region: usize) -> String {
    let (mut next, names) = (world.committed_policies(), world.member_names());
    let at = world.rng.index(2);
    let percent = u64::try_from(world.rng.pick(&[50, 80, 150, 300])).unwrap_or(100);
    let before = next[at].divide(&names);
    match &mut next[at].limit {
        Limit::TokenBucket(bucket) => bucket.burst = (bucket.burst * percent / 100).max(1),
        Limit::Quota(quota) => quota.quota = (quota.quota * percent / 100).max(1),
        _ => {}
    }
    let what = format!("{} becomes {}", next[at].name, next[at].limit);
    let Some((before, after)) = before.zip(next[at].divide(&names)) else { return what };
    if *next[at].name == *BUCKET {
        let least = before.burst.min(after.burst);
        model.burst_min = Some(model.burst_min.map_or(least, |known| known.min(least)));
    } else {
        let reserves = before.shares.iter().map(Share::cap).sum();
        model.former_reserves = model.former_reserves.max(reserves);
    }
    propose_policies(world, region, next);
    sleep(CHANGE_TIME).await;
    what
}
