//! Plays and judges the rounds of a soak.

use super::carry::Carry;
use super::schedule::{Round, Schedule};
use super::tenants::Tenants;
use super::{resources, routine};
use crate::cluster::folder::Folder;
use crate::cluster::kinds::Kind;
use crate::cluster::options::Options;
use crate::cluster::progress::Progress;
use crate::cluster::redis::patiently;
use crate::cluster::run::{record, register};
use crate::cluster::scenario::{Expect, Scenario};
use crate::cluster::sync::lock;
use crate::cluster::testbed::Testbed;
use crate::cluster::usage::{self, Export};
use crate::cluster::{logs, verdict};
use anyhow::Context as _;
use quorate_checks::figures::count;
use quorate_checks::invariants::{self, Judgement, Overall};
use quorate_checks::oracle::History;
use quorate_checks::report;
use quorate_checks::tally::{Cost, Tally};
use quorate_quota::amount::Micros;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// `--keep` has the evidence of so many rounds.
const KEPT_MAX: usize = 20;

pub struct Soak {
    /// Without load and faults.
    pub scenario: Scenario,
    pub options: Options,
    pub tenants: Tenants,
    pub tally: Arc<Mutex<Tally>>,
    pub report: PathBuf,
}

/// A cluster, and what lasts from one of its rounds to the next.
struct Running {
    /// Samples it until it is dropped.
    _sampler: JoinSet<()>,
    testbed: Arc<Testbed>,
    /// When the soak began.
    began: Instant,
    first_round: usize,
    rows: Export,
    carry: Carry,
}

impl Soak {
    pub async fn run(&self, schedule: Schedule, duration: Duration) -> anyhow::Result<()> {
        let (folder, began) = (Folder::new(self.options.folder.as_deref())?, Instant::now());
        let (mut clusters, mut broken) = (BTreeMap::new(), 0);
        for round in schedule.take_while(|round| round.number == 1 || began.elapsed() < duration) {
            let name = || format!("round {} ({})", round.number, round.name());
            // One region cannot have both kinds of Redis, so a twin of it has the Redis Cluster.
            let is_twin =
                self.scenario.topology.founders == 1 && round.pair.is_some_and(|own| own.is_on_cluster);
            let mut running = match clusters.remove(&is_twin) {
                Some(running) => running,
                None => self.start(round.number, is_twin, began, folder.kept()).await?,
            };
            let keep = folder.kept().filter(|_| broken < KEPT_MAX);
            let is_broken = self.play(&mut running, &round, keep).await.with_context(name)?;
            broken += usize::from(is_broken);
            report::soak::write(&lock(&self.tally), &self.report)?;
            // What is withheld or marked would stay so, and break the later rounds too.
            if !(is_broken && round.pair.is_some() || round.kind == Kind::RestoreAfterKill) {
                clusters.insert(is_twin, running);
            }
        }
        Ok(())
    }

    async fn start(
        &self,
        first_round: usize,
        is_twin: bool,
        began: Instant,
        keep: Option<&Path>,
    ) -> anyhow::Result<Running> {
        let mut scenario = self.scenario.clone();
        scenario.topology.cluster.extend(is_twin.then_some(0));
        eprintln!("starting {}", count(scenario.topology.founders, "region"));
        let folder = Folder::new(keep.map(|keep| keep.join(format!("cluster-{first_round}"))).as_deref())?;
        let testbed = Arc::new(Testbed::start(&scenario, &self.options, &Arc::new(folder)).await?);
        let (mut sampler, suffix) = (JoinSet::new(), if is_twin { " (Cluster)" } else { "" });
        sampler.spawn(resources::sample(Arc::clone(&testbed), suffix, Arc::clone(&self.tally), began));
        let (rows, carry) = Default::default();
        Ok(Running { _sampler: sampler, testbed, began, first_round, rows, carry })
    }

    /// Returns whether the round has failed a check.
    async fn play(&self, running: &mut Running, round: &Round, keep: Option<&Path>) -> anyhow::Result<bool> {
        let on_cluster = round.number + 1 - running.first_round;
        let load = self.tenants.load(on_cluster, round.length());
        let scenario = Scenario {
            name: format!("round {}", round.number),
            title: round.name(),
            length: round.length(),
            customers: load.customers,
            loads: load.loads,
            timeline: round.timeline(),
            expect: Expect { errors: round.kind.errors(), ..self.scenario.expect.clone() },
            ..self.scenario.clone()
        };
        let testbed = Arc::clone(&running.testbed);
        revive(&testbed).await?;
        register(&testbed, &scenario).await?;
        let options = Options {
            seed: round.seed,
            round: Some(round.number),
            is_used: on_cluster > 1,
            ..self.options.clone()
        };
        let (start, silent) = (running.began.elapsed(), Progress::new("", scenario.length, true));
        let mut history = record(&scenario, &options, &testbed, &silent, &mut running.rows).await?;
        running.carry.pass(&mut history);

        let mut judged = verdict::judge(&history, &scenario.expect);
        if let (Some(ledger), Some(_)) = (&history.ledger, round.pair) {
            let before = std::mem::replace(&mut running.rows, patiently(|| usage::read(&testbed)).await?);
            judged.extend(routine::judge(ledger, &before, &running.rows));
        }
        if history.faults.iter().any(|fault| fault.from.to_duration() > scenario.length) {
            history.notes.push("the events were slow, so the last met no requests".into());
        }
        let overall = invariants::overall(&history, &judged);
        let is_broken = overall == Overall::Broken;
        let evidence = keep.filter(|_| is_broken).map(|keep| keep.join(format!("round-{}", round.number)));
        if let Some(folder) = &evidence {
            save(folder, &history, &judged)?;
        }
        empty_logs(&testbed, evidence.as_deref()).await?;

        let cost = Cost::of(&history, &judged);
        let excuse = if overall == Overall::TooBusy { ", on a machine that was too busy" } else { "" };
        eprintln!("{}{excuse}", report::soak::progress(round.number, &scenario.title, &cost, &judged));
        let mut tally = lock(&self.tally);
        logs::merge(&mut tally.outline.logs, &history.logs);
        tally.add(&scenario.title, Micros::from_duration(start), &history, &judged, &cost);
        Ok(is_broken)
    }
}

/// Starts the daemons that have ended by themselves, as a supervisor would. That has broken `quiet-logs`.
async fn revive(testbed: &Testbed) -> anyhow::Result<()> {
    for (region, site) in testbed.sites.iter().enumerate() {
        if !site.running.swap(true, Ordering::Relaxed) {
            site.daemon.lock().await.start()?;
            testbed.ready(region).await?;
        }
    }
    Ok(())
}

fn save(folder: &Path, history: &History, judged: &[Judgement]) -> anyhow::Result<()> {
    std::fs::create_dir_all(folder)?;
    std::fs::write(folder.join("history.json"), serde_json::to_vec(history)?)?;
    report::write(history, judged, &folder.join("report.html"))
}

/// So each round reads only its own lines, and the logs do not fill the disk.
async fn empty_logs(testbed: &Testbed, copy_to: Option<&Path>) -> anyhow::Result<()> {
    for site in &testbed.sites {
        for (daemon, role) in site.daemons().zip(["", "-replica"]) {
            let log = daemon.lock().await.settings.log_file();
            if let Some(folder) = copy_to {
                std::fs::copy(&log, folder.join(format!("{}{role}.log", site.name)))?;
            }
            std::fs::write(log, "")?;
        }
    }
    Ok(())
}
