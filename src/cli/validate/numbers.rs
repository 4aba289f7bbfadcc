//! Formats amounts in millionths as decimals.

use quorate_quota::amount::{MICROS_PER_TOKEN, Rate, Tokens};

pub fn per_second(rate: Rate) -> String {
    format!("{}/s", number(rate.0))
}

pub fn tokens(tokens: Tokens) -> String {
    number(tokens.0)
}

/// Formats millionths with three decimals. A number below one gets three significant digits.
pub fn number(millionths: i64) -> String {
    let unit = match millionths.unsigned_abs() {
        100_000.. => 1_000,
        10_000.. => 100,
        1_000.. => 10,
        _ => 1,
    };
    exact(millionths.saturating_add(unit / 2) / unit * unit)
}

/// Formats millionths without rounding.
pub fn exact(millionths: i64) -> String {
    let (whole, rest) = (millionths / MICROS_PER_TOKEN, (millionths % MICROS_PER_TOKEN).unsigned_abs());
    match format!("{rest:06}").trim_end_matches('0') {
        "" => whole.to_string(),
        decimals => format!("{whole}.{decimals}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_rounded_but_never_to_zero() {
        assert_eq!(number(5_000_000), "5");
        assert_eq!(number(3_333_333), "3.333");
        assert_eq!(number(43_999_999), "44");
        assert_eq!(number(65_999), "0.066");
        assert_eq!(number(12_345), "0.0123");
        assert_eq!(number(11), "0.000011");
        assert_eq!(number(0), "0");
        assert_eq!(exact(3_333_333), "3.333333");
        assert_eq!(exact(1_000_000), "1");
    }
}
