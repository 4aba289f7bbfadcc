//! `quorate-chaos soak`: one cluster, and one round after another for as long as the user asks.
//!
//! A round is a scenario: the `schedule` draws its fault and `tenants` makes its load. It is judged like any
//! other and added to a [`Tally`]. Then its history is dropped, apart from what `carry` keeps for the judge
//! of later rounds. `resources` samples the processes all the while. In place of a fault, a round may have
//! one of the `pairs` of routine events, after which `routine` demands that nothing is withheld or marked.

mod carry;
mod pairs;
mod resources;
mod rounds;
mod routine;
mod schedule;
mod tenants;

use super::command::{binary, quoted, runtime, stopped};
use super::files::Files;
use super::kinds::Kind;
use super::options::Options;
use super::pass_marks::MarkFlags;
use super::scenario::{Expect, Persistence, RTT, Scenario, Topology};
use super::sync::lock;
use super::verdict::{self, EXIT_BROKEN, EXIT_HELD, EXIT_NO_VERDICT};
use anyhow::ensure;
use pairs::ROUTINE;
use quorate::cli::out;
use quorate_checks::invariants::Overall;
use quorate_checks::oracle::RunInfo;
use quorate_checks::report;
use quorate_checks::tally::Tally;
use quorate_config::{self as config, REGIONS_MAX, decode, policies};
use quorate_quota::policy::{Policy, RegionName};
use rounds::Soak;
use schedule::{RECOVERY, SPARED, Schedule, WATCHED};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tenants::Tenants;

const DEFAULT_POLICIES: &str = include_str!("../../soak/policies.yaml");
const DEFAULT_PLANS: &str = include_str!("../../soak/plans.yaml");
const DURATION_MAX: Duration = Duration::from_secs(30 * 86_400);
const REGIONS_MIN: usize = 3;

/// Runs real daemons and Redis servers through random faults for a long time, and charts what they use
#[derive(Clone, Debug, clap::Args)]
pub struct SoakArgs {
    /// For how long to begin new rounds, such as `20m` or `2h`. A round takes about a minute
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration)]
    duration: Duration,
    /// Draws the faults, and paces requests
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// A policy file, which an application calls too [default: a billed plan and some other limits]
    #[arg(long, value_name = "FILE")]
    policies: Option<PathBuf>,
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    marks: MarkFlags,
    /// Only these faults
    #[arg(long, alias = "accident", value_name = "KIND,...", value_delimiter = ',')]
    fault: Vec<Kind>,
    /// Draw two routine events for each round, seconds apart: deploys, failovers, restarts of Redis, reshards
    /// and restores. Bills must stay exact, with nothing withheld or marked
    #[arg(long)]
    pairs: bool,
    /// How often the application calls, as a percentage of its usual pace
    #[arg(long, value_name = "PERCENT", default_value_t = 100, value_parser = 10..=2_000)]
    load: i64,
    /// Give each region a replica of its daemon
    #[arg(long)]
    replica: bool,
    /// The regions' names, which `weights` may use
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = region)]
    #[arg(default_value = "ap-south,eu-west,us-east")]
    regions: Vec<RegionName>,
    /// Only print the faults that the seed draws
    #[arg(long)]
    schedule: bool,
    /// The `quorate` binary [default: beside this program, then $PATH]
    #[arg(long, value_name = "PATH")]
    quorate: Option<PathBuf>,
    /// Where to write the report, after every round
    #[arg(long, value_name = "FILE.html", default_value = "quorate-chaos-soak.html")]
    report: PathBuf,
    /// Keep the data there, and the logs, history and report of the first rounds that break a promise
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
}

fn duration(text: &str) -> Result<Duration, String> {
    config::duration(text, Duration::from_secs(1), DURATION_MAX)
}

pub(super) fn region(text: &str) -> Result<RegionName, String> {
    decode::name(text).map(RegionName::from).map_err(|invalid| invalid.to_string())
}

