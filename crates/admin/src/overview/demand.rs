//! Records the tokens requested from this region's busiest buckets in the last five minutes. The dry run of a
//! policy change replays them against the new limit. They come from the limiter's traffic *meter*, which is
//! read every second.
//!
//! Only bucket ids are kept here, and no request values, so erasing a customer has nothing to remove.

use quorate_limiter::active::ActivePolicies;
use quorate_limiter::meter::{BucketReading, MeterReading};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::Policy;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

pub const KEPT_FOR: Micros = Micros::seconds(300);
/// The most buckets that are tracked, since callers control their number. The meter bounds how many get a
/// sample each second.
const BUCKETS_MAX: usize = 1_024;
/// The most samples in one region's answer. As JSON they fit in one call between peers.
const ANSWER_SAMPLES_MAX: usize = 16_000;

#[derive(Debug, Default)]
pub struct RecentDemand {
    /// The samples of each tenant, keyed by [`tenant_of`].
    buckets: HashMap<BucketId, DemandSeries>,
    /// The time for which the meter has been read, up to [`KEPT_FOR`].
    observed: Micros,
    /// The version of the policies at the last reading.
    version: u64,
}

/// One tenant's recent demand under one policy.
#[derive(Debug)]
struct DemandSeries {
    policy: Arc<str>,
    bucket: BucketId,
    /// The tokens requested during each reading of the meter, oldest first.
    samples: VecDeque<DemandSample>,
    remaining: Option<u64>,
}

/// The tokens that were requested from one bucket during one reading of the meter, whether admitted or
/// denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(i64, i64, i64)", into = "(i64, i64, i64)")]
pub struct DemandSample {
    /// The time since the reading.
    pub age: Micros,
    /// The length of time that the reading covers.
    pub span: Micros,
    pub tokens: Tokens,
}

impl From<(i64, i64, i64)> for DemandSample {
    fn from((age, span, tokens): (i64, i64, i64)) -> Self {
        Self { age: Micros(age), span: Micros(span), tokens: Tokens(tokens) }
    }
}

impl From<DemandSample> for (i64, i64, i64) {
    fn from(DemandSample { age, span, tokens }: DemandSample) -> Self {
        (age.0, span.0, tokens.0)
    }
}

/// One region's answer to a dry run's query for recent demand.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RegionDemand {
    pub observed: Micros,
    pub buckets: Vec<BucketDemand>,
}

/// One tenant's recent demand under one policy, as a region sends it to its peers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BucketDemand {
    pub policy: String,
    /// Identifies the tenant. It is the same in all regions and windows.
    pub tenant: BucketId,
    /// The bucket of the last sample.
    pub bucket: BucketId,
    /// The bucket's values, such as `tenant=42`. Empty once the meter has forgotten the bucket.
    pub label: String,
    /// The tokens requested during each reading of the meter, oldest first.
    pub samples: Vec<DemandSample>,
    /// The whole tokens remaining according to the last response, unless the policies have changed since.
    pub remaining: Option<u64>,
}

impl RecentDemand {
    /// Adds a `reading` of the meter, which covers the `span` since the previous reading.
    pub fn add(&mut self, reading: &MeterReading, span: Micros, active: &ActivePolicies) {
        self.observed = (self.observed + span).min(KEPT_FOR);
        self.buckets.retain(|_, series| {
            series.samples.iter_mut().for_each(|sample| sample.age += span);
            series.samples.retain(|sample| sample.age < KEPT_FOR);
            !series.samples.is_empty()
        });
        for read in reading.buckets.iter().filter(|read| (read.admitted + read.denied).is_positive()) {
            let Some(policy) = active.policy(read.policy) else { continue };
            let series =
                self.buckets.entry(tenant_of(&policy.policy, read)).or_insert_with(|| DemandSeries {
                    bucket: read.bucket,
                    policy: Arc::clone(&policy.policy.name),
                    samples: VecDeque::new(),
                    remaining: None,
                });
            series.samples.push_back(DemandSample {
                age: Micros::ZERO,
                span,
                tokens: read.admitted + read.denied,
            });
            (series.bucket, series.remaining) = (read.bucket, Some(read.remaining));
        }
        if std::mem::replace(&mut self.version, active.version) != active.version {
            self.buckets.values_mut().for_each(|series| series.remaining = None);
        }
        if self.buckets.len() > BUCKETS_MAX {
            let quiet = Vec::from_iter(self.busiest_first().skip(BUCKETS_MAX).map(|(bucket, _)| *bucket));
            quiet.iter().for_each(|bucket| _ = self.buckets.remove(bucket));
        }
    }

