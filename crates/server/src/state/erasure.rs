//! The JSON response to erasing a customer's name from all data that the cluster keeps.

use super::money::MoneyState;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `POST /v1/customers/{name}/erase`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CustomerErased {
    pub dry_run: bool,
    /// False for a free user, and for a customer that was removed.
    pub registered: bool,
    /// How many rows of usage go.
    pub rows: u64,
    /// The usage that can no longer be billed, and what the customer has bought and not spent.
    pub money: Vec<MoneyState>,
    /// When the last copy will be gone, in RFC 3339, in all members but those of `waits_for`.
    pub gone_by: String,
    /// The members that are away, or whose Redis is. Each takes as long again once it is back.
    pub waits_for: Vec<String>,
    /// Where the name may still be, because Quorate cannot erase it there.
    pub out_of_reach: Vec<String>,
}