impl SoakArgs {
    /// Runs until the time is up, a signal stops it or a round cannot be played. It reports in each case.
    ///
    /// # Errors
    /// A flag or the policy file is wrong, or the report cannot be written.
    pub fn run(&self) -> anyhow::Result<ExitCode> {
        let mut scenario = self.cluster()?;
        let (tenants, notes) = self.callers(&mut scenario)?;
        let regions = &scenario.topology.regions;
        let schedule = match self.pairs {
            true => Schedule::of_pairs(self.seed, &self.routine()?, regions.len()),
            false => Schedule::new(self.seed, &self.fault, regions.len()),
        };
        if self.schedule {
            out::write(format_args!("{}", schedule.text(self.duration, regions)));
            return Ok(ExitCode::from(EXIT_HELD));
        }
        let tally = Arc::new(Mutex::new(Tally::new(self.run_info(regions), regions, notes)));
        report::soak::write(&lock(&tally), &self.report)?;
        let (options, report) = (self.options()?, self.report.clone());
        let soak = Soak { scenario, options, tenants, tally: Arc::clone(&tally), report };
        // Dropping the runtime kills the child processes and removes the run's files.
        let ended = runtime()?.block_on(async {
            tokio::select! {
                biased;
                stopped = stopped() => stopped,
                done = soak.run(schedule, self.duration) => done,
            }
        });
        self.conclude(&mut lock(&tally), ended).map(ExitCode::from)
    }

    /// Gives the scenario an application, unless the default tenants suffice. Returns the tenants that send
    /// plain checks beside it, and why policies get no requests.
    fn callers(&self, scenario: &mut Scenario) -> anyhow::Result<(Tenants, Vec<String>)> {
        let (policies, regions) = (&scenario.policies, scenario.topology.regions.len());
        let mut tenants = Tenants::new(policies, &self.files.policy, regions, self.duration)?;
        let is_alone = self.has_only_application();
        if is_alone || self.policies.is_some() || self.files.customers.is_some() {
            match self.files.business(policies) {
                Ok(business) => {
                    tenants.make_way_for(&business.offer, is_alone);
                    scenario.application = Some(business);
                }
                Err(why) if self.files.customers.is_some() || is_alone => return Err(why),
                Err(why) => tenants.notes.push(format!("No application calls: {why}")),
            }
        }
        let notes = tenants.notes.clone();
        ensure!(
            scenario.application.is_some() || !tenants.is_empty(),
            "no policy can be loaded. {}",
            notes.join(". ")
        );
        Ok((tenants, notes))
    }

    /// The invariants of plain checks are about leases, and need a long calm after each fault.
    fn has_only_application(&self) -> bool {
        self.pairs || self.regions.len() == 1
    }

    /// The kinds of which pairs are made.
    fn routine(&self) -> anyhow::Result<Vec<Kind>> {
        let names = ROUTINE.map(Kind::name).join(", ");
        ensure!(self.fault.iter().all(|kind| ROUTINE.contains(kind)), "--fault: pairs are made of {names}");
        let usual = ROUTINE.into_iter().filter(|kind| self.replica || *kind != Kind::ReplicaDeploy);
        Ok(if self.fault.is_empty() { usual.collect() } else { self.fault.clone() })
    }

    fn conclude(&self, tally: &mut Tally, ended: anyhow::Result<()>) -> anyhow::Result<u8> {
        if let Err(error) = &ended {
            tally.failure = Some(format!("{error:#}"));
        }
        let written = report::soak::write(tally, &self.report);
        out::write(format_args!("{}", report::soak::text(tally, verdict::has_colour())));
        written?;
        out::write(format_args!("report: {}\n", self.report.display()));
        Ok(match tally.overall() {
            Overall::Broken => EXIT_BROKEN,
            Overall::Kept if ended.is_ok() => EXIT_HELD,
            _ => EXIT_NO_VERDICT,
        })
    }

