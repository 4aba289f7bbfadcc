//! The commands `quorate-chaos sim` and `quorate-chaos bugs`.

use super::campaign::{Summary, campaign, first_catching_seed};
use super::consensus::LogKind;
use super::lock::lock;
use super::options::Options;
use super::outcome::{Outcome, exit_code, unbroken};
use super::replay::command::ReplayArgs;
use super::run::{CLIENT_INVARIANTS, run};
use anyhow::Context as _;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use quorate_bugs::Bug;
use quorate_checks::judge::command::ShowArgs;
use quorate_checks::judge::story_of;
use quorate_checks::{invariants, outln, report};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::Duration;

/// Like the [`Options`], these flags mean nothing in a replay.
const CAMPAIGN_FLAGS: [&str; 4] = ["seeds", "threads", "keep_going", "report"];

/// Runs the daemon's code in simulated time, over many seeds or on a trace of requests.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("campaign").multiple(true).args(CAMPAIGN_FLAGS))]
pub struct SimArgs {
    /// Run these seeds: `1..5000`, both ends included.
    #[arg(long, value_parser = parse_seeds, default_value = "1..500", conflicts_with = "seed")]
    seeds: RangeInclusive<u64>,
    /// Run one seed and print every injected fault.
    #[arg(long)]
    seed: Option<u64>,
    #[command(flatten)]
    options: Options,
    /// How many seeds run in parallel; by default one per core.
    #[arg(long)]
    threads: Option<usize>,
    /// Continue after a seed fails.
    #[arg(long)]
    keep_going: bool,
    /// Write an HTML report of the seed, or of the first seed that fails.
    #[arg(long, value_name = "FILE.html")]
    report: Option<PathBuf>,
    /// With `--answers`, write each seed's histories into this folder, for `quorate-chaos judge`.
    #[arg(long, value_name = "DIR", requires = "answers")]
    save: Option<PathBuf>,
    #[command(flatten, next_help_heading = "With --answers")]
    show: ShowArgs,
    #[command(flatten)]
    replay: ReplayArgs,
}

/// Plants each deliberate bug and finds the first seed that catches it.
#[derive(Debug, clap::Args)]
pub struct BugsArgs {
    /// Search these seeds.
    #[arg(long, value_parser = parse_seeds, default_value = "1..1000")]
    seeds: RangeInclusive<u64>,
    /// How many seeds run in parallel; by default one per core.
    #[arg(long)]
    threads: Option<usize>,
    /// Update the bug table in this file, normally chaos/tests/bugs.md.
    #[arg(long, value_name = "FILE.md")]
    write: Option<PathBuf>,
    /// Only these bugs.
    bugs: Vec<Bug>,
}

/// Runs `quorate-chaos sim`. The exit code is 1 if a check failed.
///
/// # Errors
/// If the simulation cannot run or the report cannot be written.
pub fn sim(args: &SimArgs) -> anyhow::Result<ExitCode> {
    let is_on_openraft = args.options.log == Some(LogKind::Openraft);
    anyhow::ensure!(
        !(args.options.upgrade && is_on_openraft),
        "--upgrade needs the small Raft; remove `--log openraft`"
    );
    let seed = args.seed.unwrap_or(1);
    if let Some(trace) = args.replay.trace(seed)? {
        return args.replay.run(&trace, seed);
    }
    if args.options.answers {
        return run_answers(args);
    }
    match args.seed {
        Some(seed) => run_one(args, seed),
        None => run_many(args),
    }
}

/// Runs `quorate-chaos bugs`. The exit code is 1 if a bug was not caught.
///
/// # Errors
/// If a simulation cannot run or the table cannot be updated.
pub fn bugs(args: &BugsArgs) -> anyhow::Result<ExitCode> {
    let seeded = Options::seeded_bugs();
    let all = if args.bugs.is_empty() { &seeded } else { &args.bugs };
    let (mut missed, mut rows) = (0, Vec::new());
    for bug in all {
        match first_catching_seed(*bug, None, args.seeds.clone(), cores(args.threads))? {
            Some((seed, violation)) => {
                outln!("{bug:<28} seed {seed:<6} {}", first_line(&violation.message));
                rows.push((*bug, seed, violation.summary().to_owned()));
            }
            None => {
                missed += 1;
                outln!("{bug:<28} NOT CAUGHT");
            }
        }
    }
    if let Some(path) = &args.write {
        let text =
            std::fs::read_to_string(path).with_context(|| format!("{} cannot be read", path.display()))?;
        std::fs::write(path, update_table(&text, &rows)?)
            .with_context(|| format!("{} cannot be written", path.display()))?;
    }
    Ok(ExitCode::from(u8::from(missed > 0)))
}

