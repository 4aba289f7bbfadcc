//! Presents the trials of `quorate-chaos ready`: what each fault cost the customers, and what would help.

use super::customers::{cause, lines, remedies, summary, table};
use super::escape::escape;
use super::page::{document, replay, with_code_spans};
use super::prices::{self, Headline, Priced, Standing};
use super::text::printable;
use crate::audit::{Audit, Blame, Topic};
use crate::figures::whole;
use crate::invariants::{self, Overall, PROVES_NOTHING, PassMarks};
use crate::oracle::{History, RunInfo};
use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt::Write as _;

const COLUMNS: [(Topic, &str); 3] = [
    (Topic::Credit, "credit spent beside a plan with room"),
    (Topic::Balances, "withheld, or wrong in balances"),
    (Topic::Rows, "wrong or marked bills"),
];

/// One fault, on a cluster of its own. Field names are keys of `--json`.
#[derive(Debug, Default, Serialize)]
pub struct Trial {
    pub fault: String,
    pub about: String,
    pub audit: Audit,
    /// The other promises that were broken, such as `quiet-logs`.
    pub broken: Vec<String>,
    /// The pass marks that it has missed.
    pub missed: Vec<String>,
    /// Why it has no verdict.
    pub failure: Option<String>,
}

impl Trial {
    #[must_use]
    pub fn of(fault: String, about: String, history: anyhow::Result<History>, marks: &PassMarks) -> Self {
        let mut trial = Self { fault, about, ..Self::default() };
        let (mut judged, history) = match history {
            Ok(history) => (invariants::judge(&history), history),
            Err(error) => return Self { failure: Some(format!("{error:#}")), ..trial },
        };
        trial.audit = history.ledger.as_ref().map(Audit::of).unwrap_or_default();
        let others = judged.iter().filter(|own| own.verdict.is_broken() && !own.is_to_customers());
        trial.broken = others.map(|own| format!("{}: {}", own.name, own.verdict.detail())).collect();
        for mark in marks.judge(&trial.audit.prices, history.end) {
            trial
                .missed
                .extend(mark.verdict.breaches().iter().map(|miss| format!("{}: {}", mark.name, miss.detail)));
            judged.push(mark);
        }
        trial.failure = match invariants::overall(&history, &judged) {
            Overall::TooBusy => Some("the machine was too busy to judge; try `--jobs 1`".into()),
            Overall::NothingAdmitted => Some(PROVES_NOTHING.into()),
            Overall::Kept | Overall::Broken => None,
        };
        trial
    }

    /// Its name in a sentence.
    fn title(&self) -> &str {
        if self.fault == "none" { "the run without a fault" } else { &self.fault }
    }

    fn is_broken(&self) -> bool {
        self.failure.is_none() && (self.audit.is_broken() || !self.broken.is_empty())
    }

    fn misses_marks(&self) -> bool {
        self.failure.is_none() && !self.missed.is_empty()
    }

    /// Whether it has broken a promise or missed a pass mark.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.is_broken() || self.misses_marks()
    }

    /// A line for each promise and each mark, apart from those that the audit lists.
    fn failures(&self) -> impl Iterator<Item = String> {
        let missed = self.missed.iter().map(|what| format!("FAILED {what}"));
        self.broken.iter().map(|what| format!("BROKEN {what}")).chain(missed)
    }
}

#[must_use]
pub fn html(run: &RunInfo, trials: &[Trial], marks: &PassMarks) -> String {
    let mut body = vec![
        format!(
            "<header><p class=product>Quorate chaos report</p><h1>{}</h1><p class=figures>{}</p></header>",
            escape(&run.title),
            escape(&run.about),
        ),
        headline(trials, marks).html(),
        prices::section(&priced(trials)),
        overview(trials),
        settings(trials),
    ];
    body.extend(trials.iter().map(section));
    let replay = replay(&History { run: run.clone(), ..History::default() });
    body.push(format!("<footer>{replay}<p>quorate-chaos {}</p></footer>", env!("CARGO_PKG_VERSION")));
    document(&run.title, &body, "")
}

/// It begins and ends with the verdict, since the trials may fill several screens.
#[must_use]
pub fn text(run: &RunInfo, trials: &[Trial], marks: &PassMarks) -> String {
    let verdict = printable(&format!("{} {}", run.title, headline(trials, marks).text));
    let mut out = format!("{verdict}\n\n");
    for trial in trials {
        let sum =
            trial.failure.as_ref().map_or_else(|| summary(&trial.audit), |why| format!("no verdict: {why}"));
        let (prices, findings) = (prices::lines(&trial.audit.prices), lines(&trial.audit));
        let _ = write!(out, "{}: {}\n{prices}{findings}", trial.title(), printable(&sum));
        out.extend(trial.failures().map(|what| format!("  {}\n", printable(&what))));
    }
    let remedies = remedies(trials.iter().flat_map(|trial| &trial.audit.findings));
    format!("{out}\n{remedies}\n{verdict}\n")
}

