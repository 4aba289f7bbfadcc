//! The table of what each kind of fault has cost.

use crate::figures::{self, decimal};
use crate::report::escape::escape;
use crate::tally::{Cost, ShortRows, Tally};
use quorate_quota::amount::Tokens;
use std::fmt::Write as _;

const COLUMNS: [&str; 6] = [
    "denied within the limit",
    "unanswered",
    "served above the limit",
    "usage less the callers' count",
    "short rows",
    "false reasons",
];
const EXPLANATION: &str = "Callers stay with their region, so they get no answer while its daemon is away. \
    A row that was marked before still has the mark of an earlier round.";

struct Cell {
    /// Empty if the fault has cost nothing.
    text: String,
    /// It breaks a promise.
    is_bad: bool,
}

pub(super) fn table(tally: &Tally) -> String {
    let mut out = String::from(
        "<section><h2>What the faults cost</h2><div class=scroll><table class=costs><thead><tr><th>fault<th>rounds",
    );
    out.extend(COLUMNS.map(|name| format!("<th>{}", escape(name))));
    out.push_str("</thead><tbody>");
    for (kind, cost) in &tally.costs {
        let _ = write!(out, "<tr><th>{}<td>{}", escape(kind), cost.rounds);
        out.extend(cells(cost).map(|Cell { text, is_bad }| match text.as_str() {
            "" => "<td class=unit>0".into(),
            text => format!(
                "<td{}>{}",
                if is_bad { " class=bad" } else { "" },
                escape(text).replace(", ", "<br>")
            ),
        }));
    }
    let _ = write!(out, "</tbody></table></div><p class=unit>{EXPLANATION}</p></section>");
    out
}

/// A line for each kind.
pub(super) fn text(tally: &Tally) -> String {
    tally.costs.iter().fold(String::new(), |out, (kind, cost)| {
        format!("{out}  {:<22} {}\n", format!("{kind} × {}", cost.rounds), sentence(cost))
    })
}

pub(super) fn sentence(cost: &Cost) -> String {
    let costly = COLUMNS.into_iter().zip(cells(cost)).filter(|(_, cell)| !cell.text.is_empty());
    let parts = Vec::from_iter(costly.map(|(name, cell)| format!("{name}: {}", cell.text)));
    if parts.is_empty() {
        "nothing above a limit, and nothing denied within one".into()
    } else {
        parts.join("; ")
    }
}

/// In the order of [`COLUMNS`].
fn cells(cost: &Cost) -> [Cell; 6] {
    let whole = |n: usize| decimal(Tokens::whole(n as i64).0, 0);
    let prices = || cost.prices.0.iter();
    let denied = prices().map(|(policy, price)| {
        let denied = price.denied.part - price.unanswered;
        (denied > 0, format!("{policy} {} of {}", whole(denied), whole(price.denied.whole)))
    });
    let unanswered = prices().map(|(_, price)| price.unanswered).sum();
    let above = prices()
        .map(|(policy, price)| (price.oversold > 0, format!("{policy} {}", figures::whole(price.oversold))));
    let usage = [("+", cost.usage_over), ("−", cost.usage_short)];
    let usage =
        usage.map(|(sign, tokens)| (tokens > 0, format!("{sign}{}", decimal(Tokens::whole(tokens).0, 0))));
    let ShortRows { marked, marked_before, unmarked } = cost.short_rows;
    let rows = [(unmarked, "unmarked"), (marked, "marked"), (marked_before, "marked before")];
    [
        cell(denied, false),
        cell([(unanswered > 0, whole(unanswered))], false),
        cell(above, false),
        cell(usage, cost.usage_over > 0 || unmarked > 0),
        cell(rows.map(|(rows, how)| (rows > 0, format!("{} {how}", whole(rows)))), unmarked > 0),
        cell([(cost.false_reasons > 0, whole(cost.false_reasons))], true),
    ]
}

/// Each part says whether it is shown.
fn cell(parts: impl IntoIterator<Item = (bool, String)>, is_bad: bool) -> Cell {
    let shown = parts.into_iter().filter_map(|(is_shown, text)| is_shown.then_some(text));
    Cell { text: Vec::from_iter(shown).join(", "), is_bad }
}