    /// The recent demand on the busiest buckets of these `policies`. `labels` has the buckets' descriptions,
    /// by their ids in hex.
    pub fn of(&self, policies: &[String], labels: &BTreeMap<String, String>) -> RegionDemand {
        let mut room = ANSWER_SAMPLES_MAX;
        let asked = self.busiest_first().filter(|(_, of)| policies.iter().any(|name| **name == *of.policy));
        let buckets = asked.filter_map(|(tenant, series)| {
            room = room.checked_sub(series.samples.len())?;
            Some(BucketDemand {
                policy: series.policy.to_string(),
                tenant: *tenant,
                bucket: series.bucket,
                label: labels.get(&series.bucket.to_string()).cloned().unwrap_or_default(),
                samples: series.samples.iter().copied().collect(),
                remaining: series.remaining,
            })
        });
        RegionDemand { observed: self.observed, buckets: buckets.collect() }
    }

    /// The buckets, the busiest first. They rank by how many readings had requests, and only then by tokens,
    /// since two policies may count in different units.
    fn busiest_first(&self) -> impl Iterator<Item = (&BucketId, &DemandSeries)> {
        let mut all = Vec::from_iter(&self.buckets);
        all.sort_by_cached_key(|(bucket, series)| {
            let tokens: Tokens = series.samples.iter().map(|sample| sample.tokens).sum();
            (Reverse((series.samples.len(), tokens)), **bucket)
        });
        all.into_iter()
    }
}

/// An id for the tenant of a metered bucket that stays the same in all windows. A quota has a new bucket for
/// each window, so its tenant's id is a hash of the bucket's label. Otherwise, or if the label was truncated,
/// it is the bucket's id.
pub fn tenant_of(policy: &Policy, read: &BucketReading) -> BucketId {
    if policy.window_period().is_none() || read.label.contains('…') {
        return read.bucket;
    }
    let hash = blake3::hash(format!("{}\0{}", policy.name, read.label).as_bytes());
    hash.as_bytes().first_chunk().map_or(read.bucket, |bytes| BucketId(*bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_limiter::active::ActivePolicy;
    use quorate_quota::policy::Share;
    use quorate_telemetry::Metrics;

    fn active(version: u64) -> ActivePolicies {
        let text = "policies: [{ name: p, domain: d, match: [{ key: k }], limit: { quota: 9, per: minute }, mode: split }]";
        let policy = quorate_config::policies::parse("p".as_ref(), text, None).unwrap().remove(0);
        let (division, metrics) = (policy.divide(&["r".into()]), Metrics::new("r"));
        let policy = ActivePolicy::new(1, policy.into(), division.as_ref(), Share::default(), None, &metrics);
        ActivePolicies::new(version, vec![policy], true, &metrics)
    }

    fn reading(buckets: impl Iterator<Item = u128>) -> MeterReading {
        let bucket = |n: u128| BucketReading {
            bucket: BucketId(n.to_be_bytes()),
            policy: 1,
            label: format!("k={n}").into(),
            admitted: Tokens::whole(2),
            denied: Tokens::whole(3),
            unchecked: Tokens::ZERO,
            refunded: Tokens::ZERO,
            total: Tokens::ZERO,
            remaining: 7,
            idle: 0,
        };
        MeterReading { buckets: buckets.map(bucket).collect(), ..MeterReading::default() }
    }

    fn told(demand: &RecentDemand) -> Vec<BucketDemand> {
        demand.of(&["p".into()], &BTreeMap::new()).buckets
    }

    #[test]
    fn samples_age_and_what_remained_goes_with_a_change() {
        let (mut demand, second) = (RecentDemand::default(), Micros::seconds(1));
        demand.add(&reading(0..0), second, &active(1));
        demand.add(&reading(0..1), second, &active(1));
        assert_eq!(told(&demand)[0].remaining, Some(7));
        demand.add(&reading(0..0), Micros::seconds(299), &active(2));
        let sample = DemandSample { age: Micros::seconds(299), span: second, tokens: Tokens::whole(5) };
        assert_eq!((&told(&demand)[0].samples[..], told(&demand)[0].remaining), (&[sample][..], None));
        demand.add(&reading(0..0), second, &active(2));
        assert!(demand.buckets.is_empty());
    }

    #[test]
    fn a_tenant_s_windows_are_one_series() {
        let (mut demand, mut reading) = (RecentDemand::default(), reading(0..1));
        for window in [1, 2] {
            reading.buckets[0].bucket = BucketId([window; 16]);
            demand.add(&reading, Micros::seconds(1), &active(1));
        }
        let [only] = &told(&demand)[..] else { panic!("{demand:?}") };
        assert_eq!((only.bucket, only.samples.len()), (BucketId([2; 16]), 2));
    }

    #[test]
    fn a_flood_of_new_buckets_leaves_the_busy_ones_and_a_bounded_answer() {
        let (mut demand, active) = (RecentDemand::default(), active(1));
        for second in 1..=200 {
            let flood = second * 1_000..second * 1_000 + 50;
            demand.add(&reading((0..100).chain(flood)), Micros::seconds(1), &active);
        }
        assert_eq!(demand.buckets.len(), BUCKETS_MAX);
        let answer = told(&demand);
        assert!(answer.len() == ANSWER_SAMPLES_MAX / 200 && answer.iter().all(|of| of.samples.len() == 200));
    }
}
