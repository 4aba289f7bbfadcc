//! A customer's balances and denials, for a terminal.

use crate::cli::table::{escaped, table};
use quorate_server::state::{Balance, CustomerActivity, DenialCount};

pub(super) const LAST_HOUR: &str = "in the last hour";

/// `when` names the time that the denials cover.
pub(super) fn describe(
    CustomerActivity { balances, denials, incomplete, .. }: &CustomerActivity,
    when: &str,
) -> String {
    let mut text =
        table(["BALANCE OF", "LIMIT", "USED", "REMAINING", "UNTIL"], balances.iter().flat_map(rows)) + "\n";
    text += &match denials.is_empty() {
        true => format!("no denials {}\n", escaped(when)),
        false => {
            table(["MINUTE", "POLICY", "REASON", "REGION", "DENIED"], denials.iter().cloned().map(denial))
        }
    };
    if !incomplete.is_empty() {
        text += &format!("denials in {} may be missing\n", escaped(&incomplete.join(", ")));
    }
    text
}

/// A balance, and then each part of it that expires.
fn rows(of: &Balance) -> impl Iterator<Item = [String; 5]> {
    let dated = of.expiring.iter().map(|part| {
        ["  of which".into(), "-".into(), "-".into(), part.amount.to_string(), part.expires.clone()]
    });
    [balance(of)].into_iter().chain(dated)
}

fn balance(of: &Balance) -> [String; 5] {
    let values: String = of.values.iter().map(|(key, value)| format!(" {key}={value}")).collect();
    let mut remaining = match (of.remaining, of.debt) {
        (_, Some(debt @ 1..)) => format!("0, owes {debt}"),
        (Some(remaining), _) => remaining.to_string(),
        (None, _) => "unknown".into(),
    };
    if let Some(withheld @ 1..) = of.withheld {
        remaining += &format!(", {withheld} withheld");
    }
    let [used, end] =
        [of.used.map(|used| used.to_string()), of.end.clone()].map(|cell| cell.unwrap_or("-".into()));
    [format!("{}{values}", of.policy), of.limit.to_string(), used, remaining, end]
}

fn denial(DenialCount { minute, minutes, policy, reason, region, count }: DenialCount) -> [String; 5] {
    let minute = if minutes > 1 { format!("{minute}, for {minutes} minutes") } else { minute };
    [minute, policy, reason, region, count.to_string()]
}
