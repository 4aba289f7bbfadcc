//! `quorate-chaos soak`: one cluster, and one round after another for as long as the user asks.
//!
//! A round is a scenario: the `schedule` draws its fault and `tenants` makes its load. It is judged like any
//! other and added to a [`Tally`]. Then its history is dropped, apart from what `carry` keeps for the judge
//! of later rounds. `resources` samples the processes all the while. Without a user's policies, one
//! region has other faults and another judge, which are in `alone`.

mod alone;
mod carry;
mod resources;
mod rounds;
mod schedule;
mod tenants;

use super::command::{binary, quoted, runtime, stopped};
use super::files::Files;
use super::folder::Folder;
use super::kinds::Kind;
use super::options::Options;
use super::scenario::{Expect, Persistence, RTT, Scenario, Topology};
use super::sync::lock;
use super::verdict::{self, EXIT_BROKEN, EXIT_HELD, EXIT_NO_VERDICT};
use alone::{Accident, Findings, Plan};
use anyhow::ensure;
use clap::ValueEnum as _;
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
    /// A policy file, which an application calls too [default: a plan with usage, logins and a strict limit]
    #[arg(long, value_name = "FILE")]
    policies: Option<PathBuf>,
    #[command(flatten)]
    files: Files,
    /// Only these faults
    #[arg(long, value_name = "KIND,...", value_delimiter = ',')]
    fault: Vec<Kind>,
    /// With one region: only these accidents
    #[arg(long, value_name = "KIND,...", value_delimiter = ',', conflicts_with = "fault")]
    accident: Vec<Accident>,
    /// Give each region a replica of its daemon
    #[arg(long)]
    replica: bool,
    /// The regions' names, which `weights` may use. Without --policies, one region gets accidents in place
    /// of faults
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
        if let ([region], None) = (&self.regions[..], &self.policies) {
            return self.run_alone(region).map(ExitCode::from);
        }
        ensure!(self.accident.is_empty(), "--accident needs one name in --regions, and no --policies");
        let mut scenario = self.cluster()?;
        let (tenants, notes) = self.callers(&mut scenario)?;
        let regions = &scenario.topology.regions;
        let schedule = Schedule::new(self.seed, &self.fault, regions.len());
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

    /// Gives the scenario an application, if the policies are the user's. Returns the tenants that send plain
    /// checks beside it, and why policies get no requests.
    fn callers(&self, scenario: &mut Scenario) -> anyhow::Result<(Tenants, Vec<String>)> {
        let (policies, regions) = (&scenario.policies, scenario.topology.regions.len());
        let mut tenants = Tenants::new(policies, &self.files.policy, regions, self.duration)?;
        if self.policies.is_some() || self.files.customers.is_some() {
            match self.files.business(policies) {
                Ok(business) => {
                    tenants.make_way_for(&business.offer);
                    scenario.application = Some(business);
                }
                Err(why) if self.files.customers.is_some() || regions == 1 => return Err(why),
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

    fn run_alone(&self, region: &str) -> anyhow::Result<u8> {
        ensure!(
            self.files.flags().is_empty() && self.fault.is_empty(),
            "one region has its own policies and accidents; leave out --customers, --policy and --fault, or add --policies"
        );
        let accidents = if self.accident.is_empty() { Accident::value_variants() } else { &self.accident };
        let plan = Plan {
            binary: binary(self.quorate.as_deref())?,
            region: region.into(),
            has_replica: self.replica,
            accidents: accidents.to_vec(),
            seed: self.seed,
            duration: self.duration,
        };
        if self.schedule {
            for accident in plan.schedule().take(2 * accidents.len()) {
                out::write(format_args!("{}\n", accident.name()));
            }
            return Ok(EXIT_HELD);
        }
        let (folder, mut findings) = (Folder::new(self.keep.as_deref())?, Findings::default());
        let ended = runtime()?.block_on(async {
            tokio::select! {
                biased;
                stopped = stopped() => stopped,
                done = plan.run(folder.path(), &mut findings) => done,
            }
        });
        out::write(format_args!("{}", findings.text()));
        if let Err(error) = &ended {
            out::write(format_args!("The soak could not go on: {error:#}\n"));
        }
        Ok(match findings.broken.is_empty() {
            false => EXIT_BROKEN,
            true if ended.is_ok() && findings.has_rounds() => EXIT_HELD,
            true => EXIT_NO_VERDICT,
        })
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
        let policies: Vec<Policy> = match &self.policies {
            Some(file) => policies::load(file, Some(&regions))?,
            None => policies::parse(Path::new("policies.yaml"), DEFAULT_POLICIES, Some(&regions))?,
        };
        let mut topology = Topology::apart(&regions);
        topology.redis.persistence = Persistence::Aof;
        topology.sentinel.extend((regions.len() > WATCHED).then_some(WATCHED));
        topology.replicas.extend((0..regions.len()).filter(|_| self.replica));
        for kind in &self.fault {
            kind.check_regions(regions.len())?;
            kind.targets(regions.len()).into_iter().for_each(|region| kind.equip(&mut topology, region));
        }
        let layouts = [topology.redis.replica, !topology.sentinel.is_empty(), !topology.cluster.is_empty()];
        ensure!(
            regions.len() > 1 || layouts.into_iter().filter(|is_needed| *is_needed).count() <= 1,
            "--fault: one region has either a plain Redis, Sentinel or a Cluster; name the faults of one of them"
        );
        Ok(Scenario {
            expect: Expect { recovery: Some(RECOVERY), ..Expect::default() },
            ..Scenario::idle(topology, policies)
        })
    }

    fn options(&self) -> anyhow::Result<Options> {
        Ok(Options {
            binary: binary(self.quorate.as_deref())?,
            folder: self.keep.clone(),
            seed: self.seed,
            replay: self.replay(),
            logs_less: true,
            ..Options::default()
        })
    }

    fn run_info(&self, regions: &[RegionName]) -> RunInfo {
        let about = match regions.get(SPARED).zip(regions.get(WATCHED)) {
            None => "A real daemon.".into(),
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
            ("policies", self.policies.as_deref().map(quoted).unwrap_or_default()),
            ("fault", Vec::from_iter(self.fault.iter().map(|kind| kind.name())).join(",")),
            ("regions", self.regions.join(",")),
        ];
        let given = flags.iter().filter(|(_, value)| !value.is_empty());
        let start = format!(
            "quorate-chaos soak{}{}",
            self.files.flags(),
            if self.replica { " --replica" } else { "" }
        );
        given.fold(start, |line, (flag, value)| format!("{line} --{flag} {value}"))
    }
}
