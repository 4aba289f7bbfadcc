//! Metric types that `prometheus-client` lacks: lock-free histograms, token counters and externally computed
//! values.

use arc_swap::ArcSwap;
use prometheus_client::encoding::{EncodeLabelSet, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::{MetricType, TypedMetric};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// The number of finite bucket bounds in every histogram.
const BOUNDS: usize = 14;
/// The upper bounds of a latency histogram's buckets, in microseconds. An overflow bucket follows the last.
const LATENCIES_US: [u64; BOUNDS] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 20_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000,
];
/// The upper bounds of a size histogram's buckets.
const SIZES: [u64; BOUNDS] = [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1_024, 2_048, 4_096, 16_384];
/// A sharded histogram has this many copies of its counters, so that threads rarely write to the same one.
const SHARDS: usize = 8;

/// A coarse, lock-free histogram. An observation costs two atomic additions, usually on memory that no other
/// thread writes.
///
/// `prometheus-client`'s histogram has a lock, which would be the only lock that all worker threads share.
#[derive(Clone, Debug)]
pub struct Histogram {
    bounds: &'static [u64; BOUNDS],
    /// Recorded units per exported unit, such as microseconds per second.
    unit: f64,
    shards: Arc<[HistogramShard]>,
}

#[derive(Debug, Default)]
#[repr(align(128))]
struct HistogramShard {
    counts: [AtomicU64; BOUNDS + 1],
    sum: AtomicU64,
}

impl Histogram {
    /// A sharded latency histogram, for paths that all workers take constantly. Exported in seconds.
    #[must_use]
    pub fn latencies() -> Self {
        Self::new(&LATENCIES_US, 1e6, SHARDS)
    }

    /// An unsharded latency histogram, for rare events or metrics with many label sets. Exported in seconds.
    #[must_use]
    pub fn unsharded_latencies() -> Self {
        Self::new(&LATENCIES_US, 1e6, 1)
    }

    /// An unsharded histogram of sizes.
    #[must_use]
    pub fn sizes() -> Self {
        Self::new(&SIZES, 1.0, 1)
    }

    fn new(bounds: &'static [u64; BOUNDS], unit: f64, shards: usize) -> Self {
        Self { bounds, unit, shards: (0..shards).map(|_| HistogramShard::default()).collect() }
    }

    /// Records a duration.
    pub fn observe(&self, time: Duration) {
        self.count(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
    }

    /// Records a size.
    pub fn observe_size(&self, size: usize) {
        self.count(u64::try_from(size).unwrap_or(u64::MAX));
    }

    /// The number of recorded values.
    pub(super) fn total(&self) -> u64 {
        self.shards.iter().flat_map(|shard| &shard.counts).map(|count| count.load(Ordering::Relaxed)).sum()
    }

    fn count(&self, value: u64) {
        let bucket = self.bounds.iter().position(|&bound| value <= bound).unwrap_or(BOUNDS);
        let shard = THREAD_SHARD.with(|s| *s) % self.shards.len();
        let Some(shard) = self.shards.get(shard) else { return };
        shard.counts[bucket].fetch_add(1, Ordering::Relaxed);
        shard.sum.fetch_add(value, Ordering::Relaxed);
    }
}

impl TypedMetric for Histogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for Histogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        let bound = |i: usize| self.bounds.get(i).map_or(f64::INFINITY, |&b| b as f64 / self.unit);
        let buckets: [(f64, u64); BOUNDS + 1] = std::array::from_fn(|i| {
            (bound(i), self.shards.iter().map(|s| s.counts[i].load(Ordering::Relaxed)).sum())
        });
        let sums = self.shards.iter().map(|s| s.sum.load(Ordering::Relaxed));
        let sum = sums.fold(0, u64::saturating_add) as f64 / self.unit;
        let count = buckets.iter().map(|(_, n)| n).sum();
        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

static NEXT_SHARD: AtomicUsize = AtomicUsize::new(0);
thread_local! {
    static THREAD_SHARD: usize = NEXT_SHARD.fetch_add(1, Ordering::Relaxed);
}

/// A counter that is increased in millionths of a token, and exported in tokens.
#[derive(Clone, Debug, Default)]
pub struct TokenCounter(Arc<AtomicU64>);

impl TokenCounter {
    pub(super) fn is_zero(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }

