//! Exports the per-policy counters to Prometheus. If there are many policies, those without traffic are left
//! out.

use super::labels::*;
use super::policy::PolicyMetrics;
use super::table::{COST, DECISIONS, FALLBACKS, WAIT, WAITED, add, add_seconds};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use quorate_quota::verdict::Reason;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// With at most this many policies, those without traffic are exported too. That helps Prometheus'
/// `increase()`, which misses the first value of a new series.
pub(super) const EXPORT_IDLE_POLICIES_MAX: usize = 100;

/// A policy's counters for each mode, such as `strict` or `split`, that the policy has had. The counters of
/// fallbacks and waits are shared between the modes.
type PolicyMetricsByMode = Vec<(&'static str, PolicyMetrics)>;

/// The counters of all policies, by name.
#[derive(Clone, Debug, Default)]
pub(super) struct PolicyCounters(Arc<Mutex<BTreeMap<String, Arc<PolicyMetricsByMode>>>>);

impl PolicyCounters {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let counters = Self::default();
        let family = |series| PolicyFamily { counters: counters.clone(), series };
        add(registry, DECISIONS, family(Series::Decisions));
        add(registry, WAITED, family(Series::Waited));
        add(registry, COST, family(Series::Cost));
        add_seconds(registry, WAIT, family(Series::Waits));
        add(registry, FALLBACKS, family(Series::Fallbacks));
        counters
    }

    pub(super) fn get_or_create(&self, name: &str, mode: &'static str) -> PolicyMetrics {
        let mut policies = self.lock();
        let modes = policies.entry(name.to_owned()).or_default();
        if let Some((_, known)) = modes.iter().find(|(known, _)| *known == mode) {
            return known.clone();
        }
        let new = PolicyMetrics::new(mode, modes.last().map(|(_, previous)| previous));
        *modes = Arc::new(modes.iter().cloned().chain([(mode, new.clone())]).collect());
        new
    }

    pub(super) fn remove(&self, name: &str) {
        self.lock().remove(name);
    }

    /// Whether there are so few policies that those without traffic are exported too.
    pub(super) fn exports_idle_policies(&self) -> bool {
        self.lock().len() <= EXPORT_IDLE_POLICIES_MAX
    }

    /// A copy of the counters to export, so that a slow scrape does not hold up a policy change.
    fn exported(&self) -> Vec<(String, Arc<PolicyMetricsByMode>)> {
        let all = self.exports_idle_policies();
        let policies = self.lock();
        let used = policies.iter().filter(|(_, modes)| all || modes.iter().any(|(_, m)| m.has_traffic()));
        used.map(|(name, modes)| (name.clone(), Arc::clone(modes))).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Arc<PolicyMetricsByMode>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The metrics that are exported for each policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Series {
    Decisions,
    /// The number of decisions that waited for a lease.
    Waited,
    Cost,
    /// The durations of waits for a lease.
    Waits,
    /// The number of decisions that were made without the store.
    Fallbacks,
}

/// Encodes one per-policy metric for all policies.
#[derive(Clone, Debug)]
struct PolicyFamily {
    counters: PolicyCounters,
    series: Series,
}

impl EncodeMetric for PolicyFamily {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        let has_mode_label = matches!(self.series, Series::Decisions | Series::Cost);
        for (name, modes) in self.counters.exported() {
            for (mode, metrics) in modes.iter().rev().take(if has_mode_label { usize::MAX } else { 1 }) {
                self.series.encode(&name, mode, metrics, &mut encoder)?;
            }
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        if self.series == Series::Waits { MetricType::Histogram } else { MetricType::Counter }
    }
}

impl Series {
    fn encode(
        self,
        name: &str,
        mode: &'static str,
        metrics: &PolicyMetrics,
        to: &mut MetricEncoder<'_>,
    ) -> std::fmt::Result {
        let policy = || name.to_owned();
        match self {
            Self::Decisions => {
                for (result, counters) in [(ALLOWED, &metrics.allowed), (DENIED, &metrics.denied)] {
                    for reason in Reason::ALL.into_iter().filter(|reason| is_possible(result, *reason)) {
                        let labels = DecisionLabels { policy: policy(), mode, result, reason: reason.name() };
                        counters[reason as usize].encode(to.encode_family(&labels)?)?;
                    }
                }
            }
            Self::Waited => metrics.waited.encode(to.encode_family(&PolicyLabel { policy: policy() })?)?,
            Self::Cost => {
                for (cost, result) in metrics.cost.iter().zip(RESULTS) {
                    cost.encode(to.encode_family(&CostLabels { policy: policy(), mode, result })?)?;
                }
            }
            Self::Waits => {
                for (waits, outcome) in metrics.waits.iter().flatten().zip(WAIT_OUTCOMES) {
                    waits.encode(to.encode_family(&WaitLabels { policy: policy(), outcome })?)?;
                }
            }
            Self::Fallbacks => {
                for (count, action) in metrics.fallbacks.iter().zip(ACTIONS) {
                    count.encode(to.encode_family(&ActionLabel { policy: policy(), action })?)?;
                }
            }
        }
        Ok(())
    }
}

/// Whether a verdict can have this result and reason. Other pairs get no time series.
fn is_possible(result: &str, reason: Reason) -> bool {
    match reason {
        Reason::Ok | Reason::Shadow => result == ALLOWED,
        Reason::OverLimit
        | Reason::NoLease
        | Reason::TooManyBuckets
        | Reason::Suspended
        | Reason::Withheld
        | Reason::Yielded
        | Reason::Paused => result == DENIED,
        Reason::StoreUnavailable => true,
    }
}
