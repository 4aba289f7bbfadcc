//! Random quotas and their changes.

use super::base::{Churn, base_policy, unsigned};
use crate::rng::SimRng;
use quorate_quota::amount::Micros;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota};
use quorate_quota::policy::{Charging, Fraction, Mode, Policy, RegionName, Reserve};
use std::collections::BTreeMap;

/// The name of the quota policy and of its key.
pub const NAME: &str = "quota";
/// Changes the quota in the middle of windows.
pub const CHURN: Churn = Churn { name: NAME, random, change, gaps_max_seconds: [10, 40, 200] };

/// A quota of random size with short windows.
pub fn random(rng: &SimRng, names: &[RegionName]) -> Policy {
    let quota = unsigned(rng.pick(&[1, 5, 20, 20, 100, 100, 1_000]));
    let per = Period::Length { seconds: rng.pick(&[3_u32, 8, 15, 15, 40]) };
    let limit = Limit::Quota(Quota { quota, per, algorithm: Algorithm::FixedWindow });
    let mode = match rng.int(0, 3) {
        0 => Mode::Split,
        1 => Mode::Approximate { max_overshoot: Fraction::percent(rng.pick(&[20, 20, 300])) },
        _ => Mode::Strict,
    };
    let (reserve, weights) = (reserve(rng), weights(rng, names));
    let charge = if rng.percent(15) { Charging::Always } else { Charging::Fitting };
    Policy { reserve, weights, charge, wait: Micros::millis(250), ..base_policy(NAME, limit, mode) }
}

/// A strict quota whose pool is so large, and whose windows so short, that a standing allotment counted twice
/// shows.
pub fn with_standing_allotments(rng: &SimRng) -> Policy {
    let (quota, per) = (unsigned(rng.pick(&[40, 400])), Period::Length { seconds: rng.pick(&[1_u32, 3, 8]) });
    let limit = Limit::Quota(Quota { quota, per, algorithm: Algorithm::FixedWindow });
    Policy { wait: Micros::millis(250), ..base_policy(NAME, limit, Mode::Strict) }
}

/// A quota in any mode whose windows outlast a data loss, and whose reserves show if they are spent twice.
pub fn with_large_reserves(rng: &SimRng, names: &[RegionName]) -> Policy {
    let (quota, per) = (unsigned(rng.pick(&[40, 400])), Period::Length { seconds: 40 });
    let limit = Limit::Quota(Quota { quota, per, algorithm: Algorithm::FixedWindow });
    let fraction = Fraction::percent(rng.pick(&[30_u32, 80]));
    Policy { limit, reserve: Reserve { rate: fraction, burst: fraction }, ..random(rng, names) }
}

/// Changes the quota's size, reserve, weights or mode.
fn change(rng: &SimRng, policy: &mut Policy, names: &[RegionName]) {
    let Limit::Quota(quota) = &mut policy.limit else { return };
    match rng.int(0, 4) {
        4 if policy.mode == Mode::Strict => policy.mode = Mode::Split,
        4 if policy.mode == Mode::Split => policy.mode = Mode::Strict,
        0 => policy.reserve = reserve(rng),
        1 => policy.weights = weights(rng, names),
        _ => quota.quota = quota.quota * unsigned(rng.int(30, 250)) / 100,
    }
}

fn reserve(rng: &SimRng) -> Reserve {
    let fraction = Fraction::percent(rng.pick(&[0_u32, 5, 5, 30, 80, 100]));
    Reserve { rate: fraction, burst: fraction }
}

fn weights(rng: &SimRng, names: &[RegionName]) -> BTreeMap<RegionName, u32> {
    let weight = || u32::try_from(rng.pick(&[0, 0, 1, 5])).unwrap_or(1);
    let mut weights: BTreeMap<RegionName, u32> = names.iter().map(|name| (name.clone(), weight())).collect();
    if weights.values().all(|weight| *weight == 0) {
        weights.clear();
    }
    weights
}
