//! Formats a customer's balances and denied requests as tables for a terminal.

use crate::cli::table::{escaped, table};
use quorate_server::state::{Balance, CustomerActivity, DenialCount, amount_text};

pub(super) const LAST_HOUR: &str = "in the last hour";

/// Formats the balances and denials. `when` names the time that the denials cover.
pub(super) fn describe(
    CustomerActivity { balances, denials, incomplete, .. }: &CustomerActivity,
    when: &str,
) -> String {
    let mut text =
        table(["BALANCE OF", "LIMIT", "USED", "REMAINING", "UNTIL"], balances.iter().flat_map(rows)) + "\n";
    text += &match denials.is_empty() {
        true => format!("no denials {}\n", escaped(when)),
        false => {
            let head = ["MINUTE", "POLICY", "REASON", "REGION", "DENIED", "LAST COST", "LEFT THEN"];
            table(head, denials.iter().cloned().map(denial)) + &total(denials)
        }
    };
    if !incomplete.is_empty() {
        text += &format!("denials in {} may be missing\n", escaped(&incomplete.join(", ")));
    }
    text
}

/// The table rows of a balance: one for the whole, and one for each part of it that expires.
fn rows(of: &Balance) -> impl Iterator<Item = [String; 5]> {
    let dated = of.expiring.iter().map(|part| {
        [
            "  of which".into(),
            "-".into(),
            "-".into(),
            amount_text(of.unit.as_ref(), part.amount),
            part.expires.clone(),
        ]
    });
    [balance(of)].into_iter().chain(dated)
}

fn balance(of: &Balance) -> [String; 5] {
    let values: String = of.values.iter().map(|(key, value)| format!(" {key}={value}")).collect();
    let amount = |tokens: u64| amount_text(of.unit.as_ref(), tokens);
    let mut remaining = match (of.remaining, of.debt) {
        (_, Some(debt @ 1..)) => format!("{}, owes {}", amount(0), amount(debt)),
        (Some(remaining), _) => amount(remaining),
        (None, _) => "unknown".into(),
    };
    if let Some(withheld @ 1..) = of.withheld {
        remaining += &format!(", {} withheld", amount(withheld));
    }
    let [mut used, end] = [of.used.map(|used| amount_text(of.unit.as_ref(), used)), of.end.clone()]
        .map(|cell| cell.unwrap_or("-".into()));
    if let Some(held @ 1..) = of.held {
        used += &format!(", {} of it held", amount(held.unsigned_abs()));
    }
    [format!("{}{values}", of.policy), amount(of.limit), used, remaining, end]
}

fn denial(of: DenialCount) -> [String; 7] {
    let minute =
        if of.minutes > 1 { format!("{}, for {} minutes", of.minute, of.minutes) } else { of.minute };
    let policy = if of.shared { format!("{} (shared)", of.policy) } else { of.policy };
    let [cost, left] = [of.cost, of.remaining]
        .map(|tokens| tokens.map_or("-".into(), |tokens| amount_text(of.unit.as_ref(), tokens)));
    [minute, policy, of.reason, of.region, of.count.to_string(), cost, left]
}

/// A line with the number of denied requests, if the table's counts add up to more because several limits
/// denied the same request. Otherwise empty.
fn total(denials: &[DenialCount]) -> String {
    match DenialCount::requests(denials) {
        _ if denials.iter().all(|row| row.repeats == 0) => String::new(),
        1 => "1 request was denied, by several limits\n".into(),
        requests => format!("{requests} requests were denied, some by several limits\n"),
    }
}
