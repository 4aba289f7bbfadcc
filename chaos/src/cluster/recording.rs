//! Sends the load and records the history, for a scenario and for `--attach` alike.

use super::admin::Admin;
use super::application::Http;
use super::progress::Progress;
use super::sampler::Sampler;
use super::versions::{ClusterConfig, ConfigChange, renewal, version, versions};
use super::wakeups::WakeupMonitor;
use crate::workload::{Load, Recorder, Target, Workload};
use futures::future::OptionFuture;
use quorate_checks::application::Application;
use quorate_checks::oracle::{FaultSpan, History, LimitVersion, WatchedLimit};
use quorate_quota::amount::Micros;
use quorate_quota::policy::RegionName;
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// A run in progress.
pub struct Recording<'r> {
    pub recorder: Arc<Recorder>,
    pub began: Instant,
    /// The Unix time of `began`.
    began_wall: Micros,
    /// Tasks that run until [`Self::stop`].
    pub background: JoinSet<()>,
    regions: &'r [RegionName],
    initial: ClusterConfig<'r>,
    limit_names: Vec<String>,
    /// Each load with its index into `limit_names`.
    pub loads: Vec<(Load, usize)>,
    sampler: Arc<Sampler>,
    wakeups: Arc<WakeupMonitor>,
}

impl<'r> Recording<'r> {
    /// Starts the run's clock and begins to sample the cluster.
    pub fn start(
        admin: &Admin,
        regions: &'r [RegionName],
        initial: ClusterConfig<'r>,
        loads: &[Load],
    ) -> Self {
        let (limit_names, loads) = limits(loads);
        let recorder = Arc::new(Recorder::new(regions.len(), limit_names.len()));
        let began = Instant::now();
        for (load, limit) in &loads {
            if let Some(version) = version(initial, load, regions, Micros::ZERO) {
                recorder.set_limit(*limit, &version);
            }
        }
        let sampler = Arc::new(Sampler::default());
        let mut background = JoinSet::new();
        background.spawn({
            let (sampler, recorder) = (Arc::clone(&sampler), Arc::clone(&recorder));
            let (admin, loads) = (admin.clone(), loads.clone());
            async move { sampler.poll(&admin, &loads, &recorder).await }
        });
        let wakeups = WakeupMonitor::spawn(&mut background);
        Self {
            recorder,
            began,
            began_wall: quorate_clock::wall(),
            background,
            regions,
            initial,
            limit_names,
            loads,
            sampler,
            wakeups,
        }
    }

    pub fn show_progress(
        &mut self,
        progress: &Progress,
        active_faults: Box<dyn Fn() -> Vec<String> + Send + Sync>,
    ) {
        let regions = self.region_names();
        progress.spawn_updates(&mut self.background, &self.recorder, &self.sampler, active_faults, &regions);
    }

    /// Runs every load and the application to their ends. The application calls the regions of these numbers.
    pub async fn send(
        &self,
        targets: Vec<Target>,
        seed: u64,
        application: Option<&Application<'_, Http>>,
        called: &[usize],
    ) -> anyhow::Result<()> {
        let count = |region: usize, outcome| self.recorder.count(called[region], outcome);
        let workload = Workload { loads: self.loads.clone(), targets, seed };
        let calls = OptionFuture::from(application.map(|own| own.play(self.began, self.began_wall, &count)));
        tokio::join!(workload.run(Arc::clone(&self.recorder), self.began), calls).0
    }

    /// Stops the background tasks, and returns the time at which the run ended.
    pub async fn stop(&mut self) -> Micros {
        let end = self.recorder.now();
        self.background.shutdown().await;
        end
    }

    /// The history, without a title, parameters, logs or notes.
    pub fn into_history(self, end: Micros, faults: Vec<FaultSpan>, changes: &[ConfigChange]) -> History {
        let limits = self.limit_names.iter().enumerate().map(|(limit, name)| {
            let load = self.loads.iter().find(|(_, index)| *index == limit);
            let versions = load.map(|(load, _)| versions(self.initial, changes, load, self.regions));
            let renewal =
                load.and_then(|(load, _)| renewal(self.initial.policies, load, self.began_wall, end));
            let editions = versions.into_iter().flatten().map(|version| LimitVersion { renewal, ..version });
            WatchedLimit { name: name.clone(), editions: editions.collect() }
        });
        History {
            regions: self.region_names(),
            limits: limits.collect(),
            healed: healed(&faults),
            faults,
            samples: self.sampler.take(),
            wakes: self.wakeups.late_wakeups(),
            end,
            newcomers: self.loads.iter().filter(|(load, _)| load.is_newcomer()).map(|(_, n)| *n).collect(),
            wall_start: self.began_wall,
            ..self.recorder.take()
        }
    }

    fn region_names(&self) -> Vec<String> {
        self.regions.iter().map(ToString::to_string).collect()
    }
}

/// Returns the names of the distinct buckets, and each load with the index of its bucket.
fn limits(loads: &[Load]) -> (Vec<String>, Vec<(Load, usize)>) {
    let mut names: Vec<String> = Vec::new();
    let numbered = loads.iter().map(|load| {
        let name = load.limit_name();
        let number = names.iter().position(|known| *known == name).unwrap_or_else(|| {
            names.push(name);
            names.len() - 1
        });
        (load.clone(), number)
    });
    let numbered = numbered.collect();
    (names, numbered)
}

/// When the last fault ended. `None` if there was no fault, or one never ended.
fn healed(spans: &[FaultSpan]) -> Option<Micros> {
    spans.iter().map(|span| span.to).collect::<Option<Vec<Micros>>>()?.into_iter().max()
}
