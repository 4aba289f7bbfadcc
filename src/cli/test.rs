//! `quorate test FILE...`: runs the tests of policy files, without a daemon.

mod judge;
mod region;
mod steps;

use super::out::EXIT_NO;
use quorate_config::policy_tests::{self, TestFile};
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use steps::Failure;

/// Run the tests of policy files, as one region with a clock of its own.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit codes: 0 all passed, 1 a test failed or a file is invalid, 2 a file is unreadable"
)]
pub struct Args {
    /// Files of tests; `quorate schema tests` has their format
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Print one JSON object instead of text
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    passed: usize,
    failed: usize,
    tests: Vec<Outcome>,
    /// The policies that applied to no request.
    untested: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Outcome {
    file: PathBuf,
    name: String,
    failure: Option<Failure>,
}

/// Runs the command.
///
/// # Errors
/// A file is unreadable or invalid. No test has run then.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let load = |file: &PathBuf| policy_tests::load(file);
    let files: Vec<TestFile> = args.files.iter().map(load).collect::<Result<_, _>>()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
    let report = runtime.block_on(run_all(args.files.iter().map(PathBuf::as_path).zip(&files)));
    if args.json {
        outln!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print(&report);
    }
    Ok(ExitCode::from(if report.failed == 0 { 0 } else { EXIT_NO }))
}

async fn run_all<'f>(files: impl Iterator<Item = (&'f Path, &'f TestFile)> + Clone) -> Report {
    let (mut report, mut tested_policies) = (Report::default(), BTreeSet::new());
    for (path, file) in files.clone() {
        for test in &file.tests {
            let mut names = BTreeSet::new();
            let failure = steps::run(file, test, &mut names).await.err();
            *if failure.is_some() { &mut report.failed } else { &mut report.passed } += 1;
            report.tests.push(Outcome { file: path.to_owned(), name: test.name.clone(), failure });
            let policies = file.policies.iter().filter(|policy| names.contains(&policy.name));
            tested_policies.extend(policies.map(|policy| (&policy.domain, &policy.name)));
        }
    }
    // List each untested policy only once, although several test files may load the same policy file.
    let untested = files
        .flat_map(|(_, file)| &file.policies)
        .filter(|of| tested_policies.insert((&of.domain, &of.name)));
    report.untested = untested.map(|policy| policy.name.to_string()).collect();
    report
}

fn print(Report { passed, failed, tests, untested }: &Report) {
    for Outcome { file, name, failure } in tests {
        let Some(Failure { line, problem, policies }) = failure else {
            outln!("ok      {name}");
            continue;
        };
        outln!("FAILED  {name}\n  {}:{line}: {problem}", file.display());
        policies.iter().for_each(|line| outln!("    {line}"));
    }
    outln!("{passed} passed, {failed} failed");
    match untested.is_empty() {
        true => outln!("every policy was met by a test"),
        false => outln!("no test met: {}", untested.join(", ")),
    }
}
