//! Turns a history into verdicts, a report and an exit code.

use super::scenario::Expect;
use quorate::cli::out;
use quorate_checks::invariants::{self, Judgement, Overall, Verdict, pricing};
use quorate_checks::oracle::History;
use quorate_checks::report;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

/// Exit code: every invariant held, and no pass mark was missed.
pub const EXIT_HELD: u8 = 0;
/// Exit code: an invariant was broken, or a pass mark was missed.
pub const EXIT_BROKEN: u8 = 1;
/// Exit code: the run failed or admitted nothing, or the machine was too busy to judge it.
pub const EXIT_NO_VERDICT: u8 = 2;

/// Judges the history, prints the verdicts, writes the report and returns the exit code.
pub fn conclude(
    history: &History,
    expect: &Expect,
    report: Option<&Path>,
    name: &str,
    kept: Option<&Path>,
) -> anyhow::Result<u8> {
    let judged = judge(history, expect);
    let file = report.map_or_else(|| PathBuf::from(format!("quorate-chaos-{name}.html")), Path::to_owned);
    out::write(format_args!("{}", report::text(history, &judged, has_colour())));
    for note in &history.notes {
        out::write(format_args!("note: {note}\n"));
    }
    report::write(history, &judged, &file)?;
    out::write(format_args!("report: {}\n", file.display()));
    if let Some(path) = kept {
        out::write(format_args!("logs, data and history: {}\n", path.display()));
    }
    Ok(match invariants::overall(history, &judged) {
        Overall::Kept => EXIT_HELD,
        Overall::Broken => EXIT_BROKEN,
        Overall::TooBusy | Overall::NothingAdmitted => EXIT_NO_VERDICT,
    })
}

/// Whether standard output may be coloured.
pub fn has_colour() -> bool {
    std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none()
}

/// Checks the pass marks and all invariants. One in `expect.not` is waived; one in `expect.must` is broken if
/// it does not apply.
#[must_use]
pub fn judge(history: &History, expect: &Expect) -> Vec<Judgement> {
    let mut judged = expect.pass_marks.judge(&pricing::of(history), history.end);
    judged.extend(invariants::judge(history));
    for judged in &mut judged {
        if let Some((_, why)) = expect.not.iter().find(|(name, _)| *name == judged.name) {
            judged.verdict = Verdict::NotApplicable { why: format!("not promised here: {why}") };
        } else if let Verdict::NotApplicable { why } = &judged.verdict
            && expect.must.contains(&judged.name)
        {
            let detail = format!("the scenario is about this, and it could not be judged: {why}");
            let breach =
                invariants::Breach { detail, span: (Default::default(), history.end), ..Default::default() };
            judged.verdict = Verdict::Broken { breaches: vec![breach] };
        }
    }
    judged
}
