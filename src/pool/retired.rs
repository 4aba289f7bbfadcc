//! Quotas whose running windows outlast what happened to them: a removal, or a restore.
//!
//! A removed quota keeps its id and its ledgers until those windows have ended. If it returns before, it goes
//! on as after any other change, and its tokens cannot be spent twice.

use super::Pool;
use super::policies::POLICIES_MAX;
use super::windows::last_end;
use crate::quota::amount::Micros;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// By policy id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Retired {
    /// The cluster time by which a removed quota's windows have ended.
    until: BTreeMap<u32, Micros>,
    /// The quotas that a restore has capped.
    restored: BTreeSet<u32>,
}

impl Retired {
    pub(super) fn note_restore(&mut self, policies: impl Iterator<Item = u32>) {
        self.restored.extend(policies);
    }

    pub(super) fn is_restored(&self, policy: u32) -> bool {
        self.restored.contains(&policy)
    }

    pub(super) fn forget_restore(&mut self, policy: u32) {
        self.restored.remove(&policy);
    }
}

impl Pool {
    /// Drops the removed quotas whose windows have ended. Of too many, those go whose windows end first.
    pub(super) fn drop_retired(&mut self) {
        let Some((furthest, now)) = self.furthest_time().zip(self.cluster_time(self.raft_time)) else {
            return;
        };
        self.retired.restored.retain(|id| self.windows.capped_before(*id).is_some());
        let end = |(id, policy)| {
            let known = self.retired.until.get(&id).copied();
            (known.or_else(|| last_end(policy, furthest)).unwrap_or_default(), id)
        };
        let mut ends: Vec<(Micros, u32)> = self.policies.retired().map(end).collect();
        ends.sort_unstable();
        let count = ends.partition_point(|(end, _)| *end <= now).max(ends.len().saturating_sub(POLICIES_MAX));
        let mut dropped: Vec<u32> = ends.drain(..count).map(|(_, id)| id).collect();
        dropped.sort_unstable();
        self.retired.until = ends.into_iter().map(|(end, id)| (id, end)).collect();
        self.policies.drop_slots(&dropped);
        self.drop_ledgers(&dropped);
    }
}
