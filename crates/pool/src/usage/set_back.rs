//! Adjusts the table of usage when cluster time is set back.

use super::Usage;
use quorate_quota::amount::Micros;
use quorate_quota::calendar::WALL_MAX;
use std::sync::Arc;

impl Usage {
    /// The start of the first window with rows that has not begun at cluster time `now`.
    pub(crate) fn first_start_after(&self, now: Micros) -> Option<Micros> {
        self.numbers.into_iter().map(|((_, start, _), _)| *start).filter(|start| now < *start).min()
    }

    /// Opens the windows again that have not ended at cluster time `now`, and ends the known gaps by then.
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
