//! Presents a soak: what its processes used, what each kind of fault cost, and the verdicts.

mod costs;
mod resources;

use super::customers;
use super::escape::escape;
use super::page::{document, promises, remarks, replay};
use super::prices::{Headline, Standing};
use super::text::{printable, verdicts};
use crate::audit::Audit;
use crate::figures::count;
use crate::invariants::{Judgement, Overall};
use crate::tally::{Cost, Resource, Tally};
use anyhow::Context as _;
use std::fmt::Write as _;
use std::path::Path;

/// Replaces the report at once, so that it can be read while the soak goes on.
pub fn write(tally: &Tally, page: &Path) -> anyhow::Result<()> {
    let replace = || {
        if page.symlink_metadata().is_ok_and(|about| !about.is_file()) {
            return std::fs::write(page, html(tally));
        }
        let mut draft = page.as_os_str().to_owned();
        draft.push(".new");
        std::fs::write(&draft, html(tally))?;
        std::fs::rename(draft, page)
    };
    replace().with_context(|| format!("cannot write {}", page.display()))
}

fn html(tally: &Tally) -> String {
    let run = &tally.outline.run;
    let banner = format!(
        "<header><p class=product>Quorate chaos report</p><h1>{}</h1><p class=figures>{}. {}</p></header>\n{}",
        escape(&run.title),
        figures(tally),
        escape(&run.about),
        headline(tally).html(),
    );
    let body = [
        banner,
        resources::charts(tally),
        costs::table(tally),
        audits(tally),
        promises(&tally.judged()),
        remarks(&tally.outline),
        format!(
            "<footer>{}<p>quorate-chaos {}, which itself used up to {:.0} MiB</p></footer>",
            replay(&tally.outline),
            env!("CARGO_PKG_VERSION"),
            tally.own_memory
        ),
    ];
    document(&run.title, &body, "")
}

/// What each kind of fault has cost the application's customers.
fn audits(tally: &Tally) -> String {
    let of_kind = |(kind, audit): (&String, _)| {
        format!(
            "<details open><summary><h3>{}</h3></summary><p>{}</p>{}</details>",
            escape(kind),
            customers::summary(audit),
            customers::table(audit)
        )
    };
    match tally.audits.iter().map(of_kind).collect::<String>().as_str() {
        "" => String::new(),
        all => format!("<section><h2>What the faults cost the customers</h2>{all}</section>"),
    }
}

/// The same for a terminal, without the charts.
#[must_use]
pub fn text(tally: &Tally, colour: bool) -> String {
    let run = &tally.outline.run;
    let mut out = format!("{}: {}\n{}\n", run.title, printable(&headline(tally).text), figures(tally));
    for resource in Resource::ALL.into_iter().filter(|_| tally.rounds > 0) {
        let _ =
            writeln!(out, "  {:<14} {}", resources::title(resource).0, resources::summary(tally, resource));
    }
    out.push_str(&costs::text(tally));
    out.extend(tally.audits.iter().map(|(kind, audit)| format!("{kind}, {}", customers::text(audit))));
    out.push_str(&verdicts(&tally.judged(), colour));
    for note in &tally.outline.notes {
        let _ = writeln!(out, "note: {}", printable(note));
    }
    if tally.overall() == Overall::Broken {
        let _ = writeln!(out, "replay: {}", printable(&run.replay));
    }
    out
}

/// One line for a round that has just been judged.
#[must_use]
pub fn progress(round: usize, kind: &str, cost: &Cost, judged: &[Judgement]) -> String {
    let broken = judged.iter().filter(|judged| judged.verdict.is_broken());
    let broken = broken.fold(String::new(), |all, judged| format!("{all}; broke {}", judged.name));
    format!("round {round}, {kind}: {}{broken}", costs::sentence(cost))
}

fn headline(tally: &Tally) -> Headline {
    let marks = Vec::from_iter(tally.judged().into_iter().filter(Judgement::is_pass_mark));
    let failed = |is_mark: bool| {
        let failed = tally.broken().filter(|(name, _)| marks.iter().any(|own| own.name == *name) == is_mark);
        Vec::from_iter(failed.map(|(name, n)| format!("{name} in {}", count(n, "round")))).join(", ")
    };
    let standing = match tally.overall() {
        Overall::Broken if failed(false).is_empty() => Standing::MissedMarks(failed(true)),
        Overall::Broken => Standing::Broken(failed(false)),
        Overall::Kept if tally.failure.is_some() => Standing::NoVerdict("no check has failed so far".into()),
        Overall::Kept if marks.is_empty() => Standing::Unmarked,
        Overall::Kept => Standing::PassedMarks,
        Overall::TooBusy => Standing::NoVerdict("the machine was too busy to judge".into()),
        Overall::NothingAdmitted => Standing::NoVerdict("no round has ended with an admission".into()),
    };
    let runs = Vec::from_iter(tally.costs.iter().map(|(kind, cost)| (Some(kind.as_str()), &cost.prices)));
    let mut headline = Headline::new(standing, &runs, tally.audits.values().any(Audit::touches_books));
    headline.text.extend(tally.failure.iter().map(|why| format!(" The soak could not go on: {why}")));
    headline
}

fn figures(tally: &Tally) -> String {
    let seconds = tally.outline.end.to_duration().as_secs();
    let time = match seconds / 3_600 {
        0 => format!("{} min {} s", seconds / 60, seconds % 60),
        hours => format!("{hours} h {} min", seconds / 60 % 60),
    };
    format!("{time} · {} · {}", count(tally.rounds, "round"), count(tally.requests, "request"))
}

#[cfg(test)]
mod tests;
