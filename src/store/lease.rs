//! The two operations with which the lease loop changes a bucket's lease.

use crate::quota::amount::{Micros, Rate, Tokens};
use crate::quota::bucket::{Bucket, BucketId, InitialLevel, Lease, Moment, ReserveShape, Shrunk};
use crate::quota::counted::Allowance;

/// Reads a bucket and shrinks its lease, before the region sends a lease request. Idempotent.
#[derive(Clone, Copy, Debug)]
pub struct Prepare {
    pub bucket: BucketId,
    /// The bucket's reserve in this region.
    pub shape: ReserveShape,
    /// The bucket's level if the store does not hold it. `None` means full.
    pub initial: Option<InitialLevel>,
    /// The sequence number of the coming lease request. The store then ignores any [`Install`] with a smaller
    /// one.
    pub seq: u64,
    /// For an allotment of a quota: its total as the pool counts it (see [`Bucket::shrink_allotment`]). The
    /// bucket then keeps at most [`Self::hold_burst`] tokens in total, and returns the rest.
    pub allotted: Option<Tokens>,
    /// The most burst of the lease to keep.
    pub hold_burst: Tokens,
    /// The most rate of the lease to keep, discounted for drift like the installed rate.
    pub hold_rate: Rate,
    /// The region's allowance, if the bucket counts permits. The store then ignores shape and rate, and never
    /// returns leased permits that callers hold.
    pub permits: Option<Allowance>,
    /// The part of the reserve's rate that the region lends to the pool.
    pub lend_rate: Rate,
    /// The duration of the loan. Zero starts no loan and leaves a running one unchanged.
    pub lend_for: Micros,
}

impl Prepare {
    /// Applies this to a settled token bucket. Not for permits.
    pub fn apply_to(&self, bucket: &mut Bucket, session: u64, when: Moment) -> Prepared {
        let shrunk = if let Some(counted) = self.allotted {
            bucket.shrink_allotment(self.hold_burst, counted, self.seq, session, when)
        } else {
            let shrunk = bucket.shrink(self.hold_burst, self.hold_rate);
            bucket.fence(self.seq, session, when);
            shrunk
        };
        let lent = bucket.lend(self.lend_rate, self.lend_for, when);
        let Shrunk { had_lease, returned, burst, rate } = shrunk;
        Prepared { had_lease, level: bucket.level(), returned, burst, rate, lent }
    }
}

/// The answer to a [`Prepare`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Prepared {
    /// Whether a lease was live before shrinking. For an allotment: whether the store knew its total.
    pub had_lease: bool,
    /// The level after shrinking.
    pub level: Tokens,
    /// Tokens above the new capacity. The store has removed them, so the region may return them to the pool.
    pub returned: Tokens,
    /// The lease's burst after shrinking. For an allotment: its total. For permits: how many the region must
    /// report as held.
    pub burst: Tokens,
    /// The lease's rate after shrinking.
    pub rate: Rate,
    /// The part of the reserve's rate that is on loan, for at least [`Prepare::lend_for`].
    pub lent: Rate,
}

/// Puts a lease into a bucket. Idempotent by (session, seq, push).
///
/// `granted` is cumulative within a `seq`, so a second install adds nothing. The store ignores a lease older
/// than the last one installed.
#[derive(Clone, Copy, Debug)]
pub struct Install {
    pub bucket: BucketId,
    /// The bucket's reserve in this region.
    pub shape: ReserveShape,
    /// The bucket's level if the store does not hold it. `None` means full.
    pub initial: Option<InitialLevel>,
    /// Its rate is discounted for drift. The store ignores a lease that is past its deadline.
    pub lease: Lease,
    /// The region's allowance, if the bucket counts permits.
    pub permits: Option<Allowance>,
}
