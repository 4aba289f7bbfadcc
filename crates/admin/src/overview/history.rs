//! The last five minutes of traffic of the busiest policies, by region.

use quorate_server::state::{HistoriesState, HistoryState, RateState, SeriesState};
use std::collections::{BTreeMap, VecDeque};

/// How many traffic samples are averaged into one step of the history. Samples are a second apart.
const STEP_SAMPLES: u32 = 3;
const STEP_MS: u64 = 3_000;
const STEPS_MAX: usize = 100;
/// The most policies that are tracked.
const POLICIES_MAX: usize = 64;
/// The most policies in `/v1/state`.
const POLICIES_SHOWN: usize = 16;

/// Traffic by policy and region; `None` for a region without a fresh report.
pub type TrafficSample<'s> = BTreeMap<&'s str, BTreeMap<&'s str, Option<RateState>>>;

/// The recent traffic of the busiest policies, averaged over steps of three seconds.
#[derive(Debug, Default)]
pub struct TrafficHistory {
    policies: BTreeMap<String, PolicyTraffic>,
    samples: u32,
    end_ms: u64,
}

#[derive(Debug, Default)]
struct PolicyTraffic {
    /// The policy's traffic, by region.
    series: BTreeMap<String, TrafficSeries>,
    /// The sum of the policy's traffic over all regions and steps, by which policies are ranked.
    total: u64,
}

/// One policy's rates of admitted and denied tokens in one region.
#[derive(Debug, Default)]
struct TrafficSeries {
    steps: VecDeque<Option<(u64, u64)>>,
    sum: (u64, u64),
    samples: u32,
}

impl TrafficHistory {
    /// Adds a sample that covers every policy with traffic. `regions` says whether each region has a fresh
    /// report.
    pub fn add(&mut self, sample: &TrafficSample<'_>, regions: &[(&str, bool)], now_ms: u64) {
        for (policy, by_region) in sample {
            let rates = by_region.values().flatten().map(|r| r.admitted.saturating_add(r.denied));
            let busy = rates.fold(0, u64::saturating_add);
            if busy == 0 || self.policies.contains_key(*policy) {
                continue;
            }
            if self.policies.len() >= POLICIES_MAX {
                // Evict the least busy policy if its whole history is below this one sample.
                let least = self.policies.iter().min_by_key(|(_, history)| history.total);
                let least = least.filter(|(_, history)| history.total < busy).map(|(name, _)| name.clone());
                let Some(least) = least else { continue };
                self.policies.remove(&least);
            }
            self.policies
                .insert((*policy).to_owned(), PolicyTraffic { total: busy, ..PolicyTraffic::default() });
        }
        self.samples = self.samples.saturating_add(1);
        let step_ends = self.samples >= STEP_SAMPLES;
        for (policy, history) in &mut self.policies {
            let by_region = sample.get(policy.as_str());
            for (region, heard) in regions {
                // A reporting region without traffic is a zero, not a gap.
                let idle = heard.then(RateState::default);
                let rate = by_region.map_or(idle, |r| r.get(region).copied().flatten());
                history.series.entry((*region).to_owned()).or_default().add(rate);
            }
            if step_ends {
                history.series.values_mut().for_each(TrafficSeries::end_step);
                history.series.retain(|_, series| series.steps.iter().any(Option::is_some));
                history.total =
                    history.series.values().map(TrafficSeries::total).fold(0, u64::saturating_add);
            }
        }
        if step_ends {
            (self.samples, self.end_ms) = (0, now_ms);
            self.policies.retain(|_, history| history.total > 0);
        }
    }

