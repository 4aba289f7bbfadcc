//! Remembers removed quotas until their windows have ended, so that they keep their ids and the record of
//! their leases. A quota that is added again before then continues as after any other change, so its tokens
//! cannot be spent twice.

use super::policies::{POLICIES_MAX, Policies};
use super::windows::last_end;
use quorate_quota::amount::Micros;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// For each removed quota's policy id, the cluster time by which its windows have ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Retired(BTreeMap<u32, Micros>);

impl Retired {
    /// Forgets the removed quotas whose windows have ended, and returns their sorted ids. If too many remain,
    /// those whose windows end first go too.
    pub(super) fn take_ended(&mut self, policies: &Policies, now: Micros, furthest: Micros) -> Vec<u32> {
        let end = |id, policy| self.0.get(&id).copied().or_else(|| last_end(policy, furthest));
        let mut ends: Vec<_> =
            policies.retired().map(|(id, p)| (end(id, p).unwrap_or_default(), id)).collect();
        ends.sort_unstable();
        let count = ends.partition_point(|(end, _)| *end <= now).max(ends.len().saturating_sub(POLICIES_MAX));
        let mut dropped: Vec<u32> = ends.drain(..count).map(|(_, id)| id).collect();
        dropped.sort_unstable();
        self.0 = ends.into_iter().map(|(end, id)| (id, end)).collect();
        dropped
    }
}
