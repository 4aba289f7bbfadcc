//! Predicts what a change of policies would do to running windows, by applying it to a copy of the pool
//! without the state of individual buckets.

use super::withheld::RunningLimit;
use crate::Pool;
use crate::entry::{Ack, Applied, ChangeNote, PolicyOutcome, SetPolicies};
use crate::policies::{ReturningPolicy, VERSIONS_MAX};
use crate::query::schedules::LayoutChange;
use crate::query::withheld::Withholding;
use quorate_quota::amount::Micros;
use quorate_quota::policy::{Policy, SHORT_WINDOW_MAX};

/// A copy of the state that policy changes read, so that a prediction needs no lock.
#[derive(Debug)]
pub struct ChangePreview(Pool);

impl ChangePreview {
    #[must_use]
    pub fn of(pool: &Pool) -> Self {
        Self(Pool { cluster: pool.cluster.clone(), limits: pool.limits.clone(), ..Pool::default() })
    }

    /// Predicts the effects of setting `policies` at the Unix time `now`, if every region acknowledged them
    /// at once. Returns the tokens that would be withheld (presumed spent), and the quotas whose new mode,
    /// reserve or weights would wait for a later window. Both are empty if the pool would refuse the change.
    #[must_use]
    pub fn effects(self, policies: Vec<Policy>, now: Micros) -> (Vec<Withholding>, Vec<LayoutChange>) {
        let (Self(mut pool), applied) = (self, &mut Applied::default());
        let (set, set_at) = (SetPolicies { expected: None, policies }, pool.cluster.raft_time);
        let list = |pool: &Pool| Vec::from_iter(pool.policies().map(|view| view.policy.clone()));
        let before = list(&pool);
        let PolicyOutcome::Set(version) = pool.set_policies(&set, ReturningPolicy::Resumes, applied) else {
            return Default::default();
        };
        let (note, after) = (ChangeNote { at: now, ..ChangeNote::default() }, list(&pool));
        pool.trail.add_change(version, &note, &before, &after);
        for region in pool.unacked(version).collect::<Vec<_>>() {
            pool.ack(&Ack { region, version }, applied);
        }
        for _ in 0..VERSIONS_MAX {
            pool.cluster.raft_time = pool.cluster.raft_time.max(pool.settles_at().unwrap_or_default());
            pool.settle(applied);
        }
        let settled_at = now + (pool.cluster.raft_time - set_at);
        let counted =
            RunningLimit::all(&pool, settled_at).filter_map(|limit| limit.sum(vec![limit.moved()?]));
        let mut buckets = pool.withheld_by_moves(settled_at);
        buckets.retain(|part| part.until - settled_at > SHORT_WINDOW_MAX);
        (counted.chain(buckets).collect(), pool.layout_changes(now))
    }
}
