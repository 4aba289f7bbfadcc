//! The buckets that the loads charge, and what the cluster said of them.
//!
//! A load names one policy, but its requests also charge every other with the same `match`.

use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::policy::Policy;
use quorate_quota::verdict::Reason;
use serde::{Deserialize, Serialize};

/// One bucket of one policy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Account {
    /// The policy and the values: `tokens-month customer=42`.
    pub name: String,
    /// With its customer's limit.
    pub policy: Policy,
    /// The keys and values that tell it from the policy's other buckets.
    pub values: Vec<(String, String)>,
    /// The limits whose requests charge it. If its policy has `then`, its usage includes that credit's.
    pub limits: Vec<usize>,
    /// Reasons are judged until then. Later its limit or its shares may be others.
    pub unchanged_until: Micros,
    /// What may have been charged before the run.
    pub earlier: Vec<EarlierCharge>,
    /// `None` unless the policy keeps usage, and that was read after the run.
    pub usage: Option<Usage>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierCharge {
    /// The Unix time by which it was charged.
    pub by: Micros,
    pub cost: Tokens,
}

/// What the run has added to a bucket's rows of usage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub used: i64,
    /// The regions that its rows name as `lost`. Without a row, those that have a gap.
    pub lost: Vec<String>,
    /// Whether it had this mark before the run.
    pub was_marked: bool,
}

/// What an HTTP answer said of a limit, if its reason was not `ok`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Objection {
    pub policy: String,
    pub reason: Reason,
    /// The limit let the request pass nevertheless.
    pub allowed: bool,
    pub is_split: bool,
    pub retry: Option<Micros>,
}
