//! The admin API's JSON type for the money that a change puts *at stake*: customers' credit or limits that it
//! would void, give away, charge twice or lower.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A sum of credit, or of a limit that customers have, which a change puts at stake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MoneyState {
    /// The policy's name before the change.
    pub policy: String,
    /// `voided`: customers lose it. `given_away`: they get it for nothing. `doubled`: they pay it on top of
    /// their plan. `lowered`: they get a lower limit, and lose no tokens that they have now.
    pub effect: String,
    /// Whole tokens, of all customers together. 0 if there is no sum to name, as for a lower rate.
    pub amount: u64,
    /// How many customers have a part of it.
    pub customers: u64,
    /// False if there is no sum, if the policy counts no usage, or if customers may have buckets that they
    /// have never used.
    pub exact: bool,
    /// The same in words.
    pub text: String,
}

impl MoneyState {
    /// The `effect` if customers lose the tokens.
    pub const VOIDED: &str = "voided";
    /// The `effect` if customers get the tokens for nothing.
    pub const GIVEN_AWAY: &str = "given_away";
    /// The `effect` if customers pay the tokens on top of their plan.
    pub const DOUBLED: &str = "doubled";
    /// The `effect` if customers get a lower limit.
    pub const LOWERED: &str = "lowered";

    /// Whether the amounts of these effects on customers' money add up to more than `most` tokens. An unknown
    /// amount (0) exceeds every `most` except `u64::MAX`.
    #[must_use]
    pub fn exceed(stakes: &[Self], most: u64) -> bool {
        let amount = |stake: &Self| if stake.amount == 0 { u64::MAX } else { stake.amount };
        stakes.iter().map(amount).fold(0, u64::saturating_add) > most
    }
}
