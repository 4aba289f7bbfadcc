//! The capacity against which a ledger is balanced.

use super::entry::RegionId;
use super::legacy::loans::BucketLoans;
use super::liveness::Lives;
use crate::quota::amount::{Rate, Tokens};
use crate::quota::policy::{Division, Share};

/// The rate and burst that one bucket's pool can lease, and the rules that apply to it.
#[derive(Clone, Copy, Debug)]
pub(super) struct PoolCapacity<'a> {
    pub(super) division: &'a Division,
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
    /// A region's reserve under the policy in force.
    pub(super) fn share_of(&self, region: RegionId) -> Share {
        self.division.shares.get(usize::from(region.0)).copied().unwrap_or_default()
    }
}
