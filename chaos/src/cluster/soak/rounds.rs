//! Plays and judges the rounds of a soak.

use super::carry::Carry;
use super::resources;
use super::schedule::{Round, Schedule};
use super::tenants::Tenants;
use crate::cluster::folder::Folder;
use crate::cluster::options::Options;
use crate::cluster::progress::Progress;
use crate::cluster::run::{record, register};
use crate::cluster::scenario::Scenario;
use crate::cluster::sync::lock;
use crate::cluster::testbed::Testbed;
use crate::cluster::usage::Export;
use crate::cluster::{logs, verdict};
use anyhow::Context as _;
use quorate_checks::invariants::{self, Judgement, Overall};
use quorate_checks::oracle::History;
use quorate_checks::report;
use quorate_checks::tally::{Cost, Tally};
use quorate_quota::amount::Micros;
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

/// What lasts from one round to the next.
struct Running {
    testbed: Arc<Testbed>,
    began: Instant,
    rows: Export,
    carry: Carry,
    kept: usize,
}

impl Soak {
    pub async fn run(&self, schedule: Schedule, duration: Duration) -> anyhow::Result<()> {
        let folder = Arc::new(Folder::new(self.options.folder.as_deref())?);
        eprintln!("starting {} regions", self.scenario.topology.founders);
        let testbed = Arc::new(Testbed::start(&self.scenario, &self.options, &folder).await?);
        let (began, mut background) = (Instant::now(), JoinSet::new());
        background.spawn(resources::sample(Arc::clone(&testbed), Arc::clone(&self.tally), began));
        let mut running =
            Running { testbed, began, rows: Export::default(), carry: Carry::default(), kept: 0 };
        for round in schedule.take_while(|round| round.number == 1 || began.elapsed() < duration) {
            let name = || format!("round {} ({})", round.number, round.kind.name());
            self.play(&mut running, &round, folder.kept()).await.with_context(name)?;
            report::soak::write(&lock(&self.tally), &self.report)?;
        }
        Ok(())
    }

    async fn play(&self, running: &mut Running, round: &Round, keep: Option<&Path>) -> anyhow::Result<()> {
        let load = self.tenants.load(round.number, round.length());
        let scenario = Scenario {
            name: format!("round {}", round.number),
            title: round.kind.name(),
            length: round.length(),
            customers: load.customers,
            loads: load.loads,
            timeline: round.timeline(),
            ..self.scenario.clone()
        };
        let testbed = Arc::clone(&running.testbed);
        revive(&testbed).await?;
        register(&testbed, &scenario).await?;
        let options = Options { seed: round.seed, round: Some(round.number), ..self.options.clone() };
        let (start, silent) = (running.began.elapsed(), Progress::new("", scenario.length, true));
        let mut history = record(&scenario, &options, &testbed, &silent, &mut running.rows).await?;
        running.carry.pass(&mut history);

        let judged = verdict::judge(&history, &scenario.expect);
        let is_evidence =
            invariants::overall(&history, &judged) == Overall::Broken && running.kept < KEPT_MAX;
        let evidence = keep.filter(|_| is_evidence).map(|keep| keep.join(format!("round-{}", round.number)));
        if let Some(folder) = &evidence {
            running.kept += 1;
            save(folder, &history, &judged)?;
        }
        empty_logs(&testbed, evidence.as_deref()).await?;

        let cost = Cost::of(&history, &judged);
        eprintln!("{}", report::soak::progress(round.number, &scenario.title, &cost, &judged));
        let mut tally = lock(&self.tally);
        logs::merge(&mut tally.outline.logs, &history.logs);
        tally.add(&scenario.title, Micros::from_duration(start), &history, &judged, &cost);
        Ok(())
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
