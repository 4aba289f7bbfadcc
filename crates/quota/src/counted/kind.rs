//! The algorithms of *counted* limits, which record admissions instead of refilling: sliding windows, sliding
//! logs and permits (concurrency slots).

use crate::amount::{Micros, TOKENS_MAX};
use crate::bucket::BucketId;
use crate::lease_times::stored_ttl;
use crate::limit::{Algorithm, Limit, Quota};
use crate::policy::Policy;
use serde::{Deserialize, Serialize};

/// The largest counted limit, in whole tokens.
pub const COUNT_MAX: i64 = TOKENS_MAX;

/// The algorithm of a counted limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum CountKind {
    /// A sliding window of two counters. The older one is weighted by its overlap with the window.
    Counters,
    /// A sliding log with the time of every admission.
    Log,
    /// Permits in concurrent use.
    Permits,
}

impl CountKind {
    /// The algorithm of the policy's limit and its span (window length), or `None` if the limit is not a
    /// counted one. For permits the span is their [`stored_ttl`].
    #[must_use]
    pub fn of(policy: &Policy) -> Option<(Self, Micros)> {
        match &policy.limit {
            _ if policy.slides_over().is_some() => None,
            Limit::Quota(Quota { algorithm: Algorithm::SlidingWindow, per, .. }) => {
                Some((Self::Counters, Micros::seconds(per.seconds())))
            }
            Limit::Quota(Quota { algorithm: Algorithm::SlidingLog, per, .. }) => {
                Some((Self::Log, Micros::seconds(per.seconds())))
            }
            Limit::Concurrent(concurrent) => Some((Self::Permits, stored_ttl(concurrent.ttl))),
            Limit::Quota(Quota { algorithm: Algorithm::FixedWindow, .. })
            | Limit::TokenBucket(_)
            | Limit::Unlimited
            | Limit::Exempt => None,
        }
    }

    /// The number that identifies this kind in the Lua scripts.
    #[must_use]
    pub const fn script_code(self) -> u8 {
        match self {
            Self::Counters => 1,
            Self::Log => 2,
            Self::Permits => 3,
        }
    }

    /// Salts a bucket id with the kind and span. A policy that changes either starts new buckets, because the
    /// old counts would be meaningless. Permits keep their bucket when the span changes, because they remain
    /// in use.
    #[must_use]
    pub fn bucket_id(self, id: BucketId, span: Micros) -> BucketId {
        let salt = match self {
            Self::Permits => Micros::ZERO,
            Self::Counters | Self::Log => span,
        };
        let salt = std::iter::once(self.script_code()).chain(salt.0.to_le_bytes());
        let mut salted = id;
        salted.0.iter_mut().zip(salt).for_each(|(byte, salt)| *byte ^= salt);
        salted
    }
}
