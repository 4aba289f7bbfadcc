//! Moves the quotas' [schedules](crate::pool::schedules) on, as policies, acknowledgements and time arrive.

use crate::pool::Pool;
use crate::pool::entry::SCHEDULES_LAYOUTS;
use crate::pool::policies::slot::PolicySlot;

impl Pool {
    /// Gives a schedule to each quota whose running windows have had only its present layout.
    pub(in crate::pool) fn start_schedules(&mut self) {
        if self.feature_level() < SCHEDULES_LAYOUTS {
            return;
        }
        self.schedules.start(&self.policies, &self.members, |id| {
            self.policies.slot(id).is_some_and(PolicySlot::is_settled)
                && self.windows.capped_before(id).is_none()
                && !self.peaks.concerns(id)
                && self.layouts.all().get(&id).is_none_or(|layouts| layouts.capped_before().is_none())
        });
    }

    pub(super) fn decide_schedules(&mut self) {
        if !self.schedules.has_proposals() {
            return;
        }
        let (now, furthest) = (self.cluster_time(self.raft_time).unwrap_or_default(), self.furthest_time());
        self.schedules.decide(&self.policies, now, |id| {
            // A region that has missed a change of time zone has spent in the place of later windows.
            let late = self.members.all().filter_map(|member| self.late_regions.until(id, member.id));
            late.chain([furthest?]).max()
        });
    }
}
