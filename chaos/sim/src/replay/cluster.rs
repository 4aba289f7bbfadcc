//! Starts a cluster without faults, for replays and scripts.

use crate::machine::{Clock, sleep};
use crate::network::Link;
use crate::options::Options;
use crate::rng::SimRng;
use crate::setup::Setup;
use crate::world::World;
use quorate_quota::amount::Micros;
use std::sync::Arc;
use tokio::runtime::{Builder, Runtime};

/// How often the stores drop expired buckets.
const EXPIRE_EVERY: Micros = Micros::seconds(10);

/// A runtime whose clock jumps to the next timer whenever all tasks wait.
pub fn runtime() -> std::io::Result<Runtime> {
    Builder::new_current_thread().enable_time().start_paused(true).build()
}

/// Starts every region. Wall clocks are exact, and a message takes exactly `delay(from, to)`.
pub fn start(
    rng: SimRng,
    setup: &Setup,
    options: Options,
    delay: impl Fn(usize, usize) -> Micros,
) -> anyhow::Result<Arc<World>> {
    let world = World::with_setup(rng, setup, options)?;
    start_regions(&world, setup, delay);
    Ok(world)
}

/// The second half of [`start`], for a world that has to be prepared first.
pub fn start_regions(world: &World, setup: &Setup, delay: impl Fn(usize, usize) -> Micros) {
    for region in &world.regions {
        for (from, to) in world.links_of(region.number) {
            let delay = delay(from, to);
            world.net.change(from, to, |link| *link = Link { delay_max: delay, ..Link::healthy(delay) });
        }
        region.machine.clocks().wall = Clock::reading(setup.wall_start.unwrap_or_default());
        region.start(&world.consensus);
        region.start_others(&world.consensus);
        let store = Arc::clone(&region.store);
        tokio::spawn(async move {
            loop {
                sleep(EXPIRE_EVERY).await;
                store.expire();
            }
        });
    }
}

/// The lease requests of all regions so far.
pub fn lease_requests(world: &World) -> u64 {
    world.regions.iter().map(|region| region.lease_requests()).sum()
}
