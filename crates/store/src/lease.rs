//! The two store operations that change a bucket's lease: [`Prepare`] before the region asks the pool for a
//! lease, and [`Install`] once the pool has granted it.
//!
//! A bucket's *reserve* is the part of its limit that the region may spend without a lease. An *allotment* is
//! the lease of a quota: a number of tokens, without a rate. *Permits* are the slots of a concurrency limit.

use quorate_quota::amount::{Rate, Tokens};
use quorate_quota::bucket::{
    AbsentBucket, Bucket, BucketId, ClockInterval, Forecast, Lease, ReserveShape, ShrinkTarget, Shrunk,
};
use quorate_quota::counted::leased::{self, ShrunkPermits};
use quorate_quota::counted::{Allowance, CountState};
use quorate_quota::lease_times::PERMIT_LEASE_MAX;

/// Reads a bucket and shrinks its lease, before the region sends a lease request. Idempotent.
#[derive(Clone, Copy, Debug)]
pub struct Prepare {
    pub bucket: BucketId,
    /// The bucket's reserve in this region.
    pub shape: ReserveShape,
    /// The bucket's level if the store does not hold it.
    pub initial: AbsentBucket,
    /// The sequence number of the coming lease request. The store then ignores any [`Install`] with a smaller
    /// one.
    pub seq: u64,
    pub keep: KeptLease,
}

/// How much of its lease a bucket keeps in a [`Prepare`]. The rest may go back to the pool.
#[derive(Clone, Copy, Debug)]
pub enum KeptLease {
    /// Keeps this much of a token bucket's lease. The rate is discounted for clock drift, like the installed
    /// rate.
    Lease(ShrinkTarget),
    /// Keeps at most `tokens` of a quota, the reserve included. `counted` is the allotment's total as the
    /// pool counts it: see [`Bucket::shrink_allotment`].
    Allotment { tokens: Tokens, counted: Tokens },
    /// Keeps at most `permits` leased permits, but never gives up those that callers hold. The store ignores
    /// [`Prepare::shape`].
    Permits { allowance: Allowance, permits: Tokens },
}

impl Prepare {
    /// How many permits the region may use, if the bucket is a concurrency limit.
    #[must_use]
    pub fn allowance(&self) -> Option<Allowance> {
        match self.keep {
            KeptLease::Permits { allowance, .. } => Some(allowance),
            KeptLease::Lease(_) | KeptLease::Allotment { .. } => None,
        }
    }

    /// Whether the bucket is a concurrency limit.
    #[must_use]
    pub fn is_concurrency_limit(&self) -> bool {
        self.allowance().is_some()
    }

    /// Shrinks the lease of `bucket`, which the caller must have refilled under [`Self::reserve`]. For a
    /// concurrency limit, `in_use` returns the permits in use and how many the region may use.
    pub fn apply_to(
        &self,
        bucket: &mut Bucket,
        in_use: impl FnOnce(&Allowance) -> (CountState, Allowance),
        session: u64,
        when: ClockInterval,
    ) -> Prepared {
        let Shrunk { returned, burst, rate } = match self.keep {
            KeptLease::Lease(hold) => {
                let shrunk = bucket.shrink(bucket.effective_target(hold, when));
                bucket.fence(self.seq, session, when);
                shrunk
            }
            KeptLease::Allotment { tokens, counted } => {
                bucket.shrink_allotment(tokens, counted, self.seq, session, when)
            }
            KeptLease::Permits { allowance, permits } => {
                let (count, allowance) = in_use(&allowance);
                let ShrunkPermits { held, available } =
                    leased::shrink(bucket, &count, &allowance, permits, when.now);
                bucket.fence_for(PERMIT_LEASE_MAX, self.seq, session, when);
                return Prepared { level: available, burst: held, ..Prepared::default() };
            }
        };
        Prepared { level: bucket.level(), returned, burst, rate, forecast: bucket.forecast(when.now) }
    }

    /// The reserve and the initial level with which a store loads the bucket. A concurrency limit has
    /// neither.
    #[must_use]
    pub fn reserve(&self) -> (ReserveShape, AbsentBucket) {
        if self.allowance().is_some() { Default::default() } else { (self.shape, self.initial) }
    }
}

/// The answer to a [`Prepare`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Prepared {
    /// The bucket's level after shrinking.
    pub level: Tokens,
    /// The tokens that the store has removed, so that the region may return them to the pool.
    pub returned: Tokens,
    /// The lease's burst after shrinking. For a quota this is the allotment's total, and for a concurrency
    /// limit the permits that the region must report as held.
    pub burst: Tokens,
    /// The lease's rate after shrinking.
    pub rate: Rate,
    /// For a sliding-window limit: when its used tokens become available again, counted from now.
    pub forecast: Forecast,
}

/// Puts a granted lease into a bucket. Repeating it with the same session, `seq` and `push` has no effect.
///
/// The lease's `granted` tokens are cumulative within a `seq`, so a second install adds nothing. The store
/// ignores a lease older than the last one installed.
#[derive(Clone, Copy, Debug)]
pub struct Install {
    pub bucket: BucketId,
    /// The bucket's reserve in this region.
    pub shape: ReserveShape,
    /// The bucket's level if the store does not hold it.
    pub initial: AbsentBucket,
    /// The lease, with its rate discounted for clock drift. The store ignores one that is past its deadline.
    pub lease: Lease,
    /// How many permits the region may use, if the bucket is a concurrency limit.
    pub permits: Option<Allowance>,
}
