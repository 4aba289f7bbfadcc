//! The capacity of one bucket's pool: the rate and burst that all regions together may lease.
//!
//! A *reserve* is the part of a bucket's limit that a region may spend without asking the pool. A *ledger*
//! records which region holds how much of one bucket's pool. A *layout* is the rule that divides a limit of
//! any size into the regions' reserves and the pool. A *permit* is one slot of a concurrency limit. A region
//! is *away* when it is overdue to renew its leases.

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
    /// The bucket's policy, with all its versions that are still in use.
    pub(super) slot: &'a PolicySlot,
    pub(super) divided: DivisionRule,
    /// The start of a quota's window.
    pub(super) start: Option<Micros>,
    /// How the bucket's limit is divided into the regions' reserves and the pool.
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
    /// The window length, if the limit is a sliding window with a pool.
    pub(super) slides_over: Option<Micros>,
    /// The refill rate that regions lend the pool from their reserves, on top of `rate`. Only logs of earlier
    /// releases have such loans.
    pub(super) loans: BucketLoans<'a>,
    /// The deadline until which each region's leases are valid.
    pub(super) liveness: &'a LivenessTable,
    pub(super) members: &'a Members,
    pub(super) feature_level: u32,
}

/// The parts of a bucket's capacity that a request has already computed, so that the pool need not do so
/// again.
#[derive(Clone, Copy, Debug, Default)]
pub struct KnownCapacity<'a> {
    /// The start of a quota's window. By the pool's clock, the previous window may still be running.
    pub start: Option<Micros>,
    /// The division of the bucket's own limit, if it has one, and the burst of its pool.
    pub holdings: Option<(&'a Division, Tokens)>,
}

impl KnownCapacity<'_> {
    /// A value that knows only the bucket's `window`, if it has one, and leaves the pool to compute the rest.
    #[must_use]
    pub fn only(window: Option<Window>) -> Self {
        Self { start: window.map(|window| window.start), holdings: None }
    }
}

/// How the regions stay within a bucket's limit while the limit changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DivisionRule {
    /// Reserves and pool shrink at once, and grow only when the [policy version](super::policies) has
    /// settled.
    ByVersions,
    /// A [layout](quorate_quota::policy::Layout) divides a limit of any size, so a new size applies at once.
    ByLayout,
}

impl PoolCapacity<'_> {
    pub(super) fn has_layout(&self) -> bool {
        self.divided == DivisionRule::ByLayout
    }

    /// Whether leases hold only slots (of a concurrency or sliding limit) and no tokens that must refill. All
    /// free burst can then be granted at once.
    pub(super) fn leases_only_slots(&self) -> bool {
        self.permits || self.slides_over.is_some()
    }

    /// Whether a lease of permits ends as soon as its region's liveness deadline passes. See
    /// [`Policy::uses_all_permits_cut_off`](quorate_quota::policy::Policy::uses_all_permits_cut_off).
    pub(super) fn ends_permits_with_liveness(&self) -> bool {
        self.permits && self.slot.policy().is_some_and(|policy| policy.uses_all_permits_cut_off())
    }

    /// Whether other regions may use an unreachable region's part of the limit. See
    /// [`Policy::reuses_away_regions_parts`](quorate_quota::policy::Policy::reuses_away_regions_parts).
    pub(super) fn reuses_away_regions_parts(&self) -> bool {
        self.slot.policy().is_some_and(|policy| policy.reuses_away_regions_parts())
    }

    /// The Raft time from which the other regions may use `region`'s part of the limit, unless the pool hears
    /// from `region` first. `None` if they may not.
    pub(super) fn away_from(&self, region: RegionId) -> Option<Micros> {
        self.reuses_away_regions_parts().then(|| self.liveness.presence.away_from(region))?
    }

    /// Whether the pool treats the region's lease as free, because the region is away (overdue to renew).
    /// Never true for a quota, whose tokens may be spent, nor for permits, whose lease ends instead.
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
