//! Typical limits, for the steady run.

use super::base::base_policy;
use super::everyday::BUCKET;
use super::quotas;
use crate::rng::SimRng;
use quorate_config::policies::WAIT_DEFAULT;
use quorate_quota::amount::Micros;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::policy::{Fraction, Mode, Policy};

/// One token bucket or quota, with the default `wait`.
pub fn policy(rng: &SimRng) -> Policy {
    let (amount, per, burst) = rng.pick(&[
        (10, Unit::Second, Some(20)),
        (50, Unit::Second, Some(50)),
        (100, Unit::Second, Some(100)),
        (20, Unit::Minute, Some(20)),
        (10, Unit::Minute, Some(1)),
        (50, Unit::Second, None),
        (20, Unit::Minute, None),
        (1_000, Unit::Minute, None),
    ]);
    let quota = Quota { quota: amount, per: Period::Calendar(per), algorithm: Algorithm::FixedWindow };
    let (name, limit) = match burst {
        Some(burst) => (BUCKET, Limit::TokenBucket(TokenBucket { amount, per, burst })),
        None => (quotas::NAME, Limit::Quota(quota)),
    };
    let approximate = Mode::Approximate { max_overshoot: Fraction::percent(10) };
    let mode = if rng.percent(70) { Mode::Strict } else { approximate };
    Policy { wait: Micros::from_duration(WAIT_DEFAULT), ..base_policy(name, limit, mode) }
}
