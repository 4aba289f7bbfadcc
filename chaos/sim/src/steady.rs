//! The `--steady` run: evenly spaced requests at 80% of one limit, spread over the regions.
//!
//! A single global limiter would admit all of them. The run counts those that the cluster denies.

use super::machine::sleep;
use super::violation::Violation;
use super::world::World;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::limit::Limit;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const DEMAND_PERCENT: i64 = 80;
/// The cluster has formed by this time.
const START: Micros = Micros::seconds(10);
/// The run ends after this time or after [`REQUESTS_MAX`] requests.
const LENGTH_MAX: Micros = Micros::seconds(600);
const REQUESTS_MAX: i64 = 2_000;
/// Every request is answered within this time.
const LAST_ANSWER: Micros = Micros::seconds(5);

/// Each region's weight among the requests.
const SPREADS: [&[usize]; 4] = [&[1], &[1; 9], &[10, 3, 1], &[1, 18, 1]];

/// Sends the requests. Only a breach of the bound is a violation.
pub async fn run_steady(world: Arc<World>) -> Option<Violation> {
    let policy = world.committed_policies().pop()?;
    let gap = match &policy.limit {
        Limit::TokenBucket(bucket) => bucket.rate().time_for(Tokens::whole(1))?,
        Limit::Quota(quota) => policy.window_at(START)?.length().mul_div(1, quota.quota.try_into().ok()?),
        _ => return None,
    };
    let gap = gap.mul_div(100, DEMAND_PERCENT);
    let weights = world.rng.pick(&SPREADS).iter().zip(0..world.regions.len());
    let regions: Vec<usize> = weights.flat_map(|(weight, region)| vec![region; *weight]).collect();
    tracing::debug!(limit = %policy.limit, mode = policy.mode.name(), ?regions, "steady demand");
    sleep(START).await;
    for _ in 0..REQUESTS_MAX.min(LENGTH_MAX.0 / gap.0) {
        tokio::spawn(request(Arc::clone(&world), world.rng.pick(&regions)));
        sleep(gap).await;
    }
    world.run_until(world.time.now() + LAST_ANSWER).await
}

async fn request(world: Arc<World>, region: usize) {
    let (target, sent) = (&world.targets[0], world.time.now());
    let verdict = world.regions[region].check(&target.policy, &target.value, Tokens::whole(1)).await;
    world.must_pass.fetch_add(1, Ordering::Relaxed);
    if !verdict.is_some_and(|verdict| verdict.allowed) {
        world.denied.fetch_add(1, Ordering::Relaxed);
        tracing::debug!(region, ?sent, waited = ?world.time.now() - sent, "denied: {}", world.describe(target));
    }
}
