//! The JSON types of `/v1/policies/history`, which lists the past changes of the policies.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `GET /v1/policies/history`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PolicyHistory {
    /// The version in force.
    pub version: u64,
    /// The oldest version that a rollback can restore; `None` until every region keeps a history.
    pub oldest_version: Option<u64>,
    /// Newest first.
    pub history: Vec<HistoryEntry>,
}

/// One change of the policies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HistoryEntry {
    /// The version that the change created.
    pub version: u64,
    /// In RFC 3339, by the clock of `region`.
    pub at: Option<String>,
    pub by: String,
    /// The region that took the request.
    pub region: String,
    pub reason: String,
    /// The version that a rollback restored.
    pub restores: Option<u64>,
    /// The names of the policies that differ.
    pub added: Vec<String>,
    pub changed: Vec<String>,
    pub removed: Vec<String>,
}

/// Formats milliseconds since the Unix epoch as `2027-03-28T01:00:00Z`.
#[must_use]
pub fn rfc3339(at_ms: u64) -> String {
    let time = i64::try_from(at_ms / 1_000).ok().and_then(|at_s| jiff::Timestamp::from_second(at_s).ok());
    time.map(|time| time.to_string()).unwrap_or_default()
}
