//! The capacity against which a ledger is balanced.

use super::entry::RegionId;
use super::ledger::Ledger;
use super::legacy::loans::BucketLoans;
use super::liveness::LivenessTable;
use super::members::Members;
use super::policies::slot::PolicySlot;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Level, Micros, Rate, Scale, Tokens};
use quorate_quota::calendar::Window;
use quorate_quota::policy::{Division, Pooling, Share};
use std::borrow::Cow;

/// The rate and burst that one bucket's pool can lease, and the rules that apply to it.
#[derive(Clone, Debug)]
pub(super) struct PoolCapacity<'a> {
    pub(super) slot: &'a PolicySlot,
    pub(super) divided: DivisionRule,
    /// The start of a quota's window.
    pub(super) start: Option<Micros>,
    pub(super) division: Cow<'a, Division>,
    pub(super) scale: Scale,
    /// The pool's rate before leases and loans. May be negative while a policy shrinks.
    pub(super) rate: Rate,
    /// The pool's burst before leases. May be negative while a policy shrinks.
    pub(super) burst: Tokens,
    /// The limit is a quota with fixed windows.
    pub(super) windowed: bool,
    /// The limit is on pooled permits.
    pub(super) permits: bool,
    /// The window of a pooled sliding limit.
    pub(super) slides_over: Option<Micros>,
    /// Reserve rate that regions lend on top of `rate`.
    pub(super) loans: BucketLoans<'a>,
    /// The regions' liveness, which decides which leases are still valid.
    pub(super) liveness: &'a LivenessTable,
    pub(super) members: &'a Members,
    pub(super) feature_level: u32,
}

/// The parts of a bucket's capacity that a request has already computed, so that the pool need not do so
/// again.
#[derive(Clone, Copy, Debug, Default)]
pub struct KnownCapacity<'a> {
    /// The start of a quota's window. The pool's clock may still be in the one before.
    pub start: Option<Micros>,
    /// The division of the bucket's own limit, if it has one, and the burst of its pool.
    pub holdings: Option<(&'a Division, Tokens)>,
}

impl KnownCapacity<'_> {
    /// A value with only the bucket's `window`, if it has one, and no holdings.
    #[must_use]
    pub fn only(window: Option<Window>) -> Self {
        Self { start: window.map(|window| window.start), holdings: None }
    }
}

/// How the regions stay within a bucket's limit while the limit changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DivisionRule {
    /// Parts shrink at once, and grow when the [version](super::policies) has settled.
    ByVersions,
    /// A [layout](quorate_quota::policy::Layout) divides any size, so sizes change at once.
    ByLayout,
}

impl PoolCapacity<'_> {
    pub(super) fn has_layout(&self) -> bool {
        self.divided == DivisionRule::ByLayout
    }

    /// Whether leases are pure capacity, so that all free burst can be granted at once.
    pub(super) fn has_no_tokens(&self) -> bool {
        self.permits || self.slides_over.is_some()
    }

    /// See [`Policy::holds_permits_alone`](quorate_quota::policy::Policy::holds_permits_alone).
    pub(super) fn ends_permits_with_liveness(&self) -> bool {
        self.permits && self.slot.policy().is_some_and(|policy| policy.holds_permits_alone())
    }

    /// See [`Policy::spares_away_regions`](quorate_quota::policy::Policy::spares_away_regions).
    pub(super) fn spares_away_regions(&self) -> bool {
        self.slot.policy().is_some_and(|policy| policy.spares_away_regions())
    }

    /// The Raft time from which the other regions may use what this one holds, unless it is heard first.
    pub(super) fn away_from(&self, region: RegionId) -> Option<Micros> {
        self.spares_away_regions().then(|| self.liveness.presence.away_from(region))?
    }

    /// Whether the pool ignores the lease of this region because the region is away. This never holds for a
    /// quota, whose tokens may be spent, nor for permits, whose lease ends instead.
    pub(super) fn ignores_lease_of(&self, region: RegionId, raft_time: Micros) -> bool {
        !self.windowed && !self.permits && self.is_away(region, raft_time)
    }

    pub(super) fn is_away(&self, region: RegionId, raft_time: Micros) -> bool {
        self.away_from(region).is_some_and(|from| from <= raft_time || planted(Bug::AwayBeforeDue))
    }

    /// The ledger that the bucket starts with.
    pub(super) fn new_ledger(&self) -> Ledger {
        let mut ledger = self.slot.initial_ledger.clone();
        if self.windowed {
            ledger.level.tokens = self.burst;
        } else if self.has_layout() {
            ledger.level = Level::new(self.burst);
        }
        if let Some(Pooling::Since(began)) = self.slot.policy().map(|policy| policy.pooling) {
            ledger.level.clip(self.rate.or_zero().during((ledger.at - began).or_zero()));
        }
        ledger
    }

    /// The pool's rate and burst once policy changes have settled.
    pub(super) fn settled(&self) -> (Rate, Tokens) {
        if self.has_layout() { (self.rate, self.burst) } else { self.division.pool() }
    }

    /// A region's reserve under the policy in force.
    pub(super) fn share_of(&self, region: RegionId) -> Share {
        self.division.share(region.0.into())
    }
}
