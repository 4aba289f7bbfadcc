//! Building blocks for policies of every kind.

use crate::rng::SimRng;
use quorate_quota::amount::{Rate, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::limit::Limit;
use quorate_quota::matching::bucket_id;
use quorate_quota::policy::{RegionName, *};

/// The domain of all simulated policies.
pub const DOMAIN: &str = "sim";

/// A bucket that callers send requests to.
#[derive(Clone, Debug)]
pub struct Target {
    /// The policy's name, which is also its descriptor key.
    pub policy: String,
    /// The descriptor value.
    pub value: String,
    pub bucket: BucketId,
}

impl Target {
    /// One or two targets per policy.
    pub fn of(rng: &SimRng, policies: &[Policy]) -> Vec<Self> {
        let mut targets = Vec::new();
        for policy in policies {
            for value in 0..rng.int(1, 2) {
                let (policy, value) = (policy.name.to_string(), format!("v{value}"));
                let bucket = bucket_id(&policy, [(policy.as_str(), value.as_str())]);
                targets.push(Self { policy, value, bucket });
            }
        }
        targets
    }
}

/// A policy that applies `limit` to each value of the key `name`, without waiting or weights. A cut-off
/// region has only its reserve: `--keep` covers the default.
pub fn base_policy(name: &str, limit: Limit, mode: Mode) -> Policy {
    Policy {
        name: name.into(),
        domain: DOMAIN.into(),
        matches: vec![KeyMatch { key: name.into(), value: ValueMatch::Any }],
        on_partition: Some(OnPartition::Reserve),
        ..Policy::new(limit, mode)
    }
}

pub fn unsigned(n: i64) -> u64 {
    u64::try_from(n).unwrap_or(0)
}

/// A cost at which about twenty requests per second, or fewer, fit into `rate`.
pub fn request_cost(rate: Rate) -> Tokens {
    Tokens::whole((rate.0 / 1_000_000 / 20).max(1))
}

/// How to create and repeatedly change one policy.
#[derive(Clone, Copy)]
pub struct Churn {
    pub name: &'static str,
    pub random: fn(&SimRng, &[RegionName]) -> Policy,
    pub change: fn(&SimRng, &mut Policy, &[RegionName]),
    /// Choices for the longest gap between changes. Some are long because the pool leases little until a
    /// change settles.
    pub gaps_max_seconds: [i64; 3],
}
