//! The admin API's JSON types for the tenants that share one bucket, and for *paused* buckets, which a caller
//! has blocked for a time.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One tenant's recent requests of one class, in one region. Rates are in micro-tokens per second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TenantState {
    pub region: String,
    /// `live`, or the entries of `yield` that its requests match, such as `class=batch`.
    pub class: String,
    /// The value of `fair_by`, hashed if it is redacted. Empty for the requests without one, and `None` for
    /// all further tenants together.
    pub tenant: Option<String>,
    pub asked: i64,
    pub admitted: i64,
    /// Denied with the reason `yielded`.
    pub yielded: i64,
}

/// `GET /v1/pauses`: the buckets that callers have stopped, as far as the answering region knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PauseList {
    /// By policy, and those first that end last.
    pub pauses: Vec<PauseState>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PauseState {
    pub policy: String,
    /// The bucket's id in hex. That of a quota is of its running window.
    pub bucket: String,
    /// The bucket's description, such as `account=ada`, with redacted values hashed.
    pub what: String,
    /// The time until it ends.
    pub left_ms: i64,
}
