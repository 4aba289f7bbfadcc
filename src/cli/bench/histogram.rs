//! A latency histogram: percentiles from `hdrhistogram`, with an exact mean and maximum.

use std::time::Duration;

/// With two significant digits, a percentile is at most 1/128 too high.
const SIGNIFICANT_DIGITS: u8 = 2;

#[derive(Clone, Debug)]
pub struct Histogram {
    /// Grows on demand, so recording and merging never fail for lack of range.
    latencies_ns: hdrhistogram::Histogram<u64>,
    sum: Duration,
    max: Duration,
}

impl Default for Histogram {
    #[expect(clippy::expect_used, reason = "fails only for more than five digits")]
    fn default() -> Self {
        let latencies_ns = hdrhistogram::Histogram::new(SIGNIFICANT_DIGITS).expect("a valid precision");
        Self { latencies_ns, sum: Duration::ZERO, max: Duration::ZERO }
    }
}

impl Histogram {
    pub fn record(&mut self, latency: Duration) {
        self.latencies_ns += u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        self.sum += latency;
        self.max = self.max.max(latency);
    }

    /// Merges `other` into `self`.
    pub fn add(&mut self, other: &Self) {
        self.latencies_ns += &other.latencies_ns;
        self.sum += other.sum;
        self.max = self.max.max(other.max);
    }

    /// The number of recorded latencies.
    pub fn total(&self) -> u64 {
        self.latencies_ns.len()
    }

    pub fn max(&self) -> Duration {
        self.max
    }

    /// The mean latency, or zero if the histogram is empty.
    pub fn mean(&self) -> Duration {
        let mean_ns = self.sum.as_nanos().checked_div(self.total().into()).unwrap_or(0);
        Duration::from_nanos(u64::try_from(mean_ns).unwrap_or(u64::MAX))
    }

    /// The latency that `rank` of 1,000 requests do not exceed; zero if the histogram is empty.
    pub fn per_mille(&self, rank: u64) -> Duration {
        Duration::from_nanos(self.latencies_ns.value_at_quantile(rank as f64 / 1e3)).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_close_and_max_and_mean_exact() {
        let mut times = Histogram::default();
        assert_eq!((times.per_mille(500), times.mean()), (Duration::ZERO, Duration::ZERO));
        for n in 1..=1_000 {
            times.record(Duration::from_micros(n));
        }
        for (rank, micros) in [(500, 500), (900, 900), (990, 990), (999, 999), (1_000, 1_000)] {
            let reported = times.per_mille(rank).as_nanos();
            let exact = u128::from(micros * 1_000_u64);
            assert!(reported >= exact && reported <= exact + exact / 128, "{rank}: {reported}");
        }
        assert_eq!(times.max(), Duration::from_millis(1));
        assert_eq!(times.mean(), Duration::from_nanos(500_500));
        let mut two = times.clone();
        two.add(&times);
        assert_eq!((two.total(), two.per_mille(900)), (2_000, times.per_mille(900)));
    }
}
