//! Random token bucket policies and their changes.

use super::base::{base_policy, unsigned};
use crate::profile::FaultProfile;
use crate::rng::SimRng;
use quorate_checks::judge::history::Sender;
use quorate_quota::amount::Micros;
use quorate_quota::limit::{Limit, TokenBucket};
use quorate_quota::policy::{
    Fraction, KeyMatch, Mode, OnPartition, Policy, RESERVE_BURST_DEFAULT, RESERVE_RATE_DEFAULT, RegionName,
    Reserve, Sharing, ValueMatch, Yield,
};

/// A token bucket policy of random size and mode.
pub fn random(rng: &SimRng, profile: FaultProfile, name: &str, regions: &[RegionName]) -> Policy {
    let burst = profile.burst(rng);
    let (percent, per) = profile.refill(rng);
    let amount = (burst * percent / 100).max(1);
    let amount = if rng.percent(5) { 0 } else { amount };
    let mode = match rng.int(0, 9) {
        0..3 => Mode::Approximate { max_overshoot: fraction(rng.int(1, 100) * rng.pick(&[1, 1, 4])) },
        3 => Mode::Split,
        _ => Mode::Strict,
    };
    let mut weights = std::collections::BTreeMap::new();
    if rng.percent(30) {
        weights = regions.iter().map(|r| (r.clone(), weight(rng))).collect();
    }
    let limit = Limit::TokenBucket(TokenBucket { amount: unsigned(amount), per, burst: unsigned(burst) });
    let (reserve, wait) = (reserve(rng), Micros::millis(rng.pick(&[0, 250, 1_000])));
    Policy { reserve, weights, wait, ..base_policy(name, limit, mode) }
}

/// Returns `policies` with a token bucket policy changed or, rarely, removed.
pub fn changed(
    rng: &SimRng,
    profile: FaultProfile,
    policies: &[Policy],
    regions: &[RegionName],
) -> Vec<Policy> {
    // Quotas and permits change through their own `Churn`, and limits with plans through their customers.
    let is_token_bucket =
        |policy: &&Policy| policy.period().is_none() && policy.permits().is_none() && policy.plans.is_none();
    let others: Vec<Policy> = policies.iter().filter(|policy| !is_token_bucket(policy)).cloned().collect();
    let mut policies: Vec<Policy> = policies.iter().filter(is_token_bucket).cloned().collect();
    if !others.is_empty() {
        policies = changed(rng, profile, &policies, regions);
        policies.extend(others);
        return policies;
    }
    if policies.is_empty() || rng.percent(10) {
        return vec![random(rng, profile, "p0", regions)];
    }
    if rng.percent(5) {
        policies.pop();
        return policies;
    }
    let at = rng.index(policies.len());
    let policy = &mut policies[at];
    if let Some(reserve) = profile.reserve(rng) {
        policy.reserve = reserve;
        return policies;
    }
    match rng.int(0, 5) {
        0 | 1 => policy.reserve = reserve(rng),
        2 => policy.weights = regions.iter().map(|r| (r.clone(), weight(rng))).collect(),
        3 => *policy = random(rng, profile, &policy.name.clone(), regions),
        _ => {
            if let Limit::TokenBucket(bucket) = &mut policy.limit {
                let percent = unsigned(rng.int(50, 200));
                bucket.amount = bucket.amount * percent / 100;
                bucket.burst = (bucket.burst * percent / 100).max(1);
            }
        }
    }
    policies
}

/// Gives most pooled token buckets and short quotas `on_partition: keep`, half of them by default, and the
/// others `reserve`.
pub fn vary_keeping(rng: &SimRng, policies: &mut [Policy]) {
    for policy in policies.iter_mut().filter(|policy| policy.on_partition != Some(OnPartition::Local)) {
        policy.on_partition = match policy.needs_liveness().then(|| rng.int(0, 99)) {
            Some(..43) => None,
            Some(..85) => Some(OnPartition::Keep),
            _ => Some(OnPartition::Reserve),
        };
    }
}

/// Gives most token buckets `yield` or `fair_by`, and takes both from the others.
pub fn vary_sharing(rng: &SimRng, policies: &mut [Policy]) {
    for policy in policies.iter_mut().filter(|policy| policy.is_token_bucket()) {
        let class = |class: i64| Yield {
            when: KeyMatch { key: Sender::CLASS.into(), value: ValueMatch::Exact(class.to_string().into()) },
            leave: fraction(rng.pick(&[1, 30, 30, 90])),
        };
        let yields = (1..=rng.int(0, 2)).map(class).collect();
        let sharing =
            Sharing { yields, fair_by: rng.percent(60).then(|| Sender::USER.into()), pause_max: None };
        policy.sharing = sharing.has_floors().then(|| sharing.into());
    }
}

fn reserve(rng: &SimRng) -> Reserve {
    if rng.percent(50) {
        return Reserve { rate: RESERVE_RATE_DEFAULT, burst: RESERVE_BURST_DEFAULT };
    }
    Reserve {
        rate: fraction(rng.pick(&[0, 10, 20, 50, 100])),
        burst: fraction(rng.pick(&[0, 10, 50, 80, 100])),
    }
}

fn fraction(percent: i64) -> Fraction {
    Fraction::percent(u32::try_from(percent).unwrap_or(0))
}

fn weight(rng: &SimRng) -> u32 {
    u32::try_from(rng.int(0, 10)).unwrap_or(1)
}
