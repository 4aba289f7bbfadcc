//! Adjusts the usage table when an operator sets cluster time back, after the clocks were wrongly ahead.

use super::Usage;
use quorate_quota::amount::Micros;
use quorate_quota::calendar::WALL_MAX;
use std::sync::Arc;

impl Usage {
    /// The start of the first window that has recorded usage although it has not begun at cluster time `now`.
    pub(crate) fn first_start_after(&self, now: Micros) -> Option<Micros> {
        self.numbers.into_iter().map(|((_, start, _), _)| *start).filter(|start| now < *start).min()
    }

    /// Reopens the windows that have not ended at cluster time `now`. Also lowers the recorded times of lost
    /// usage to `now`, unless a loss has no end.
    pub(crate) fn set_back(&mut self, now: Micros) {
        self.final_until = self.final_until.min(now);
        for reporter in self.reporters.values_mut() {
            reporter.complete_until = reporter.complete_until.min(now);
        }
        for loss in Arc::make_mut(&mut self.losses) {
            loss.span.start = loss.span.start.min(now);
            if loss.span.end < WALL_MAX {
                loss.span.end = loss.span.end.min(now);
            }
        }
        self.revision = self.revision.saturating_add(1);
    }
}
