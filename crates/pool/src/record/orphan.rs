//! Orphaned leases: leases that a region can no longer return, but that its store (its Redis) may still use.

use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::RateAndBurst;
use quorate_quota::lease_times::CATCH_UP_MAX;
use serde::{Deserialize, Serialize};

/// A lease that its region can no longer return, because its store may have lost its data or its liveness has
/// lapsed. The pool presumes the lease in use until it expires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrphanedLease {
    pub burst: Tokens,
    pub rate: Rate,
    /// The expiry, in Raft time.
    pub until: Micros,
    /// The part of the lease that lasts longer, and its expiry. Only a record's newest encoding has this.
    #[serde(skip)]
    pub(super) kept: Option<(RateAndBurst, Micros)>,
}

impl OrphanedLease {
    /// An empty orphaned lease, which only records that a token bucket's lease ended unreturned `at` this
    /// time. For a while it explains why the pool lacks tokens.
    pub(crate) fn marker(at: Micros) -> Self {
        Self { until: at + CATCH_UP_MAX, ..Self::default() }
    }

    /// Whether this holds no rate or burst, and only records when a lease ended. See [`Self::marker`].
    pub(crate) fn is_marker(&self) -> bool {
        (self.rate, self.burst) == Default::default()
    }

    /// When the lease ended, if this is a [`Self::marker`].
    pub(super) fn ended_at(self) -> Option<Micros> {
        self.is_marker().then(|| self.until - CATCH_UP_MAX)
    }

    pub(super) fn add(&mut self, lease: RateAndBurst, until: Micros) {
        self.until = if self.is_marker() { until } else { self.until.max(until) };
        self.burst += lease.burst;
        self.rate += lease.rate;
    }

    /// Extends `more`, a part of the rate and burst already [added](Self::add), `until` a later time.
    pub(super) fn keep(&mut self, more: RateAndBurst, until: Micros) {
        let (kept, kept_until) = self.kept.unwrap_or_default();
        self.kept = Some((kept.plus(more), kept_until.max(until)));
    }

    /// The kept part of this orphaned lease, which remains after [`Self::until`].
    pub(crate) fn rest(&self) -> Option<Self> {
        self.kept.map(|(RateAndBurst { rate, burst }, until)| Self { burst, rate, until, kept: None })
    }

    pub(crate) fn end_by(&mut self, end: Micros) {
        self.until = self.until.min(end);
        self.kept = self.kept.map(|(kept, until)| (kept, until.min(end)));
    }
}
