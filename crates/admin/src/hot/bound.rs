//! Computes a bucket's *bound* for the metrics: the most tokens that all regions together may admit in a
//! minute, net of refunds.

use quorate_limiter::active::ActivePolicy;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::Customers;
use quorate_quota::limit::{Algorithm, Limit};

const MINUTE_S: i64 = 60;

/// Computes one bucket's bound per minute from its limit, with its customer's plan and top-ups.
#[derive(Debug, Default)]
pub struct MinuteBound {
    /// A token bucket's burst at the last update.
    burst: f64,
    /// The sum of the bursts that the bucket had before each raise of its limit in the last minute. It adds
    /// to the bound, since a raised bucket may be full at once although its former burst was spent.
    former_burst: f64,
    raised_at: Micros,
}

impl MinuteBound {
    /// The bucket's bound per minute, in whole tokens. `None` if there is no limit. Also `None` for a
    /// concurrency limit, whose permits may be taken any number of times.
    pub fn update(
        &mut self,
        active: &ActivePolicy,
        customer_map: &Customers,
        bucket: BucketId,
        now: Micros,
    ) -> Option<f64> {
        let policy = &*active.policy;
        let limit = customer_map.limit(policy, bucket).unwrap_or_else(|| policy.limit.clone());
        // Equal weights will do: weights move the overshoot between regions, but do not add to it.
        let weights = vec![1; active.division.as_ref()?.shares.len()];
        let division = policy.layout(weights).divide(&limit, policy.scale)?;
        let at_once = (division.burst + division.overshoot()).0 as f64 / policy.scale.one().0 as f64;
        match limit {
            Limit::TokenBucket(limit) => {
                let refill = limit.rate().0 as f64 / 1e6 * MINUTE_S as f64;
                Some(at_once + self.former_burst(at_once, now) + refill)
            }
            // Each window has a bucket of its own.
            Limit::Quota(quota) if quota.algorithm == Algorithm::FixedWindow => Some(at_once),
            Limit::Quota(quota) => Some(at_once * (1.0 + MINUTE_S as f64 / quota.per.seconds() as f64)),
            Limit::Concurrent(_) | Limit::Unlimited | Limit::Exempt => None,
        }
    }

    fn former_burst(&mut self, burst: f64, now: Micros) -> f64 {
        if now - self.raised_at > Micros::seconds(MINUTE_S) {
            self.former_burst = 0.0;
        }
        let before = std::mem::replace(&mut self.burst, burst);
        if burst > before {
            (self.former_burst, self.raised_at) = (self.former_burst + before, now);
        }
        self.former_burst
    }
}