fn headline(trials: &[Trial], marks: &PassMarks) -> Headline {
    let names = |is: fn(&Trial) -> bool| {
        let names = Vec::from_iter(trials.iter().filter(|trial| is(trial)).map(Trial::title));
        (!names.is_empty()).then(|| names.join(", "))
    };
    let standing =
        match [names(Trial::is_broken), names(Trial::misses_marks), names(|own| own.failure.is_some())] {
            [Some(broken), ..] => Standing::Broken(format!("Quorate broke a promise in {broken}")),
            [_, Some(missed), _] => Standing::MissedMarks(missed),
            [.., Some(unjudged)] => Standing::NoVerdict(format!("{unjudged} could not be judged")),
            _ if marks.0.is_empty() => Standing::Unmarked,
            _ => Standing::PassedMarks,
        };
    Headline::new(standing, &priced(trials), trials.iter().any(|trial| trial.audit.touches_books()))
}

fn priced(trials: &[Trial]) -> Vec<Priced<'_>> {
    let judged = trials.iter().filter(|trial| trial.failure.is_none());
    judged.map(|trial| (Some(trial.title()), &trial.audit.prices)).collect()
}

fn overview(trials: &[Trial]) -> String {
    let mut out = String::from(
        "<section><h2>Credit, balances and bills</h2><div class=scroll><table class=costs><thead><tr><th>fault",
    );
    out.extend(COLUMNS.map(|(_, title)| format!("<th>{title}")));
    out.push_str("</thead><tbody>");
    for trial in trials {
        let _ = write!(out, "<tr><th><a href=\"#{0}\">{0}</a>", escape(&trial.fault));
        match trial.failure {
            Some(_) => out.push_str("<td class=unit colspan=3>no verdict"),
            None => out.extend(COLUMNS.map(|(topic, _)| cell(&trial.audit, topic))),
        }
    }
    out + "</tbody></table></div><p class=unit>Amounts are in the policies' own units, summed over all customers. \
           ✗ is a broken promise. A dash was not judged.</p></section>"
}

fn cell(audit: &Audit, topic: Topic) -> String {
    let judged = audit.count_judged(topic);
    let Some(worst) = audit.about(topic).next() else {
        return if judged == 0 { "<td class=unit>–" } else { "<td class=unit>0" }.into();
    };
    let text = match topic {
        Topic::Rows => {
            let found: usize = audit.about(topic).map(|finding| finding.count).sum();
            format!("{} of {}", whole(found as i64), whole(judged as i64))
        }
        _ => whole(audit.about(topic).map(|finding| finding.tokens).sum()),
    };
    let sign = match worst.blame {
        Blame::Broken => "✗ ",
        Blame::Price => "",
    };
    format!("<td class={}>{sign}{text}", cause(worst.blame).0)
}

/// Each policy's advice, with the faults in which it helps.
fn settings(trials: &[Trial]) -> String {
    let advised = |trial: &'_ Trial| {
        let findings = trial.audit.findings.iter().filter(|finding| finding.change().is_some());
        BTreeSet::from_iter(findings.map(|finding| (finding.policy.clone(), finding.advice.clone())))
    };
    let all = BTreeSet::from_iter(trials.iter().flat_map(advised));
    let row = |advice: &(String, String)| {
        let faults = trials.iter().filter(|trial| advised(trial).contains(advice)).map(Trial::title);
        let faults = escape(&Vec::from_iter(faults).join(", "));
        format!("<tr><td><code>{}</code><td>{}<td>{faults}", escape(&advice.0), with_code_spans(&advice.1))
    };
    match all.iter().map(row).collect::<String>().as_str() {
        "" => String::new(),
        rows => format!(
            "<section><h2>What you can change</h2><table class=settings><thead><tr><th>Policy<th>Advice<th>Helps \
             in</thead><tbody>{rows}</tbody></table></section>"
        ),
    }
}

fn section(trial: &Trial) -> String {
    let sum =
        trial.failure.as_ref().map_or_else(|| summary(&trial.audit), |why| format!("No verdict: {why}"));
    let broken: String =
        trial.failures().map(|what| format!("<p class=bad>✗ {}</p>", with_code_spans(&what))).collect();
    format!(
        "<section id=\"{0}\"><h2>{0}</h2><p>{1}. {2}</p>{broken}{3}</section>",
        escape(&trial.fault),
        with_code_spans(&trial.about),
        escape(&sum),
        table(&trial.audit),
    )
}
