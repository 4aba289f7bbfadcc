//! Loans of idle reserve, as release 0.2.0 made them. A region's *reserve* is the rate that it has without a
//! lease. It could lend part of that to the pool for [`LOAN_LENGTH`].
//!
//! The lender's Redis takes the rate back without a message, so the pool uses a loan only for leases that end
//! before it. A new Raft term makes the loan *void*, because the Raft clock stood still for an unknown time.
//! The pool remembers even a void loan until it ends, since a Redis that has lost its data must not refill
//! before then.

use crate::entry::{LeaseRequest, RegionId};
use quorate_quota::amount::{Micros, Rate};
use quorate_quota::bucket::BucketId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How long a loan lasts, on the clock of the lender's store.
pub(crate) const LOAN_LENGTH: Micros = Micros::seconds(30);
/// The most buckets with loans.
const LOANS_MAX: usize = 1_000_000;

/// Reserve rate that a region lends to one bucket's pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReserveLoan {
    /// The lender.
    pub region: RegionId,
    /// A policy that is removed and added again has the same buckets but a new id, and inherits no loans.
    pub policy: u32,
    pub rate: Rate,
    /// The end of the loan, in Raft time.
    pub until: Micros,
    /// The loan is void in any other term.
    pub term: u64,
    /// Until this Raft time, in any term, a lease backed by the loan may be in use.
    pub kept_until: Micros,
}

/// The loans of all buckets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Loans {
    of: BTreeMap<BucketId, Vec<ReserveLoan>>,
    /// The scan for ended loans resumes after this bucket.
    sweep_after: Option<BucketId>,
}

/// The loans to one bucket's pool. Only those made in the Raft `term` are valid.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BucketLoans<'a> {
    loans: &'a [ReserveLoan],
    policy: u32,
    term: u64,
}

impl Loans {
    pub(crate) fn of(&self, bucket: BucketId, policy: u32, term: u64) -> BucketLoans<'_> {
        BucketLoans { loans: self.of.get(&bucket).map_or(&[], Vec::as_slice), policy, term }
    }

    /// Records a loan, replacing the same region's previous one.
    pub(crate) fn put(&mut self, bucket: BucketId, loan: ReserveLoan) {
        if self.of.len() >= LOANS_MAX && !self.of.contains_key(&bucket) {
            return;
        }
        let loans = self.of.entry(bucket).or_default();
        match loans.iter_mut().find(|known| known.region == loan.region) {
            Some(known) => {
                let kept = loan.kept_until.max(known.kept_until);
                let same = (known.term, known.policy) == (loan.term, loan.policy);
                let until = if same { loan.until.max(known.until) } else { loan.until };
                *known = ReserveLoan { until, kept_until: kept, ..loan };
            }
            None => loans.push(loan),
        }
    }

    /// Drops ended loans from the next `count` buckets.
    pub(crate) fn sweep(&mut self, count: usize, raft_time: Micros) {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = self.sweep_after.map_or(Unbounded, Excluded);
        let mut ended = Vec::new();
        let mut last = None;
        for (bucket, loans) in self.of.range_mut((from, Unbounded)).take(count) {
            last = Some(*bucket);
            loans.retain(|loan| loan.kept_until > raft_time);
            if loans.is_empty() {
                ended.push(*bucket);
            }
        }
        self.sweep_after = last;
        for bucket in ended {
            self.of.remove(&bucket);
        }
    }

    /// Clamps each loan to its lender's reserve rate.
    pub(crate) fn clamp_to_reserves(&mut self, reserve: impl Fn(&ReserveLoan) -> Rate) {
        for loan in self.of.values_mut().flatten() {
            loan.rate = loan.rate.min(reserve(loan));
        }
    }

    /// Whether a loan may be in use after `raft_time`.
    pub(crate) fn is_any_running(&self, raft_time: Micros) -> bool {
        self.of.values().flatten().any(|loan| loan.kept_until > raft_time)
    }
}

impl<'a> BucketLoans<'a> {
    /// The loans whose rate the pool can lease out after Raft time `at`.
    pub(crate) fn valid_after(self, at: Micros) -> impl Iterator<Item = &'a ReserveLoan> {
        let valid = move |loan: &&ReserveLoan| loan.until > at && loan.term == self.term;
        self.kept(at).filter(valid)
    }

    /// The total rate of the loans valid after Raft time `at`.
    pub(crate) fn rate(self, at: Micros) -> Rate {
        self.valid_after(at).map(|loan| loan.rate).sum()
    }

    /// The loans, valid or void, whose rate may still be in use after Raft time `at`.
    pub(crate) fn kept(self, at: Micros) -> impl Iterator<Item = &'a ReserveLoan> {
        self.loans.iter().filter(move |loan| loan.policy == self.policy && loan.kept_until > at)
    }

    /// This region's valid loan.
    pub(crate) fn by(self, region: RegionId, at: Micros) -> Option<ReserveLoan> {
        self.valid_after(at).find(|loan| loan.region == region).copied()
    }
}

/// A [`LeaseRequest`] with a loan of reserve rate. The store stops using that rate before the region sends
/// this.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LendReserve {
    pub request: LeaseRequest,
    /// The total reserve rate that the store leaves unused, including earlier loans.
    pub rate: Rate,
    /// The Raft time until which the pool may use the rate.
    pub until: Micros,
    /// The term whose Raft clock `until` refers to.
    pub seen_term: u64,
}

impl LendReserve {
    /// The feature level from which regions lend reserve.
    pub const FEATURE_LEVEL: u32 = 4;
}
