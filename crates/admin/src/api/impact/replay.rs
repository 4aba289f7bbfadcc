//! Replays one tenant's recent demand against a limit, to find out whether that limit would have denied it.
//!
//! A *sample* is the tokens requested during a short span, and does not say when in that span the requests
//! came. Each uncertainty is resolved in the tenant's favour, so a limit may deny more than the replay finds.

use crate::overview::demand::DemandSample;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::calendar::Window;
use quorate_quota::limit::{Algorithm, Limit, TokenBucket};

/// The fewest samples from which a tenant's request rate is inferred. They must also span at least
/// `RATE_SPAN_MIN`.
const RATE_SAMPLES_MIN: usize = 3;
const RATE_SPAN_MIN: Micros = Micros::seconds(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayOutcome {
    Fits,
    /// The demand has fitted so far, but comes faster than the limit allows.
    DeniedLater,
    Denied,
}

/// Replays the `samples`, oldest first, against `limit`. `used` is what the tenant has used of a quota's
/// current window. `window` returns the fixed window that was current a given time ago.
pub fn outcome(
    limit: &Limit,
    samples: &[DemandSample],
    used: Option<u64>,
    window: impl Fn(Micros) -> Option<Window>,
) -> ReplayOutcome {
    let (is_denied, amount, seconds) = match limit {
        Limit::TokenBucket(bucket) => (empties_bucket(bucket, samples), bucket.amount, bucket.per.seconds()),
        Limit::Quota(quota) => {
            let most = match quota.algorithm {
                Algorithm::FixedWindow => most_in_a_window(samples, window),
                _ => most_within(samples, Micros::seconds(quota.per.seconds())),
            };
            let is_used_up = used.is_some_and(|used| used >= quota.quota);
            (is_used_up || most > quota.tokens(), quota.quota, quota.per.seconds())
        }
        Limit::Concurrent(_) | Limit::Unlimited | Limit::Exempt => return ReplayOutcome::Fits,
    };
    match () {
        () if is_denied => ReplayOutcome::Denied,
        () if exceeds_average_rate(samples, amount, seconds) => ReplayOutcome::DeniedLater,
        () => ReplayOutcome::Fits,
    }
}

/// Whether the samples would empty a bucket that starts full.
fn empties_bucket(bucket: &TokenBucket, samples: &[DemandSample]) -> bool {
    let (mut lacking, mut age) = (Tokens::ZERO, Micros::ZERO);
    samples.iter().any(|sample| {
        let refilled = bucket.rate().during((age - sample.age).or_zero());
        (lacking, age) = ((lacking - refilled).or_zero() + sample.tokens, sample.age);
        lacking > bucket.burst() + bucket.rate().during(sample.span)
    })
}

/// The most tokens requested in any one fixed window. Samples that straddle two windows do not count.
fn most_in_a_window(samples: &[DemandSample], window: impl Fn(Micros) -> Option<Window>) -> Tokens {
    let placed = samples.iter().filter_map(|sample| {
        let of_end = window(sample.age)?;
        (window(sample.age + sample.span)? == of_end).then_some((of_end, sample.tokens))
    });
    let placed = Vec::from_iter(placed);
    let sums = placed.chunk_by(|a, b| a.0 == b.0).map(|same| same.iter().map(|(_, tokens)| *tokens).sum());
    sums.max().unwrap_or_default()
}

/// The most tokens requested within any interval of this `length`.
fn most_within(samples: &[DemandSample], length: Micros) -> Tokens {
    let (mut first, mut sum, mut most) = (0, Tokens::ZERO, Tokens::ZERO);
    for (at, last) in samples.iter().enumerate() {
        sum += last.tokens;
        while let Some(gone) = samples[first..=at].first().filter(|of| of.age + of.span - last.age > length) {
            sum -= gone.tokens;
            first += 1;
        }
        most = most.max(sum);
    }
    most
}

/// Whether the average demand since the first sample exceeds `amount` per this many `seconds`.
fn exceeds_average_rate(samples: &[DemandSample], amount: u64, seconds: i64) -> bool {
    let Some((first, later)) = samples.split_first() else { return false };
    let tokens: Tokens = later.iter().map(|sample| sample.tokens).sum();
    // Tokens and times are both in millionths.
    let is_faster = i128::from(tokens.0) * i128::from(seconds) > i128::from(amount) * i128::from(first.age.0);
    is_faster && samples.len() >= RATE_SAMPLES_MIN && first.age >= RATE_SPAN_MIN
}

#[cfg(test)]
mod tests {
    use super::ReplayOutcome::{Denied, DeniedLater, Fits};
    use super::*;
    use quorate_quota::limit::{Period, Quota, Unit};

    const MINUTE: Period = Period::Calendar(Unit::Minute);

    /// The outcome of these tokens in each of the last seconds. A minute began 30.5 s ago.
    fn of(limit: &Limit, each_second: &[i64], used: Option<u64>) -> ReplayOutcome {
        let sample = |(tokens, age): (&i64, i64)| DemandSample {
            age: Micros::seconds(age),
            span: Micros::seconds(1),
            tokens: Tokens::whole(*tokens),
        };
        let mut samples = Vec::from_iter(each_second.iter().rev().zip(0..).map(sample));
        samples.retain(|sample| sample.tokens.is_positive());
        samples.reverse();
        outcome(limit, &samples, used, |age| Some(MINUTE.window_at(Micros::millis(630_500) - age)))
    }

    fn rate(amount: u64, per: Unit, burst: u64) -> Limit {
        Limit::TokenBucket(TokenBucket { amount, per, burst })
    }

    fn quota(quota: u64, algorithm: Algorithm) -> Limit {
        Limit::Quota(Quota { quota, per: MINUTE, algorithm })
    }

    #[test]
    fn a_token_bucket_denies_what_its_burst_and_refill_do_not_cover() {
        let (second, hour) = (rate(10, Unit::Second, 10), rate(10, Unit::Hour, 10));
        assert_eq!(of(&second, &[10; 300], None), Fits);
        assert_eq!(of(&second, &[20], None), Fits, "ten at its start, and ten as they come");
        assert_eq!(of(&second, &[1, 0, 0, 0, 0, 21], None), Denied, "idle time adds nothing to the burst");
        assert_eq!(of(&second, &[11; 5], None), DeniedLater);
        assert_eq!(of(&second, &[11; 12], None), Denied);
        assert_eq!(of(&hour, &[1, 0, 0, 1], None), Fits, "two requests show no pace");
        assert_eq!(of(&hour, &[1; 10], None), DeniedLater);
        assert_eq!(of(&hour, &[1; 11], None), Denied);
    }

    #[test]
    fn a_fixed_window_begins_anew_and_a_sliding_one_does_not() {
        let mut around_the_boundary = [0; 40];
        (around_the_boundary[0], around_the_boundary[39]) = (60, 60);
        assert_eq!(of(&quota(100, Algorithm::FixedWindow), &around_the_boundary, None), Fits);
        assert_eq!(of(&quota(100, Algorithm::SlidingLog), &around_the_boundary, None), Denied);
        assert_eq!(of(&quota(60, Algorithm::SlidingLog), &[1; 300], None), Fits);
        assert_eq!(of(&quota(100, Algorithm::FixedWindow), &[60, 60], None), Denied);
        assert_eq!(of(&quota(100, Algorithm::FixedWindow), &[2; 10], None), DeniedLater);
    }

    #[test]
    fn a_quota_that_is_used_up_denies_the_next_request() {
        let limit = quota(100, Algorithm::FixedWindow);
        assert_eq!([99, 100].map(|used| of(&limit, &[], Some(used))), [Fits, Denied]);
    }
}
