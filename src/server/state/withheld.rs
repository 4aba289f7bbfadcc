//! What quotas withhold, and the answers of the endpoints that give it back and finish an upgrade.

use super::rfc3339;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The part of a quota that every caller lacks, because it may have been spent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WithholdingState {
    /// The policy's name.
    pub policy: String,
    /// The most whole tokens that a bucket of the policy's own size lacks, besides leases that were lost.
    pub tokens: i64,
    /// The quota with its overshoot.
    pub of: i64,
    /// When all of it is available, in milliseconds since the Unix epoch. `None` for prepaid credit.
    pub until_ms: Option<u64>,
    /// If customers have anchors: `until_ms` for the callers without one. It may have passed.
    pub calendar_until_ms: Option<u64>,
    pub causes: Vec<WithholdingCause>,
    /// False for a sliding limit, and until the cause has settled.
    pub can_be_given_back: bool,
    /// Giving it back deducts each bucket's reported usage.
    pub knows_usage: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WithholdingCause {
    /// `data_loss`, `change` or `restore`.
    pub cause: String,
    /// The region that lost its data.
    pub region: Option<String>,
}

impl WithholdingState {
    /// What may pass twice once it is given back.
    #[must_use]
    pub fn risk(&self) -> String {
        let is_prepaid = self.until_ms.is_none();
        match self.knows_usage || is_prepaid {
            true => "what a bucket has used since its last report".to_owned(),
            false => format!("up to {} of each bucket's {}", self.tokens, self.of),
        }
    }
}

impl std::fmt::Display for WithholdingState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.tokens {
            0 => write!(f, "`{}` withholds what its callers had leased", self.policy)?,
            tokens => {
                write!(f, "`{}` withholds up to {tokens} of {} from every caller", self.policy, self.of)?
            }
        }
        match (self.calendar_until_ms.map(rfc3339), self.until_ms.map(rfc3339)) {
            (Some(usual), Some(last)) => write!(f, " until {usual} (with an anchor, at most until {last})")?,
            (None, Some(until)) => write!(f, " until {until}")?,
            (_, None) => {}
        }
        let lost: Vec<&str> = self.causes.iter().filter_map(|cause| cause.region.as_deref()).collect();
        let lost = (!lost.is_empty()).then(|| format!("data loss in {}", lost.join(", ")));
        let others = self.causes.iter().filter_map(|cause| match cause.cause.as_str() {
            "restore" => Some("a restore".to_owned()),
            "change" => Some("a change of its shares".to_owned()),
            _ => None,
        });
        write!(f, ", after {}", others.chain(lost).collect::<Vec<_>>().join(" and "))
    }
}

/// `GET /v1/withheld`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WithheldList {
    /// The largest part first.
    pub withheld: Vec<WithholdingState>,
}

/// `POST /v1/withheld/give-back`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct GivenBack {
    pub dry_run: bool,
    /// What these quotas withheld. As much may pass twice, unless they know their usage.
    pub given_back: Vec<WithholdingState>,
    /// What cannot be given back, or not yet.
    pub still_withheld: Vec<WithholdingState>,
}

/// `POST /v1/upgrade/finish`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UpgradeStep {
    /// The cluster uses this release's features, and refuses earlier daemons.
    pub done: bool,
    /// Otherwise, why the request must be repeated.
    pub waits_for: Option<String>,
}
