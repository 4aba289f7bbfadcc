//! Random pooled sliding limits and their changes.

use super::base::base_policy;
use super::customers;
use crate::rng::SimRng;
use quorate_config::policies::WAIT_DEFAULT;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota};
use quorate_quota::matching::bucket_id;
use quorate_quota::policy::{Fraction, Mode, OnPartition, OnStoreFailure, Policy, RegionName, Reserve};

/// The name of the policy and of its key.
pub const NAME: &str = "slots";
/// The judge of answers knows it as its first tenant.
pub const TENANT: &str = "t0";

/// The tenant's bucket.
pub fn bucket(policy: &Policy) -> BucketId {
    let id = bucket_id(&policy.bucket_name(), [(&*policy.name, TENANT)]);
    if policy.plans.is_some() { CustomerId::of(TENANT).mark(id) } else { id }
}

/// A typical limit with the daemon's defaults.
pub fn everyday(rng: &SimRng) -> Policy {
    let limit = limit(rng, rng.pick(&[5, 10, 60, 100_000]), rng.pick(&[10, 60, 90]));
    Policy { wait: Micros::from_duration(WAIT_DEFAULT), ..base_policy(NAME, limit, mode(rng)) }.as_written()
}

pub fn random(rng: &SimRng, names: &[RegionName]) -> Policy {
    let limit = limit(rng, size(rng), rng.pick(&[1, 3, 8, 8, 20, 20, 70]));
    let mut policy = Policy {
        wait: Micros::millis(rng.pick(&[0, 250, 1_000, 1_000])),
        plans: rng.percent(30).then(|| customers::plans(rng, NAME, &limit)),
        ..base_policy(NAME, limit, Mode::Strict)
    };
    (0..4).for_each(|_| divide_anew(rng, &mut policy, names));
    policy.as_written()
}

/// Often nothing changes, because a new layout holds a part of the limit back for a window.
pub fn changed(rng: &SimRng, mut policies: Vec<Policy>, names: &[RegionName]) -> Vec<Policy> {
    let Some(mut policy) = policies.pop().filter(|policy| policy.mode != Mode::Split) else {
        return vec![random(rng, names)];
    };
    match (rng.int(0, 39), &mut policy.limit) {
        (0, _) => return Vec::new(),
        (1, _) => policy = random(rng, names),
        (2, _) => policy = base_policy(NAME, limit(rng, 20, 8), Mode::Split),
        (3, Limit::Quota(quota)) => quota.algorithm = algorithm(rng),
        (4..12, Limit::Quota(quota)) => {
            quota.quota = (quota.quota * rng.pick(&[1, 3, 6, 12]) / 4).clamp(1, 1 << 40)
        }
        (12..24, _) => divide_anew(rng, &mut policy, names),
        _ => {}
    }
    vec![policy.as_written()]
}

fn divide_anew(rng: &SimRng, policy: &mut Policy, names: &[RegionName]) {
    let fraction = Fraction::percent(rng.pick(&[0, 30, 30, 80, 100]));
    match rng.int(0, 3) {
        0 => policy.reserve = Reserve { rate: fraction, burst: fraction },
        1 => policy.weights = names.iter().map(|name| (name.clone(), rng.pick(&[1, 1, 5]))).collect(),
        _ => {
            (policy.mode, policy.on_store_failure) = (mode(rng), OnStoreFailure::Deny);
            policy.on_partition =
                Some(if rng.percent(40) { OnPartition::Keep } else { OnPartition::Reserve });
            if policy.mode != Mode::Strict && rng.percent(20) {
                policy.on_partition = Some(OnPartition::Local);
                policy.on_store_failure = OnStoreFailure::AllowAndCount;
            }
        }
    }
}

fn limit(rng: &SimRng, quota: u64, seconds: u32) -> Limit {
    Limit::Quota(Quota { quota, per: Period::Length { seconds }, algorithm: algorithm(rng) })
}

fn size(rng: &SimRng) -> u64 {
    rng.pick(&[1, 5, 10, 60, 60, 1_000, 20_000_000_000])
}

fn algorithm(rng: &SimRng) -> Algorithm {
    rng.pick(&[Algorithm::SlidingWindow, Algorithm::SlidingLog])
}

fn mode(rng: &SimRng) -> Mode {
    rng.pick(&[Mode::Strict, Mode::Strict, Mode::Approximate { max_overshoot: Fraction::percent(20) }])
}
