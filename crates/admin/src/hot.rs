//! Exports per-bucket metrics for the hottest (busiest) buckets, as a bounded and stable set of time series.
//!
//! The limiter's traffic meter ([`quorate_limiter::meter`]) finds the candidates. This file chooses which to
//! export, and sums their tokens.

mod bound;

use crate::Admin;
use bound::MinuteBound;
use quorate_clock as clock;
use quorate_limiter::active::ActivePolicies;
use quorate_limiter::meter::{BucketReading, MeterReading, rank_hottest};
use quorate_pool::{Pool, REQUEST_AGE_MAX};
use quorate_quota::amount::{Level, Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_server::state::DenialReport;
use quorate_telemetry::Metrics;
use quorate_telemetry::metrics::{BucketLabel, BucketResultLabels, InvariantCheck};
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

/// The most buckets that are exported.
const SHOWN_MAX: usize = 20;
/// The most buckets that are tracked as candidates for export.
const TRACKED_MAX: usize = 256;
/// The longest delay between the store's admission of a request and the meter's count of it.
const COUNTING_DELAY_MAX: Micros = Micros::seconds(2);

#[derive(Debug, Default)]
pub struct HotBuckets(Mutex<Ranking>);

#[derive(Debug, Default)]
struct Ranking {
    /// The tracked buckets, by policy id and bucket.
    known: HashMap<(u32, BucketId), TrackedBucket>,
    /// The policy version and the number of the last reset, at the previous reading. A change of either
    /// restarts the check of the limit.
    limits: (u64, Option<u64>),
    at: Micros,
}

#[derive(Debug, Default)]
struct TrackedBucket {
    /// The bucket's requested micro-tokens, which rank it. They decay by an eighth with each reading of the
    /// meter.
    weight: u64,
    shown: bool,
    admitted: Tokens,
    denied: Tokens,
    refunded: Tokens,
    bound: MinuteBound,
    /// The level that the bucket would have if this region had the whole limit; see [`HotBuckets::update`].
    left: Option<Level>,
}

/// Updates the hot bucket metrics from a meter reading.
pub fn update_hot_metrics(admin: &Admin, reading: &MeterReading) {
    // With replicas, skip the check that admissions stay within the limit. Replicas report late, and only
    // their busiest buckets, which would raise false alarms.
    let reset = last_reset(&admin.raft().pool().read()).filter(|_| !admin.core().replicas().are_expected());
    let active = admin.core().active();
    admin.hot.update(reading, &active, reset, clock::now(), admin.core().metrics());
}

/// The number of the last bucket reset, correction or give-back of withheld tokens. `None` while one of these
/// or a policy change is under way.
fn last_reset(pool: &Pool) -> Option<u64> {
    let is_resetting = pool
        .resets()
        .any(|(_, reset)| pool.raft_time() - reset.at < REQUEST_AGE_MAX && reset.pending().next().is_some());
    let last = pool.trail().resets().last().map_or(0, |(number, _)| number);
    (pool.is_settled() && !is_resetting).then_some(last)
}

impl HotBuckets {
    /// Exports the hottest buckets, and checks that this region alone admitted no more than each bucket's
    /// whole limit.
    ///
    /// The check starts over after a policy change or a change of `last_reset`, and pauses while that is
    /// `None`. It ignores requests that were admitted without the store.
    pub fn update(
        &self,
        reading: &MeterReading,
        active: &ActivePolicies,
        last_reset: Option<u64>,
        now: Micros,
        metrics: &Metrics,
    ) {
        let mut ranking = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let elapsed = (now - ranking.at).or_zero();
        ranking.at = now;
        let limits = (active.version, last_reset);
        let steady = std::mem::replace(&mut ranking.limits, limits) == limits && last_reset.is_some();
        ranking.decay();
        for bucket in &reading.buckets {
            ranking.add(bucket);
        }
        let readings: HashMap<_, _> = reading.buckets.iter().map(|b| ((b.policy, b.bucket), b)).collect();
        for (key, ranked) in &mut ranking.known {
            let net = |b: &&BucketReading| b.admitted - b.unchecked - b.refunded;
            let admitted = readings.get(key).map_or(Tokens::ZERO, net);
            if !ranked.is_within_limit(active, key.0, admitted, elapsed, steady) {
                metrics.breached(InvariantCheck::Admitted);
                let (policy, bucket) =
                    (active.policy(key.0).map_or("", |policy| &*policy.policy.name), key.1);
                quorate_logging::error!(policy, %bucket, "this region has admitted more of a bucket than the whole limit allows");
            }
        }
        ranking.choose();
        ranking.export(active, now, metrics);
    }
}

impl Ranking {
    fn decay(&mut self) {
        for ranked in self.known.values_mut() {
            ranked.weight -= ranked.weight.div_ceil(8);
        }
    }

    fn add(&mut self, bucket: &BucketReading) {
        let requested = u64::try_from((bucket.admitted + bucket.denied).0).unwrap_or(0);
        if requested == 0 && !self.known.contains_key(&(bucket.policy, bucket.bucket)) {
            return;
        }
        let ranked = self.known.entry((bucket.policy, bucket.bucket)).or_default();
        ranked.weight = ranked.weight.saturating_add(requested);
        ranked.admitted += bucket.admitted - bucket.unchecked;
        ranked.denied += bucket.denied;
        ranked.refunded += bucket.refunded;
    }

    /// Chooses the exported buckets. A bucket stays exported until another has twice its weight, or its own
    /// weight decays to zero. A time series that comes and goes would be useless.
    fn choose(&mut self) {
        self.known.retain(|_, ranked| ranked.weight > 0);
        let rank = |r: &TrackedBucket| if r.shown { r.weight.saturating_mul(2) } else { r.weight };
        let mut order: Vec<_> = self.known.iter().map(|(key, ranked)| (rank(ranked), *key)).collect();
        order.sort_unstable_by(|a, b| b.cmp(a));
        rank_hottest(&mut order, |(weight, (policy, _))| (*policy, [*weight, 0]));
        for (_, key) in order.iter().skip(TRACKED_MAX) {
            self.known.remove(key);
        }
        for (position, (_, key)) in order.iter().take(TRACKED_MAX).enumerate() {
            if let Some(ranked) = self.known.get_mut(key) {
                ranked.shown = position < SHOWN_MAX;
            }
        }
    }

    fn export(&mut self, active: &ActivePolicies, now: Micros, metrics: &Metrics) {
        let (mut counts, mut refunds, mut bounds) = (Vec::new(), Vec::new(), Vec::new());
        for ((policy, bucket), ranked) in self.known.iter_mut().filter(|(_, ranked)| ranked.shown) {
            let Some(policy) = active.policy(*policy) else { continue };
            let label = BucketLabel { policy: policy.policy.name.to_string(), bucket: bucket.to_string() };
            let denied = if policy.policy.shadow { DenialReport::WOULD_DENY } else { "denied" };
            for (result, count) in [("admitted", ranked.admitted), (denied, ranked.denied)] {
                let BucketLabel { policy, bucket } = label.clone();
                counts.push((BucketResultLabels { policy, bucket, result }, count.0 as f64 / 1e6));
            }
            refunds.push((label.clone(), ranked.refunded.0 as f64 / 1e6));
            let bound = ranked.bound.update(policy, &active.customers.customer_map, *bucket, now);
            // Add to a credit's bound those of the quotas that name it in `then`. Such a quota may repay
            // tokens that the credit paid in its place, and these can be spent again.
            let quotas =
                active.policies().filter(|quota| quota.policy.then.as_ref() == Some(&policy.policy.name));
            let repaid = quotas
                .filter_map(|of| {
                    MinuteBound::default().update(of, &active.customers.customer_map, *bucket, now)
                })
                .reduce(f64::max);
            bounds.extend(bound.map(|bound| (label, bound + repaid.unwrap_or_default())));
        }
        // Set the bounds first, so that a scrape never sees admissions without the bound that allows them.
        metrics.hot_bucket_bounds.set(bounds);
        metrics.hot_refunds.set(refunds);
        metrics.hot_buckets.set(counts);
    }
}

impl TrackedBucket {
    /// True if the admissions so far fit a token bucket with the whole limit.
    fn is_within_limit(
        &mut self,
        active: &ActivePolicies,
        policy: u32,
        admitted: Tokens,
        elapsed: Micros,
        steady: bool,
    ) -> bool {
        let bound = active
            .policy(policy)
            .filter(|policy| policy.count.is_none() && !policy.policy.is_sized())
            .and_then(|policy| policy.bound());
        let Some((rate, burst)) = bound.filter(|_| steady) else {
            self.left = None;
            return true;
        };
        // Some of these admissions may have been decided before the previous reading.
        let burst = burst + rate.during(COUNTING_DELAY_MAX);
        let left = self.left.get_or_insert(Level::new(burst));
        left.accrue(rate, elapsed, burst);
        left.tokens -= admitted;
        left.clip(burst);
        let holds = left.tokens >= Tokens::ZERO;
        if !holds {
            // Start over, so that one breach is reported once.
            self.left = None;
        }
        holds
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_limiter::active::ActivePolicy;
    use quorate_limiter::meter::{Decisions, Meter, MeteredCharge};
    use quorate_quota::limit::{Limit, TokenBucket, Unit};
    use quorate_quota::policy::{Mode, Policy, Share};
    use std::sync::Arc;

    fn bucket(n: u32) -> BucketId {
        BucketId(*blake3::hash(&n.to_le_bytes()).as_bytes().first_chunk().unwrap())
    }

    fn count_request(meter: &Meter, n: u32, cost: i64, fits: bool) {
        let cost = Tokens::whole(cost);
        let (bucket, admitted) = (bucket(n), fits);
        let answered = MeteredCharge {
            policy: 1,
            bucket,
            cost,
            fits,
            admitted,
            checked: true,
            remaining: 0,
            decisions: Decisions::default(),
        };
        meter.count(&answered, std::iter::empty());
    }

    /// One policy: 10 per second, burst 100.
    fn active(metrics: &Metrics) -> ActivePolicies {
        let policy = Policy {
            name: "p".into(),
            domain: "d".into(),
            ..Policy::new(
                Limit::TokenBucket(TokenBucket { amount: 10, per: Unit::Second, burst: 100 }),
                Mode::Strict,
            )
        };
        let division = policy.divide(&["r".into()]);
        let policy =
            ActivePolicy::new(1, Arc::new(policy), division.as_ref(), Share::default(), None, metrics);
        ActivePolicies::new(1, vec![policy], true, metrics)
    }

    fn shown(metrics: &Metrics) -> Vec<String> {
        let text = metrics.encode().unwrap();
        text.lines()
            .filter(|line| line.starts_with("quorate_hot_bucket_tokens_total{"))
            .map(str::to_owned)
            .collect()
    }

    fn breaches(metrics: &Metrics) -> bool {
        !metrics.encode().unwrap().contains("check=\"admitted\"} 0")
    }

    #[test]
    fn finds_the_busiest_buckets_and_bounds_the_series() {
        let metrics = Metrics::new("r");
        let (hot, active, meter) = (HotBuckets::default(), active(&metrics), Meter::default());
        let mut noise = 1_000;
        for second in 1..=5 {
            for i in 0..20_000_u32 {
                // Ten buckets have a third of the demand, the others are seen once.
                let n = if i.is_multiple_of(3) {
                    i / 3 % 10
                } else {
                    noise += 1;
                    noise
                };
                count_request(&meter, n, 1, false);
            }
            hot.update(&meter.read(), &active, Some(0), Micros::seconds(second), &metrics);
        }
        let lines = shown(&metrics);
        assert!(lines.len() <= 2 * SHOWN_MAX, "{}", lines.len());
        for n in 0..10 {
            let line = lines.iter().find(|l| l.contains(&bucket(n).to_string()) && l.contains("denied"));
            let line = line.unwrap_or_else(|| panic!("{n} is not among {lines:#?}"));
            let count: f64 = line.rsplit_once(' ').unwrap().1.parse().unwrap();
            // 667 per second, less the requests before the meter began to track the bucket.
            assert!((3_000.0..=3_340.0).contains(&count), "{line}");
        }
    }

    #[test]
    fn exported_buckets_do_not_flap() {
        let metrics = Metrics::new("r");
        let (hot, active, meter) = (HotBuckets::default(), active(&metrics), Meter::default());
        let round = |second: i64, from: u32, cost: i64| {
            (from..from + 20).for_each(|n| count_request(&meter, n, cost, false));
            hot.update(&meter.read(), &active, Some(0), Micros::seconds(second), &metrics);
        };
        round(1, 0, 100);
        let before = shown(&metrics);
        round(2, 100, 110);
        assert_eq!(before.len(), shown(&metrics).len());
        let stays = |n: u32| shown(&metrics).iter().any(|l| l.contains(&bucket(n).to_string()));
        assert!((0..20).all(stays), "slightly busier buckets do not displace exported ones");
        for second in 3..60 {
            round(second, 100, 110);
        }
        assert!((100..120).all(stays) && !stays(0), "idle buckets are replaced");
    }

    #[test]
    fn only_exceeding_the_whole_limit_is_a_breach() {
        let metrics = Metrics::new("r");
        let (hot, active, meter) = (HotBuckets::default(), active(&metrics), Meter::default());
        for second in 1..=60 {
            // The burst, then the rate, plus tokens that are refunded and taken again.
            count_request(&meter, 7, if second == 1 { 100 } else { 10 }, true);
            count_request(&meter, 7, -5, true);
            count_request(&meter, 7, 5, true);
            count_request(&meter, 7, 1_000, false);
            hot.update(&meter.read(), &active, Some(0), Micros::seconds(second), &metrics);
        }
        assert!(!breaches(&metrics), "{}", metrics.encode().unwrap());
        for second in 61..=70 {
            count_request(&meter, 7, 14, true);
            hot.update(
                &meter.read(),
                &active,
                (second != 66).then_some(0),
                Micros::seconds(second),
                &metrics,
            );
        }
        assert!(!breaches(&metrics), "within what may be counted late, or while policies change");
        for second in 71..=80 {
            count_request(&meter, 7, 14, true);
            hot.update(&meter.read(), &active, Some(0), Micros::seconds(second), &metrics);
        }
        assert!(!breaches(&metrics), "the burst is full again after the change: 100 + 20 + 10 x 10 > 140");
        for second in 81..=120 {
            count_request(&meter, 7, 14, true);
            hot.update(&meter.read(), &active, Some(0), Micros::seconds(second), &metrics);
        }
        assert!(breaches(&metrics));
    }

    #[test]
    fn each_reset_allows_one_more_burst() {
        let metrics = Metrics::new("r");
        let (hot, active, meter) = (HotBuckets::default(), active(&metrics), Meter::default());
        for (second, (cost, reset)) in (1..).zip([(1, 0), (100, 0), (1, 1), (100, 1), (100, 1)]) {
            assert!(!breaches(&metrics), "before second {second}");
            count_request(&meter, 7, cost, true);
            hot.update(&meter.read(), &active, Some(reset), Micros::seconds(second), &metrics);
        }
        assert!(breaches(&metrics));
    }

    #[test]
    fn admissions_without_the_store_are_not_counted() {
        let metrics = Metrics::new("r");
        let (hot, active, meter) = (HotBuckets::default(), active(&metrics), Meter::default());
        for second in 1..=20 {
            count_request(&meter, 7, 1, true);
            let (cost, bucket) = (Tokens::whole(500), bucket(7));
            let open = MeteredCharge {
                policy: 1,
                bucket,
                cost,
                fits: true,
                admitted: true,
                checked: false,
                remaining: 0,
                decisions: Decisions::default(),
            };
            meter.count(&open, std::iter::empty());
            hot.update(&meter.read(), &active, Some(0), Micros::seconds(second), &metrics);
        }
        assert!(!breaches(&metrics));
        let line = shown(&metrics).into_iter().find(|line| line.contains("admitted")).unwrap();
        assert!(line.ends_with(" 20.0"), "{line}");
    }
}
