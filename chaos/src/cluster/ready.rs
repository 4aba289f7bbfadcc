//! `quorate-chaos ready`: one short trial for each of a few faults, on an operator's own policies.
//!
//! Each trial has a cluster of its own, so that what one fault withholds does not count against the next.

use super::application::Business;
use super::command::{binary, quoted, runtime, stopped};
use super::files::Files;
use super::kinds::{Kind, Timing};
use super::options::Options;
use super::pass_marks::MarkFlags;
use super::run::run;
use super::scenario::{Expect, Scenario, Topology};
use super::verdict::{EXIT_BROKEN, EXIT_HELD, EXIT_NO_VERDICT};
use anyhow::{Context as _, ensure};
use futures::StreamExt as _;
use quorate::cli::out;
use quorate_checks::figures::count;
use quorate_checks::invariants::PassMarks;
use quorate_checks::oracle::{History, RunInfo};
use quorate_checks::report::ready::{self, Trial};
use quorate_config::policies;
use quorate_quota::policy::RegionName;
use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

/// The longest first, so that none runs alone at the end.
const USUAL: [Kind; 12] = [
    Kind::RedisLost,
    Kind::ClusterFailover,
    Kind::MasterAway,
    Kind::RedisUpgrade,
    Kind::Switchover,
    Kind::LaggingFailover,
    Kind::PlannedFailover,
    Kind::Reshard,
    Kind::RegionCutOff,
    Kind::NoMajority,
    Kind::Deploy,
    Kind::None,
];
/// A partition outlasts the leases, and the customers reach the end of their plans during it.
const TIMING: Timing = Timing { lead: Duration::from_secs(12), lasts: Duration::from_secs(28) };
const LENGTH: Duration = Duration::from_secs(55);
/// More would overload one machine.
const REGIONS_MAX: usize = 9;
/// The region that faults hit.
const HIT: usize = 0;

/// Runs your policies through real faults, and says what each cost the customers and what would avoid that
#[derive(Clone, Debug, clap::Args)]
pub struct ReadyArgs {
    /// A policy file
    #[arg(value_name = "POLICIES.yaml")]
    policies: PathBuf,
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    marks: MarkFlags,
    /// Only these faults, or others [default: partitions, a deploy, a lost Redis, and its maintenance]
    #[arg(long, value_name = "KIND,...", value_delimiter = ',')]
    fault: Vec<Kind>,
    /// The regions' names, or their number. Faults hit the first [default: those of `weights`, or three]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = super::soak::region)]
    regions: Vec<RegionName>,
    /// Give each region a replica of its daemon
    #[arg(long)]
    replica: bool,
    /// The trials at a time [default: two for each core]
    #[arg(long, value_name = "N")]
    jobs: Option<NonZeroUsize>,
    /// Paces requests, and draws their costs
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// The `quorate` binary [default: beside this program, then $PATH]
    #[arg(long, value_name = "PATH")]
    quorate: Option<PathBuf>,
    /// Where to write the report
    #[arg(long, value_name = "FILE.html", default_value = "quorate-chaos-ready.html")]
    report: PathBuf,
    /// Keep each trial's logs, data and history there
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Print the findings as JSON
    #[arg(long)]
    json: bool,
}

impl ReadyArgs {
    /// The exit code is 1 if a promise was broken or a pass mark missed, and 2 if a trial has no verdict.
    ///
    /// # Errors
    /// A flag or a file is wrong, or the report cannot be written.
    pub fn run(&self) -> anyhow::Result<ExitCode> {
        let names = self.region_names()?;
        let policies = policies::load(&self.policies, Some(&names))?;
        let (business, kinds) = (self.files.business(&policies)?, self.kinds(names.len())?);
        let marks = &self.marks.read(&policies)?;
        let scenarios = kinds.iter().map(|kind| self.scenario(*kind, &names, &business));
        let (scenarios, info) = (scenarios.collect::<anyhow::Result<Vec<_>>>()?, self.run_info(&names));
        let binary = binary(self.quorate.as_deref())?;
        check_program(&binary, "quorate", "build it, or name it with --quorate")?;
        check_program(Path::new("redis-server"), " server", "install Redis 7 or newer")?;
        if let Some(keep) = &self.keep {
            std::fs::create_dir_all(keep).with_context(|| format!("--keep {}", keep.display()))?;
        }
        let write = |trials: &[Trial]| {
            let written = std::fs::write(&self.report, ready::html(&info, trials, marks));
            written.with_context(|| format!("cannot write {}", self.report.display()))
        };
        write(&Vec::from_iter(
            kinds.iter().map(|kind| trial(*kind, Err(anyhow::anyhow!("it has not ended")), marks)),
        ))?;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let jobs = self.jobs.map_or(2 * cores, usize::from);
        eprintln!("{}, {jobs} at a time; each takes a minute or two", count(kinds.len(), "trial"));
        let trials = futures::stream::iter(kinds.iter().zip(&scenarios)).map(async |(kind, scenario)| {
            let folder = self.keep.as_ref().map(|keep| keep.join(kind.name()));
            let (binary, seed) = (binary.clone(), self.seed);
            let options =
                Options { binary, folder, seed, quiet: true, logs_less: true, ..Options::default() };
            let history = run(scenario, &options).await.map(|finished| finished.history);
            eprintln!("the trial `{}` has ended", kind.name());
            (*kind, trial(*kind, history, marks))
        });
        // Dropping the runtime kills the child processes and removes the run's files.
        let ended = runtime()?.block_on(async {
            tokio::select! {
                stopped = stopped() => stopped.map(|()| None),
                trials = trials.buffer_unordered(jobs).collect::<Vec<_>>() => Ok(Some(trials)),
            }
        });
        let Some(mut trials) = ended? else { return Ok(ExitCode::from(EXIT_NO_VERDICT)) };
        trials.sort_by_key(|(kind, _)| *kind);
        let trials = Vec::from_iter(trials.into_iter().map(|(_, trial)| trial));
        write(&trials)?;
        Ok(ExitCode::from(self.conclude(&info, &trials, marks)))
    }

