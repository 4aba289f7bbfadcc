//! Random concurrency limits and their changes.

use super::base::{Churn, base_policy, unsigned};
use crate::rng::SimRng;
use quorate_quota::amount::Micros;
use quorate_quota::limit::{Concurrent, Limit};
use quorate_quota::policy::{Fraction, Mode, OnPartition, OnStoreFailure, Policy, RegionName, Reserve};
use std::collections::BTreeMap;

/// The name of the concurrency policy and of its key.
pub const NAME: &str = "permits";
/// The longest `ttl` generated.
const TTL_MAX: Micros = Micros::seconds(20);
/// Redivides the permits while callers hold them.
pub const CHURN: Churn = Churn { name: NAME, random, change, gaps_max_seconds: [12, 40, 200] };

pub fn random(rng: &SimRng, names: &[RegionName]) -> Policy {
    let permits = unsigned(rng.pick(&[1, 2, 3, 3, 4, 5, 5, 8, 12]));
    let limit = Limit::Concurrent(Concurrent { permits, ttl: ttl(rng) });
    let (mode, reserve, weights) = (mode(rng), reserve(rng), weights(rng, names));
    let wait = Micros::millis(rng.pick(&[0, 250, 250, 1_000]));
    let mut policy = Policy { reserve, weights, wait, ..base_policy(NAME, limit, mode) };
    // Only such a policy ever serves through faults, so the others keep the plain bound.
    if rng.percent(30) {
        serve(rng, &mut policy);
    }
    policy
}

/// Makes the permits `approximate`, mostly with one half of `on_fault: serve` or both.
fn serve(rng: &SimRng, policy: &mut Policy) {
    use OnStoreFailure::{AllowAndCount, Deny};
    policy.mode = Mode::APPROXIMATE;
    policy.on_partition = rng.percent(75).then_some(OnPartition::Local);
    policy.on_store_failure = rng.pick(&[AllowAndCount, Deny]);
}

fn mode(rng: &SimRng) -> Mode {
    rng.pick(&[Mode::Strict, Mode::Strict, Mode::Strict, Mode::Split])
}

/// Usually changes the reserve or weights, sometimes the number of permits, the `ttl` or the mode.
fn change(rng: &SimRng, policy: &mut Policy, names: &[RegionName]) {
    let Limit::Concurrent(permits) = &mut policy.limit else { return };
    match rng.int(0, 10) {
        0..4 => policy.reserve = reserve(rng),
        4..8 if policy.mode == Mode::APPROXIMATE => serve(rng, policy),
        10 => {
            (policy.mode, policy.on_partition, policy.on_store_failure) =
                (mode(rng), None, OnStoreFailure::Deny)
        }
        4..8 => policy.weights = weights(rng, names),
        8 => permits.ttl = ttl(rng),
        _ => permits.permits = unsigned(rng.pick(&[0, 1, 2, 3, 5, 8, 12])),
    }
}

fn ttl(rng: &SimRng) -> Micros {
    Micros::seconds(rng.pick(&[1_i64, 2, 5, 5, 10])).max(rng.pick(&[Micros::ZERO, Micros::ZERO, TTL_MAX]))
}

fn reserve(rng: &SimRng) -> Reserve {
    let fraction = Fraction::percent(rng.pick(&[0_u32, 0, 5, 30, 60, 100]));
    Reserve { rate: fraction, burst: fraction }
}

fn weights(rng: &SimRng, names: &[RegionName]) -> BTreeMap<RegionName, u32> {
    let weight = || u32::try_from(rng.pick(&[0, 1, 1, 5])).unwrap_or(1);
    let weights: BTreeMap<RegionName, u32> = names.iter().map(|name| (name.clone(), weight())).collect();
    if weights.values().all(|weight| *weight == 0) { BTreeMap::new() } else { weights }
}
