//! Reads which *layout* each window of a quota has: the mode, reserve and weights by which it is divided
//! among regions. A changed layout begins only with a later window. A quota's *schedule* lists its layouts by
//! time.

use crate::Pool;
use crate::limits::Limits;
use crate::policies::slot::PolicySlot;
use quorate_quota::amount::Micros;
use quorate_quota::policy::{Mode, RegionName, Schedule};
use std::sync::Arc;

/// A quota whose running window has another mode, reserve or weights than its policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayoutChange {
    pub policy: Arc<str>,
    /// The running window's mode.
    pub mode: Mode,
    /// The start of the first calendar window that can have the policy's layout.
    pub from: Micros,
    /// The regions that must first acknowledge the new layout.
    pub awaited: Vec<RegionName>,
}

impl Pool {
    /// The quotas whose changed layout has yet to take effect at cluster time `now`.
    #[must_use]
    pub fn layout_changes(&self, now: Micros) -> Vec<LayoutChange> {
        let changes = self.limits.policies.iter().filter_map(|(id, policy, _)| {
            let schedule = self.limits.schedule(id)?;
            let (from, running) = (schedule.newest_layout_start()?, policy.window_at(now)?);
            if schedule.is_divided_like_newest(running.start) {
                return None;
            }
            let awaited = schedule.awaited_version().into_iter().flat_map(|version| self.unacked(version));
            Some(LayoutChange {
                policy: Arc::clone(&policy.name),
                mode: schedule.layout_at(running.start).mode(),
                from: policy.window_at(now.max(from - Micros(1)))?.end,
                awaited: awaited.filter_map(|region| Some(self.member(region)?.name)).collect(),
            })
        });
        changes.collect()
    }
}

impl Limits {
    #[must_use]
    pub fn schedule(&self, policy: u32) -> Option<&Schedule> {
        self.schedules.of(self.policies.slot(policy)?)
    }

    /// The schedules that a region needs, by policy id: those of quotas that have per-customer limits or a
    /// changed layout.
    pub fn schedules(&self) -> impl Iterator<Item = (u32, &Schedule)> {
        self.policies.iter().filter_map(|(id, policy, _)| {
            let schedule = self.schedule(id)?;
            (policy.is_sized() || schedule.newest_layout_start().is_some()).then_some((id, schedule))
        })
    }

    /// Whether some bucket of the policy may be `split`.
    #[must_use]
    pub fn may_be_split(&self, policy: u32) -> bool {
        self.may_have_buckets(policy, false)
    }

    #[must_use]
    pub fn may_be_pooled(&self, policy: u32) -> bool {
        self.may_have_buckets(policy, true)
    }

    fn may_have_buckets(&self, policy: u32, pooled: bool) -> bool {
        match self.schedule(policy) {
            Some(schedule) => schedule.layouts().any(|layout| layout.is_pooled() == pooled),
            None => {
                self.policies.slot(policy).and_then(PolicySlot::division).is_some_and(|d| d.pooled == pooled)
            }
        }
    }

    /// Whether regions may have standing allotments in some of the policy's windows.
    pub(crate) fn may_have_standing(&self, slot: &PolicySlot) -> bool {
        // Earlier releases have no schedules, and give no standing allotments to a policy with per-customer
        // limits.
        let is_supported = !slot.is_sized() || self.schedules.of(slot).is_some();
        slot.policy().is_some_and(|policy| policy.has_short_windows())
            && is_supported
            && self.may_be_pooled(slot.id)
    }
}
