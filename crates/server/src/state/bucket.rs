//! The admin API's JSON types that describe one bucket: its level, its leases, and its *ledger*, which
//! records who holds which part of its pool. A micro-token is a millionth of a token.

use super::sharing::TenantState;
use super::unit::UnitState;
use quorate_quota::amount::Tokens;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A bucket in the answering region.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BucketState {
    /// The policy's name.
    pub policy: String,
    /// The bucket's id, in hex.
    pub bucket: String,
    /// The bucket's description, such as `tenant=42`, with redacted values hashed; empty if unknown.
    pub what: String,
    /// Recent demand, in tokens per second.
    pub demand: u64,
    /// Tokens admitted since the daemon started.
    pub admitted: u64,
    /// Tokens denied since the daemon started.
    pub denied: u64,
    /// The level, in micro-tokens, when last seen.
    #[schemars(with = "i64")]
    pub level: Tokens,
    /// The capacity, in micro-tokens, when last seen.
    #[schemars(with = "i64")]
    pub cap: Tokens,
    /// This region's lease.
    pub lease: Option<LeaseState>,
    /// The bucket's window, if the policy is a quota.
    pub window: Option<WindowState>,
}

/// A window of a quota, in milliseconds since 1970-01-01T00:00:00Z.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WindowState {
    /// The start of the window.
    pub began_ms: u64,
    /// The end of the window.
    pub ends_ms: u64,
}

/// A region's lease from the pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LeaseState {
    /// Micro-tokens of capacity.
    pub burst: i64,
    /// Micro-tokens per second.
    pub rate: i64,
    /// Time until the lease expires.
    pub left_ms: u64,
}

/// `GET /v1/buckets/{policy}?tenant=42`: one bucket in every region.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BucketView {
    /// The policy's name.
    pub policy: String,
    /// The bucket's id, in hex.
    pub bucket: String,
    /// Its description, such as `tenant=42`, if a region has lately seen it among its busiest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub what: Option<String>,
    /// Its quota with top-ups, its burst or its permits, in whole tokens and without the overshoot.
    pub limit: Option<u64>,
    /// The pool's level, in micro-tokens; `None` if the policy has no pool.
    pub pool_level: Option<i64>,
    /// The pool's unleased rate, in micro-tokens per second.
    pub pool_rate: Option<i64>,
    /// Each region's share.
    pub regions: Vec<BucketRegion>,
    /// The micro-tokens left in the pool and all regions, without the overshoot; `None` if a region does not
    /// answer.
    pub left: Option<i64>,
    /// The bucket's ledger; `None` if the policy has no pool.
    pub books: Option<LedgerState>,
    /// The bucket's window, if the policy is a quota.
    pub window: Option<WindowState>,
    /// The length of a pooled sliding limit's window, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slides_over_ms: Option<i64>,
    /// The time until its pause ends, if a caller has paused it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused_for_ms: Option<i64>,
    /// With `yield` or `fair_by`: who has lately asked for most in each region that answers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tenants: Vec<TenantState>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unit: Option<UnitState>,
}

/// A bucket's ledger. For both rate and burst, `reserved + lent + free = whole`.
///
/// Rates are in micro-tokens per second. Bursts are in micro-tokens and include the overshoot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LedgerState {
    /// The whole limit's rate.
    pub whole_rate: i64,
    /// The whole limit's burst.
    pub whole_burst: i64,
    /// The rate that the pool counts for all reserves.
    pub reserved_rate: i64,
    /// The burst that the pool counts for all reserves.
    pub reserved_burst: i64,
    /// The rate available for leases; negative while a policy shrinks.
    pub free_rate: i64,
    /// The burst available for leases; negative while a policy shrinks.
    pub free_burst: i64,
    /// The leased capacity, by region.
    pub lent: Vec<LeasedState>,
    /// True if the ledger did not balance. The pool then grants nothing.
    pub frozen: bool,
    /// Tokens that operators added to a quota's window, or removed if negative. Included in
    /// [`Self::whole_burst`].
    #[serde(skip_serializing_if = "is_zero")]
    pub added: i64,
}

/// The pool's liability to one region: the most that the region holds or may still accept.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LeasedState {
    /// The region.
    pub region: String,
    /// Micro-tokens per second.
    pub rate: i64,
    /// Micro-tokens.
    pub burst: i64,
}

/// One region's share of a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BucketRegion {
    /// The region.
    pub region: String,
    /// The reserve's capacity including the overdraft, in micro-tokens.
    pub reserve_cap: i64,
    /// The reserve's rate, in micro-tokens per second.
    pub reserve_rate: i64,
    /// The region's lease.
    pub lease: Option<LeaseState>,
    /// The level, in micro-tokens; `None` if the region or its store does not answer.
    pub level: Option<i64>,
    /// The current capacity, in micro-tokens.
    pub cap: Option<i64>,
    /// The refill rate, in micro-tokens per second: the reserve's rate plus that of an unexpired lease.
    pub rate: Option<i64>,
    /// For a pooled sliding limit, the milliseconds until the region's oldest admission stops counting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_free_ms: Option<i64>,
    /// True for the answering region and for the peers that it reaches.
    pub reachable: bool,
}

/// The response to a successful `POST /v1/buckets/{policy}/reset` or `/set`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BucketReset {
    /// The policy's name.
    pub policy: String,
    /// The bucket's id, in hex.
    pub bucket: String,
    /// The reset's cluster-wide sequence number.
    pub number: u64,
    /// For `/set`: the whole tokens left across all regions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub left: Option<u64>,
    /// The regions that have not acknowledged the reset yet.
    pub waits_for: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unit: Option<UnitState>,
    /// The bucket was unused, and its name is not registered and has no usage. Left out if false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unknown: bool,
    /// Why this may not be what was meant.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

fn is_zero(tokens: &i64) -> bool {
    *tokens == 0
}
