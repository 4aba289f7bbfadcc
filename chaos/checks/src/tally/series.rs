//! Values over any length of time, in a bounded number of bins.

use quorate_quota::amount::Micros;

const BINS_MAX: i64 = 400;
const FIRST_WIDTH: Micros = Micros::seconds(2);
/// A shorter run is all warm-up.
const TREND_NEEDS: Micros = Micros::seconds(600);
/// A smaller part is no growth.
const RISE_MIN: f64 = 0.05;

/// Its bins double in width whenever they do not reach the latest value.
#[derive(Clone, Debug)]
pub struct Series {
    width: Micros,
    bins: Vec<Option<f64>>,
    is_sum: bool,
}

/// How the last third of a run compares with the middle one.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Trend {
    TooShort,
    Level,
    /// Both the median and the peak have risen. A saw tooth moves only the one, and a spike only the other.
    Rising {
        per_hour: f64,
    },
}

impl Series {
    /// A bin has the highest of its values.
    #[must_use]
    pub fn highest() -> Self {
        Self { width: FIRST_WIDTH, bins: Vec::new(), is_sum: false }
    }

    /// A bin has the sum of its values.
    #[must_use]
    pub fn sums() -> Self {
        Self { is_sum: true, ..Self::highest() }
    }

    /// The width and the number of the bins of every series that ends at this time.
    #[must_use]
    pub fn bins_until(end: Micros) -> (Micros, usize) {
        let mut width = FIRST_WIDTH;
        while end.0 / width.0 >= BINS_MAX {
            width += width;
        }
        (width, usize::try_from(end.0 / width.0).unwrap_or(0) + 1)
    }

    pub fn add(&mut self, at: Micros, value: f64) {
        self.reach(at);
        let bin = usize::try_from(at.0 / self.width.0).unwrap_or(0);
        self.bins[bin] = Some(self.bins[bin].map_or(value, |known| self.merge(known, value)));
    }

    /// One for each bin. A bin without a sample repeats its neighbour, unless the values are sums.
    #[must_use]
    pub fn values(&self, end: Micros) -> Vec<f64> {
        let mut all = self.clone();
        all.reach(end);
        let mut last = all.bins.iter().flatten().next().copied().unwrap_or_default();
        let filled = |bin: &Option<f64>| {
            last = bin.unwrap_or(if self.is_sum { 0.0 } else { last });
            last
        };
        all.bins.iter().map(filled).collect()
    }

    /// A rise by less than `noise` does not count.
    #[must_use]
    pub fn trend(&self, end: Micros, noise: f64) -> Trend {
        if end < TREND_NEEDS {
            return Trend::TooShort;
        }
        let mut values = self.values(end);
        let third = values.len() / 3;
        let [last, middle] = [(); 2].map(|()| {
            let mut part = values.split_off(values.len() - third);
            part.sort_by(f64::total_cmp);
            (part[third / 2], part[third - 1])
        });
        let has_risen = |from: f64, to: f64| to - from > noise.max(from * RISE_MIN);
        if !(has_risen(middle.0, last.0) && has_risen(middle.1, last.1)) {
            return Trend::Level;
        }
        Trend::Rising { per_hour: (last.0 - middle.0) / (end.to_duration().as_secs_f64() / 3.0) * 3_600.0 }
    }

    fn reach(&mut self, at: Micros) {
        let (width, count) = Self::bins_until(at);
        while self.width < width {
            let merged =
                |pair: &[Option<f64>]| pair.iter().flatten().copied().reduce(|a, b| self.merge(a, b));
            self.bins = self.bins.chunks(2).map(merged).collect();
            self.width += self.width;
        }
        if self.width == width && self.bins.len() < count {
            self.bins.resize(count, None);
        }
    }

    fn merge(&self, a: f64, b: f64) -> f64 {
        if self.is_sum { a + b } else { a.max(b) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of a value for each second.
    fn trend(seconds: i64, value: impl Fn(f64) -> f64) -> Trend {
        let mut series = Series::highest();
        (0..seconds).for_each(|at| series.add(Micros::seconds(at), value(at as f64)));
        series.trend(Micros::seconds(seconds), 1.0)
    }

    #[test]
    fn a_leak_is_rising_but_a_plateau_a_saw_tooth_and_a_spike_are_level() {
        let Trend::Rising { per_hour } = trend(7_200, |at| 40.0 + at / 360.0) else { panic!("a leak") };
        assert!((9.5..10.5).contains(&per_hour), "{per_hour}");
        assert_eq!(trend(7_200, |at| 40.0 + at.min(2_000.0) / 10.0), Trend::Level);
        assert_eq!(trend(7_200, |at| at % 1_790.0), Trend::Level);
        assert_eq!(trend(7_200, |at| if at == 7_000.0 { 900.0 } else { 40.0 }), Trend::Level);
        assert_eq!(trend(300, |at| at), Trend::TooShort);
    }

    #[test]
    fn a_month_has_few_bins_and_loses_no_sum() {
        let (mut series, end) = (Series::sums(), Micros::seconds(30 * 86_400));
        (0..43_200).for_each(|minute| series.add(Micros::seconds(60 * minute), 1.0));
        let values = series.values(end);
        assert!(values.len() == Series::bins_until(end).1 && values.len() <= 400);
        assert_eq!(values.iter().sum::<f64>(), 43_200.0);
    }
}
