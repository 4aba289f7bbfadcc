//! The JSON types of the monthly account statements of customers' prepaid credit.

use super::UnitState;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// `GET /v1/statements`, and `GET /v1/customers/{name}/statement`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StatementPage {
    /// The months of each balance, the oldest first.
    pub statements: Vec<CreditStatement>,
    /// The `after` of the next page, if there is one.
    pub next: Option<String>,
}

/// One balance of prepaid credit in one month, in whole tokens: `opening` + `bought` + `granted` −
/// `taken_back` − `spent` − `expired` = `closing`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CreditStatement {
    /// Empty once the customer is erased.
    pub customer: String,
    pub policy: String,
    /// The bucket's other values, if the policy gives a customer several balances.
    pub values: BTreeMap<String, String>,
    /// In UTC, such as 2027-03.
    pub month: String,
    pub opening: i64,
    /// Top-ups without a date.
    pub bought: i64,
    /// Top-ups with a date, starting credit, and corrections upwards.
    pub granted: i64,
    /// Negative top-ups, and corrections downwards.
    pub taken_back: i64,
    /// Settled usage, less refunds. It is the sum of the next two.
    pub spent: i64,
    /// What top-ups with a date have paid.
    pub spent_dated: i64,
    /// What credit without a date has paid.
    pub spent_bought: i64,
    pub expired: i64,
    /// Negative for a debt. It includes what open estimates hold.
    pub closing: i64,
    /// The month has ended, so nothing in this statement changes any more.
    #[serde(rename = "final")]
    pub is_final: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unit: Option<UnitState>,
}

impl CreditStatement {
    /// The column names of a statement's [amounts](Self::amounts), in the same order.
    pub const AMOUNTS: [&str; 9] = [
        "opening",
        "bought",
        "granted",
        "taken_back",
        "spent",
        "spent_dated",
        "spent_bought",
        "expired",
        "closing",
    ];

    #[must_use]
    pub fn amounts(&self) -> [i64; 9] {
        let Self { opening, bought, granted, taken_back, spent, spent_dated, spent_bought, .. } = *self;
        [opening, bought, granted, taken_back, spent, spent_dated, spent_bought, self.expired, self.closing]
    }

    /// The bucket's attribute `values` as one line of `key=value` pairs.
    #[must_use]
    pub fn values_text(&self) -> String {
        Vec::from_iter(self.values.iter().map(|(key, value)| format!("{key}={value}"))).join(" ")
    }
}
