//! The `cluster` command, and the hidden commands that run its daemons.

use super::answers::{self, Layout};
use super::files::Files;
use super::folder::folder_owner;
use super::options::Options;
use super::pass_marks::MarkFlags;
use super::run::run;
use super::scenario::{Expect, Scenario};
use super::verdict::{self, EXIT_HELD, EXIT_NO_VERDICT};
use super::{attach, disk, netns, scenario};
use anyhow::{Context as _, ensure};
use quorate::cli::out;
use quorate_bugs::Bug;
use quorate_checks::judge::command::ShowArgs;
use quorate_config::policies;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

/// Run real daemons and Redis servers through a scenario of faults, or test a cluster that exists already.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The scenario: one of `--list`, or a file
    #[arg(long, value_name = "NAME|FILE", required_unless_present_any = ["list", "clean", "attach", "answers"])]
    pub scenario: Option<String>,
    /// Let an application call these policies, in place of the scenario's policies and load
    #[arg(long, value_name = "FILE", requires = "scenario", conflicts_with_all = ["attach", "answers"])]
    pub policies: Option<PathBuf>,
    #[command(flatten)]
    pub files: Files,
    #[command(flatten)]
    pub marks: MarkFlags,
    /// Judge every answer of 250 tenants' random histories instead. Odd seeds have faults.
    #[arg(long, value_name = "LAYOUT", conflicts_with_all = ["scenario", "attach", "netns", "report", "MarkFlags"])]
    pub answers: Option<Layout>,
    /// With `--answers`, use one region without a fault, where every answer to 200 tenants must be that of a
    /// plain counter
    #[arg(long, requires = "answers")]
    pub one_region: bool,
    /// With `--answers`, draw policies with `yield`, `fair_by` and `pause_max`
    #[arg(long, requires = "answers")]
    pub sharing: bool,
    /// List the scenarios that come with the program
    #[arg(long)]
    pub list: bool,
    /// Remove namespaces, bridges, disks and folders that killed runs left behind
    #[arg(long)]
    pub clean: bool,
    /// The `quorate` binary [default: beside this program, then $PATH]
    #[arg(long, value_name = "PATH")]
    pub quorate: Option<PathBuf>,
    /// Where to write the report [default: quorate-chaos-NAME.html]
    #[arg(long, value_name = "FILE.html")]
    pub report: Option<PathBuf>,
    /// Keep logs, data and history there
    #[arg(long, value_name = "DIR")]
    pub keep: Option<PathBuf>,
    /// Network namespaces and nftables instead of proxies between regions (needs root)
    #[arg(long)]
    pub netns: bool,
    /// Run daemons with a deliberate bug, which must be caught
    #[arg(long, value_name = "BUG")]
    pub plant: Option<Bug>,
    /// Chooses followers and paces requests, or draws the histories
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
    #[command(flatten)]
    pub attached: attach::Attach,
    #[command(flatten, next_help_heading = "With --answers")]
    pub show: ShowArgs,
}

/// A daemon with a deliberate bug, in place of `quorate serve`.
#[derive(Clone, Debug, clap::Args)]
pub struct Planted {
    /// The bug
    pub bug: Bug,
    /// The region's configuration
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
}

/// Runs a daemon with a deliberate bug.
pub fn planted(args: &Planted) -> anyhow::Result<ExitCode> {
    quorate_bugs::plant_everywhere(args.bug).map_err(anyhow::Error::msg)?;
    serve(&quorate::cli::serve::Args { config: args.config.clone() })
}

/// Runs a daemon, like `quorate serve`.
pub fn serve(args: &quorate::cli::serve::Args) -> anyhow::Result<ExitCode> {
    quorate::cli::serve::run(args)
}

/// Runs the command until it ends or a signal stops it. An error means that there is no verdict.
pub fn main(args: &Args) -> anyhow::Result<ExitCode> {
    let runtime = runtime()?;
    let code = runtime.block_on(async {
        tokio::select! {
            done = command(args) => done,
            // An attached run stops by itself, since it has customers to remove.
            stopped = stopped(), if !args.attached.is_wanted() => stopped.map(|()| EXIT_NO_VERDICT),
        }
    });
    // Dropping the runtime's tasks kills the child processes and removes the run's files.
    drop(runtime);
    code.map(ExitCode::from)
}

pub(super) fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("cannot start a runtime")
}

