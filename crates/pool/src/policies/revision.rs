//! A *revision* is one policy as of one version of all policies. Regions may act on several *live* revisions
//! while a change spreads, and this module bounds their reserves across those. A *reserve* is the part of a
//! bucket's limit that a region may spend without asking the pool.

use crate::cluster::Cluster;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::counted::CountKind;
use quorate_quota::policy::{Division, Policy, Share};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PolicyRevision {
    /// The version that introduced this revision.
    pub(super) from: u64,
    /// `None` if this revision removes the policy.
    pub(crate) policy: Option<Arc<Policy>>,
    /// `None` if the policy is unlimited.
    pub(crate) division: Option<Division>,
}

impl PolicyRevision {
    pub(super) fn of(policy: &Policy, cluster: &Cluster, from: u64) -> Self {
        Self { from, policy: Some(Arc::new(policy.clone())), division: cluster.divide(policy) }
    }

    pub(crate) fn leases_permits(&self) -> bool {
        let permits = self.policy.as_ref().is_some_and(|policy| policy.permits().is_some());
        permits && self.division.as_ref().is_some_and(|division| division.pooled)
    }

    /// How long a store counts a permit (a slot of a concurrency limit), or zero for other limits.
    pub(super) fn permit_lifetime(&self) -> Micros {
        if let Some((CountKind::Permits, span)) = self.counts() { span } else { Micros::ZERO }
    }

    /// The revision that removes a policy. It acts as a limit of zero until all regions have acknowledged the
    /// removal and it has settled.
    pub(super) fn removed(regions: usize, from: u64) -> Self {
        let shares = vec![Share::default(); regions];
        let division =
            Division { rate: Rate::ZERO, burst: Tokens::ZERO, shares, lease: Micros::ZERO, pooled: false };
        Self { from, policy: None, division: Some(division) }
    }

    /// A region's share, which is empty if the region was added later. `None` if the policy is unlimited.
    pub(crate) fn share(&self, region: usize) -> Option<Share> {
        self.division.as_ref().map(|division| division.shares.get(region).copied().unwrap_or_default())
    }

    /// For a sliding or concurrency limit that stores count: the algorithm, and how long each request counts.
    /// `None` for other limits.
    pub(super) fn counts(&self) -> Option<(CountKind, Micros)> {
        CountKind::of(self.policy.as_ref()?)
    }

    /// Whether only the limit's size differs, so that all shares move in one direction.
    pub(super) fn differs_only_in_quota(&self, other: &Self) -> bool {
        let (Some(a), Some(b)) = (&self.policy, &other.policy) else { return false };
        a.weights == b.weights && a.mode == b.mode && (a.limit != b.limit || self.division == other.division)
    }
}

/// A region's smallest reserve across the live revisions. Only the sum of burst and overdraft must not grow
/// early.
pub(super) fn smallest_reserve(revisions: &[PolicyRevision], now: &Division, region: usize) -> Share {
    let share = now.shares.get(region).copied().unwrap_or_default();
    if planted(Bug::RaiseAtOnce) {
        return share;
    }
    revisions
        .iter()
        .filter_map(|revision| revision.share(region))
        .fold(share, |least, share| least.capped_by(&share))
}

/// The largest reserve (rate and burst) that a region may be using, given that it has acknowledged version
/// `acked`.
pub(super) fn largest_reserve(revisions: &[PolicyRevision], acked: u64, region: usize) -> (Rate, Tokens) {
    let ends = revisions.iter().skip(1).map(|next| next.from).chain([u64::MAX]);
    let acked = if planted(Bug::ShrinkUnacknowledged) { u64::MAX.saturating_sub(1) } else { acked };
    // Permits issued under an older reserve count until the version settles.
    let permits = revisions.iter().any(PolicyRevision::leases_permits);
    let open = revisions.iter().zip(ends).filter(|(_, end)| permits || *end > acked);
    let shares = open.filter_map(|(revision, _)| revision.share(region));
    shares.fold(Default::default(), |(r, c): (Rate, Tokens), p| (r.max(p.rate), c.max(p.cap())))
}
