//! A policy's display unit, such as `$` for a million tokens, and the formatting of token amounts in that
//! unit.

use quorate_quota::amount::MICROS_PER_TOKEN;
use quorate_quota::policy::{Policy, money};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A policy's `unit`, for showing amounts to people. The amounts beside it stay as they are without one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UnitState {
    /// Such as `$`.
    pub symbol: String,
    /// How many tokens make one: a power of ten.
    pub per: u64,
}

impl UnitState {
    #[must_use]
    pub fn of(policy: &Policy) -> Option<Self> {
        policy.unit().map(|unit| Self { symbol: unit.symbol.to_string(), per: unit.per })
    }

    /// Formats an amount, given in millionths of a token, in this unit. Fractions of a token are left out,
    /// unless the amount is less than one token.
    #[must_use]
    pub fn millionths(&self, millionths: impl Into<i128>) -> String {
        let (millionths, million) = (millionths.into(), i128::from(MICROS_PER_TOKEN));
        match millionths / million {
            0 if millionths != 0 => {
                money(&self.symbol, u128::from(self.per) * million.unsigned_abs(), millionths)
            }
            tokens => money(&self.symbol, self.per.into(), tokens),
        }
    }
}

/// Formats whole `tokens` as money in `unit`, or as a bare number if there is no unit.
#[must_use]
pub fn amount_text(unit: Option<&UnitState>, tokens: impl Into<i128>) -> String {
    let tokens = tokens.into();
    unit.map_or_else(|| tokens.to_string(), |unit| money(&unit.symbol, unit.per.into(), tokens))
}
