//! Instructions per decision: `cargo bench --bench counts`, about four minutes.
//!
//! Instruction counts repeat on a shared machine, while times do not. Each case runs twice under callgrind
//! with different numbers of decisions, so the difference excludes startup. The same is done with this
//! benchmark of the last release, which the first run builds with the same compiler. A repeatable case fails
//! if it takes over [`TOLERANCE_PERCENT`] more.
//!
//! | arguments | effect |
//! | --- | --- |
//! | none | compare all cases and a whole [plan] with the last release |
//! | `-- --plan DAEMON` | compare only the plan, with this release build of the last release's daemon |
//! | `-- --estimates` | compare the plan with open estimates and without |
//! | `-- --routes` | compare a decision among 1,000 routes with one that has a single route |
//! | `-- --against PROGRAM` | compare them with another build of this benchmark |
//! | `-- --top grpc_memory` | show where one case spends its instructions |
//!
//! For function names in `--top`, build with `cargo rustc --profile bench --bench counts -- -C strip=none`.
#![allow(clippy::disallowed_methods, reason = "tests and benchmarks measure with whatever clock they like")]

mod cases;
mod leases;
mod plan;
mod released;
mod wire;

#[allow(dead_code, reason = "the tests use more of it")]
#[path = "../../tests/it/support/mod.rs"]
mod support;

use anyhow::{Context as _, anyhow, bail, ensure};
use cases::Case;
use std::path::Path;
use std::process::{Command, ExitCode};

/// The daemon's allocator.
#[global_allocator]
static ALLOC: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Extra decisions in the second run.
const DECISIONS: u32 = 400;
/// Decisions of the first run: tables have grown, and code has run once.
const WARM_UP: u32 = 600;
const TOLERANCE_PERCENT: u64 = 4;
/// The most that a plan may take of the last release's instructions, in the daemon and in Redis.
const PLAN_PERCENT: [u64; 2] = [103, 103];
/// The most that a decision among many routes may take of one with a single route.
const ROUTES_PERCENT: u64 = 120;
/// How many lines `--top` shows.
const TOP: usize = 60;

