//! How much a region may use, at a given time, of a *counted* limit: a sliding window, a sliding log, or a
//! limit on permits (concurrency slots).
//!
//! The *span* is the window's length or a permit's lifetime. The *store* is the region's Redis, or memory.
//! The *reserve* is the part of a limit that the region may use without a lease.

use crate::amount::Micros;
use crate::bucket::{Bucket, ClockInterval, DatasetOrigin};
use quorate_bugs::{Bug, planted};
use serde::{Deserialize, Serialize};

/// A new permit lasts at least its full lifetime divided by this.
const NEW_LIFETIME_DIVISOR: i64 = 4;

/// A region's share of a sliding window, sliding log or concurrency limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allowance {
    /// The most tokens within any span, or the most concurrent permits.
    pub limit: i64,
    /// The length of the sliding window, or the lifetime of a permit.
    pub span: Micros,
    /// The store time until which `cap` applies.
    pub capped_until: Micros,
    /// A temporary ceiling on `limit`. It accounts for usage by other regions, or usage that this region's
    /// store lost.
    pub cap: i64,
    /// How long usage that the store has lost may still count against the limit, if that is longer than
    /// `span`.
    pub loss_span: Micros,
    /// If set, usage that the store has lost counts as zero, instead of blocking the allowance.
    pub forgives_loss: bool,
    /// The limit of all regions together. Reserve plus lease is capped at it, in case the lease was sized for
    /// another reserve or limit.
    pub whole: Option<i64>,
    /// `Some` if the pool leases permits for this limit. Only the store knows the current lease, and fills it
    /// in.
    pub leased: Option<LeasedPermits>,
}

impl Allowance {
    /// Applies a data loss: the store presumes the whole allowance used until the lost usage has expired.
    #[must_use]
    pub fn allowing_for_data_loss(self, dataset_origin: DatasetOrigin, now: Micros) -> Self {
        let loss_expiry = dataset_origin.start + self.span.max(self.loss_span);
        if dataset_origin.full
            || self.forgives_loss
            || now >= loss_expiry
            || self.leased.is_some() && planted(Bug::ReserveAfterLoss)
        {
            return self;
        }
        Self { cap: 0, capped_until: self.capped_until.max(loss_expiry), ..self }
    }

    /// Fills in the store's current lease, if this limit uses leases.
    #[must_use]
    pub fn with_leased(self, leased: LeasedPermits) -> Self {
        let permits = self.usable_leased_permits(leased.permits);
        Self { leased: self.leased.map(|_| LeasedPermits { permits, ..leased }), ..self }
    }

    /// How many of the `leased` permits the region may use, so that reserve plus lease stays within the whole
    /// limit.
    pub(super) fn usable_leased_permits(&self, leased: i64) -> i64 {
        self.whole.map_or(leased, |whole| leased.min(whole.saturating_sub(self.limit).max(0)))
    }

    /// The limit in force at `now`, excluding leased permits.
    #[must_use]
    pub fn limit_at(&self, now: Micros) -> i64 {
        if now < self.capped_until { self.limit.min(self.cap) } else { self.limit }
    }

    /// The leased permits that can back new acquisitions.
    pub(super) fn leased_for_new(&self, when: ClockInterval) -> i64 {
        self.leased.map_or(0, |leased| leased.for_new(self.span, when.late))
    }

    /// The leased permits that can back permits already in use.
    pub(super) fn leased_now(&self, when: ClockInterval) -> i64 {
        self.leased.map_or(0, |leased| leased.live(when.late))
    }

    /// The time until `wanted` fits, or `None` if it never does. `until_at_most(n)` is the time until usage
    /// falls to `n`.
    pub(super) fn wait(
        &self,
        wanted: i64,
        when: ClockInterval,
        until_at_most: impl Fn(i64) -> Micros,
    ) -> Option<Micros> {
        let (now, leased) = (when.now, self.leased_for_new(when));
        let wait_under = |limit: i64| {
            let limit = limit.saturating_add(leased);
            (wanted <= limit).then(|| until_at_most(limit.saturating_sub(wanted)))
        };
        if now >= self.capped_until {
            return wait_under(self.limit);
        }
        let capped_for = self.capped_until - now;
        let sooner = wait_under(self.limit_at(now)).filter(|wait| *wait < capped_for);
        sooner.or_else(|| wait_under(self.limit).map(|wait| wait.max(capped_for)))
    }
}

/// The permits that a region holds on lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeasedPermits {
    pub permits: i64,
    /// The store time at which the lease ends.
    pub until: Micros,
}

impl LeasedPermits {
    /// Reads the leased permits from a bucket that has been advanced to the current time.
    #[must_use]
    pub fn of(bucket: &Bucket) -> Self {
        let (burst, until) = bucket.lease_burst_and_deadline();
        Self { permits: burst.floor(), until }
    }

    /// The permits that can back new acquisitions: none if the lease is about to end. `late` is
    /// [`ClockInterval::late`].
    #[must_use]
    pub(super) fn for_new(&self, span: Micros, late: Micros) -> i64 {
        let long_enough = self.until - late >= span.mul_div(1, NEW_LIFETIME_DIVISOR);
        if long_enough { self.live(late) } else { 0 }
    }

    /// The leased permits, or zero once the lease has ended.
    #[must_use]
    pub(super) fn live(&self, late: Micros) -> i64 {
        if self.until > late { self.permits } else { 0 }
    }
}
