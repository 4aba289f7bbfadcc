//! Policies with plans, and the terms of their customers.

use super::base::{base_policy, unsigned};
use crate::rng::SimRng;
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerTerms;
use quorate_quota::limit::{Algorithm, Amount, Concurrent, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::policy::{Fraction, Mode, Plans, Policy, RegionName, Reserve};
use std::sync::Arc;

/// Each is the name of a policy and of its key, whose value names the customer.
pub const QUOTA: &str = "sold-quota";
pub const RATE: &str = "sold-rate";
pub const PERMITS: &str = "sold-permits";
pub const POLICIES: [&str; 3] = [QUOTA, RATE, PERMITS];
pub const CUSTOMERS: [&str; 3] = ["c0", "c1", "c2"];
pub const PERMIT_TTL: Micros = Micros::seconds(4);
const PLANS: [&str; 2] = ["basic", "pro"];

/// A quota that is to be `kept` in partitions has short windows, and begins with a large pool.
pub fn policies(rng: &SimRng, names: &[RegionName], kept: bool) -> Vec<Policy> {
    let (day, hour, short) =
        (Period::Calendar(Unit::Day), Period::Calendar(Unit::Hour), Period::Length { seconds: 20 });
    let per = match kept {
        true => Period::Length { seconds: rng.pick(&[8, 20]) },
        false => rng.pick(&[day, day, day, hour, short, Period::Never]),
    };
    let quota = unsigned(rng.pick(&[60, 600, 600, 6_000_000_000_000]));
    let limits = [
        Limit::Quota(Quota { quota, per, algorithm: Algorithm::FixedWindow }),
        Limit::TokenBucket(TokenBucket { amount: 6, per: Unit::Second, burst: unsigned(rng.pick(&[6, 30])) }),
        Limit::Concurrent(Concurrent { permits: 4, ttl: PERMIT_TTL }),
    ];
    let policy = |(name, limit): (&str, Limit)| {
        let plans = Some(plans(rng, name, &limit));
        let keeps_usage = (name == QUOTA).then_some(Micros::seconds(40 * 86_400));
        let mut policy = Policy {
            plans,
            keeps_usage,
            wait: Micros::millis(250),
            ..base_policy(name, limit, Mode::Strict)
        };
        if !kept || name != QUOTA {
            (0..3).for_each(|_| divide_anew(rng, &mut policy, names));
        }
        policy.as_written()
    };
    POLICIES.into_iter().zip(limits).map(policy).collect()
}

pub fn plans(rng: &SimRng, key: &str, limit: &Limit) -> Arc<Plans> {
    let amounts = PLANS.into_iter().filter_map(|plan| Some((plan.into(), amount(rng, limit)?))).collect();
    Arc::new(Plans { customer_key: key.into(), amounts })
}

/// From a sixth of `limit` to three times as much.
fn amount(rng: &SimRng, limit: &Limit) -> Option<Amount> {
    let scaled = |size: u64| (size * unsigned(rng.pick(&[1, 2, 3, 6, 9, 18])) / 6).max(1);
    Some(match limit.amount()? {
        Amount::Quota(quota) => Amount::Quota(scaled(quota)),
        Amount::Rate(bucket) => {
            Amount::Rate(TokenBucket { amount: scaled(bucket.amount), burst: scaled(bucket.burst), ..bucket })
        }
        Amount::Permits(permits) => Amount::Permits(scaled(permits)),
    })
}

/// Changes a plan, or how the limit is divided.
pub fn change(rng: &SimRng, policy: &mut Policy, names: &[RegionName]) {
    match policy.plans.as_mut().filter(|_| rng.percent(30)) {
        Some(plans) => Arc::make_mut(plans)
            .amounts
            .extend(amount(rng, &policy.limit).map(|amount| (rng.pick(&PLANS).into(), amount))),
        None => divide_anew(rng, policy, names),
    }
}

fn divide_anew(rng: &SimRng, policy: &mut Policy, names: &[RegionName]) {
    let fraction = Fraction::percent(rng.pick(&[0, 30, 80, 100]));
    let approximate = Mode::Approximate { max_overshoot: Fraction::percent(20) };
    match rng.int(0, 3) {
        _ if policy.period() == Some(Period::Never) => {
            policy.reserve = Reserve { rate: Fraction::NONE, burst: Fraction::NONE };
            policy.mode = rng.pick(&[Mode::Strict, Mode::Strict, approximate]);
        }
        0 => policy.reserve = Reserve { rate: fraction, burst: fraction },
        1 => policy.weights = names.iter().map(|name| (name.clone(), rng.pick(&[1, 1, 5]))).collect(),
        2 if policy.permits().is_none() => policy.mode = rng.pick(&[Mode::Strict, Mode::Split, approximate]),
        2 => policy.mode = rng.pick(&[Mode::Strict, Mode::Split]),
        _ => {}
    }
}

/// Any terms without an anchor.
pub fn terms(rng: &SimRng, policies: &[Policy]) -> CustomerTerms {
    let own = policies.iter().filter(|policy| policy.plans.is_some() && rng.percent(30));
    let mut limits: Vec<_> =
        own.filter_map(|policy| Some((Arc::clone(&policy.name), amount(rng, &policy.limit)?))).collect();
    limits.sort_by(|(a, _), (b, _)| a.cmp(b));
    let plan = rng.percent(70).then(|| rng.pick(&PLANS).into());
    CustomerTerms { plan, anchor: None, is_suspended: rng.percent(8), limits: limits.into() }
}
