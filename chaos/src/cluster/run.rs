//! Runs one scenario: starts the testbed, sends load, injects faults and collects the history.

use super::accounts;
use super::application::{Business, Http, REQUESTS_MAX};
use super::folder::Folder;
use super::injector::FaultInjector;
use super::logs;
use super::options::Options;
use super::progress::Progress;
use super::recording::Recording;
use super::scenario::Scenario;
use super::sync::lock;
use super::testbed::Testbed;
use super::usage::{self, Export};
use super::versions::ClusterConfig;
use quorate_checks::application::{Application, Setting};
use quorate_checks::invariants::late_without_fault;
use quorate_checks::oracle::{FaultSpan, History, Params, RunInfo};
use quorate_quota::amount::Micros;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often to check for daemons that have exited.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REGISTER_WITHIN: Duration = Duration::from_secs(15);
/// What disks and processes add to a round trip.
const PROCESSING: Duration = Duration::from_millis(110);

#[derive(Debug)]
pub struct FinishedRun {
    pub history: History,
    /// Logs and data. A temporary folder is removed with its last reference.
    pub folder: Arc<Folder>,
}

pub async fn run(scenario: &Scenario, options: &Options) -> anyhow::Result<FinishedRun> {
    let folder = Arc::new(Folder::new(options.folder.as_deref())?);
    let progress = Progress::new(&scenario.title, scenario.length, options.quiet);
    progress.message(&format!("starting {} regions", scenario.topology.founders));
    let testbed = Testbed::start(scenario, options, &folder).await?;
    register(&testbed, scenario).await?;
    let history = record(scenario, options, &Arc::new(testbed), &progress, &mut Export::default()).await?;
    std::fs::write(folder.path().join("history.json"), serde_json::to_vec(&history)?)?;
    Ok(FinishedRun { history, folder })
}

/// A new cluster takes customers only once it has agreed on the time.
pub async fn register(testbed: &Testbed, scenario: &Scenario) -> anyhow::Result<()> {
    let deadline = Instant::now() + REGISTER_WITHIN;
    loop {
        match testbed.admin.register(scenario.topology.founders, &scenario.customers).await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            done => return done,
        }
    }
}

/// Plays the scenario on a running cluster. `rows` has the usage before it, and then that after it.
pub async fn record(
    scenario: &Scenario,
    options: &Options,
    testbed: &Arc<Testbed>,
    progress: &Progress,
    rows: &mut Export,
) -> anyhow::Result<History> {
    let topology = &scenario.topology;
    let (serving, members) = (testbed.serving(), topology.serving_regions());
    let initial = ClusterConfig { policies: &scenario.policies, members: &members };
    let http = http(testbed, &serving)?;
    let application = scenario.application.as_ref().map(|Business { offer, terms }| {
        let setting = Setting {
            regions: members.clone(),
            called: members.len(),
            terms: terms.clone(),
            prefix: options.round.map(|round| format!("round{round}-")).unwrap_or_default(),
            is_fresh: !options.is_used,
            length: Micros::from_duration(scenario.length),
            requests_max: REQUESTS_MAX,
            load_percent: options.load_percent.unwrap_or(100),
            seed: options.seed,
        };
        Application::new(&http, offer, setting)
    });
    if let Some(application) = &application {
        application.open().await?;
    }
    let mut recording = Recording::start(&testbed.admin, &topology.regions, initial, &scenario.loads);
    let injector = Arc::new(FaultInjector::new(testbed, &recording.recorder, scenario, options.seed));
    recording.background.spawn(watch_daemons(Arc::clone(&injector)));
    let shown = Arc::clone(&injector);
    recording.show_progress(progress, Box::new(move || shown.journal.active_faults()));

    tokio::try_join!(
        recording.send(testbed.targets(), options.seed, application.as_ref(), &serving),
        Arc::clone(&injector).run(scenario, recording.began)
    )?;
    tokio::time::sleep_until(recording.began + scenario.length).await;
    injector.check_daemons().await;
    let end = recording.stop().await;
    progress.finish();

    let (changes, began) = (injector.reconfigurer.changes(), recording.began);
    let mut history = History {
        run: RunInfo {
            title: format!("cluster {}: {}", scenario.name, scenario.title),
            about: scenario.about.clone(),
            replay: options.replay.clone(),
        },
        params: Params { recovery: scenario.expect.recovery.map(Micros::from_duration), ..Params::default() },
        accounts: accounts::of(&scenario.policies, &recording.loads, &changes),
        serving,
        round_trip: Micros::from_duration(topology.longest_rtt() + PROCESSING),
        ..recording.into_history(end, injector.journal.spans(), &changes)
    };
    let has_usage = history.accounts.iter().any(|account| account.policy.keeps_usage.is_some());
    let is_well = history.faults.is_empty() || history.healed.is_some();
    if has_usage && is_well && accounts::keep_their_rows(&scenario.policies, &changes) {
        progress.message("reading usage");
        *rows = usage::audit(testbed, &mut history, rows).await?;
    }
    if let Some(application) = application {
        progress.message("reading bills and balances");
        let faults = history.faults.iter().map(|fault| among(&history.serving, fault)).collect();
        history.ledger = Some(application.close(began, faults, true).await?);
    }
    for (region, daemon) in
        (0..).zip(&testbed.sites).flat_map(|(at, site)| site.daemons().map(move |own| (at, own)))
    {
        let log = logs::read(&daemon.lock().await.settings.log_file());
        history.logs.extend(logs::summary(region, &log, &scenario.expect.errors));
        let start = history.wall_start;
        history
            .late_leases
            .extend(logs::late_leases(&log).map(|(from, to)| (region, (from - start, to - start))));
    }
    history.notes = std::mem::take(&mut *lock(&testbed.notes));
    if let late @ 1.. = late_without_fault(&history) {
        history.notes.push(format!(
            "late lease requests without a fault: {late}. The bound of `local` allows for them; check that the machine is not overloaded"
        ));
    }
    Ok(history)
}

/// The listeners of the `serving` regions.
fn http(testbed: &Testbed, serving: &[usize]) -> anyhow::Result<Http> {
    let urls =
        |region: &usize| testbed.sites[*region].listeners().iter().map(|at| format!("http://{at}")).collect();
    Http::new(serving.iter().map(urls).collect(), testbed.admin.of(serving))
}

/// A fault whose regions are numbered without the witnesses.
fn among(serving: &[usize], fault: &FaultSpan) -> FaultSpan {
    let regions = (0..serving.len()).filter(|at| fault.regions.contains(&serving[*at])).collect();
    FaultSpan { regions, ..fault.clone() }
}

async fn watch_daemons(injector: Arc<FaultInjector>) {
    loop {
        injector.check_daemons().await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
