//! Behaviour at old *feature levels*, and the conversion of the pool's state when the level rises. A feature
//! level is a version number that all daemons in the cluster support.

use crate::Pool;
use crate::cluster::Cluster;
use crate::entry::{
    Applied, LEVEL_FORMER_PLANS, LEVEL_LIVENESS_LEASES, LEVEL_USAGE_RECONCILIATION, NameDataset,
};
use crate::legacy::peaks::RECORDS_PEAKS;
use crate::policies::Policies;
use crate::policies::revision::PolicyRevision;
use crate::policies::slot::PolicySlot;
use quorate_quota::policy::{Division, Mode, Policy, Share};
use std::sync::Arc;

impl Cluster {
    /// Whether the pool hands out a quota's tokens as allotments instead of timed leases. All members must
    /// support that.
    #[must_use]
    pub fn allots_quotas(&self) -> bool {
        self.feature_level() >= NameDataset::FEATURE_LEVEL
    }

    /// Whether leases of token buckets last as long as their region's liveness, which requires that all
    /// members support it.
    #[must_use]
    pub fn has_liveness_leases(&self) -> bool {
        self.feature_level() >= LEVEL_LIVENESS_LEASES
    }
}

impl Pool {
    pub(crate) fn raise_feature_level(&mut self, level: u32) {
        if self.cluster.feature_level < RECORDS_PEAKS && level >= RECORDS_PEAKS {
            self.limits.caps.peaks.distrust(self.limits.policies.changed_quotas());
        }
        if self.cluster.feature_level < LEVEL_LIVENESS_LEASES
            && level >= LEVEL_LIVENESS_LEASES
            && self.ledgers.buckets.len() > 0
        {
            // The last region of a running cluster may not have replaced its replicas yet.
            self.ledgers.standing.pause(self.cluster.raft_time);
        }
        if level >= LEVEL_FORMER_PLANS {
            self.former_terms.begin(self.cluster.now().unwrap_or_default());
        }
        let begins_books =
            self.cluster.feature_level < LEVEL_USAGE_RECONCILIATION && level >= LEVEL_USAGE_RECONCILIATION;
        self.cluster.feature_level = self.cluster.feature_level.max(level);
        for bucket in Vec::from_iter(self.limits.corrections.adjusted().filter(|_| begins_books)) {
            self.ledgers
                .policy_of(bucket)
                .into_iter()
                .for_each(|policy| self.book_correction(policy, bucket));
        }
    }

    /// Redivides the limits so that each default reserve holds at least one token, as it does from
    /// [`LEVEL_LIVENESS_LEASES`] on. That takes a new policy version, because the pool must shrink before the
    /// reserves grow.
    pub(crate) fn add_minimum_reserves(&mut self, applied: &mut Applied) {
        let differs = |(_, policy, division): (_, &Arc<Policy>, Option<&Division>)| {
            division.map(Division::pool) != self.cluster.divide(policy).as_ref().map(Division::pool)
        };
        if self.limits.policies.iter().any(differs) {
            self.redivide();
            applied.acknowledged = true;
        }
    }
}

impl Policies {
    /// The quotas whose division may have changed since the cluster was founded.
    fn changed_quotas(&self) -> impl Iterator<Item = u32> {
        let changed = self.slots().filter(|slot| slot.divided_since() > 1);
        changed.map(|slot| slot.id).filter(|id| self.quota(*id).is_some())
    }

    /// The policy in force and its division, if it is a fixed-window quota.
    pub(super) fn quota(&self, id: u32) -> Option<(&Policy, &Division)> {
        let slot = self.slot(id)?;
        Some((slot.policy().filter(|policy| policy.period().is_some())?, slot.division()?))
    }
}

impl PolicySlot {
    /// Whether a region may still be lending the pool part of its reserve under this policy. A revision that
    /// allows such loans stays in effect until they have ended.
    pub(crate) fn may_lend(&self, feature_level: u32) -> bool {
        feature_level < LEVEL_LIVENESS_LEASES && self.revisions.iter().any(PolicyRevision::allows_loans)
    }

    /// Whether the policy changed from a pooled token bucket to a split one, which keeps the same buckets.
    pub(crate) fn stopped_lending(&self, feature_level: u32) -> bool {
        let split = |p: &Arc<Policy>| p.mode == Mode::Split && p.is_token_bucket();
        self.may_lend(feature_level) && self.policy().is_some_and(split)
    }

    /// The reserve that each region may use. Like [`Self::all_usable`], but skips revisions that remove the
    /// policy.
    pub(crate) fn all_usable_ignoring_removal(&self) -> Vec<Share> {
        let present = self.revisions.iter().filter(|revision| revision.policy.is_some());
        if present.clone().count() == self.revisions.len() {
            return self.all_usable().to_vec();
        }
        let least = |region| {
            present.clone().filter_map(|revision| revision.share(region)).reduce(|a, b| a.capped_by(&b))
        };
        (0..self.all_usable().len()).map(|region| least(region).unwrap_or_default()).collect()
    }
}

impl PolicyRevision {
    /// Only pooled token buckets allow reserve loans.
    fn allows_loans(&self) -> bool {
        let windowed = self.policy.as_ref().is_some_and(|policy| policy.period().is_some());
        self.division.as_ref().is_some_and(|division| division.pooled) && !windowed && !self.leases_permits()
    }
}
