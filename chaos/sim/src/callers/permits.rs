//! Callers that hold permits.
//!
//! A holder counts a permit's lifetime from before its request, on its own drifting clock. It uses the permit
//! from the answer on and stops in time. It renews only in the region that granted the permit.

use crate::lock::lock;
use crate::machine::sleep;
use crate::phase::Phase;
use crate::policies::permits::NAME;
use crate::rng::SimRng;
use crate::world::World;
use quorate_quota::amount::Micros;
use std::sync::{Arc, Mutex};

/// Holders per region.
const HOLDERS: usize = 4;

/// How a region's holders behave for a while. Styles vary because constant demand everywhere would hide a
/// region's excess permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    /// Pause for random times.
    Mixed,
    /// Acquire again almost at once.
    Greedy,
    /// Acquire rarely, and never renew or release.
    Abandoning,
}

impl Style {
    fn random(rng: &SimRng) -> Self {
        rng.pick(&[Self::Mixed, Self::Greedy, Self::Greedy, Self::Abandoning])
    }
}

/// Starts one region's holders, and a task that changes their style.
pub fn spawn_holders(world: &Arc<World>, region: usize) {
    let style = Arc::new(Mutex::new(Style::random(&world.rng)));
    for _ in 0..HOLDERS {
        tokio::spawn(holder(Arc::clone(world), region, Arc::clone(&style)));
    }
    let world = Arc::clone(world);
    tokio::spawn(async move {
        while world.phase() != Phase::Over {
            sleep(world.rng.time(Micros::seconds(3), Micros::seconds(30))).await;
            *lock(&style) = Style::random(&world.rng);
        }
    });
}

async fn holder(world: Arc<World>, region: usize, style: Arc<Mutex<Style>>) {
    while world.phase() != Phase::Over {
        let style = *lock(&style);
        let longest = match style {
            Style::Mixed => world.rng.pick(&[20, 300, 3_000]),
            Style::Greedy => 20,
            Style::Abandoning => 20_000,
        };
        sleep(world.rng.time(Micros::millis(5), Micros::millis(longest))).await;
        if world.regions[region].is_member() {
            hold_one(&world, region, style).await;
        }
    }
}

/// Acquires permits, renews them, and stops using them before they expire.
async fn hold_one(world: &World, region: usize, style: Style) {
    let daemon = &world.regions[region];
    let cost = world.rng.pick(&[1, 1, 1, 2]);
    // A holder with a slow clock keeps its permits longer.
    let slow = world.rng.pick(&[-world.drift_ppm, 0, world.drift_ppm]);
    // Stop slightly early, because timers fire slightly late.
    let true_duration = |ttl: Micros| ttl.mul_div(1_000_000, 1_000_000 - slow) - Micros::millis(2);
    let note_faults = || {
        if daemon.has_decided_alone() {
            world.permits.decided_alone(world.time.now(), &daemon.name, world.options.replicas);
        }
    };
    let sent = world.time.now();
    let Some((handle, ttl)) = daemon.acquire(NAME, "v0", cost).await else { return };
    let mut until = sent + true_duration(ttl);
    if world.time.now() >= until {
        return;
    }
    note_faults();
    tracing::debug!(region, cost, ?sent, ?until, "a holder has acquired");
    world.permits.held(world.time.now(), &daemon.name, cost);
    let done = world.time.now() + world.rng.time(Micros::ZERO, Micros::seconds(world.rng.pick(&[1, 8, 60])));
    // A silent holder lets its permits expire.
    let silent = style == Style::Abandoning || world.rng.percent(20);
    loop {
        let now = world.time.now();
        if now >= done || now >= until {
            break;
        }
        let renew = now + (until - now).mul_div(1, 3).max(Micros::millis(20));
        sleep(renew.min(done).min(until) - now + Micros(1)).await;
        let sent = world.time.now();
        if sent >= done || silent {
            continue;
        }
        // The permits may expire while the holder waits for the answer.
        let left = (until - sent).or_zero().to_duration();
        match tokio::time::timeout(left, daemon.renew(&handle)).await {
            Ok(Some(ttl)) => {
                note_faults();
                until = sent + true_duration(ttl);
                tracing::debug!(region, cost, ?sent, ?until, "a holder has renewed");
            }
            Ok(None) => sleep(Micros::millis(50).min(until - world.time.now())).await,
            Err(_) => break,
        }
    }
    let now = world.time.now();
    let last = if silent { until } else { until.min(done) };
    if now < last {
        sleep(last - now).await;
    }
    world.permits.held(world.time.now(), &daemon.name, -cost);
    if !silent {
        daemon.release(&handle).await;
    }
}
