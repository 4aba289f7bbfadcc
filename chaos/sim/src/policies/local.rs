//! Limits with `on_partition: local`.

use super::base::base_policy;
use crate::rng::SimRng;
use quorate_config::policies::WAIT_DEFAULT;
use quorate_quota::amount::Micros;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::policy::{Fraction, Mode, OnPartition, Policy};

pub const NAME: &str = "local";
/// The burst or the quota of every limit.
pub const SIZE: u64 = 30_000;

/// A token bucket that fills in ten seconds, a minute or an hour, or a quota for a minute or a year.
pub fn policy(rng: &SimRng) -> Policy {
    let rate = |amount, per| Limit::TokenBucket(TokenBucket { amount, per, burst: SIZE });
    let quota = |unit| {
        Limit::Quota(Quota { quota: SIZE, per: Period::Calendar(unit), algorithm: Algorithm::FixedWindow })
    };
    let limit = match rng.int(0, 4) {
        0 => rate(SIZE / 10, Unit::Second),
        1 => rate(SIZE, Unit::Minute),
        2 => rate(SIZE, Unit::Hour),
        3 => quota(Unit::Minute),
        _ => quota(Unit::Year),
    };
    let mode = Mode::Approximate { max_overshoot: Fraction::percent(10) };
    let (wait, on_partition) = (Micros::from_duration(WAIT_DEFAULT), Some(OnPartition::Local));
    Policy { wait, on_partition, ..base_policy(NAME, limit, mode) }
}
