//! The borrower's inputs and outputs, in the order of the protocol.

use crate::pool::{LeaseRequest, Pool, RegionId, Stamp};
use crate::quota::amount::{MICROS_PER_SECOND, Micros, Rate, Tokens};
use crate::quota::bucket::BucketId;
use crate::quota::policy::Share;

/// The input of [`Borrower::consider`](super::Borrower::consider).
#[derive(Clone, Copy, Debug)]
pub struct Situation<'a> {
    /// The local pool.
    pub pool: &'a Pool,
    /// The bucket's policy.
    pub policy: u32,
    /// The bucket's id.
    pub bucket: BucketId,
    /// This region.
    pub region: RegionId,
    /// The region's usable reserve: see [`Pool::usable_reserve`].
    pub share: Share,
    /// The daemon's monotonic clock.
    pub now: Micros,
    /// The estimated level in the store, including the overdraft. A negative level is a debt.
    pub level: Tokens,
    /// The cost of all requests that are waiting or were just denied.
    pub queued: Tokens,
    /// The denied part of `queued`. Those callers are likely to retry.
    pub denied: Tokens,
    /// The largest cost of one queued request.
    pub queued_max: Tokens,
    /// The time from sending a lease request to reading its record.
    pub rtt: Micros,
    /// The time since the local pool applied its newest stamp.
    pub stamp_age: Micros,
    /// All members support loans of idle reserve.
    pub may_lend: bool,
}

impl Situation<'_> {
    /// The pool's estimate of the current Raft time.
    pub(super) fn raft_time(&self) -> Micros {
        self.pool.raft_time() + self.stamp_age.or_zero()
    }

    /// The expected Raft time at which the pool applies a lease request sent at this moment.
    pub(super) fn raft_time_at_apply(&self) -> Micros {
        self.raft_time() + self.rtt.mul_div(1, 2)
    }

    /// The tokens that the bucket lacks for its waiting requests.
    pub(super) fn lacks(&self) -> Tokens {
        let waiting = self.queued - self.denied;
        if waiting.is_positive() { (waiting - self.level).or_zero() } else { Tokens::ZERO }
    }

    /// The region's debt on the bucket.
    pub(super) fn debt(&self) -> Tokens {
        (-self.level).or_zero()
    }

    /// The rate that repays the debt `within` this time. Zero for a quota, which does not refill.
    pub(super) fn debt_rate(&self, within: Micros) -> Rate {
        let refills = self.pool.period(self.policy).is_none();
        if refills { Rate(self.debt().mul_div(MICROS_PER_SECOND, within.0).0) } else { Rate::ZERO }
    }
}

/// The decision to send a lease request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeasePlan {
    /// The most leased burst to keep.
    pub hold_burst: Tokens,
    /// The most leased rate to keep, undiscounted.
    pub hold_rate: Rate,
    /// The demand to report.
    pub demand: Rate,
    /// The burst that the region wants to hold.
    pub want: Tokens,
    /// The part of `want` that should come without tokens, so that the leased rate has space to fill.
    pub room: Tokens,
    /// The tokens that the region lacks.
    pub shortfall: Tokens,
    /// The largest cost of one request.
    pub largest_cost: Tokens,
    /// The reserve rate to lend for [`LOAN_LENGTH`](crate::quota::lease_times::LOAN_LENGTH), or zero.
    pub lend: Rate,
    /// Whether the request reports a debt, if the store finds one.
    pub reports_debt: bool,
}

impl LeasePlan {
    /// Whether the region keeps nothing and lacks nothing.
    pub(super) fn returns_all(&self) -> bool {
        !self.hold_burst.is_positive() && !self.hold_rate.is_positive() && !self.shortfall.is_positive()
    }
}

/// The store's answer after it has stopped using what the plan gives up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PreparedBucket {
    /// Whether the bucket had a live lease before it shrank.
    pub leased: bool,
    /// The level after shrinking.
    pub level: Tokens,
    /// Tokens that the store removed, which the region may return.
    pub returned: Tokens,
    /// For permits: the leased permits that the region must report as held, because callers use them.
    pub held: Option<Tokens>,
    /// The reserve rate that is lent.
    pub lent: Rate,
    /// For an allotted quota: the region's total allotment.
    pub allotted: Option<Tokens>,
    /// The leased burst and the undiscounted leased rate that the store still uses.
    pub kept: (Tokens, Rate),
}

/// The sender, bucket and time of a lease request.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestContext {
    /// This region.
    pub region: RegionId,
    /// The region's epoch.
    pub epoch: u64,
    /// The bucket's policy.
    pub policy: u32,
    /// The bucket's id.
    pub bucket: BucketId,
    /// The reserve that was passed to `Store::prepare`.
    pub share: Share,
    /// The daemon's clock, before anything is sent.
    pub now: Micros,
    /// The store's time as `prepare` read it.
    pub store_now: Micros,
    /// The newest stamp that the local pool has applied.
    pub seen: Stamp,
    /// The time since the local pool applied `seen`.
    pub age: Micros,
}

impl RequestContext {
    /// The fields that all kinds of lease request share.
    pub(super) fn base_request(&self, seq: u64, plan: &LeasePlan) -> LeaseRequest {
        LeaseRequest {
            region: self.region,
            epoch: self.epoch,
            policy: self.policy,
            bucket: self.bucket,
            seq,
            demand: plan.demand,
            shortfall: plan.shortfall,
            largest_cost: plan.largest_cost,
            seen: self.seen,
            age: self.age.or_zero(),
            ..LeaseRequest::default()
        }
    }
}

/// A new or changed lease for the store to install.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseUpdate {
    /// The sequence number of the lease request that this answers.
    pub seq: u64,
    /// Orders the updates under one `seq`.
    pub push: u32,
    /// Tokens granted under `seq` so far.
    pub granted: Tokens,
    /// The leased burst.
    pub burst: Tokens,
    /// The leased rate, undiscounted.
    pub rate: Rate,
    /// Store time at which the lease ends.
    pub deadline: Micros,
    /// The request's round trip, for the region's average. `None` for a later push.
    pub waited: Option<Micros>,
}
