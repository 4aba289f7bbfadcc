//! Concurrency limits in `strict` mode. Each region issues permits (concurrency slots) on its own, yet all
//! regions together never have more than the limit N in use.
//!
//! A permit limit is divided like any other, into reserves and a pool. A lease of permits is pure capacity: a
//! burst without rate or tokens. Returned or expired capacity is free at once, because permits are never
//! spent.
//!
//! # In a region
//!
//! A bucket has r permits from its reserve, and b from its lease until the deadline D. Permits are not
//! attributed to either source; the rules constrain when they expire. At any store time:
//!
//! 1. The store issues or renews no permit if more than r + b would be in use, or more than r after D.
//! 2. At most r permits in use expire after D. Any further permit expires by D regardless of `ttl`, and its
//!    holder learns that. Renewals follow the same rule, so a permit above the reserve lasts only as long as
//!    the region's lease.
//!
//! A partitioned region thus falls back to its reserve by the time the pool reclaims the lease. The store
//! issues no permit for less than a quarter of the full lifetime. A region that renews its lease at half time
//! always has a whole `ttl` left (see
//! [`permit_lease_length`](crate::lease_times::permit_lease_length)).
//!
//! # Returning permits
//!
//! A region first lowers its capacity in the store, atomically with reading the usage ([`shrink`]). The store
//! keeps all permits in use above the reserve, and the lease request reports the store's figure as held. The
//! pool accepts no more than it has counted, so it does not mistake a reserve that just shrank for a lease.
//!
//! After a policy is lowered, the pool offers less than the region holds. The store then has a smaller b, and
//! issues or renews nothing above it. The region reports permits in use as held until they expire, by the D
//! under which they were issued.
//!
//! # Data loss
//!
//! Holders keep lost permits for up to the longest reported `ttl` ([`Allowance::loss_span`]). The reserve
//! issues nothing for that long, because all of it may be in use. The pool counts the old epoch's leases as
//! orphaned until they expire. It counts new leases on top, so the region uses them at once.
//!
//! A daemon that restarts on an intact store still sees the permits in use, and reports them in its first
//! lease request. The pool moves them from the orphaned lease to the new epoch's record. A region can report
//! only permits that its store holds, so after a loss it reports none.
//!
//! # Policy changes
//!
//! A region immediately uses the smallest reserve of all unsettled versions of a policy, but older permits
//! remain in use. The pool therefore counts the largest reserve until the version settles. That takes at
//! least the longest `ttl` after the last region acknowledges, when all permits from older reserves have
//! expired. Where one region serves, its store counts them all, and nothing waits: see `pool::sole_permits`.
//!
//! # Clocks
//!
//! As with token buckets, the region times a lease from before it sends the request, in store time less the
//! drift. The pool times it from the commit, in Raft time. The holder adds a third clock, and times its
//! permit from before it sends its request. The store keeps a permit 3% longer than it reports
//! ([`stored_ttl`](crate::lease_times::stored_ttl)), which covers two clocks that each drift by 1%.

use super::allowance::Allowance;
use super::allowance::LeasedPermits;
use super::state::CountState;
use crate::amount::{Micros, Tokens};
use crate::bucket::{Bucket, ShrinkTarget};
use quorate_bugs::{Bug, planted};

/// The result of [`shrink`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShrunkPermits {
    /// The permits that the region reports to the pool as held: its lease, or its usage above the reserve if
    /// that is larger.
    pub held: Tokens,
    /// The permits that the region can still issue.
    pub available: Tokens,
}

/// Shrinks the lease in `bucket` to `hold` before a lease request, but keeps all permits in use above the
/// reserve.
///
/// `bucket` and `count` must be advanced to the present, and `allowance` must come from
/// [`Allowance::allowing_for_data_loss`].
pub fn shrink(
    bucket: &mut Bucket,
    count: &CountState,
    allowance: &Allowance,
    hold: Tokens,
    now: Micros,
) -> ShrunkPermits {
    let (reserve, used) = (allowance.limit_at(now), count.in_use(now));
    let mut above_reserve = used.saturating_sub(reserve).max(0);
    if planted(Bug::PermitsGivenUpInUse) {
        above_reserve = 0;
    }
    let burst = Tokens::whole(above_reserve.max(hold.floor()));
    let leased = bucket.shrink(ShrinkTarget { burst, ..ShrinkTarget::RESERVE }).burst.floor();
    ShrunkPermits {
        held: Tokens::whole(leased.max(above_reserve)),
        available: Tokens::whole(reserve.saturating_add(leased).saturating_sub(used).max(0)),
    }
}

/// The permits that a region can still issue. `bucket` must be advanced to the current time.
#[must_use]
pub fn available(bucket: &Bucket, count: &CountState, allowance: &Allowance, now: Micros) -> Tokens {
    let capacity = allowance
        .limit_at(now)
        .saturating_add(allowance.usable_leased_permits(LeasedPermits::of(bucket).permits));
    Tokens::whole(capacity.saturating_sub(count.in_use(now)).max(0))
}
