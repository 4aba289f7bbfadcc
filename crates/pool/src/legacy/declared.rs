//! The feature levels up to that of release 0.3.0. A *feature level* is a version number that all daemons in
//! the cluster support. In an older log, some operations raise it as a side effect.

use crate::Pool;
use crate::entry::{Applied, ChangeNote, LEVEL_LIVENESS_LEASES, NameDataset, Op};
use quorate_quota::limit::{Limit, Period, Quota, Unit};
use quorate_quota::policy::{Charging, Policy};

/// The feature level from which the cluster supports named costs, customers and counted usage.
pub(crate) const METERS: u32 = 6;

impl NameDataset {
    /// The feature level from which the pool hands out a quota's tokens as allotments instead of timed
    /// leases.
    pub const FEATURE_LEVEL: u32 = 5;
}

impl ChangeNote {
    /// The feature level from which the pool keeps an audit trail.
    pub const FEATURE_LEVEL: u32 = 5;
}

impl Pool {
    pub(crate) fn raise_level_for(&mut self, op: &Op, applied: &mut Applied) {
        let level = op.feature_level();
        if level > 1 {
            self.declare_feature_level(level, applied);
        }
    }
}

/// The feature level that a daemon needs to enforce this policy, considering only features that 0.3.0 has.
pub(crate) fn released_level_of(policy: &Policy) -> u32 {
    match policy.limit {
        // Members below level 6 refuse an overshoot above the burst.
        _ if policy.overshoots_burst() => LEVEL_LIVENESS_LEASES,
        // Members below level 6 cannot decode these.
        _ if policy.cost.is_some()
            || policy.is_sized()
            || policy.counted_as.is_some()
            || policy.keeps_usage.is_some() =>
        {
            METERS
        }
        _ if policy.matches.iter().any(|m| m.value.network().is_some()) => METERS,
        Limit::Quota(Quota { per: Period::Calendar(Unit::Quarter), .. }) => METERS,
        // Members below level 5 cannot decode these.
        Limit::Exempt => 5,
        _ if policy.calendar.is_some() || policy.gateway.is_some() => 5,
        // Members below level 5 charge a cost only if it fits.
        _ if policy.charge == Charging::Always => 5,
        // Members below level 3 do not lease permits.
        _ if policy.leases_permits() => 3,
        _ => 1,
    }
}
