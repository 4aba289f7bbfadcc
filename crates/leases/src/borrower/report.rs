//! Decides when a region reports the level of a quota's bucket without asking for tokens or returning any.

use super::debts;
use super::planner_input::{PlannerInput, REPORT_WITHIN};
use quorate_quota::amount::Micros;

pub(super) struct BorrowerReport<'a> {
    o: &'a PlannerInput<'a>,
    /// When the report is due. `None` while the pool knows the level.
    at: Option<Micros>,
}

impl<'a> BorrowerReport<'a> {
    pub(super) fn new(o: &'a PlannerInput<'a>, is_level_untold: bool) -> Self {
        Self { o, at: is_level_untold.then(|| o.exchange.requested_at() + REPORT_WITHIN) }
    }

    pub(super) fn is_due(&self, tokens_may_come: bool) -> bool {
        let (o, s) = (self.o, self.o.s);
        // A report would void the claim of the requests that wait.
        let is_time = self.at.is_some_and(|at| at <= s.now) && !s.waiting().is_positive();
        is_time || o.has_refund || o.chore.is_some() || debts::must_report(s, tokens_may_come)
    }

    /// When to look again, unless the pool knows the level.
    pub(super) fn again_at(&self) -> Option<Micros> {
        let now = self.o.s.now;
        self.at.map(|at| if at > now { at } else { now + REPORT_WITHIN })
    }
}
