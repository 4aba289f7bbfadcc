//! The `--answers` run: plays a random history of many tenants, for the [judge](crate::judge).
//!
//! Odd seeds have faults. Only `cluster` knows that the daemons are simulated.

mod cluster;
mod policies;
mod survey;
mod tenant;
mod trouble;

pub use survey::Survey;

use super::machine::sleep;
use super::options::Options;
use super::rng::SimRng;
use super::world::World;
use crate::judge::history::History;
use cluster::Cluster;
use futures::future::join_all;
use quorate::quota::amount::Micros;
use std::sync::Arc;
use tenant::Tenant;

const POLICIES: usize = 7;
const TENANTS: usize = 30;
/// Tenants, faults and changes begin within this time.
const BEGIN_WITHIN: Micros = Micros::seconds(30);
/// In milliseconds: when the daemon reports, lets go of tokens, renews, forgets or gives up.
const TIMERS: [i64; 16] =
    [0, 0, 20, 100, 200, 500, 1_000, 1_500, 1_500, 2_000, 3_000, 4_000, 5_000, 6_000, 10_000, 12_000];
const LONG_TIMERS: [i64; 2] = [30_000, 60_000];

/// Plays one history to its end.
pub async fn run(seed: u64, options: Options) -> anyhow::Result<(Arc<World>, History)> {
    let rng = SimRng::new(seed);
    let written = policies::random(&rng, POLICIES);
    let cluster =
        Cluster::start(&rng, written.iter().map(|written| written.policy.clone()).collect(), options).await?;
    // Each task has a random stream of its own, so that a change of one answer leaves the others alone.
    let tenants = Vec::from_iter((0..TENANTS).map(|number| Tenant::new(&cluster, rng.fork(), number)));
    join_all((0..TENANTS).map(|tenant| cluster.register(tenant))).await;
    sleep(Micros::seconds(1)).await;
    futures::join!(
        join_all(tenants.into_iter().map(Tenant::play)),
        trouble::inject_faults(&cluster, rng.fork(), seed % 2 == 1),
        trouble::change_policies(&cluster, rng.fork(), written),
    );
    sleep(Micros::seconds(6)).await;
    Ok(cluster.finish(TENANTS))
}

/// A pause near the period of a timer, where races are.
fn gap(rng: &SimRng, round_trip: Micros) -> Micros {
    let timer = Micros::millis(if rng.percent(3) { rng.pick(&LONG_TIMERS) } else { rng.pick(&TIMERS) });
    let spread = timer.min(round_trip + round_trip + Micros::millis(50));
    timer + rng.time(-spread, spread)
}
