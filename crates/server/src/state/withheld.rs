//! The admin API's JSON types for withheld tokens, and for finishing an upgrade.
//!
//! A quota *withholds* tokens by counting them as spent when it no longer knows whether they were, such as
//! after Redis has lost its data. An operator can *give them back*, at the risk that they are spent twice.

use super::rfc3339;
use super::unit::{UnitState, amount_text};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The part of a quota that every caller lacks, because it may have been spent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WithholdingState {
    /// The policy's name.
    pub policy: String,
    /// The most whole tokens that a bucket of the policy's own size lacks.
    pub tokens: i64,
    /// The quota with its overshoot.
    pub of: i64,
    /// Customers with another limit lack tokens in proportion.
    pub has_customers: bool,
    /// The plans that lack tokens. Empty in `/v1/state`.
    pub plans: Vec<WithheldOfPlan>,
    /// When all of it is available, in milliseconds since the Unix epoch. `None` for prepaid credit.
    pub until_ms: Option<u64>,
    /// If customers have anchors: `until_ms` for the callers without one. It may have passed.
    pub calendar_until_ms: Option<u64>,
    pub causes: Vec<WithholdingCause>,
    /// False for a sliding limit, and until the cause has settled.
    pub can_be_given_back: bool,
    /// Why it cannot be given back, for operators.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
    /// Giving it back deducts each bucket's reported usage.
    pub knows_usage: bool,
    /// Present if only single buckets are concerned. `tokens` and `of` are then those of the one that lacks
    /// the most.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_doubt: Option<WithheldInDoubt>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unit: Option<UnitState>,
}

/// The buckets whose books do not balance. `/v1/audit` lists them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WithheldInDoubt {
    pub buckets: usize,
    /// The whole tokens that they lack together. 0 if they all have too much.
    pub tokens: i64,
}

impl WithheldInDoubt {
    fn text(self, unit: Option<&UnitState>) -> String {
        let lacking = amount_text(unit, self.tokens) + if unit.is_some() { "" } else { " tokens" };
        match self {
            Self { buckets: 1, tokens: 0 } => "1 bucket has too much".into(),
            Self { buckets, tokens: 0 } => format!("{buckets} buckets have too much"),
            Self { buckets: 1, .. } => format!("1 bucket lacks {lacking}"),
            Self { buckets, .. } => format!("{buckets} buckets lack {lacking} together"),
        }
    }
}

/// What the customers of one plan lack.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WithheldOfPlan {
    pub plan: String,
    /// The most whole tokens that a bucket of the plan's size lacks.
    pub tokens: i64,
    /// The plan's quota with its overshoot.
    pub of: i64,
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
    fn amount(&self, tokens: i64) -> String {
        amount_text(self.unit.as_ref(), tokens)
    }

    /// Describes in words which tokens may be spent twice if an operator releases the withheld ones.
    #[must_use]
    pub fn risk(&self) -> String {
        let is_prepaid = self.until_ms.is_none();
        match self.knows_usage || is_prepaid {
            true => "what a bucket has used since its last report".to_owned(),
            false if self.has_customers => "what each customer lacks".to_owned(),
            false => format!("up to {} of each bucket's {}", self.amount(self.tokens), self.amount(self.of)),
        }
    }

    /// One line of text for each plan, with the tokens that are withheld from it, to print below the policy's
    /// line.
    #[must_use]
    pub fn plan_lines(&self) -> String {
        let line = |WithheldOfPlan { plan, tokens, of }: &WithheldOfPlan| {
            format!("\n  plan `{plan}`: up to {} of {}", self.amount(*tokens), self.amount(*of))
        };
        self.plans.iter().map(line).collect()
    }
}

impl std::fmt::Display for WithholdingState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (policy, tokens, of) = (&self.policy, self.amount(self.tokens), self.amount(self.of));
        write!(f, "`{policy}`")?;
        match (self.in_doubt, self.tokens, self.has_customers) {
            (Some(in_doubt), ..) => write!(f, ": {}", in_doubt.text(self.unit.as_ref()))?,
            (_, 0, true) if self.until_ms.is_some() => {
                write!(f, " withholds a part of its customers' limits")?
            }
            (_, 0, _) => write!(f, " withholds what its callers had leased")?,
            (.., true) => write!(f, " withholds up to {tokens} of every {of} in a caller's limit")?,
            (.., false) => write!(f, " withholds up to {tokens} of {of} from every caller")?,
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
        if !self.causes.is_empty() {
            write!(f, ", after {}", others.chain(lost).collect::<Vec<_>>().join(" and "))?;
        }
        self.in_doubt.map_or(Ok(()), |_| write!(f, "; see `quorate audit`"))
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
    /// The cluster uses this release's features, and refuses members that lack them.
    pub done: bool,
    /// Otherwise, why the request must be repeated.
    pub waits_for: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_in_doubt_lack_tokens_or_have_too_much() {
        for (buckets, tokens, text) in [
            (1, 0, "1 bucket has too much"),
            (2, 0, "2 buckets have too much"),
            (1, 5, "1 bucket lacks 5 tokens"),
            (2, 5, "2 buckets lack 5 tokens together"),
        ] {
            assert_eq!(WithheldInDoubt { buckets, tokens }.text(None), text);
        }
    }
}