    /// The history of the busiest policies.
    pub fn state(&self) -> HistoriesState {
        let mut busiest: Vec<_> = self.policies.iter().collect();
        busiest.sort_by_key(|(_, history)| std::cmp::Reverse(history.total));
        let policies = busiest.into_iter().take(POLICIES_SHOWN).map(|(policy, history)| {
            let regions = history.series.iter().map(|(region, series)| {
                let (admitted, denied) =
                    series.steps.iter().map(|step| (step.map(|s| s.0), step.map(|s| s.1))).unzip();
                (region.clone(), SeriesState { admitted, denied })
            });
            (policy.clone(), HistoryState { regions: regions.collect() })
        });
        HistoriesState { step_ms: STEP_MS, end_ms: self.end_ms, policies: policies.collect() }
    }
}

impl TrafficSeries {
    fn add(&mut self, rate: Option<RateState>) {
        if let Some(rate) = rate {
            self.samples = self.samples.saturating_add(1);
            self.sum.0 = self.sum.0.saturating_add(rate.admitted);
            self.sum.1 = self.sum.1.saturating_add(rate.denied);
        }
    }

    fn end_step(&mut self) {
        let heard = u64::from(self.samples);
        let step = self.sum.0.checked_div(heard).zip(self.sum.1.checked_div(heard));
        (self.sum, self.samples) = Default::default();
        if self.steps.len() >= STEPS_MAX {
            self.steps.pop_front();
        }
        self.steps.push_back(step);
    }

    fn total(&self) -> u64 {
        let steps = self.steps.iter().flatten();
        steps.map(|(admitted, denied)| admitted.saturating_add(*denied)).fold(0, u64::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rate(admitted: u64) -> Option<RateState> {
        Some(RateState { admitted, denied: 1, ..RateState::default() })
    }

    #[test]
    fn steps_are_averages_and_missing_reports_are_gaps() {
        let mut history = TrafficHistory::default();
        for second in 0..9_u64 {
            let b = if second < 3 { rate(50) } else { None };
            let sample: TrafficSample<'_> =
                [("p", [("a", rate(100 * (second + 1))), ("b", b)].into())].into();
            history.add(&sample, &[("a", true), ("b", second < 3)], second * 1_000);
        }
        let state = history.state();
        assert_eq!((state.step_ms, state.end_ms), (3_000, 8_000));
        let p = &state.policies["p"];
        assert_eq!(p.regions["a"].admitted, [Some(200), Some(500), Some(800)]);
        assert_eq!(p.regions["a"].denied, [Some(1), Some(1), Some(1)]);
        assert_eq!(p.regions["b"].admitted, [Some(50), None, None]);
        for _ in 0..3 {
            history.add(&TrafficSample::new(), &[("a", true), ("b", false)], 1);
        }
        let p = &history.state().policies["p"];
        assert_eq!(
            (p.regions["a"].admitted[3], p.regions["b"].admitted[3]),
            (Some(0), None),
            "idle, and silent"
        );
    }

    #[test]
    fn history_is_bounded_in_steps_and_policies() {
        let mut history = TrafficHistory::default();
        // The busiest policy comes last, when the history is already full.
        let names: Vec<String> = (0..200).map(|n| format!("p{n:03}")).collect();
        for _ in 0..STEPS_MAX * 4 {
            let sample: TrafficSample<'_> = names
                .iter()
                .zip(1_u64..)
                .map(|(name, n)| (name.as_str(), [("a", rate(n * n * n))].into()))
                .collect();
            history.add(&sample, &[("a", true)], 1);
        }
        assert_eq!(history.policies.len(), POLICIES_MAX);
        let state = history.state();
        assert_eq!(state.policies.len(), POLICIES_SHOWN);
        assert!(state.policies.contains_key("p199"), "the busiest stay: {:?}", state.policies.keys());
        assert!(state.policies.values().all(|p| p.regions["a"].admitted.len() <= STEPS_MAX));
    }

    #[test]
    fn idle_policies_are_dropped() {
        let mut history = TrafficHistory::default();
        history.add(&[("p", [("a", rate(5))].into())].into(), &[("a", true)], 1);
        for _ in 0..(STEPS_MAX + 1) * 3 {
            history.add(&TrafficSample::new(), &[("a", true)], 1);
        }
        assert!(history.policies.is_empty());
    }
}