fn main() -> anyhow::Result<ExitCode> {
    // What `cargo bench` itself adds.
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        // The test runner and others list targets this way; there is nothing to list.
        ["--list", ..] => Ok(ExitCode::SUCCESS),
        ["--run", case, decisions] => {
            cases::run(case_of(case)?, decisions.parse()?);
            Ok(ExitCode::SUCCESS)
        }
        ["--top", case] => top(case_of(case)?),
        ["--against", program] => compare(Path::new(program)),
        ["--plan", daemon] => compare_plan(Path::new(daemon)),
        ["--estimates"] => compare_estimates(),
        ["--routes"] => compare_routes(),
        [] => {
            let (counts, daemon) = released::build()?;
            let are_good = [compare(&counts)?, compare_plan(&daemon)?] == [ExitCode::SUCCESS; 2];
            Ok(if are_good { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
        _ => bail!(
            "want nothing, --plan DAEMON, --estimates, --routes, --against PROGRAM, or --top CASE; cases: {}",
            names().join(", ")
        ),
    }
}

fn names() -> Vec<&'static str> {
    Case::ALL.into_iter().chain(Case::OF_ROUTES).map(Case::name).collect()
}

fn case_of(name: &str) -> anyhow::Result<Case> {
    let case = Case::ALL.into_iter().chain(Case::OF_ROUTES).find(|case| case.name() == name);
    case.with_context(|| format!("no case `{name}`; there are {}", names().join(", ")))
}

fn compare(earlier: &Path) -> anyhow::Result<ExitCode> {
    let (this, mut slower) = (std::env::current_exe()?, Vec::new());
    println!("| case | instructions | before | ratio |\n| --- | --- | --- | --- |");
    for case in Case::ALL {
        let (now, before) = (count(&this, case)?, count(earlier, case)?);
        println!("| `{}` | {now} | {before} | {:.3} |", case.name(), now as f64 / before as f64);
        if case.is_repeatable() && now * 100 > before * (100 + TOLERANCE_PERCENT) {
            slower.push(case.name());
        }
    }
    if slower.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    println!("\nover {TOLERANCE_PERCENT}% more than before: {}; `--top CASE` shows where", slower.join(", "));
    Ok(ExitCode::FAILURE)
}

fn compare_plan(released: &Path) -> anyhow::Result<ExitCode> {
    let [now, before] = plan::count([(&support::daemon::binary(), false), (released.as_os_str(), false)])?;
    let rows = [("the daemon", now.daemon, before.daemon), ("Redis", now.redis, before.redis)];
    println!("\n| a plan in | instructions | before | ratio | at most |\n| --- | --- | --- | --- | --- |");
    let mut code = ExitCode::SUCCESS;
    for ((place, now, before), percent) in rows.into_iter().zip(PLAN_PERCENT) {
        println!(
            "| {place} | {now} | {before} | {:.3} | {:.2} |",
            now as f64 / before as f64,
            percent as f64 / 100.0
        );
        if now * 100 > before * percent {
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

fn compare_estimates() -> anyhow::Result<ExitCode> {
    let daemon = support::daemon::binary();
    let [with, without] = plan::count([(&daemon, true), (&daemon, false)])?;
    println!("| a plan in | with `estimate` | without |\n| --- | --- | --- |");
    println!("| the daemon | {} | {} |", with.daemon, without.daemon);
    println!("| Redis | {} | {} |", with.redis, without.redis);
    Ok(ExitCode::SUCCESS)
}

fn compare_routes() -> anyhow::Result<ExitCode> {
    let this = std::env::current_exe()?;
    let counts: Vec<u64> =
        Case::OF_ROUTES.iter().map(|case| count(&this, *case)).collect::<Result<_, _>>()?;
    println!("| case | instructions | ratio |\n| --- | --- | --- |");
    for (case, count) in Case::OF_ROUTES.iter().zip(&counts) {
        println!("| `{}` | {count} | {:.3} |", case.name(), *count as f64 / counts[0] as f64);
    }
    let is_flat = counts.iter().all(|count| count * 100 <= counts[0] * ROUTES_PERCENT);
    Ok(if is_flat { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn top(case: Case) -> anyhow::Result<ExitCode> {
    let folder = tempfile::tempdir()?;
    let out = folder.path().join("callgrind.out");
    let all = instructions(&std::env::current_exe()?, case, WARM_UP + DECISIONS, &out)?;
    let told = Command::new("callgrind_annotate").arg(&out).output().context("callgrind_annotate")?;
    let told = String::from_utf8_lossy(&told.stdout);
    println!("{all} instructions, the start and {} decisions", WARM_UP + DECISIONS);
    let lines = told.lines().filter(|line| line.contains('%') && line.contains(':'));
    lines.take(TOP).for_each(|line| println!("{line}"));
    Ok(ExitCode::SUCCESS)
}

/// Instructions per decision.
fn count(program: &Path, case: Case) -> anyhow::Result<u64> {
    let run = |decisions: u32| {
        let folder = tempfile::tempdir()?;
        instructions(program, case, decisions, &folder.path().join("callgrind.out"))
    };
    let (few, many) = std::thread::scope(|both| {
        let few = both.spawn(|| run(WARM_UP));
        let many = run(WARM_UP + DECISIONS);
        (few.join(), many)
    });
    let (few, many) = (few.map_err(|_| anyhow!("a run has panicked"))??, many?);
    ensure!(many > few, "{}: {few} instructions for few decisions, {many} for many", case.name());
    Ok((many - few) / u64::from(DECISIONS))
}

/// Runs a build of this benchmark under callgrind.
fn instructions(program: &Path, case: Case, decisions: u32, out: &Path) -> anyhow::Result<u64> {
    let mut command = Command::new("valgrind");
    command
        .args(["--tool=callgrind", "--fair-sched=yes", "--combine-dumps=yes"])
        .arg(format!("--callgrind-out-file={}", out.display()))
        .arg(program)
        .args(["--run", case.name(), &decisions.to_string()]);
    let output = command.output().context("valgrind does not start; install it (Debian: valgrind)")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}:\n{said}", case.name());
    let collected = said.lines().find_map(|line| line.split_once("Collected : "));
    let (_, count) = collected.with_context(|| format!("callgrind has counted nothing:\n{said}"))?;
    Ok(count.trim().parse()?)
}
