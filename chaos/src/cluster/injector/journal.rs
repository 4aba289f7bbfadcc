//! Records when each fault began and ended, and which regions had no quorum.

use crate::cluster::scenario::{Drill, Fault};
use crate::cluster::sync::lock;
use crate::cluster::testbed::Testbed;
use crate::workload::Recorder;
use quorate_checks::oracle::FaultSpan;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

#[derive(Debug)]
pub struct FaultJournal {
    testbed: Arc<Testbed>,
    recorder: Arc<Recorder>,
    spans: Mutex<Vec<FaultSpan>>,
    /// The regions without a quorum, and the index of the open span that records them.
    isolated: Mutex<(BTreeSet<usize>, Option<usize>)>,
}

impl FaultJournal {
    pub fn new(testbed: Arc<Testbed>, recorder: Arc<Recorder>) -> Self {
        Self { testbed, recorder, spans: Mutex::default(), isolated: Mutex::default() }
    }

    #[must_use]
    pub fn spans(&self) -> Vec<FaultSpan> {
        lock(&self.spans).clone()
    }

    /// Descriptions of the faults that have begun and not ended.
    #[must_use]
    pub fn active_faults(&self) -> Vec<String> {
        let now = self.recorder.now();
        let open = |span: &&FaultSpan| span.from <= now && span.to.is_none();
        lock(&self.spans).iter().filter(open).map(|span| span.what.clone()).collect()
    }

    /// Records that a fault begins, and returns the index of its span.
    pub fn open(&self, what: String, regions: Vec<usize>, disables: bool) -> usize {
        tracing::info!("{what}");
        let span = FaultSpan { from: self.recorder.now(), what, regions, disables, ..FaultSpan::default() };
        let mut spans = lock(&self.spans);
        spans.push(span);
        spans.len() - 1
    }

    /// Records what a fault may cost.
    pub fn classify(&self, span: usize, fault: &Fault, keeps_data: bool) {
        if let Some(span) = lock(&self.spans).get_mut(span) {
            (span.keeps_data, span.is_maintenance) = (keeps_data, fault.is_routine());
            span.restores = matches!(fault, Fault::Drill(_, Drill::Restore(_)));
        }
    }

    pub fn close(&self, span: usize) {
        if let Some(span) = lock(&self.spans).get_mut(span) {
            span.to = Some(self.recorder.now());
            tracing::info!("over: {}", span.what);
        }
    }

    /// Replaces the "no quorum" span if the set of isolated regions has changed.
    pub fn update_quorum_span(&self) {
        let isolated: BTreeSet<usize> = self.testbed.isolated().into_iter().collect();
        let mut known = lock(&self.isolated);
        if known.0 == isolated {
            return;
        }
        if let Some(span) = known.1.take() {
            self.close(span);
        }
        if !isolated.is_empty() {
            let regions: Vec<usize> = isolated.iter().copied().collect();
            let span = self.open(format!("no quorum: {}", self.testbed.names(&regions)), regions, false);
            if let Some(span) = lock(&self.spans).get_mut(span) {
                span.isolates = true;
            }
            known.1 = Some(span);
        }
        known.0 = isolated;
    }
}
