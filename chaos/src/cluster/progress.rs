//! Shows a run's progress: a live bar on a terminal, otherwise a line every few seconds.

use super::sampler::Sampler;
use crate::workload::{AnswerCounts, Recorder};
use indicatif::{ProgressBar, ProgressStyle};
use std::io::IsTerminal as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

const INTERVAL: Duration = Duration::from_secs(1);
/// Ticks between two lines when standard error is not a terminal.
const TICKS_PER_LINE: u32 = 5;

#[derive(Debug)]
pub struct Progress {
    bar: Option<ProgressBar>,
    quiet: bool,
    length: Duration,
}

impl Progress {
    #[must_use]
    pub fn new(title: &str, length: Duration, quiet: bool) -> Self {
        let bar = (!quiet && std::io::stderr().is_terminal()).then(|| {
            let bar = ProgressBar::new(length.as_secs());
            let style = ProgressStyle::with_template("{spinner} {prefix} [{bar:24}] {pos}/{len} s\n  {msg}");
            bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
            bar.set_prefix(title.to_owned());
            bar.enable_steady_tick(Duration::from_millis(200));
            bar
        });
        if bar.is_none() && !quiet {
            eprintln!("{title} ({} s)", length.as_secs());
        }
        Self { bar, quiet, length }
    }

    pub fn message(&self, what: &str) {
        match &self.bar {
            Some(bar) => bar.set_message(what.to_owned()),
            None if !self.quiet => eprintln!("{what}"),
            None => {}
        }
    }

    /// Spawns a task that shows the request rates, the leader and the active faults.
    pub fn spawn_updates(
        &self,
        tasks: &mut JoinSet<()>,
        recorder: &Arc<Recorder>,
        sampler: &Arc<Sampler>,
        active_faults: Box<dyn Fn() -> Vec<String> + Send + Sync>,
        regions: &[String],
    ) {
        if self.quiet {
            return;
        }
        let (recorder, sampler) = (Arc::clone(recorder), Arc::clone(sampler));
        let (bar, regions, length) = (self.bar.clone(), regions.to_vec(), self.length);
        tasks.spawn(async move {
            let mut tick = tokio::time::interval(INTERVAL);
            let mut before = recorder.answer_counts();
            let mut seconds = 0_u32;
            loop {
                tick.tick().await;
                let every = if bar.is_some() { 1 } else { TICKS_PER_LINE };
                let shown = seconds.is_multiple_of(every);
                seconds = seconds.saturating_add(1);
                if !shown {
                    continue;
                }
                let now = recorder.answer_counts();
                let rates = rates(&regions, &before, &now, every);
                before = now;
                let leader = sampler.leader().unwrap_or_else(|| "nobody".to_owned());
                let faults = active_faults().join("; ");
                let faults = if faults.is_empty() { "no fault".to_owned() } else { faults };
                let fullest =
                    recorder.fullest_percent().map(|own| format!(" | fullest window {own}% of burst"));
                let text = format!("{rates}{} | {leader} leads | {faults}", fullest.unwrap_or_default());
                let at = recorder.now().to_duration().as_secs();
                match &bar {
                    Some(bar) => {
                        bar.set_position(at.min(length.as_secs()));
                        bar.set_message(text);
                    }
                    None => eprintln!("{at:>4} s  {text}"),
                }
            }
        });
    }

    pub fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Each region's requests per second, as `+admitted-denied?undecided`.
fn rates(regions: &[String], before: &[AnswerCounts], now: &[AnswerCounts], seconds: u32) -> String {
    let each = regions.iter().zip(before.iter().zip(now)).map(|(region, (before, now))| {
        let rate = |a: u64, b: u64| b.saturating_sub(a) / u64::from(seconds.max(1));
        let other = rate(before.other, now.other);
        let other = if other > 0 { format!("?{other}") } else { String::new() };
        format!("{region} +{}-{}{other}", rate(before.allowed, now.allowed), rate(before.denied, now.denied))
    });
    each.collect::<Vec<_>>().join("  ")
}
