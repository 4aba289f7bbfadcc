//! The JSON types of `/v1/fail-open`. A fail-open *order* is an operator's instruction to one region: while
//! cut off from the other regions, it admits requests beyond its own part of a limit.

use super::rfc3339;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `/v1/fail-open`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct FailOpenState {
    /// The only region that the orders concern.
    pub region: String,
    /// The orders in force.
    pub orders: Vec<FailOpenOrder>,
    /// Whether the region is cut off. Only then do the orders change a decision.
    pub cut_off: bool,
    /// What the orders cannot do.
    pub warnings: Vec<String>,
}

/// An order to treat policies as if they had `on_partition: local`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct FailOpenOrder {
    /// One policy in place of all.
    pub policy: Option<String>,
    /// When it ends, in milliseconds since the Unix epoch.
    pub until_ms: u64,
    pub by: String,
    pub reason: String,
}

impl FailOpenOrder {
    /// The policies that the order covers, as text: one name, or `all policies`.
    #[must_use]
    pub fn subject(&self) -> String {
        self.policy.as_ref().map_or_else(|| "all policies".into(), |name| format!("`{name}`"))
    }
}

impl std::fmt::Display for FailOpenOrder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} until {} (by {}: {})", self.subject(), rfc3339(self.until_ms), self.by, self.reason)
    }
}