    fn conclude(&self, info: &RunInfo, trials: &[Trial], marks: &PassMarks) -> u8 {
        match self.json {
            true => out::write(format_args!("{:#}\n", serde_json::json!({ "trials": trials }))),
            false => out::write(format_args!(
                "{}report: {}\n",
                ready::text(info, trials, marks),
                self.report.display()
            )),
        }
        match () {
            () if trials.iter().any(Trial::has_failed) => EXIT_BROKEN,
            () if trials.iter().any(|trial| trial.failure.is_some()) => EXIT_NO_VERDICT,
            () => EXIT_HELD,
        }
    }

    /// The first is the one that faults hit.
    fn region_names(&self) -> anyhow::Result<Vec<RegionName>> {
        let mut names = self.regions.clone();
        if let [only] = &names[..]
            && let Ok(count) = only.parse::<usize>()
        {
            ensure!(
                (1..=REGIONS_MAX).contains(&count),
                "--regions: give 1 to {REGIONS_MAX}; `rehearse` simulates more"
            );
            names = (1..=count).map(|number| format!("region-{number}").into()).collect();
        }
        if names.is_empty() {
            let weighted = policies::load(&self.policies, None)?
                .into_iter()
                .flat_map(|policy| policy.weights.into_keys());
            names.extend(BTreeSet::from_iter(weighted));
        }
        if names.is_empty() {
            names.extend(["ap-south", "eu-west", "us-east"].map(RegionName::from));
        }
        ensure!(
            names.len() <= REGIONS_MAX && BTreeSet::from_iter(&names).len() == names.len(),
            "--regions: name at most {REGIONS_MAX}, each once; `rehearse` simulates more"
        );
        Ok(names)
    }

    fn kinds(&self, regions: usize) -> anyhow::Result<Vec<Kind>> {
        let mut kinds = if self.fault.is_empty() { USUAL.to_vec() } else { self.fault.clone() };
        if self.fault.is_empty() {
            kinds.retain(|kind| regions > 1 || !kind.needs_other_regions());
        }
        let mut seen = BTreeSet::new();
        kinds.retain(|kind| seen.insert(*kind));
        kinds.iter().try_for_each(|kind| kind.check_regions(regions))?;
        Ok(kinds)
    }

    fn scenario(&self, kind: Kind, names: &[RegionName], business: &Business) -> anyhow::Result<Scenario> {
        let mut topology = Topology::apart(names);
        let hit = topology.regions.iter().position(|name| *name == names[HIT]).context("no region")?;
        kind.equip(&mut topology, hit);
        // Replicas make a failover dearer, and a Redis Cluster comes with them.
        topology.replicas.extend((kind == Kind::ClusterFailover).then_some(hit));
        topology.replicas.extend((0..names.len()).filter(|_| self.replica));
        Ok(Scenario {
            name: kind.name(),
            title: kind.name(),
            length: LENGTH,
            timeline: kind.timeline(Some(hit), 0..names.len(), TIMING),
            expect: Expect { errors: kind.errors(), ..Expect::default() },
            application: Some(business.clone()),
            ..Scenario::idle(topology, business.offer.policies.clone())
        })
    }

    fn run_info(&self, names: &[RegionName]) -> RunInfo {
        let faults = Vec::from_iter(self.fault.iter().map(|kind| kind.name())).join(",");
        let mut replay = format!("quorate-chaos ready {}{}", quoted(&self.policies), self.files.flags());
        replay += &format!(" --regions {} --seed {}", names.join(","), self.seed);
        replay.extend((!faults.is_empty()).then(|| format!(" --fault {faults}")));
        replay.extend(self.replica.then_some(" --replica"));
        replay += &self.marks.flags();
        RunInfo {
            title: format!("Is {} ready?", self.policies.display()),
            about: format!(
                "Real daemons in {}. Faults hit {}. An application's customers reach the end of their plans, spend \
                 credit, buy more, change plans, call all regions and compete for shared limits, \
                 for {} s in each trial.",
                count(names.len(), "region"),
                names[HIT],
                LENGTH.as_secs(),
            ),
            replay,
        }
    }
}

/// Each trial would fail without it, and their report would replace the last one.
fn check_program(program: &Path, version_has: &str, fix: &str) -> anyhow::Result<()> {
    let version = Command::new(program).arg("--version").output();
    let is_right = version.is_ok_and(|said| String::from_utf8_lossy(&said.stdout).contains(version_has));
    ensure!(is_right, "{} is missing, or is another program; {fix}", program.display());
    Ok(())
}

fn trial(kind: Kind, history: anyhow::Result<History>, marks: &PassMarks) -> Trial {
    let replica = if kind == Kind::ClusterFailover { ". Its daemon has a replica" } else { "" };
    Trial::of(kind.name(), kind.about() + replica, history, marks)
}
