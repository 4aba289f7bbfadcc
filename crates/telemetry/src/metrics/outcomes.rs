//! Counts a policy's decisions by outcome. It separates the denials of tenants that are over their limit from
//! the denials that a fault, such as a Redis outage, has caused.

use quorate_quota::verdict::Reason;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Numbers of one policy's decisions. The last four are denials within the limit, by their `reason`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Outcomes {
    pub admitted: u64,
    /// Also those of suspended customers, and those that have yielded or met a pause.
    pub over_limit: u64,
    pub no_lease: u64,
    pub withheld: u64,
    pub store_unavailable: u64,
    pub too_many_buckets: u64,
}

impl Outcomes {
    /// The requests that were denied although they were within their limit, by reason.
    #[must_use]
    pub fn faults(&self) -> [(Reason, u64); 4] {
        [
            (Reason::NoLease, self.no_lease),
            (Reason::Withheld, self.withheld),
            (Reason::StoreUnavailable, self.store_unavailable),
            (Reason::TooManyBuckets, self.too_many_buckets),
        ]
    }

    /// The number of requests that were denied although they were within their limit.
    #[must_use]
    pub fn denied_within_limit(&self) -> u64 {
        self.faults().into_iter().map(|(_, count)| count).fold(0, u64::saturating_add)
    }

    /// The number of requests that were within their limit, admitted or not.
    #[must_use]
    pub fn within_limit(&self) -> u64 {
        self.admitted.saturating_add(self.denied_within_limit())
    }

    #[must_use]
    pub fn plus(self, more: Self) -> Self {
        self.combine(more, u64::saturating_add)
    }

    /// The decisions that were counted after the `earlier` reading of the same counters.
    pub(super) fn since(self, earlier: Self) -> Self {
        self.combine(earlier, u64::saturating_sub)
    }

    fn combine(self, other: Self, with: fn(u64, u64) -> u64) -> Self {
        Self {
            admitted: with(self.admitted, other.admitted),
            over_limit: with(self.over_limit, other.over_limit),
            no_lease: with(self.no_lease, other.no_lease),
            withheld: with(self.withheld, other.withheld),
            store_unavailable: with(self.store_unavailable, other.store_unavailable),
            too_many_buckets: with(self.too_many_buckets, other.too_many_buckets),
        }
    }
}
