//! Reads a policy's `unit` (how its tokens are displayed, such as in dollars) and `explain` (whether a denial
//! names the policy).

use super::decode::{self, Mapping, ValueError};
use super::error::{Diagnostics, excerpt};
use super::yaml::YamlNode;
use quorate_logging::text::is_deceptive_char;
use quorate_quota::amount::QUOTA_MAX;
use quorate_quota::policy::{Denomination, Policy, Wording};
use std::sync::Arc;

const SYMBOL_CHARS_MAX: usize = 16;

/// Reads `unit` and `explain` into a `policy` that has a limit or is a meter.
pub(super) fn read(fields: &Mapping<'_>, policy: Option<Policy>, errors: &mut Diagnostics) -> Option<Policy> {
    let unit = fields.get("unit").map_or(Some(None), |node| unit(node, errors).map(Some));
    let explains = fields.read_or("explain", false, errors, decode::boolean);
    let wording = Wording { unit: unit?, explains: explains? };
    Some(Policy { wording: (wording != Wording::default()).then(|| Arc::new(wording)), ..policy? })
}

fn unit(node: &YamlNode, errors: &mut Diagnostics) -> Option<Denomination> {
    let fields = Mapping::of(node, "unit", &["symbol", "per"], errors)?;
    let symbol = fields
        .require("symbol", "write what people call it, such as `symbol: $`", errors)
        .and_then(|_| fields.read("symbol", errors, symbol));
    let per = fields
        .require("per", "write how many tokens make one, such as `per: 1000000`", errors)
        .and_then(|_| fields.read("per", errors, per));
    Some(Denomination { symbol: symbol?, per: per? })
}

fn symbol(text: &str) -> Result<Arc<str>, ValueError> {
    // Any of these would read as a part of the number beside it.
    let confuses =
        |c: char| c.is_numeric() || c.is_whitespace() || "+-.,/".contains(c) || is_deceptive_char(c);
    if text.contains(confuses) || !(1..=SYMBOL_CHARS_MAX).contains(&text.chars().count()) {
        let hint = format!(
            "write one such as `$` or `EUR`: up to {SYMBOL_CHARS_MAX} characters, \
             without digits, spaces or `+-.,/`"
        );
        return Err(ValueError::new(format!("is no symbol: {}", excerpt(text)), hint));
    }
    Ok(text.into())
}

fn per(text: &str) -> Result<u64, ValueError> {
    let per = decode::whole(text, QUOTA_MAX.unsigned_abs())?;
    if per.checked_ilog10().map(|decimals| 10_u64.pow(decimals)) != Some(per) {
        let hint = "write 1, 10, 100 and so on, so that every amount is an exact decimal";
        return Err(ValueError::new(format!("is {per}, which is no power of ten"), hint));
    }
    Ok(per)
}
