//! Passes the former versions of token bucket policies to daemons that have not seen them. Replicas get them
//! with the published policies, and the region's next member reads them from the store. A bucket that was
//! idle during a change needs them to refill at the right rates.
//!
//! The *store* is the region's Redis, or its in-memory substitute. The *member* is the region's Raft node,
//! and *replicas* are the region's other daemons. The *reserve* is the part of a limit that a region may
//! spend without a lease.
//!
//! Policies with customers are left out, because each customer's changes of plan would be missing.

use super::active::ActivePolicies;
use super::changes::{time_until_surely_full, tracks_limit_changes};
use super::former::{FormerPolicy, FormerValues};
use super::one::ActivePolicy;
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::{CapacityMoves, ReserveShape};
use quorate_quota::limit::Limit;
use quorate_quota::policy::{Mode, Policy};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most policies whose former versions are passed on.
const POLICIES_MAX: usize = 1_024;

/// The former versions of token bucket policies, by policy id. Each list comes with the current version that
/// it leads to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histories(BTreeMap<u32, (Vec<FormerVersion>, ReserveSizing)>);

/// The settings of a policy that determine a bucket's reserve.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ReserveSizing {
    limit: Limit,
    mode: Mode,
    moves: u32,
}

/// One former version of a policy, which was in force `until` this time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FormerVersion {
    until: Micros,
    sizing: ReserveSizing,
    reserve: (Rate, Tokens),
    overdraft: Tokens,
    pool: (Rate, Tokens),
}

impl ReserveSizing {
    fn of(policy: &Policy) -> Self {
        Self { limit: policy.limit.clone(), mode: policy.mode, moves: policy.moves }
    }
}

impl FormerVersion {
    fn of(until: Micros, FormerPolicy { policy, shape, .. }: &FormerPolicy) -> Self {
        let (reserve, pool) = ((shape.rate(), shape.cap), (shape.moves.rate, shape.moves.pool));
        Self { until, sizing: ReserveSizing::of(policy), reserve, overdraft: shape.overdraft, pool }
    }

    fn as_version_of(&self, present: &Policy) -> FormerPolicy {
        let (ReserveSizing { limit, mode, moves }, (rate, cap)) = (self.sizing.clone(), self.reserve);
        let shape = ReserveShape::refilling(rate, cap).with_overdraft(self.overdraft);
        let shape = shape.after(CapacityMoves { count: moves, rate: self.pool.0, pool: self.pool.1 });
        FormerPolicy {
            policy: Arc::new(Policy { limit, mode, moves, ..present.clone() }),
            shape,
            layouts: None,
        }
    }
}

impl Histories {
    /// Collects the former policy versions that a stored bucket may still need. Their times are converted to
    /// a clock that is `ahead` of the daemon's.
    #[must_use]
    pub fn of(active: &ActivePolicies, ahead: Micros) -> Self {
        let is_needed = |policy: &&ActivePolicy| {
            let until = |last: Micros| last + time_until_surely_full(&policy.policy.limit);
            policy.policy.plans.is_none()
                && policy.changes.last().is_some_and(|last| clock::now() < until(last))
        };
        let history = |policy: &ActivePolicy| {
            let former =
                policy.versions.0.iter().map(|(until, version)| FormerVersion::of(*until + ahead, version));
            (policy.id, (former.collect(), ReserveSizing::of(&policy.policy)))
        };
        Self(active.in_order().filter(is_needed).take(POLICIES_MAX).map(history).collect())
    }

    /// Gives a `policy` its former versions, if their list ends in the policy's current version. The times in
    /// the list are on a clock that is `ahead` of the daemon's.
    pub fn restore_versions_of(&self, policy: &mut ActivePolicy, ahead: Micros) {
        let Some((former, present)) = self.0.get(&policy.id) else { return };
        if tracks_limit_changes(policy)
            && policy.policy.plans.is_none()
            && *present == ReserveSizing::of(&policy.policy)
        {
            let version = |of: &FormerVersion| (of.until - ahead, Arc::new(of.as_version_of(&policy.policy)));
            policy.versions = FormerValues(former.iter().map(version).collect());
        }
    }
}
