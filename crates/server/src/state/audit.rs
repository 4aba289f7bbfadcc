//! The JSON types of `/v1/audit`, which lists the buckets whose remaining tokens differ from their limit
//! minus their usage. Amounts are whole tokens, and times are in RFC 3339.

use super::unit::UnitState;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// `GET /v1/audit`. A page may list nothing and still have a `next`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AuditPage {
    pub unbalanced: Vec<UnbalancedBucket>,
    /// How many buckets this page has checked, if only against the regions that answered.
    pub checked: u64,
    /// How many of them have lost credit to an expiry. Their limits are that much lower.
    pub with_expired_credit: u64,
    /// What this page could not check.
    pub unchecked: Vec<Unchecked>,
    /// The `after` of the next page, if there is one.
    pub next: Option<String>,
}

/// A bucket in its running window, where `limit + corrected - used = remaining + difference`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UnbalancedBucket {
    pub policy: String,
    /// The bucket's id, in hex.
    pub bucket: String,
    /// By key of the policy's `match`.
    pub values: BTreeMap<String, String>,
    /// The value of the policy's `customer_key`, or else of its key `customer`.
    pub customer: Option<String>,
    /// Prepaid credit has neither.
    pub start: Option<String>,
    pub end: Option<String>,
    /// The quota with its top-ups, less what has `expired`.
    pub limit: i64,
    /// The prepaid credit that has expired unspent.
    pub expired: i64,
    /// What operators have set or reset.
    pub corrected: i64,
    pub used: i64,
    /// Negative for a debt. Unknown unless the stores of all regions were read.
    pub remaining: Option<i64>,
    /// What the tenant lacks, or if negative has too much.
    pub difference: i64,
    /// Otherwise it waits for an operator.
    pub goes_back_by_itself: bool,
    /// Why it does or does not, for people to read.
    pub why: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unit: Option<UnitState>,
}

/// Buckets that were not checked, or not in full. It names either a `region` or a `policy`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Unchecked {
    /// This region's store was not read, so a difference there goes unseen.
    pub region: Option<String>,
    pub policy: Option<String>,
    pub buckets: u64,
    /// For people to read.
    pub why: String,
}
