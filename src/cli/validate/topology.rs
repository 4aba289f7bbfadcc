//! The regions, and the round-trip time between them, for which `quorate validate` computes guarantees.

use quorate_quota::amount::Micros;
use quorate_quota::policy::{Policy, RegionName};

/// The cluster that guarantees are computed for.
pub struct Topology {
    /// The regions from `--regions` or a region file.
    pub known: Option<Vec<RegionName>>,
    /// The known regions, or three placeholders.
    pub regions: Vec<RegionName>,
    pub rtt: Micros,
}

impl Topology {
    /// The regions that share a policy's limit. If neither `--regions` nor a region file names any, the
    /// policy's `weights` do.
    pub fn regions_of(&self, policy: &Policy) -> Vec<RegionName> {
        if self.known.is_none() && !policy.weights.is_empty() {
            return policy.weights.keys().cloned().collect();
        }
        self.regions.clone()
    }

    /// A note for output that assumes placeholder regions; empty otherwise.
    pub fn assumption_note(&self, policy: &Policy, regions: usize) -> String {
        if self.known.is_none() && policy.weights.is_empty() {
            format!(" (for {regions} regions alike; name yours with --regions or a region file)")
        } else {
            String::new()
        }
    }
}
