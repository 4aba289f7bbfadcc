//! The admin API's JSON type for a *gateway*: an Envoy-based proxy whose rate limit configuration a region
//! reads, from a folder or over xDS, and turns into policies.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One source of configuration in one region.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct GatewayState {
    pub region: String,
    /// The xDS node id, or `folder`.
    pub source: String,
    /// The URL or the folder.
    pub origin: String,
    /// The number of policies that the source has.
    pub policies: usize,
    /// The number of policies that it has in another version or lacks.
    pub differences: usize,
    /// The first policies of which another version is in force.
    pub differs: Vec<String>,
    /// The first policies that are in force because other regions' gateways have them.
    pub lacks: Vec<String>,
    /// The accepted xDS version. Known only for the answering region.
    pub version: String,
    /// Why the newest configuration is not in force. Known only for the answering region.
    pub problem: Option<String>,
}

impl std::fmt::Display for GatewayState {
    /// Formats the gateway's line in the output of `quorate status`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:<16} {}, {} policies", self.region, self.origin, self.policies)?;
        if !self.version.is_empty() {
            write!(f, ", version {}", self.version)?;
        }
        for (label, names) in [("DIFFERS in", &self.differs), ("LACKS", &self.lacks)] {
            if !names.is_empty() {
                write!(f, "; {label} {}", names.join(", "))?;
            }
        }
        if self.differences > self.differs.len() + self.lacks.len() {
            write!(f, " ({} in all)", self.differences)?;
        }
        self.problem.iter().try_for_each(|problem| write!(f, "; FAILING: {}", problem.replace('\n', "; ")))
    }
}
