//! Keeps the list of paused buckets. A caller can *pause* a bucket, so that its requests are denied for a
//! while. Every daemon copies the list, and no lease depends on it.

use crate::Pool;
use crate::erasures::ErasedNames;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::pauses::{PAUSE_BATCH_MAX, PAUSE_VALUES_MAX, Pause, Pauses};
use serde::{Deserialize, Serialize};

/// How far a region's estimate of cluster time may be ahead of the pool's. The ends of pauses allow for that.
const AHEAD_MAX: Micros = Micros::seconds(2);
/// Pauses that have ended are dropped this often.
const SWEEP_EVERY: Micros = Micros::seconds(10);

/// The paused buckets, with a revision by which daemons notice changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PauseList {
    all: Pauses,
    /// Grows with every change of `all`.
    revision: u64,
    /// The Raft time and the version of the policies at the last sweep.
    swept: (Micros, u64),
}

impl Pool {
    /// The paused buckets. Pauses that have ended may still be among them.
    #[must_use]
    pub fn pauses(&self) -> &Pauses {
        &self.pauses.all
    }

    /// A number that changes whenever [`Self::pauses`] does.
    #[must_use]
    pub fn pauses_revision(&self) -> u64 {
        self.pauses.revision
    }

    pub(super) fn pause(&mut self, pauses: &[(BucketId, Pause)]) {
        for (bucket, pause) in pauses.iter().take(PAUSE_BATCH_MAX) {
            let until = self.end_of(pause).filter(|_| pause.values.len() <= PAUSE_VALUES_MAX);
            if until.is_some_and(|until| self.pauses.all.add(*bucket, Pause { until, ..pause.clone() })) {
                self.pauses.revision = self.pauses.revision.wrapping_add(1);
            }
        }
    }

    /// When a pause ends under its policy's `pause_max`. `None` if it is over.
    fn end_of(&self, pause: &Pause) -> Option<Micros> {
        let (now, most) = self.cluster.now().zip(self.limits.policies.policy(pause.policy)?.pause_max())?;
        (pause.until > now - AHEAD_MAX).then(|| pause.until.min(now + most + AHEAD_MAX))
    }

    /// Ends the pause of a `bucket`. For a quota, `bucket` is the id for the window with this `start`.
    pub(super) fn end_pause(&mut self, id: u32, bucket: BucketId, start: Option<Micros>) {
        let Some(policy) = self.limits.policies.policy(id) else { return };
        let in_window = |name| start.and_then(|start| policy.window_bucket(name, start)).unwrap_or(name);
        self.pauses
            .change(|name, pause| (pause.policy != id || in_window(name) != bucket).then_some(pause.until));
    }

    pub(super) fn erase_pauses(&mut self, names: &ErasedNames) {
        self.pauses
            .change(|name, pause| (!names.matches_values_text(name, &pause.values)).then_some(pause.until));
    }

    /// Moves each pause's end back `by` as much as cluster time, so that its remaining length stays the same.
    pub(super) fn set_pauses_back(&mut self, by: Micros) {
        self.pauses.change(|_, pause| Some(pause.until - by));
    }

    /// Drops the pauses that are over, and fits the others to changed policies.
    pub(super) fn sweep_pauses(&mut self) {
        let (now, version) = (self.cluster.raft_time, self.limits.policies.version());
        let (swept_at, swept_version) = self.pauses.swept;
        if self.pauses.all.is_empty() || now < swept_at + SWEEP_EVERY && version == swept_version {
            return;
        }
        let mut pauses = std::mem::take(&mut self.pauses);
        pauses.change(|_, pause| self.end_of(pause));
        self.pauses = PauseList { swept: (now, version), ..pauses };
    }
}

impl PauseList {
    /// Gives each pause its new `end`, or drops it.
    fn change(&mut self, end: impl Fn(BucketId, &Pause) -> Option<Micros>) {
        let mut has_changed = false;
        self.all.retain(|bucket, pause| {
            let until = end(bucket, pause);
            has_changed |= until != Some(pause.until);
            until.map(|until| pause.until = until).is_some()
        });
        self.revision = self.revision.wrapping_add(has_changed.into());
    }
}
