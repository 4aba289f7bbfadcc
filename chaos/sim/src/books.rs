//! Drives a cluster and one plain counter with the same random history, and compares their numbers.
//!
//! | check | compares the counter with |
//! | --- | --- |
//! | N1 | each decision and refund |
//! | N2 | `remaining`, in every region |
//! | N3 | `used`, in every region and in the log |
//! | N4 | what can be spent at the end |
//!
//! `allowed` has the differences that the guarantees list. There are no faults.

mod allowed;
mod callers;
mod compare;
mod counter;
mod history;
mod operator;
mod shape;
mod slots;

use super::options::Options;
use super::replay::cluster;
use super::rng::SimRng;
use super::violation::Violation;
use super::world::World;
use history::History;
use shape::Shape;
use std::sync::Arc;

/// Runs one history to its end, or to the first difference.
pub async fn run(seed: u64, options: Options) -> anyhow::Result<(Arc<World>, Option<Violation>)> {
    let rng = SimRng::new(seed);
    let shape = Shape::random(&rng, &options);
    let (setup, options) = (shape.setup(&rng), Options { replicas: shape.has_replicas, ..options });
    // The cluster has a stream of its own, so that a change of the daemon leaves the history alone.
    let world = cluster::start(SimRng::new(!seed), &setup, options, |_, _| setup.delay)?;
    world.regions.iter().for_each(|region| region.start_others(&world.consensus));
    world.consensus.force_election(0);
    let difference = History::new(&world, rng, shape).play().await.err();
    let difference = difference.map(|message| Violation { at: world.time.now(), message });
    let violation = difference.or_else(|| world.violation());
    Ok((world, violation))
}
