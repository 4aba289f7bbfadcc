//! Prometheus metrics. [`TABLE`] and `docs/reference/metrics.md` list them all.
//!
//! Each daemon has its own registry, because one process can run several. The code that decides requests
//! holds its counters directly, so it takes no lock and looks up no label. Labels that callers control are
//! bounded, so that callers cannot grow the registry.

mod components;
mod kinds;
mod labels;
mod outcomes;
mod per_policy;
mod policy;
mod process;
mod registry;
mod table;
#[cfg(test)]
mod tests;
mod unmatched;

pub use components::{PoolMetrics, RaftMetrics, StoreMetrics};
pub use kinds::{ComputedMetric, ComputedMetricFamily, Histogram, TokenCounter};
pub use labels::{
    BucketLabel, BucketResultLabels, CapLabel, CauseLabel, CertificateLabel, InvariantCheck,
    PolicyDimensionLabels, PolicyHolderLabels, PolicyLabel, PolicyVersion, Protocol, RegionLabel,
    RequestOutcome, StoreCall, TenantResultLabels, WaitOutcome,
};
pub use outcomes::Outcomes;
pub use policy::PolicyMetrics;
pub use registry::Metrics;
pub use table::{MetricInfo, TABLE};
pub use unmatched::{UnmatchedKind, UnmatchedRequests};
