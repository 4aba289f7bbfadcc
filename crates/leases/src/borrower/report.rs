//! Decides when a region reports the level of a quota's bucket without asking for tokens or returning any.

use super::debts;
use super::planner_input::{PlannerInput, REPORT_WITHIN};
use quorate_quota::amount::Micros;

/// The schedule for reporting one bucket's level to the pool.
pub(super) struct LevelReport<'a> {
    input: &'a PlannerInput<'a>,
    /// When the report is due. `None` while the pool knows the level.
    at: Option<Micros>,
}

impl<'a> LevelReport<'a> {
    pub(super) fn new(input: &'a PlannerInput<'a>, is_level_unreported: bool) -> Self {
        Self { input, at: is_level_unreported.then(|| input.exchange.requested_at() + REPORT_WITHIN) }
    }

    pub(super) fn is_due(&self, tokens_may_come: bool) -> bool {
        let (input, state) = (self.input, self.input.state);
        // A report would cancel the region's request for the tokens that its callers wait for.
        let is_time = self.at.is_some_and(|at| at <= state.now) && !state.waiting().is_positive();
        is_time
            || input.has_refund
            || input.maintenance.is_some()
            || debts::must_report(state, tokens_may_come)
    }

    /// When to check again whether the report is due. `None` while the pool knows the level.
    pub(super) fn again_at(&self) -> Option<Micros> {
        let now = self.input.state.now;
        self.at.map(|at| if at > now { at } else { now + REPORT_WITHIN })
    }
}