/// Merges `new` into the bug table of `text`, in the order of [`Bug::ALL`]. Fails if `text` has no such
/// table.
fn update_table(text: &str, new: &[(Bug, u64, String)]) -> anyhow::Result<String> {
    const HEAD: &str = "| bug | seed | failed check |\n| --- | --- | --- |\n";
    let (before, rest) = text.split_once(HEAD).context("it has no table of bugs")?;
    let end = rest.find("\n\n").map_or(rest.len(), |end| end + 1);
    let (old, after) = rest.split_at(end);
    let row = |bug: &Bug| {
        let start = format!("| `{bug}` |");
        let new = new.iter().find(|(found, ..)| found == bug);
        let old = || old.lines().find(|line| line.starts_with(&start)).map(ToOwned::to_owned);
        let needs: String =
            Options::to_catch(*bug).flags().flat_map(|flag| ["; needs `", flag, "`"]).collect();
        new.map(|(_, seed, summary)| format!("{start} {seed} | {summary}{needs} |")).or_else(old)
    };
    let rows: String = Bug::ALL.iter().filter_map(row).map(|row| row + "\n").collect();
    Ok(format!("{before}{HEAD}{rows}{after}"))
}

fn run_answers(args: &SimArgs) -> anyhow::Result<ExitCode> {
    let seeds = args.seed.map_or(args.seeds.clone(), |seed| seed..=seed);
    if let Some(folder) = &args.save {
        std::fs::create_dir_all(folder).with_context(|| format!("--save {}", folder.display()))?;
    }
    let (bar, runs) = (progress(seeds.end() - seeds.start() + 1), Mutex::new(Vec::new()));
    let keep = |seed: u64, outcome: &Outcome| {
        bar.inc(1);
        let Some(history) = outcome.answers.clone() else { return };
        let saved = args.save.iter().try_for_each(|folder| {
            let file = folder.join(format!("{seed}.json"));
            std::fs::write(&file, serde_json::to_vec(&history)?)
                .with_context(|| format!("{} cannot be written", file.display()))
        });
        lock(&runs).push(saved.map(|()| (format!("seed {seed}"), history)));
    };
    let summary = campaign(seeds, options(args), cores(args.threads), false, keep)?;
    bar.finish_and_clear();
    let code = args.show.print(std::mem::take(&mut *lock(&runs)))?;
    for (seed, violation) in &summary.violations {
        outln!("seed {seed}: {}", violation.message);
    }
    Ok(ExitCode::from(if summary.violations.is_empty() { code } else { 1 }))
}

fn run_many(args: &SimArgs) -> anyhow::Result<ExitCode> {
    let bar = progress(args.seeds.end() - args.seeds.start() + 1);
    let on_outcome = |seed: u64, outcome: &Outcome| {
        bar.inc(1);
        if let Some(violation) = &outcome.violation {
            let at = format_time(violation.at.0);
            bar.suspend(|| {
                outln!(
                    "seed {seed}: at {at}: {}\n  replay: {}",
                    violation.message,
                    options(args).replay_command(seed)
                )
            });
        }
    };
    let summary =
        campaign(args.seeds.clone(), options(args), cores(args.threads), !args.keep_going, on_outcome)?;
    bar.finish_and_clear();
    outln!("{}", summary_line(&summary));
    if let (Some(page), Some((seed, _))) = (&args.report, summary.violations.first()) {
        write_report(run(*seed, Options { record: true, ..options(args) })?, page)?;
    }
    Ok(exit_code(!summary.violations.is_empty(), summary.counts.spent.is_positive()))
}

fn run_one(args: &SimArgs, seed: u64) -> anyhow::Result<ExitCode> {
    let outcome = run(seed, Options { record: true, ..options(args) })?;
    let history = outcome.history.as_ref().context("no history was kept")?;
    for fault in &history.faults {
        let to = fault.to.map_or(String::new(), |to| format!(" to {}", format_time(to.0)));
        outln!("{}{to}: {}", format_time(fault.from.0), fault.what);
    }
    outln!("{:?}, fingerprint {:016x}", outcome.counts, outcome.fingerprint);
    if let Some(raft) = &outcome.raft {
        outln!("{raft:?}");
    }
    if let Some(answers) = &outcome.answers {
        let stories = (0..answers.tenants).map(|tenant| story_of(answers, tenant));
        stories.filter(|story| !story.is_empty()).for_each(|story| outln!("{story}\n"));
    }
    report::prices::lines(&invariants::pricing::of(history)).lines().for_each(|line| outln!("{line}"));
    callers_count(&outcome).inspect(|count| outln!("{count}"));
    let has_admitted = outcome.counts.spent.is_positive();
    match &outcome.violation {
        Some(violation) => {
            outln!(
                "BROKEN at {}: {}\n  replay: {}",
                format_time(violation.at.0),
                violation.message,
                options(args).replay_command(seed)
            );
        }
        None => outln!("{}", unbroken(has_admitted)),
    }
    let violation = outcome.violation.is_some();
    if let Some(page) = &args.report {
        write_report(outcome, page)?;
    }
    Ok(exit_code(violation, has_admitted))
}

