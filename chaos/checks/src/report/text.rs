//! Verdicts for a terminal.

use super::customers;
use super::prices::{self, Headline};
use crate::audit::Audit;
use crate::figures::count;
use crate::invariants::{Judgement, Verdict, pricing};
use crate::oracle::{History, LateWakeups};
use quorate_quota::amount::Micros;
use quorate_quota::verdict::Reason;
use std::fmt::Write;

/// The most breaches printed per invariant.
const BREACHES_SHOWN: usize = 4;

/// The verdict, a line for each policy's prices and for each invariant, and the replay command if one failed.
#[must_use]
pub fn text(history: &History, judged: &[Judgement], colour: bool) -> String {
    let prices = pricing::of(history);
    let first = Headline::of(history, judged, &prices);
    let code = match first.class {
        "held" => "1;32",
        "broken" => "1;31",
        _ => "1;33",
    };
    let (title, first) = (printable(&history.run.title), paint(colour, code, &printable(&first.text)));
    let mut out = format!("{title}: {first}\n{}", prices::lines(&prices));
    let shown = judged.iter().filter(|own| !own.lacks_plain_checks(history));
    out.push_str(&verdicts(&Vec::from_iter(shown.cloned()), colour));
    out.extend(causes(history).iter().map(|cause| printable(cause) + "\n"));
    out.extend(history.ledger.iter().map(|ledger| customers::text(&Audit::of(ledger))));
    if let Some(late) = woke_late(history) {
        let _ = writeln!(out, "{late}");
    }
    if judged.iter().any(|own| own.verdict.is_broken()) && !history.run.replay.is_empty() {
        let _ = writeln!(out, "replay: {}", printable(&history.run.replay));
    }
    out
}

fn paint(colour: bool, code: &str, what: &str) -> String {
    if colour { format!("\x1b[{code}m{what}\x1b[0m") } else { what.into() }
}

/// One line per invariant, and more for its further breaches.
pub(super) fn verdicts(judged: &[Judgement], colour: bool) -> String {
    let mut out = String::new();
    for judged in judged {
        let (word, code) = match judged.verdict {
            Verdict::Held { .. } => ("held  ", "32"),
            Verdict::Broken { .. } if judged.is_pass_mark() => ("FAILED", "1;31"),
            Verdict::Broken { .. } => ("BROKEN", "1;31"),
            Verdict::NotApplicable { .. } => ("-     ", "2"),
        };
        let _ = writeln!(
            out,
            "  {} {:<18} {}",
            paint(colour, code, word),
            judged.name,
            printable(&headline(&judged.verdict))
        );
        for breach in judged.verdict.breaches().iter().take(BREACHES_SHOWN).skip(1) {
            let _ = writeln!(out, "{:28}{}", "", printable(&breach.to_string()));
        }
    }
    out
}

/// A sentence for each policy and reason that has denied requests.
pub(super) fn causes(history: &History) -> Vec<String> {
    let cause = |((policy, reason), denied): ((&str, Reason), usize)| {
        format!("`{policy}` has denied {} with `{}`", count(denied, "request"), reason.name())
    };
    pricing::causes(history).into_iter().map(cause).collect()
}

/// One line with the first broken invariant and the replay command, or `None` if all held.
#[must_use]
pub fn failure(history: &History, judged: &[Judgement]) -> Option<String> {
    let mut broken = judged.iter().filter(|j| j.verdict.is_broken());
    let worst = broken.next()?;
    let others = match broken.count() {
        0 => String::new(),
        n => format!(" (and {n} more)"),
    };
    Some(format!(
        "{}: {} broken{others}: {}; replay: {}",
        printable(&history.run.title),
        worst.name,
        printable(&headline(&worst.verdict)),
        printable(&history.run.replay)
    ))
}

/// Describes the harness's late wakeups, if there were any.
pub(super) fn woke_late(history: &History) -> Option<String> {
    let wakes = history.wakes;
    if wakes.queue >= LateWakeups::QUEUE_MAX {
        return Some(format!("machine starved: {} threads were ready to run for each core", wakes.queue));
    }
    if wakes.late == 0 {
        return None;
    }
    let what = if wakes.too_busy() { "starved" } else { "busy at times" };
    let ms = |time: Micros| time.0 / 1_000;
    Some(format!(
        "machine {what}: the harness woke more than {} ms late {} times, {} ms at worst, {} ms in all",
        ms(LateWakeups::LATE),
        wakes.late,
        ms(wakes.worst),
        ms(wakes.lost)
    ))
}

/// The verdict's detail, or its worst breach and the number of others.
fn headline(verdict: &Verdict) -> String {
    match verdict.breaches() {
        [] => verdict.detail(),
        [only] => only.to_string(),
        [worst, others @ ..] => format!("{worst} (and {} more)", others.len()),
    }
}

/// Replaces control characters, so that text from a history cannot control the terminal.
pub(super) fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}
