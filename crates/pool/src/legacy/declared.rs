//! The feature levels of released operations. In an older log, some of them raise the cluster's level.

use crate::Pool;
use crate::entry::{Applied, ChangeNote, LEASES_STAY, LendReserve, NameDataset, Op, SetPolicies};
use crate::levels::{later_level, level_of_all};
use quorate_quota::limit::{Limit, Period, Quota, Unit};
use quorate_quota::policy::{Charging, Policy};

/// From this feature level on, there are named costs, customers and counted usage.
const METERS: u32 = 6;

impl NameDataset {
    /// The feature level from which the pool allots quotas.
    pub const FEATURE_LEVEL: u32 = 5;
}

impl ChangeNote {
    /// The feature level from which the pool keeps an audit trail.
    pub const FEATURE_LEVEL: u32 = 5;
}

impl Op {
    /// The feature level that this operation declares when it is applied. See also
    /// [`Self::level_to_propose`].
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        match self {
            Self::Found { policies, .. } | Self::SetPolicies(SetPolicies { policies, .. }) => {
                level_of_all(policies)
            }
            Self::FoundWithWitnesses(found) => level_of_all(&found.policies).max(2),
            Self::RequestLease(_)
            | Self::Join(_)
            | Self::Ack(_)
            | Self::AddRegion(_)
            | Self::RemoveRegion(_)
            | Self::ResetBucket(_)
            | Self::TakeReset(_)
            | Self::RequestWindowLease(_)
            | Self::ReportClock(_) => 1,
            Self::RaiseFeatureLevel(level) => (*level).max(2),
            Self::AddWitness(_) => 2,
            Self::RenewLiveness(_)
            | Self::RequestRate(_)
            | Self::OpenWindow(_)
            | Self::AckAt(..)
            | Self::DescribeDataset(_)
            | Self::OfferDataset(_)
            | Self::TakeOver(_)
            | Self::GiveBack(_) => LEASES_STAY,
            Self::SetCustomers(_) | Self::TopUp(_) | Self::ReportUsage(_) | Self::Resize(_) => METERS,
            Self::ChangePolicies(..) | Self::NoteReset(_) | Self::FollowGateway(_) | Self::Compressed(_) => {
                ChangeNote::FEATURE_LEVEL
            }
            Self::LendReserve(_) => LendReserve::FEATURE_LEVEL,
            Self::NameDataset(_) | Self::RequestAllotment(_) | Self::SetBucket(_) => {
                NameDataset::FEATURE_LEVEL
            }
            _ => later_level(self),
        }
    }

    /// Whether this operation raises the cluster to its feature level before it takes effect.
    pub(crate) fn declares_level(&self) -> bool {
        use Op::*;
        matches!(self, RenewLiveness(_) | LendReserve(_) | AckAt(..) | ReportUsage(_))
            || matches!(self, ChangePolicies(..) | FollowGateway(_) | NoteReset(_) | SetBucket(_))
            || matches!(self, SetCustomers(_) | TopUp(_) | TakeBack(_) | Restart(_) | DatedTopUp(_))
    }
}

impl Pool {
    pub(crate) fn raise_level_for(&mut self, op: &Op, applied: &mut Applied) {
        let level = op.feature_level();
        if level > 1 {
            self.declare_feature_level(level, applied);
        }
    }
}

/// The feature level that a member needs to enforce a policy that 0.3.0 knows.
pub(crate) fn released_level_of(policy: &Policy) -> u32 {
    match policy.limit {
        // Members below level 6 refuse an overshoot above the burst.
        _ if policy.overshoots_burst() => LEASES_STAY,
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
