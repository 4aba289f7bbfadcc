//! The first line of every verdict, and the prices that it sums up.

use super::escape::escape;
use super::page::with_code_spans;
use super::text::printable;
use crate::audit::Audit;
use crate::invariants::{self, Judgement, Measure, Overall, PROVES_NOTHING, Verdict};
use crate::oracle::History;
use crate::prices::Prices;
use std::fmt::Write as _;

/// How a run has ended, apart from its prices. Those with a text say where, or why.
pub(super) enum Standing {
    Broken(String),
    MissedMarks(String),
    NoVerdict(String),
    PassedMarks,
    /// No check has failed, and no pass mark is set.
    Unmarked,
}

pub(super) struct Headline {
    /// A CSS class.
    pub class: &'static str,
    pub text: String,
}

/// A fault's name and its prices. A single run has no name.
pub(super) type Priced<'a> = (Option<&'a str>, &'a Prices);

impl Headline {
    /// Only a run that has passed the user's marks, or has cost nothing, gets a tick. With `touches_books`,
    /// credit, balances or bills have suffered too.
    pub fn new(standing: Standing, runs: &[Priced<'_>], touches_books: bool) -> Self {
        let [oversold, denied] = Measure::ALL.map(|measure| worst(measure, runs));
        let is_free = oversold.is_none() && denied.is_none() && !touches_books;
        let mut prices = match runs.iter().all(|(_, prices)| prices.0.is_empty()) {
            true => String::new(),
            false => format!(
                "{} {}",
                oversold.as_deref().unwrap_or("Nothing was served above a limit."),
                denied.as_deref().unwrap_or("No request within a limit was denied."),
            ),
        };
        prices.extend(touches_books.then_some(" Credit, balances or bills were affected."));
        let (class, text) = match standing {
            Standing::Broken(what) => ("broken", format!("✗ BROKEN: {what}. {prices}")),
            Standing::MissedMarks(what) => ("broken", format!("✗ FAILED your pass marks: {what}. {prices}")),
            Standing::NoVerdict(why) => ("none", format!("? No verdict: {why}. {prices}")),
            Standing::PassedMarks => ("held", format!("✓ Passed your pass marks. {prices}")),
            Standing::Unmarked if is_free => ("held", format!("✓ No check failed. {prices}")),
            Standing::Unmarked => ("none", format!("{prices} No check failed, and no pass mark is set.")),
        };
        Self { class, text: text.trim().to_owned() }
    }

    pub fn of(history: &History, judged: &[Judgement], prices: &Prices) -> Self {
        let failed = |is_mark: bool| {
            let failed = judged.iter().filter(|own| own.verdict.is_broken() && own.is_pass_mark() == is_mark);
            Vec::from_iter(failed.map(|own| own.name.as_str())).join(", ")
        };
        let standing = match invariants::overall(history, judged) {
            Overall::Broken if failed(false).is_empty() => Standing::MissedMarks(failed(true)),
            Overall::Broken => Standing::Broken(failed(false)),
            Overall::TooBusy => Standing::NoVerdict("the machine was too busy to judge".into()),
            Overall::NothingAdmitted => Standing::NoVerdict(PROVES_NOTHING.into()),
            Overall::Kept if judged.iter().any(Judgement::is_pass_mark) => Standing::PassedMarks,
            Overall::Kept if judged.iter().any(|own| matches!(own.verdict, Verdict::Held { .. })) => {
                Standing::Unmarked
            }
            Overall::Kept => Standing::NoVerdict("nothing could be judged".into()),
        };
        let touches_books = history.ledger.iter().any(|ledger| Audit::of(ledger).touches_books());
        Self::new(standing, &[(None, prices)], touches_books)
    }

    pub fn html(&self) -> String {
        format!("<p class=\"verdict {}\" role=status>{}</p>", self.class, with_code_spans(&self.text))
    }
}

/// A sentence about the policy and the fault with the highest price. `None` if that is zero.
fn worst(measure: Measure, runs: &[Priced<'_>]) -> Option<String> {
    let all = runs.iter().flat_map(|(fault, prices)| prices.0.iter().map(move |own| (*fault, own)));
    let costly = Vec::from_iter(all.filter(|(_, (_, price))| measure.ratio(price) > 0.0));
    let (fault, (policy, price)) =
        costly.iter().max_by(|(_, (_, a)), (_, (_, b))| measure.ratio(a).total_cmp(&measure.ratio(b)))?;
    let opening = match (fault, costly.len()) {
        (None, 1) => String::new(),
        (None, _) => "At worst, ".into(),
        (Some(fault), 1) => format!("In {fault}, "),
        (Some(fault), _) => format!("At worst, in {fault}, "),
    };
    Some(format!("{opening}`{policy}` {}.", measure.text(price)))
}

/// A line for each policy.
#[must_use]
pub fn lines(prices: &Prices) -> String {
    prices.0.iter().map(|(policy, price)| printable(&format!("  `{policy}` {price}")) + "\n").collect()
}

/// A row for each fault and policy.
pub(super) fn section(runs: &[Priced<'_>]) -> String {
    let mut rows = String::new();
    for (fault, prices) in runs {
        for (policy, price) in &prices.0 {
            let fault = fault.map(|fault| format!("{}: ", escape(fault))).unwrap_or_default();
            let _ = write!(rows, "<tr><td>{fault}<code>{}</code>", escape(policy));
            for measure in Measure::ALL {
                let class = if measure.ratio(price) > 0.0 { "" } else { " class=unit" };
                let _ = write!(rows, "<td{class}>{}", with_code_spans(&measure.text(price)));
            }
        }
    }
    if rows.is_empty() {
        return rows;
    }
    format!(
        "<section><h2>Above the limit, and denied within it</h2><table class=prices><thead><tr><th>Policy\
         <th>Served above the limit<th>Denied within the limit</thead><tbody>{rows}</tbody></table>\
         <p class=unit>Amounts are in each policy's own tokens. A tenant that asks for more than its limit \
         is wrongly denied only what it lacks of that limit.</p></section>"
    )
}
