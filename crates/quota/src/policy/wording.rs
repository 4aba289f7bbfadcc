//! How a policy is presented to people: the unit of its amounts, and whether a denial names it. No decision
//! depends on either.

use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The fewest decimals with which money is shown, unless its unit has fewer.
const CENTS: usize = 2;

/// A policy's `unit` and `explain`. At least one is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wording {
    pub unit: Option<Denomination>,
    /// A denied caller is told the policy's name, the cost and what is left.
    pub explains: bool,
}

/// The display unit of a policy's tokens: for example dollars, of which a token is a millionth.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Denomination {
    pub symbol: Arc<str>,
    /// Tokens per display unit: a power of ten, so that every amount is an exact decimal.
    pub per: u64,
}

/// Formats an `amount` of tokens as money, where `per` tokens make one `symbol`. Never rounds: `$1,250.00`,
/// `$0.00001`, `2.50 EUR`.
#[must_use]
pub fn money(symbol: &str, per: u128, amount: i128) -> String {
    let decimals = usize::try_from(per.checked_ilog10().unwrap_or(0)).unwrap_or(0);
    let digits = format!("{:01$}", amount.unsigned_abs(), decimals.saturating_add(1));
    let (whole, fraction) = digits.split_at(digits.len().saturating_sub(decimals));
    let mut number = String::new();
    for (digit, following) in whole.chars().zip((0..whole.len()).rev()) {
        number.push(digit);
        number.extend((following > 0 && following.is_multiple_of(3)).then_some(','));
    }
    if decimals > 0 {
        number = format!("{number}.{:0<1$}", fraction.trim_end_matches('0'), decimals.min(CENTS));
    }
    let sign = if amount < 0 { "-" } else { "" };
    match symbol.ends_with(char::is_alphabetic) {
        true => format!("{sign}{number} {symbol}"),
        false => format!("{sign}{symbol}{number}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn money_is_exact_and_never_rounds_to_nothing() {
        for (symbol, per, amount, text) in [
            ("$", 1_000_000, 20_000_000, "$20.00"),
            ("$", 1_000_000, 10, "$0.00001"),
            ("$", 1_000_000, 0, "$0.00"),
            ("$", 1_000_000, -19_999_999, "-$19.999999"),
            ("R$", 100, 123_456_750, "R$1,234,567.50"),
            ("EUR", 10, 1_000, "100.0 EUR"),
            ("credits", 1, 1_000, "1,000 credits"),
            ("€", 1_000_000_000_000_000, 1, "€0.000000000000001"),
        ] {
            assert_eq!(money(symbol, per, amount), text);
        }
    }
}
