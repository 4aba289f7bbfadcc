//! What an [`Audit`] has found, as a table and for a terminal.

use super::escape::escape;
use super::page::with_code_spans;
use super::text::printable;
use crate::audit::{Audit, Blame, Finding, Topic};
use crate::figures::{count, whole};
use std::collections::BTreeSet;
use std::fmt::Write as _;

pub(super) fn section(audit: &Audit) -> String {
    format!("<section><h2>What it cost the customers</h2><p>{}</p>{}</section>", summary(audit), table(audit))
}

/// The findings, and then what was not judged.
pub(super) fn table(audit: &Audit) -> String {
    let mut out = String::new();
    if !audit.findings.is_empty() {
        out.push_str(
            "<table class=findings><thead><tr><th>Cause<th>Policy<th>Cost<th>What helps</thead><tbody>",
        );
        for finding in &audit.findings {
            let (class, word) = cause(finding.blame);
            let _ = write!(
                out,
                "<tr class={class}><td><b class=word>{word}</b><td><code>{}</code><td>{}<p>{}</p><td>{}",
                escape(&finding.policy),
                with_code_spans(&finding.sentence()),
                escape(&finding.example),
                with_code_spans(&remedy(finding)),
            );
        }
        out.push_str("</tbody></table>");
    }
    if !audit.unjudged.is_empty() {
        let items: String =
            audit.unjudged.iter().map(|note| format!("<li>{}", with_code_spans(note))).collect();
        let _ = write!(out, "<ul class=remarks>{items}</ul>");
    }
    out
}

/// The summary, a line for each finding, and what helps.
#[must_use]
pub fn text(audit: &Audit) -> String {
    format!("customers: {}\n{}{}", summary(audit), lines(audit), remedies(&audit.findings))
}

/// A line for each finding, and for all that was not judged.
#[must_use]
pub fn lines(audit: &Audit) -> String {
    let findings = audit.findings.iter().map(|finding| {
        let word = match finding.blame {
            Blame::Broken => "BROKEN",
            Blame::Price => "price",
        };
        (word, format!("{} ({})", finding.line(), finding.example))
    });
    let all = findings.chain(audit.unjudged.iter().map(|note| ("-", note.clone())));
    all.map(|(word, text)| format!("  {word:<6} {}\n", printable(&text))).collect()
}

/// Each policy's advice among these findings, once.
#[must_use]
pub fn remedies<'f>(findings: impl IntoIterator<Item = &'f Finding>) -> String {
    let mut lines = BTreeSet::new();
    for finding in findings {
        let policy = if finding.policy.is_empty() {
            String::new()
        } else {
            format!(" `{}`", printable(&finding.policy))
        };
        lines.extend(finding.change().map(|change| format!("what helps{policy}: {change}\n")));
    }
    lines.into_iter().collect()
}

pub(super) fn summary(audit: &Audit) -> String {
    let denied: usize = audit.about(Topic::Requests).map(|finding| finding.count).sum();
    format!(
        "{} of {} that could be paid for failed. {} and {} were checked.",
        whole(denied as i64),
        count(audit.count_judged(Topic::Requests), "request"),
        count(audit.count_judged(Topic::Balances), "balance"),
        count(audit.count_judged(Topic::Rows), "bill"),
    )
}

/// A CSS class, and a few words.
pub(super) fn cause(blame: Blame) -> (&'static str, &'static str) {
    match blame {
        Blame::Broken => ("broken", "✗ BROKEN"),
        Blame::Price => ("price", "Stated price"),
    }
}

fn remedy(finding: &Finding) -> String {
    let advice = if finding.advice.is_empty() { "No setting avoids it." } else { &finding.advice };
    match finding.blame {
        Blame::Broken => {
            "This is a fault in Quorate. Please report it, with the command that replays the run.".into()
        }
        Blame::Price => advice.into(),
    }
}