/// The denials within the limit, as counted by callers that judge their own answers.
fn callers_count(Outcome { counts, .. }: &Outcome) -> Option<String> {
    (counts.judged > 0).then(|| {
        format!(
            "{} of {} requests within the limit that had to pass were denied",
            counts.denied, counts.judged
        )
    })
}

fn write_report(outcome: Outcome, page: &Path) -> anyhow::Result<()> {
    let count = callers_count(&outcome);
    let mut history = outcome.history.context("no history was kept")?;
    history.omits_requests = history.requests.is_empty() && outcome.counts.spent.is_positive();
    history.notes.extend(count);
    let mut judged = invariants::judge_by(&CLIENT_INVARIANTS, &history);
    judged.extend(outcome.violation.map(|violation| violation.into_report()));
    report::write(&history, &judged, page)?;
    outln!("report: {}", page.display());
    Ok(())
}

fn options(args: &SimArgs) -> Options {
    let needed = args.options.bug.map(Options::to_catch).unwrap_or_default();
    Options { log: args.options.log.or(needed.log), profile: needed.profile, ..args.options }
}

fn summary_line(summary: &Summary) -> String {
    let counts = &summary.counts;
    let denials = match counts.denied {
        0 => String::new(),
        denied => format!(", {denied} of {} requests denied within their limit", counts.judged),
    };
    let failovers = match counts.recoveries {
        0 => String::new(),
        recoveries => format!(", {} calls resent after {recoveries} failovers", counts.resent),
    };
    format!(
        "{} seeds, {:.1} hours simulated: {} entries committed ({} refused), {} records of leases, {} changes of policies or members{failovers}{denials}; {}",
        summary.seeds,
        summary.simulated.0 as f64 / 3.6e9,
        counts.commits,
        counts.refused,
        counts.records,
        counts.changes,
        match summary.violations.len() {
            0 => unbroken(counts.spent.is_positive()).to_owned(),
            n => format!("{n} seeds BROKE A PROMISE"),
        }
    )
}

fn progress(seeds: u64) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(seeds), ProgressDrawTarget::stderr());
    if let Ok(style) = ProgressStyle::with_template("{pos}/{len} seeds {wide_bar} {per_sec}, {eta} to go") {
        bar.set_style(style);
    }
    bar.enable_steady_tick(Duration::from_millis(500));
    bar
}

fn cores(threads: Option<usize>) -> usize {
    threads.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from))
}

fn format_time(micros: i64) -> String {
    format!("{}.{:03} s", micros / 1_000_000, micros % 1_000_000 / 1_000)
}

fn first_line(text: &str) -> String {
    let line = text.lines().next().unwrap_or_default();
    line.chars().take(100).collect()
}

fn parse_seeds(text: &str) -> Result<RangeInclusive<u64>, String> {
    let invalid = || format!("`{text}` is not a range of seeds like 1..5000");
    let (from, to) = text.split_once("..").ok_or_else(invalid)?;
    let number = |text: &str| text.trim_start_matches('=').parse::<u64>().map_err(|_| invalid());
    let range = number(from)?..=number(to)?;
    if range.is_empty() { Err(invalid()) } else { Ok(range) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_table_replaces_found_rows_and_keeps_the_rest() {
        let text = "a\n\n| bug | seed | failed check |\n| --- | --- | --- |\n| `no-epoch` | 2 | x |\n| `gone` | 3 | x |\n| `no-fence` | 4 | x |\n\n| `b` |\n";
        let table = update_table(text, &[(Bug::NoFence, 9, "y".into()), (Bug::AckAtOnce, 7, "z".into())]);
        let rows = "| `no-epoch` | 2 | x |\n| `no-fence` | 9 | y |\n| `ack-at-once` | 7 | z |\n";
        let head = "a\n\n| bug | seed | failed check |\n| --- | --- | --- |\n";
        assert_eq!(table.ok(), Some(format!("{head}{rows}\n| `b` |\n")));
        assert!(update_table("no table", &[]).is_err());
    }

    #[test]
    fn seed_ranges_are_parsed() {
        assert_eq!(parse_seeds("1..5000"), Ok(1..=5000));
        assert_eq!(parse_seeds("7..=7"), Ok(7..=7));
        for invalid in ["", "5", "5..", "9..3", "a..b"] {
            assert!(parse_seeds(invalid).is_err_and(|error| error.contains("1..5000")), "{invalid}");
        }
    }
}
