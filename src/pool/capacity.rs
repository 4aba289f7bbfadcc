//! The capacity against which a ledger is balanced.

use super::entry::RegionId;
use super::legacy::loans::BucketLoans;
use super::liveness::Lives;
use crate::quota::amount::{Rate, Scale, Tokens};
use crate::quota::policy::{Division, Share};
use std::borrow::Cow;

/// The rate and burst that one bucket's pool can lease, and the rules that apply to it.
#[derive(Clone, Debug)]
pub(super) struct PoolCapacity<'a> {
    /// The policy's, or the bucket's own.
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
    /// Reserve rate that regions lend on top of `rate`.
    pub(super) loans: BucketLoans<'a>,
    /// Decides which leases still stay. `None` where the ledger can have none.
    pub(super) liveness: Option<&'a Lives>,
    /// The cluster's feature level when allocating, and 0 otherwise.
    pub(super) feature_level: u32,
}

impl PoolCapacity<'_> {
    /// Whether it belongs to a bucket of a [sized](crate::quota::policy::Policy::is_sized) policy, or of a
    /// quota with a [schedule](super::schedules).
    pub(super) fn is_own(&self) -> bool {
        matches!(self.division, Cow::Owned(_))
    }

    /// The pool's rate and burst once policy changes have settled. A bucket's own is what it may use now.
    pub(super) fn settled(&self) -> (Rate, Tokens) {
        if self.is_own() { (self.rate, self.burst) } else { self.division.pool() }
    }

    /// A region's reserve under the policy in force.
    pub(super) fn share_of(&self, region: RegionId) -> Share {
        self.division.shares.get(usize::from(region.0)).copied().unwrap_or_default()
    }
}
