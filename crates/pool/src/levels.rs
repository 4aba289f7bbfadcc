//! Finds the *feature level* that an operation needs, to keep it out of the Raft log while a node of an
//! earlier release could not read it.

use super::compression::expand;
use super::entry::{
    LEVEL_DEFAULT_OVERSHOOT, LEVEL_EXACT_SINGLE_REGION, LEVEL_FAIR_SHARING, LEVEL_ON_PARTITION,
    LEVEL_SAFE_DEFAULTS, LEVEL_SLIDING_LEASES, LEVEL_USAGE_RECONCILIATION, Op,
};
use super::legacy::declared::released_level_of;
use quorate_quota::policy::{LimitOverride, Mode, OnStoreFailure, Policy};
use std::collections::BTreeSet;

impl Op {
    /// The feature level that every member needs to apply this operation, with all policies in it.
    ///
    /// [`Self::feature_level`] ignores the policies inside `ChangePolicies` and `FollowGateway`. It must stay
    /// so, because the logs of earlier releases are replayed by it.
    #[must_use]
    pub fn level_to_propose(&self) -> u32 {
        let change = match self {
            Self::ChangePolicies(set, _) => Some(set),
            Self::FollowGateway(follow) => follow.change.as_ref().map(|(set, _)| set),
            Self::Compressed(bytes) => {
                return expand(bytes).map_or(self.feature_level(), |op| op.level_to_propose());
            }
            _ => None,
        };
        change.map_or(1, |set| feature_level_of_policies(&set.policies)).max(self.feature_level())
    }
}

/// The feature level that a member needs to enforce these policies together.
pub(super) fn feature_level_of_policies(policies: &[Policy]) -> u32 {
    let mut credits = BTreeSet::new();
    let shares_credit = policies.iter().filter_map(|quota| quota.then.as_ref()).any(|of| !credits.insert(of));
    policies
        .iter()
        .map(feature_level_of)
        .fold(if shares_credit { LEVEL_USAGE_RECONCILIATION } else { 1 }, u32::max)
}

/// The feature level that a member needs to enforce this policy.
fn feature_level_of(policy: &Policy) -> u32 {
    let has_groups = policy.matches.iter().any(|key| key.value.group().is_some());
    if policy.limit_override == Some(LimitOverride::Regional) || policy.scope.is_some() || has_groups {
        return LEVEL_SAFE_DEFAULTS;
    }
    if policy.sharing.is_some() || policy.wording.is_some() {
        return LEVEL_FAIR_SHARING;
    }
    let serves_permits =
        policy.counts_permits_later() || policy.leases_permits() && policy.mode != Mode::Strict;
    if serves_permits || policy.then.is_some() || policy.meter.is_some() {
        return LEVEL_EXACT_SINGLE_REGION;
    }
    if policy.mode == Mode::APPROXIMATE {
        return LEVEL_DEFAULT_OVERSHOOT;
    }
    if policy.slides_over().is_some() {
        return LEVEL_SLIDING_LEASES;
    }
    let serves_through_faults = policy.on_partition.is_some()
        || policy.is_prepaid() && matches!(policy.mode, Mode::Approximate { .. })
        || policy.on_store_failure == OnStoreFailure::AllowAndCount;
    if serves_through_faults { LEVEL_ON_PARTITION } else { released_level_of(policy) }
}
