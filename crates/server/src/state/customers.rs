//! The JSON types of `/v1/customers`, `/v1/usage` and top-ups. Times are in RFC 3339.
//!
//! A *customer* is a tenant that is registered with a plan, its own limits or prepaid credit. Any other
//! tenant is a *free user*. A *top-up* adds tokens to a quota or to credit. A usage *row* has what one bucket
//! has used in one window, and a *gap* is a period for which usage may be missing.

use super::unit::UnitState;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// `GET /v1/customers/{name}`. A limit is written as in a policy's `plans`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CustomerState {
    pub name: String,
    pub plan: Option<String>,
    pub anchor: Option<String>,
    pub suspended: bool,
    /// Its own limits, by policy.
    pub limits: BTreeMap<String, Value>,
    /// The ETag.
    pub revision: u64,
    /// The changes that have yet to begin or to end, in the order in which they were made. Left out if empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub scheduled: Vec<ScheduledState>,
    /// Its limit under each policy with a `customer_key`, without top-ups. Lists leave it out.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub in_force: BTreeMap<String, Value>,
    /// The last 50 things that were done to it, newest first. Lists leave it out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<CustomerHistoryEntry>,
    /// As in its activity. Only a GET of one customer has this and the next two.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub balances: Option<Vec<Balance>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub denials: Option<Vec<DenialCount>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub incomplete: Option<Vec<String>>,
    /// Only in the answer to a restart. True if its id was used before, so that nothing has changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repeated: Option<bool>,
}

/// A change of a customer that has a date.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ScheduledState {
    /// Names it in a cancellation.
    pub id: u64,
    /// When it begins. Null if it has begun.
    pub at: Option<String>,
    /// When it is taken back. Null if it stays.
    pub until: Option<String>,
    /// The first of these times is the end of the running period, so a restart brings it forward.
    pub period_end: bool,
    /// The fields that it sets, as in a `PATCH`.
    pub set: BTreeMap<String, Value>,
    /// Once it has begun, the same fields as they would be without the changes that have an `until`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub before: BTreeMap<String, Value>,
    /// What it does, for people to read.
    pub change: String,
    pub by: String,
    pub reason: String,
}

/// `GET /v1/customers/{name}/activity`, which names that are not registered have too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CustomerActivity {
    /// False for a free user, who has the policies' own limits.
    pub registered: bool,
    /// As they are now, whatever `from` and `to` say.
    pub balances: Vec<Balance>,
    /// Those of the last hour, or those between `from` and `to`. Newest first.
    pub denials: Vec<DenialCount>,
    /// The requests in `denials`. Each counts once, however many limits denied it.
    pub denied_requests: u64,
    /// The first minute that `denials` covers, which is at most 14 days ago.
    pub from: Option<String>,
    /// The regions that may have denied more: they gave no answer, had no room to count, or lost a file.
    pub incomplete: Vec<String>,
    /// As for a customer. Free users and removed customers have one too. Left out if empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<CustomerHistoryEntry>,
    /// The name is not registered, has spent nothing, and has no usage, history or `denials`. Left out if
    /// false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unknown: bool,
}

/// What is left of one limit in all regions together, in whole tokens or permits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Balance {
    pub policy: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unit: Option<UnitState>,
    /// The bucket's other values, if the policy gives a customer several buckets.
    pub values: BTreeMap<String, String>,
    /// The quota with its top-ups, the burst, or the permits.
    pub limit: u64,
    /// The part of `limit` that top-ups have added, less what has `expired`.
    pub top_ups: u64,
    /// The part of `remaining` that has a date, the first to expire first.
    pub expiring: Vec<Expiring>,
    /// All prepaid credit that has ever expired unspent.
    pub expired: u64,
    /// Only a policy with `usage` has it.
    pub used: Option<i64>,
    /// The part of `used` that open estimates have.
    pub held: Option<i64>,
    /// What estimates have given back because nobody settled them. It is no part of `used`.
    pub abandoned: Option<i64>,
    /// Without `usage`, it is unknown while a region does not answer, and if the name alone picks no bucket.
    pub remaining: Option<u64>,
    /// What was used beyond the limit, and no reset has forgiven. Only a policy with `usage` has it.
    pub debt: Option<u64>,
    /// What the bucket lacks although its usage does not show it as spent. Only a quota with `usage` has it,
    /// unless it is `split` or a shadow.
    pub withheld: Option<u64>,
    /// The running window, if the limit has one that ends.
    pub start: Option<String>,
    pub end: Option<String>,
}

/// What is unspent of the top-ups with one date.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Expiring {
    pub amount: u64,
    pub expires: String,
}

/// The requests that one policy denied for one reason, in one region and normally in one minute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DenialCount {
    /// When the minute began.
    pub minute: String,
    /// 1, unless counts were joined for want of room. Then `minute` has the first denial, and the last of
    /// this many minutes has the last. Only an answer to `from` or `to` has joined counts.
    pub minutes: u32,
    pub policy: String,
    /// As in a decision, such as `over_limit`.
    pub reason: String,
    pub region: String,
    pub count: u64,
    /// How many of them another row has too, because several limits denied them. Totals leave these out.
    pub repeats: u64,
    /// The limit is not the customer's own, but one such as a provider's.
    pub shared: bool,
    /// The whole tokens that the last of them needed of this limit. Unknown in a suspension, and for denials
    /// by releases before 0.7.0.
    pub cost: Option<u64>,
    /// What the limit had left for that request, with the credit behind it. Unknown in a pause, a
    /// suspension or an outage.
    pub remaining: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unit: Option<UnitState>,
}