    /// The count in whole tokens, rounded down.
    pub fn whole(&self) -> u64 {
        self.0.load(Ordering::Relaxed) / 1_000_000
    }

    pub fn add(&self, micro_tokens: u64) {
        self.0.fetch_add(micro_tokens, Ordering::Relaxed);
    }
}

impl TypedMetric for TokenCounter {
    const TYPE: MetricType = MetricType::Counter;
}

impl EncodeMetric for TokenCounter {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        let tokens = self.0.load(Ordering::Relaxed) as f64 / 1e6;
        encoder.encode_counter::<NoLabelSet, _, u64>(&tokens, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

/// A metric family whose values are computed elsewhere. Each update replaces all label sets, so stale series
/// disappear.
#[derive(Clone, Debug)]
pub struct ComputedMetricFamily<L> {
    kind: MetricType,
    values: Arc<ArcSwap<Vec<(L, f64)>>>,
}

impl<L> ComputedMetricFamily<L> {
    /// An empty family of gauges.
    #[must_use]
    pub fn gauges() -> Self {
        Self { kind: MetricType::Gauge, values: Arc::default() }
    }

    /// An empty family of counters.
    #[must_use]
    pub fn counters() -> Self {
        Self { kind: MetricType::Counter, values: Arc::default() }
    }

    /// Replaces all values.
    pub fn set(&self, values: Vec<(L, f64)>) {
        self.values.store(Arc::new(values));
    }
}

impl<L: EncodeLabelSet + std::fmt::Debug + Send + Sync> EncodeMetric for ComputedMetricFamily<L> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        for (labels, value) in self.values.load().iter() {
            let mut encoder = encoder.encode_family(labels)?;
            match self.kind {
                MetricType::Counter => encoder.encode_counter::<NoLabelSet, _, u64>(value, None)?,
                _ => encoder.encode_gauge(value)?,
            }
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        self.kind
    }

    fn is_empty(&self) -> bool {
        self.values.load().is_empty()
    }
}

/// An unlabelled value that is computed elsewhere. It is not exported while it is unknown.
#[derive(Clone, Debug)]
pub struct ComputedMetric(ComputedMetricFamily<Unlabelled>);

impl ComputedMetric {
    /// A gauge with an unknown value.
    #[must_use]
    pub fn gauge() -> Self {
        Self(ComputedMetricFamily::gauges())
    }

    /// A counter with an unknown value.
    #[must_use]
    pub fn counter() -> Self {
        Self(ComputedMetricFamily::counters())
    }

    /// Replaces the value. `None` means unknown.
    pub fn set(&self, value: Option<f64>) {
        self.0.set(value.map(|value| (Unlabelled {}, value)).into_iter().collect());
    }
}

impl EncodeMetric for ComputedMetric {
    fn encode(&self, encoder: MetricEncoder<'_>) -> std::fmt::Result {
        self.0.encode(encoder)
    }

    fn metric_type(&self) -> MetricType {
        self.0.metric_type()
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Unlabelled {}

impl EncodeLabelSet for Unlabelled {
    fn encode(&self, _: &mut prometheus_client::encoding::LabelSetEncoder<'_>) -> std::fmt::Result {
        Ok(())
    }
}

/// An empty family of histograms. `make` creates the histogram of each new label set.
pub(super) fn family<L: Clone + std::hash::Hash + Eq>(
    make: fn() -> Histogram,
) -> Family<L, Histogram, fn() -> Histogram> {
    Family::new_with_constructor(make)
}