    /// The scenario of every round, without its load and its fault.
    fn cluster(&self) -> anyhow::Result<Scenario> {
        let regions = Vec::from_iter(BTreeSet::from_iter(self.regions.iter().cloned()));
        ensure!(
            (regions.len() == 1 || (REGIONS_MIN..=REGIONS_MAX).contains(&regions.len()))
                && regions.len() == self.regions.len(),
            "--regions: name one, or {REGIONS_MIN} to {REGIONS_MAX}, each once"
        );
        let default = if self.has_only_application() { DEFAULT_PLANS } else { DEFAULT_POLICIES };
        let policies: Vec<Policy> = match &self.policies {
            Some(file) => policies::load(file, Some(&regions))?,
            None => policies::parse(Path::new("policies.yaml"), default, Some(&regions))?,
        };
        let pass_marks = self.marks.read(&policies)?;
        Ok(Scenario {
            expect: Expect { recovery: Some(RECOVERY), pass_marks, ..Expect::default() },
            ..Scenario::idle(self.topology(&regions)?, policies)
        })
    }

    fn topology(&self, names: &[RegionName]) -> anyhow::Result<Topology> {
        let (mut topology, regions) = (Topology::apart(names), names.len());
        let has = |kind| self.fault.contains(&kind);
        topology.replicas.extend((0..regions).filter(|_| self.replica || has(Kind::ReplicaDeploy)));
        if self.pairs {
            topology.redis.replica = true;
            topology.cluster.extend((regions > SPARED).then_some(SPARED));
            return Ok(topology);
        }
        topology.redis.persistence = Persistence::Aof;
        topology.sentinel.extend((regions > WATCHED).then_some(WATCHED));
        for kind in &self.fault {
            kind.check_regions(regions)?;
            kind.targets(regions).into_iter().for_each(|region| kind.equip(&mut topology, region));
        }
        ensure!(
            !(has(Kind::RedisRestart) && has(Kind::RedisRollback)),
            "--fault: redis-restart needs an append-only file, and redis-rollback a dump; name one of them"
        );
        let layouts = [topology.redis.replica, !topology.sentinel.is_empty(), !topology.cluster.is_empty()];
        ensure!(
            regions > 1 || layouts.into_iter().filter(|is_needed| *is_needed).count() <= 1,
            "--fault: one region has either a plain Redis, Sentinel or a Cluster; name the faults of one of them"
        );
        Ok(topology)
    }

    fn options(&self) -> anyhow::Result<Options> {
        Ok(Options {
            binary: binary(self.quorate.as_deref())?,
            folder: self.keep.clone(),
            seed: self.seed,
            replay: self.replay(),
            logs_less: true,
            load_percent: Some(self.load),
            ..Options::default()
        })
    }

    fn run_info(&self, regions: &[RegionName]) -> RunInfo {
        let about = match regions.get(SPARED).zip(regions.get(WATCHED)) {
            None => "A real daemon.".into(),
            Some((spared, _)) if self.pairs => {
                format!("Real daemons, {RTT:?} apart. {spared} has a Redis Cluster.")
            }
            Some((spared, watched)) => format!(
                "Real daemons, {RTT:?} apart. {watched} has Sentinel. {spared} is never restarted, so that \
                 growth shows there."
            ),
        };
        RunInfo { title: format!("soak with seed {}", self.seed), about, replay: self.replay() }
    }

    /// The command line that repeats this run.
    fn replay(&self) -> String {
        let flags = [
            ("duration", format!("{}s", self.duration.as_secs())),
            ("seed", self.seed.to_string()),
            ("load", if self.load == 100 { String::new() } else { self.load.to_string() }),
            ("policies", self.policies.as_deref().map(quoted).unwrap_or_default()),
            ("fault", Vec::from_iter(self.fault.iter().map(|kind| kind.name())).join(",")),
            ("regions", self.regions.join(",")),
        ];
        let given = flags.iter().filter(|(_, value)| !value.is_empty());
        let mut start = format!("quorate-chaos soak{}{}", self.files.flags(), self.marks.flags());
        start
            .extend(self.replica.then_some(" --replica").into_iter().chain(self.pairs.then_some(" --pairs")));
        given.fold(start, |line, (flag, value)| format!("{line} --{flag} {value}"))
    }
}