impl DenialCount {
    /// The number of denied requests in these counts. A request that several limits denied is counted once.
    #[must_use]
    pub fn requests(rows: &[Self]) -> u64 {
        rows.iter().fold(0, |sum, row| sum.saturating_add(row.count.saturating_sub(row.repeats)))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CustomerHistoryEntry {
    pub at: Option<String>,
    pub by: String,
    pub region: String,
    pub reason: String,
    /// What was done, for people to read.
    pub change: String,
}

/// `GET /v1/customers`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CustomerPage {
    pub customers: Vec<CustomerState>,
    /// The `after` of the next page, if there is one.
    pub next: Option<String>,
    /// By policy, for those that have a `customer_key` and a `unit`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub units: BTreeMap<String, UnitState>,
}

/// `GET /v1/customer-search`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CustomerMatches {
    pub customers: Vec<CustomerMatch>,
    /// How many match in all.
    pub total: u64,
    /// The `after` of the next page, if there is one. Pages end after 10,000 matches.
    pub next: Option<String>,
}

/// A registered customer, or a free user who has usage or was denied in the last 24 hours.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CustomerMatch {
    pub name: String,
    pub registered: bool,
    pub plan: Option<String>,
    pub suspended: bool,
    /// The running quota of which it has used the largest share. That is prepaid credit only if it has used
    /// no other.
    pub fullest: Option<QuotaUse>,
    /// Its own limits' denials in the last 24 hours. A request that three of them denied counts three times.
    pub denied: u64,
    /// Its requests that any limit denied in the last 24 hours, by which `sort=denied` ranks. Each other
    /// region tells only of the 900 names with the most.
    pub denied_requests: u64,
}

/// What a customer has used of one quota.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct QuotaUse {
    pub policy: String,
    pub used: u64,
    /// With its top-ups.
    pub limit: u64,
}

/// `POST /v1/customers`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CustomersChanged {
    pub added: u64,
    pub changed: u64,
    pub unchanged: u64,
    /// How many more customers the cluster could hold before.
    pub room: u64,
    pub dry_run: bool,
    /// The scheduled changes that were cancelled, wholly or in some fields.
    pub cancelled: u64,
    /// Only in a dry run of an import: the hashes under which its redacted names are stored.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub redacted: Vec<String>,
}

/// `POST /v1/customer-removals`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CustomersRemoved {
    /// Names that are not registered do not count.
    pub removed: u64,
    /// The scheduled changes that went with them.
    pub cancelled: u64,
    /// What they lose or are given.
    pub money: Vec<super::MoneyState>,
    pub dry_run: bool,
}

/// `POST /v1/buckets/{policy}/add`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ToppedUp {
    pub policy: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unit: Option<UnitState>,
    /// The id of the running window's bucket, in hex.
    pub bucket: String,
    /// That bucket's quota with all its top-ups.
    pub limit: u64,
    /// The window's end. Prepaid credit has none.
    pub end: Option<String>,
    /// As in a balance. It is left out if no credit has a date.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub expiring: Vec<Expiring>,
    /// The id was used before, so nothing was added or taken back.
    pub repeated: bool,
    /// Why this may not be what was meant.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// `GET /v1/usage`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UsagePage {
    pub usage: Vec<UsageState>,
    /// The `after` of the next page, if there is one.
    pub next: Option<String>,
    /// The gaps between `from` and `to`, whatever else is selected. `from` defaults to 90 days ago.
    pub gaps: Vec<UsageGap>,
    /// Why open rows may lack the latest requests. Absent while all regions report.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stale: Vec<String>,
}

/// Some of what a region admitted between these times may be missing, and a bucket may have no row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UsageGap {
    pub region: String,
    /// Null if the gap reaches back to the region's first usage.
    pub from: Option<String>,
    /// The present time while the gap is `open`.
    pub to: String,
    /// The gap has no end yet, because a replica is silent and may still be admitting requests.
    pub open: bool,
    /// The policies whose rows can lack something.
    pub policies: Vec<String>,
}

/// `POST /v1/gaps/end`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct GapsEnded {
    /// How many gaps had no end.
    pub ended: usize,
}

/// One bucket's usage in one window, or with `sum_by` the sum of several such rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UsageState {
    pub policy: String,
    /// By key of the policy's `match`.
    pub values: BTreeMap<String, String>,
    /// Prepaid credit has neither.
    pub start: Option<String>,
    pub end: Option<String>,
    pub used: i64,
    /// The part of `used` that open estimates have.
    pub held: i64,
    /// What estimates have given back because nobody settled them. It is no part of `used`.
    pub abandoned: i64,
    /// `None` for a meter.
    pub limit: Option<u64>,
    /// All regions have closed the window and none of its estimates is open, so `used` stays as it is.
    #[serde(rename = "final")]
    pub is_final: bool,
    /// The regions with a gap that marks this row, so `used` may lack charges or refunds.
    pub lost: Vec<String>,
    /// Cluster time was ahead, so `used` may lack usage or have that of another window. `lost` then names all
    /// regions. Left out if false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub wrong_clock: bool,
    /// The table of usage was full, so other buckets of this window are missing.
    pub incomplete: bool,
    /// The customer's plan, or the one with which the window ended. Windows that ended under 0.4.0 have none.
    pub plan: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unit: Option<UnitState>,
}
