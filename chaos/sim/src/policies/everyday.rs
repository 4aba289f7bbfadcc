//! Typical limits, for the everyday scenario.

use super::base::{Target, base_policy};
use super::{permits, quotas};
use crate::rng::SimRng;
use quorate_checks::play::tenant_name;
use quorate_quota::amount::Micros;
use quorate_quota::limit::{Algorithm, Concurrent, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::matching::bucket_id;
use quorate_quota::policy::{Fraction, Mode, Policy};

/// The name of the token bucket policy.
pub const BUCKET: &str = "bucket";
/// The name of the sliding window or log.
pub const SLIDING: &str = "sliding";
/// How often all limits of a run are `split`.
const SPLIT_PERCENT: i64 = 20;
/// Buckets per policy.
pub const VALUES: usize = 10;

/// One policy of each kind, for regions `delay` apart. `wait` covers two answers from the pool, each of four
/// one-way trips.
pub fn policies(rng: &SimRng, delay: Micros) -> Vec<Policy> {
    let wait = Micros::millis(250).max(Micros(delay.0 * 12));
    let mode = || {
        let approximate = Mode::Approximate { max_overshoot: Fraction::percent(20) };
        if rng.percent(60) { Mode::Strict } else { approximate }
    };
    let (amount, per, burst) = rng.pick(&[
        (10, Unit::Second, 100),
        (50, Unit::Second, 50),
        (50, Unit::Second, 100),
        (5, Unit::Second, 10),
        (10, Unit::Minute, 1),
        (10, Unit::Minute, 10),
        (1_000, Unit::Hour, 100),
    ]);
    let bucket = Limit::TokenBucket(TokenBucket { amount, per, burst });
    let (quota, unit) = rng.pick(&[
        (20, Unit::Minute),
        (100, Unit::Minute),
        (5, Unit::Hour),
        (1_000, Unit::Hour),
        (10_000, Unit::Day),
    ]);
    let quota = Quota { quota, per: Period::Calendar(unit), algorithm: Algorithm::FixedWindow };
    let (permits, ttl) = (rng.pick(&[1, 3, 10]), Micros::seconds(rng.pick(&[10, 60])));
    let mut policies = vec![
        Policy { wait, ..base_policy(BUCKET, bucket, mode()) },
        Policy { wait, ..base_policy(quotas::NAME, Limit::Quota(quota), mode()) },
        Policy {
            wait,
            ..base_policy(permits::NAME, Limit::Concurrent(Concurrent { permits, ttl }), Mode::Strict)
        },
    ];
    if rng.percent(SPLIT_PERCENT) {
        let (quota, seconds) = rng.pick(&[(20, 60), (100, 10), (1_000, 3_600)]);
        let algorithm = rng.pick(&[Algorithm::SlidingWindow, Algorithm::SlidingLog]);
        let sliding = Limit::Quota(Quota { quota, per: Period::Length { seconds }, algorithm });
        policies.push(base_policy(SLIDING, sliding, Mode::Split));
        policies.iter_mut().for_each(|policy| (policy.mode, policy.wait) = (Mode::Split, Micros::ZERO));
    }
    policies
}

/// Many buckets per policy, so that some requests meet an unused bucket.
pub fn targets(policies: &[Policy]) -> Vec<Target> {
    let of = |policy: &Policy| {
        let policy = policy.name.to_string();
        (0..VALUES).map(move |value| {
            let value = tenant_name(value);
            let bucket = bucket_id(&policy, [(policy.as_str(), value.as_str())]);
            Target { policy: policy.clone(), value, bucket }
        })
    };
    policies.iter().flat_map(of).collect()
}
