//! What a store may still use of a lease that its region can no longer return.

use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::RateAndBurst;
use quorate_quota::lease_times::CATCH_UP_MAX;
use serde::{Deserialize, Serialize};

/// A lease in data that the store may have lost, or of an incarnation that has ended. The pool presumes it in
/// use until it expires.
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
    /// A marker for a token bucket's lease that has ended `at` this time. It holds nothing, and explains for
    /// a while why the pool lacks tokens.
    pub(crate) fn marker(at: Micros) -> Self {
        Self { until: at + CATCH_UP_MAX, ..Self::default() }
    }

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

    /// Lets a part of what was [added](Self::add) last `until` a later time.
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
