//! Faults that the operator announces on standard input or with SIGUSR1.

use crate::cluster::sync::lock;
use crate::workload::Recorder;
use anyhow::Context as _;
use quorate_checks::oracle::FaultSpan;
use std::io::BufRead as _;
use std::sync::{Arc, Mutex};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Capacity of the queue of input lines.
const LINES_MAX: usize = 64;
const UNNAMED: &str = "fault";
/// A line whose last word is one of these ends a fault.
const ENDINGS: [&str; 8] = ["back", "done", "end", "ended", "fixed", "heal", "healed", "over"];

/// The faults that the operator has marked.
///
/// A line of text begins a fault of that name. While one is open, an empty line, SIGUSR1 or a line such as
/// "healed" ends the latest. Otherwise an empty line or SIGUSR1 begins an unnamed one.
#[derive(Debug)]
pub struct Marks {
    recorder: Arc<Recorder>,
    regions: usize,
    spans: Mutex<Vec<FaultSpan>>,
}

impl Marks {
    #[must_use]
    pub fn new(recorder: Arc<Recorder>, regions: usize) -> Self {
        Self { recorder, regions, spans: Mutex::default() }
    }

    /// Spawns a task that listens to standard input and SIGUSR1.
    pub fn listen(self: &Arc<Self>, tasks: &mut JoinSet<()>) -> anyhow::Result<()> {
        let mut toggles = signal(SignalKind::user_defined1()).context("cannot listen for SIGUSR1")?;
        let (sender, mut lines) = mpsc::channel(LINES_MAX);
        // A read of standard input cannot be cancelled, so a detached thread does it.
        std::thread::spawn(move || {
            for line in std::io::stdin().lock().lines().map_while(Result::ok) {
                if sender.blocking_send(line).is_err() {
                    return;
                }
            }
        });
        let marks = Arc::clone(self);
        tasks.spawn(async move {
            loop {
                tokio::select! {
                    Some(line) = lines.recv() => marks.mark(line.trim()),
                    Some(()) = toggles.recv() => marks.mark(""),
                    else => return,
                }
            }
        });
        Ok(())
    }

    /// The names of the faults that have not ended.
    #[must_use]
    pub fn open(&self) -> Vec<String> {
        lock(&self.spans).iter().filter(|span| span.to.is_none()).map(|span| span.what.clone()).collect()
    }

    #[must_use]
    pub fn take(&self) -> Vec<FaultSpan> {
        std::mem::take(&mut *lock(&self.spans))
    }

    fn mark(&self, line: &str) {
        let now = self.recorder.now();
        let mut spans = lock(&self.spans);
        let is_ending = |word: &str| ENDINGS.iter().any(|ending| word.eq_ignore_ascii_case(ending));
        let ends =
            line.rsplit(|c: char| !c.is_alphabetic()).find(|word| !word.is_empty()).is_some_and(is_ending);
        match spans.iter_mut().rev().find(|span| span.to.is_none()) {
            Some(open) if line.is_empty() || ends => {
                open.to = Some(now);
                eprintln!("the fault has ended: {}", open.what);
            }
            None if is_ending(line) => eprintln!("no fault has begun"),
            _ => {
                let what = if line.is_empty() { UNNAMED } else { line }.to_owned();
                eprintln!("a fault has begun: {what}; type `healed` when it ends");
                // The fault could affect any region, so no region is held to availability while it lasts.
                let regions = (0..self.regions).collect();
                spans.push(FaultSpan {
                    from: now,
                    what,
                    regions,
                    disables: true,
                    isolates: true,
                    ..FaultSpan::default()
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_begins_a_fault_and_healed_or_an_empty_line_ends_it() {
        let marks = Marks::new(Arc::new(Recorder::new(2, 0)), 2);
        for line in ["healed", "drop eu", "eu is Healed.", "", "pull the plug", "done", ""] {
            marks.mark(line);
        }
        assert_eq!(marks.open(), Vec::<String>::new());
        let spans = marks.take();
        let seen: Vec<&str> = spans.iter().map(|span| span.what.as_str()).collect();
        assert_eq!(seen, ["drop eu", "fault", "pull the plug"]);
        assert!(
            spans.iter().all(|s| s.disables && s.regions == [0, 1] && s.to.is_some_and(|to| to >= s.from))
        );
    }
}
