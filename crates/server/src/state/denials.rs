//! The JSON types of `/v1/denials`, which says whose requests were denied and why. A *shadow* policy only
//! observes: its denials are the requests that it would have denied.

use super::unit::UnitState;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// `GET /v1/denials`: the denials of all regions by bucket, whatever its keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DenialReport {
    /// The start of the first hour that it covers.
    pub from: String,
    /// The buckets that the query selects, each with one reason. The most requests come first.
    pub denials: Vec<BucketDenials>,
    /// `limit` has left some of them out.
    pub more: bool,
    /// Those of all buckets, whether or not the query selects them.
    pub totals: Vec<DenialTotal>,
    /// With `policy` and without `tenant`: those who have asked for the largest share of their limit.
    /// Permits and prepaid credit have none.
    pub busiest: Vec<BucketPeak>,
    /// The regions that did not answer, or have lost some counts.
    pub incomplete: Vec<String>,
}

impl DenialReport {
    /// The `reason` of the requests that a shadow (observe-only) policy would have denied.
    pub const WOULD_DENY: &str = "would_deny";
}

/// The requests that one limit has denied for one reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BucketDenials {
    /// The policy's name, or `(removed)`, or `(override)` for a limit that Envoy has sent.
    pub policy: String,
    /// As in a decision, or `would_deny` for a shadow.
    pub reason: String,
    /// The bucket's id in hex. That of a quota is of its last window with a denial.
    pub bucket: String,
    /// Its keys and values. Redacted ones are hashed. Each is cut at 256 bytes, and on disk to a prefix.
    pub values: BTreeMap<String, String>,
    /// The same for people to read, such as `ip=192.0.2.7`.
    pub what: String,
    pub requests: u64,
    /// The first and the last minute with such a denial.
    pub first: String,
    pub last: String,
    pub regions: Vec<String>,
}

/// The requests that one policy has denied for one reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DenialTotal {
    pub policy: String,
    pub reason: String,
    pub requests: u64,
    /// How many of them count under no bucket, because too many buckets were denied in their hour.
    pub unnamed: u64,
}

/// The most that one bucket was asked for in one period of its limit, whether or not that passed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BucketPeak {
    /// The bucket's id in hex.
    pub bucket: String,
    /// Such as `tenant=42`.
    pub what: String,
    /// In whole tokens. For periods below an hour, it adds each region's peak of the same hour.
    pub asked: u64,
    /// What its limit allows in such a period today.
    pub limit: u64,
    /// The period, such as `second`, `month` or `15m`.
    pub per: String,
    /// The start of that period, or of its hour.
    pub at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unit: Option<UnitState>,
}

/// The filter with which one region asks another for its counts of denied requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DenialSelection {
    /// The policy's id.
    pub policy: Option<u32>,
    /// A bucket's id in hex. For a quota, the id may or may not include the window.
    pub bucket: Option<String>,
    /// Selects the buckets that have at least one attribute value from each list. The values are hashed,
    /// since they may be secrets.
    pub values: Vec<Vec<u64>>,
    /// The first and the last hour to include, counted from the Unix epoch.
    pub hours: (i64, i64),
}