async fn command(args: &Args) -> anyhow::Result<u8> {
    if args.clean {
        let removed = clean()?;
        removed.iter().for_each(|what| out::write(format_args!("removed {what}\n")));
        out::write(format_args!("{} left-overs removed\n", removed.len()));
        return Ok(EXIT_HELD);
    }
    if args.list {
        for (name, text) in scenario::BUILT_IN {
            let scenario = scenario::parse(Path::new(name), text)?;
            out::write(format_args!("{name:<28} {:>4} s  {}\n", scenario.length.as_secs(), scenario.title));
        }
        return Ok(EXIT_HELD);
    }
    if let Some(folder) = args.report.as_deref().and_then(Path::parent) {
        ensure!(Path::new(".").join(folder).is_dir(), "--report: there is no folder {}", folder.display());
    }
    if args.attached.is_wanted() {
        return attach::run(&args.attached, (&args.files, &args.marks), args.seed, args.report.as_deref())
            .await;
    }
    if let Some(layout) = args.answers {
        let history = answers::run(layout, (args.one_region, args.sharing), &options(args)?).await?;
        return args.show.print([Ok((format!("seed {}", args.seed), history))]);
    }
    let name = args.scenario.as_deref().context("--scenario names what to run")?;
    let mut scenario = with_own_files(scenario::load(name)?, args)?;
    scenario.expect.pass_marks.0.extend(args.marks.read(&scenario.policies)?.0);
    let outcome = run(&scenario, &Options { replay: replay(name, args), ..options(args)? }).await?;
    let kept = outcome.folder.kept();
    verdict::conclude(&outcome.history, &scenario.expect, args.report.as_deref(), &scenario.name, kept)
}

/// The scenario, or only its topology and its timeline if the user has given `--policies`.
fn with_own_files(scenario: Scenario, args: &Args) -> anyhow::Result<Scenario> {
    let Some(file) = &args.policies else {
        ensure!(args.files.flags().is_empty(), "--customers and --policy need --policies or --attach");
        return Ok(scenario);
    };
    let policies = policies::load(file, Some(&scenario.topology.serving_regions()))?;
    let (business, mut expect) =
        (args.files.business(&policies)?, Expect { must: Vec::new(), ..scenario.expect });
    expect.pass_marks.0.retain(|(_, policy), _| policy.is_none());
    let about = format!("An application calls the policies of {}.", file.display());
    let mut own = Scenario { about, policies, customers: Vec::new(), loads: Vec::new(), expect, ..scenario };
    own.add(business).context("--policies: choose another scenario")?;
    Ok(own)
}

fn options(args: &Args) -> anyhow::Result<Options> {
    args.plant.map(quorate_bugs::check_hooks).transpose().map_err(anyhow::Error::msg)?;
    Ok(Options {
        binary: if args.plant.is_some() {
            std::env::current_exe()?
        } else {
            binary(args.quorate.as_deref())?
        },
        plant: args.plant,
        folder: args.keep.clone(),
        namespaces: args.netns,
        seed: args.seed,
        ..Options::default()
    })
}

/// Waits for SIGINT or SIGTERM.
pub(super) async fn stopped() -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
    tokio::select! {
        stopped = tokio::signal::ctrl_c() => stopped.context("cannot listen for SIGINT")?,
        _ = terminate.recv() => {}
    }
    eprintln!("stopped: removing what runs");
    Ok(())
}

/// The command line that repeats this run.
fn replay(scenario: &str, args: &Args) -> String {
    let mut command = format!("quorate-chaos cluster --scenario {scenario} --seed {}", args.seed);
    if let Some(file) = &args.policies {
        command.push_str(&format!(" --policies {}{}", quoted(file), args.files.flags()));
    }
    command.push_str(&args.marks.flags());
    if args.netns {
        command.push_str(" --netns");
    }
    if let Some(bug) = args.plant {
        command.push_str(&format!(" --plant {bug}"));
    }
    command
}

/// A file's name as one word of a shell.
pub(super) fn quoted(file: &Path) -> String {
    format!("'{}'", file.display().to_string().replace('\'', "'\\''"))
}

pub(super) fn binary(given: Option<&Path>) -> anyhow::Result<PathBuf> {
    if let Some(given) = given {
        return std::path::absolute(given).with_context(|| format!("--quorate {}", given.display()));
    }
    let beside = std::env::current_exe()?.with_file_name("quorate");
    Ok(if beside.exists() { beside } else { PathBuf::from("quorate") })
}

/// Removes what killed runs left behind, and lists it.
fn clean() -> anyhow::Result<Vec<String>> {
    let mut removed = netns::clean()?;
    removed.extend(disk::clean());
    for entry in std::fs::read_dir(std::env::temp_dir())?.flatten() {
        if folder_owner(&entry.path()).is_some_and(|id| !id.exists()) {
            std::fs::remove_dir_all(entry.path())?;
            removed.push(format!("folder {}", entry.path().display()));
        }
    }
    Ok(removed)
}
