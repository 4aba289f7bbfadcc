//! The JSON type in which a dry run of a policy change estimates which tenants the new limit would deny.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How a limit would treat the tenants that are known: the busiest of the last five minutes, and those with
/// usage in a running window.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Impact {
    /// The known tenants. With 0, the other numbers say nothing.
    pub tenants: u64,
    /// Those whose recent requests do not fit the new limit, or that have used all of it.
    pub denied: u64,
    /// The same number for the limit in force.
    pub denied_before: u64,
    /// The others that the new limit denies later, if they keep their pace.
    pub denied_later: u64,
    /// A few of those that it would deny, such as `tenant=42`.
    pub examples: Vec<String>,
    /// The regions whose recent requests are not known.
    pub missing_regions: Vec<String>,
    /// All of this for people to read, with what it is based on, or why nothing is known.
    pub text: String,
}
