//! Callers of the sliding limit during the faults.

use super::{Subject, check_free_slots};
use crate::machine::sleep;
use crate::phase::Phase;
use crate::policies::sliding::{NAME, TENANT};
use crate::world::World;
use quorate_quota::amount::{Micros, Tokens};
use std::sync::Arc;

/// Sends one region's requests: spikes, runs and pauses.
pub async fn run(world: Arc<World>, region: usize) {
    let rng = &world.rng;
    // Refunds loosen the checked bound, so most regions make none.
    let amending_percent = rng.pick(&[0, 0, 0, 20]);
    while world.phase() == Phase::Faults {
        let size = Subject::of(&world).map_or(1, |subject| subject.size);
        let cost = (size / rng.pick(&[2, 7, 20, 20, 100])).max(1);
        let gap_max = Micros::millis(rng.pick(&[0, 100, 600, 2_000]));
        for _ in (0..rng.int(1, 16)).take_while(|_| world.phase() == Phase::Faults) {
            tokio::spawn(call(Arc::clone(&world), region, cost, rng.percent(amending_percent)));
            sleep(rng.time(Micros::ZERO, gap_max)).await;
        }
        sleep(rng.time(Micros::ZERO, Micros::seconds(rng.pick(&[1, 5, 30])))).await;
    }
}

/// A caller that `amends` its request settles it, refunds it or reports more.
async fn call(world: Arc<World>, region: usize, cost: i64, amends: bool) -> Option<()> {
    let (rng, region) = (&world.rng, &world.regions[region]);
    if !amends {
        if region.check(NAME, TENANT, Tokens::whole(cost)).await?.allowed {
            // A slot that frees too early shows best in its last moment.
            sleep(Subject::of(&world)?.window - Micros::millis(2)).await;
            check_free_slots(&world);
        }
        return Some(());
    }
    let receipt = region.check_once((NAME, TENANT), cost, &rng.int(0, i64::MAX).to_string()).await?.receipt?;
    sleep(rng.time(Micros::ZERO, Micros::seconds(4))).await;
    match rng.int(0, 2) {
        0 => _ = region.settle(&receipt, rng.int(0, 2 * cost)).await,
        1 => _ = region.check(NAME, TENANT, Tokens::whole(-cost)).await,
        _ => region.report(NAME, TENANT, Tokens::whole(cost)).await,
    }
    Some(())
}
