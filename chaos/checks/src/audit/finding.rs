//! One kind of harm that customers have suffered under one policy.

use super::advice;
use crate::figures::{count, decimal, whole};
use crate::judge::history::Span;
use quorate_quota::amount::Micros;
use quorate_quota::verdict::Reason;
use serde::Serialize;

/// Field names are keys of `--json`.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// Empty for requests that got no answer.
    pub policy: String,
    pub harm: Harm,
    pub blame: Blame,
    /// Requests, or buckets.
    pub count: usize,
    pub customers: usize,
    /// The tokens at stake. Denials have none.
    pub tokens: i64,
    /// The longest time for which one customer was denied.
    pub longest: Micros,
    pub span: Span,
    /// The worst case, in words.
    pub example: String,
    /// What would have avoided it. Empty if nothing does.
    pub advice: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Harm {
    /// The plan and the credit together could have paid for the request.
    Denied(Reason),
    Unanswered,
    /// Credit has paid while the plan had room.
    CreditMisspent,
    /// A balance is short until an operator gives back what is withheld.
    Withheld,
    /// A balance is less, or more, than what was bought less what was billed.
    BalanceShort,
    BalanceOver,
    /// More has expired than was unspent of a promotion, so bought credit is gone, or the customer owes it.
    BoughtExpired,
    DebtFromExpiry,
    /// A promotion has paid, or is still there, after its date.
    ExpiredSpent,
    /// A row has less, or more, than the application has counted.
    RowShort,
    RowOver,
    /// A row is marked, although it is right.
    RowMarked,
    /// More was served than the plan and the credit allow.
    AbovePlan,
}

/// What one check is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Topic {
    Requests,
    Credit,
    Balances,
    Rows,
    Plans,
}

/// The worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Blame {
    /// The cluster has broken a promise.
    Broken,
    /// The manual names it as the price of a setting, or of the fault.
    Price,
}

impl Harm {
    #[must_use]
    pub fn topic(self) -> Topic {
        match self {
            Self::Denied(_) | Self::Unanswered => Topic::Requests,
            Self::CreditMisspent => Topic::Credit,
            Self::Withheld | Self::BalanceShort | Self::BalanceOver => Topic::Balances,
            Self::BoughtExpired | Self::DebtFromExpiry | Self::ExpiredSpent => Topic::Balances,
            Self::RowShort | Self::RowOver | Self::RowMarked => Topic::Rows,
            Self::AbovePlan => Topic::Plans,
        }
    }
}

impl Finding {
    /// Findings of one kind are joined.
    pub(super) fn kind(&self) -> (Blame, Harm, &str, &str) {
        (self.blame, self.harm, &self.policy, &self.advice)
    }

    pub(super) fn join(&mut self, other: Self) {
        // The example of the sum so far stays, unless the newcomer alone is above its average.
        let average = self.tokens / self.count.max(1) as i64;
        if (other.longest, other.tokens) > (self.longest, average) {
            self.example = other.example;
        }
        self.count += other.count;
        self.customers += other.customers;
        self.tokens += other.tokens;
        self.longest = self.longest.max(other.longest);
        self.span = Span { from: self.span.from.min(other.span.from), to: self.span.to.max(other.span.to) };
    }

    /// Its advice, unless a retry is all that it takes.
    #[must_use]
    pub fn change(&self) -> Option<&str> {
        Some(self.advice.as_str()).filter(|own| !own.is_empty() && *own != advice::RETRY)
    }

    /// What has happened, without the policy's name.
    #[must_use]
    pub fn sentence(&self) -> String {
        let (customers, tokens) = (count(self.customers, "customer"), whole(self.tokens));
        let (requests, rows) = (count(self.count, "request"), count(self.count, "row"));
        let for_long = match self.longest >= Micros::seconds(1) {
            true => format!(", for up to {} s in a row", decimal(self.longest.0, 0)),
            false => String::new(),
        };
        match self.harm {
            Harm::Denied(reason) => {
                format!("denied {requests} of {customers} who could pay, with `{}`{for_long}", reason.name())
            }
            Harm::Unanswered => format!("no answer to {requests} of {customers} who could pay{for_long}"),
            Harm::CreditMisspent => format!("took {tokens} from {customers} whose plan had room"),
            Harm::Withheld => format!("withholds {tokens} from {customers} until an operator gives it back"),
            Harm::BalanceShort => format!("{customers} lost {tokens} that was bought and not billed"),
            Harm::BalanceOver => format!("{customers} kept {tokens} more than was bought and not billed"),
            Harm::BoughtExpired => {
                format!("{customers} lost {tokens} of bought credit when a promotion expired")
            }
            Harm::DebtFromExpiry => format!("an expiry left {customers} with a debt of {tokens}"),
            Harm::ExpiredSpent => format!("{customers} spent or kept {tokens} of credit after its date"),
            Harm::RowShort => format!("billed {tokens} too little, in {rows}"),
            Harm::RowOver => format!("billed {tokens} too much, in {rows}"),
            Harm::RowMarked => format!("marked {rows} without need"),
            Harm::AbovePlan => format!("served {tokens} above the limit, to {customers}"),
        }
    }

    /// The sentence, after the policy's name.
    #[must_use]
    pub fn line(&self) -> String {
        match self.policy.as_str() {
            "" => self.sentence(),
            policy => format!("`{policy}`: {}", self.sentence()),
        }
    }
}
