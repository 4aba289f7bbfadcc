//! How far the region is with the searches after a lowered quota: see [`super::lowered`].

use crate::limiter::active::{ActivePolicies, ActivePolicy};
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::BucketId;
use crate::quota::calendar::Window;
use std::collections::BTreeMap;
use tokio::task::JoinSet;

/// A bucket that a search has found.
#[derive(Clone, Copy, Debug)]
pub(super) struct Overdrawn {
    pub(super) bucket: BucketId,
    pub(super) policy: u32,
    pub(super) window: Window,
    /// Its level in the store, if that is the negative one.
    pub(super) level: Option<Tokens>,
}

/// How far a reduction has come. The region searches once in each stage that it sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// Decisions under the old policies may still reach the store.
    Active,
    /// The store has all spending under the old policies, but the pool still sets the old reserves aside.
    Quiet,
    /// All regions have acknowledged, so the pool has its part of the new quota and can pay debts with it.
    Acknowledged,
}

#[derive(Debug, Default)]
pub(super) struct LoweredProgress {
    /// The policy version that `sizes` is of, or 0.
    version: u64,
    /// The size of each pooled quota, by policy id.
    sizes: BTreeMap<u32, Tokens>,
    /// When a reduction became active, until its last search begins.
    lowered_at: Option<Micros>,
    /// The stage of the latest search.
    searched: Option<Stage>,
    /// The running search.
    pub(super) search: JoinSet<Vec<Overdrawn>>,
    /// The buckets that are still to be tracked.
    pub(super) found: Vec<Overdrawn>,
}

impl LoweredProgress {
    /// Starts over if these policies lower a quota, or outdate unfinished work. A starting daemon presumes a
    /// reduction if the policies are newer than those that its region has `acknowledged`.
    pub(super) fn note_policies(&mut self, active: &ActivePolicies, acknowledged: u64, now: Micros) {
        if active.version != self.version {
            let size = |policy: &ActivePolicy| {
                let (_, size) = policy.bound().filter(|_| policy.pooled && policy.period.is_some())?;
                Some((policy.id, size))
            };
            self.note_sizes(active.version, active.policies().filter_map(size).collect(), acknowledged, now);
        }
    }

    fn note_sizes(&mut self, version: u64, sizes: BTreeMap<u32, Tokens>, acknowledged: u64, now: Micros) {
        let was_away = self.version == 0 && version > acknowledged.max(1);
        let is_lower = sizes.iter().any(|(id, size)| self.sizes.get(id).is_some_and(|before| size < before));
        let is_due =
            (was_away || is_lower || self.lowered_at.is_some() || self.is_busy()) && !sizes.is_empty();
        *self = Self { version, sizes, lowered_at: is_due.then_some(now), ..Self::default() };
    }

    /// Whether the caller must start a search now. `stage` gives the stage of a reduction from its time.
    pub(super) fn begins_search(&mut self, stage: impl FnOnce(Micros) -> Stage) -> bool {
        let stage = self.lowered_at.filter(|_| !self.is_busy()).map(stage);
        if stage <= self.searched {
            return false;
        }
        self.searched = stage;
        self.lowered_at = self.lowered_at.filter(|_| stage != Some(Stage::Acknowledged));
        true
    }

    /// Takes the result of a finished search.
    pub(super) fn collect(&mut self) {
        if let Some(Ok(found)) = self.search.try_join_next() {
            self.found = found;
        }
    }

    fn is_busy(&self) -> bool {
        !self.search.is_empty() || !self.found.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Notes a version with one quota, and returns the number of searches that follow.
    fn searches(progress: &mut LoweredProgress, version: u64, quota: i64, acknowledged: u64) -> usize {
        progress.note_sizes(version, [(7, Tokens::whole(quota))].into(), acknowledged, Micros::ZERO);
        let stages =
            [Stage::Active, Stage::Quiet, Stage::Acknowledged].into_iter().flat_map(|stage| [stage; 2]);
        stages.filter(|stage| progress.begins_search(|_| *stage)).count()
    }

    #[test]
    fn only_a_reduction_is_searched_and_once_in_each_stage() {
        let mut progress = LoweredProgress::default();
        assert_eq!(searches(&mut progress, 1, 100, 0), 0, "the first policies");
        assert_eq!(searches(&mut progress, 2, 100, 1), 0, "another policy has changed");
        assert_eq!(searches(&mut progress, 3, 200, 2), 0, "a raise");
        assert_eq!(searches(&mut progress, 4, 150, 3), 3);
    }

    #[test]
    fn a_starting_daemon_searches_if_it_has_missed_a_change() {
        assert_eq!(searches(&mut LoweredProgress::default(), 5, 100, 5), 0);
        assert_eq!(searches(&mut LoweredProgress::default(), 5, 100, 4), 3);
    }

    #[test]
    fn another_change_does_not_end_the_searches() {
        let mut progress = LoweredProgress::default();
        searches(&mut progress, 1, 100, 0);
        progress.note_sizes(2, [(7, Tokens::whole(10))].into(), 1, Micros::ZERO);
        assert!(progress.begins_search(|_| Stage::Active));
        assert_eq!(searches(&mut progress, 3, 10, 2), 3);
    }
}
