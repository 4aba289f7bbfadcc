//! The inputs and outputs of a borrower, which manages this region's lease of one bucket. They appear in the
//! order in which a lease request uses them.

use quorate_pool::{LeaseRetention, Pool, RegionId, Stamp, TurnBooking};
use quorate_quota::amount::{Micros, Rate, Scale, Tokens};
use quorate_quota::bucket::{BucketId, Forecast, Incarnation, Lease, ShrinkTarget};
use quorate_quota::calendar::Window;
use quorate_quota::policy::Share;

/// What a region leases of a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseKind {
    /// A fraction of a token bucket.
    Rate,
    /// Tokens of a quota, to spend within one window.
    Quota,
    /// Slots of a sliding limit.
    Slots,
    /// Concurrency slots of a `concurrent` limit.
    Permits,
}

/// A lease request that is sent for housekeeping, although callers' demand does not require one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaintenanceRequest {
    /// Confirms the lease, and fits it to the policy in force.
    Renew,
    /// Returns the lease, unless it is in use.
    Return,
}

/// The state of one bucket in the store and the pool: the input of
/// [`Borrower::consider`](super::Borrower::consider).
#[derive(Clone, Copy, Debug)]
pub struct BorrowerInput<'a> {
    /// This region's copy of the replicated pool state.
    pub pool: &'a Pool,
    pub policy: u32,
    pub bucket: BucketId,
    /// For a quota: the bucket's window. The pool's clock may not have reached it yet.
    pub window: Option<Window>,
    pub kind: LeaseKind,
    /// This region.
    pub region: RegionId,
    /// The region's usable reserve: see [`quorate_pool::Limits::usable_reserve`].
    pub share: Share,
    /// The daemon's monotonic clock.
    pub now: Micros,
    /// The estimated level in the store. A negative level is a debt.
    pub level: Tokens,
    /// How far the region may overdraw the bucket, beyond `level`. It does not change what plans ask for, but
    /// it may let a request pass.
    pub overdraft: Tokens,
    /// The cost of all requests that are waiting or were just denied.
    pub queued: Tokens,
    /// The denied part of `queued`. Those callers are likely to retry.
    pub denied: Tokens,
    /// The largest cost of one queued request.
    pub queued_max: Tokens,
    /// The usual time from sending a lease request to reading the pool's answer.
    pub rtt: Micros,
    /// The time since this region applied its newest log entry.
    pub stamp_age: Micros,
    /// Leases requested before this Raft time may be gone from the store, although the pool still counts
    /// them. The region's liveness deadline passed on the store's clock while the pool's clock stood still.
    pub leases_doubted_before: Micros,
    /// The region cannot reach a Raft majority, as far as it knows.
    pub is_cut_off: bool,
    /// The pool is short of room for per-bucket ledgers, so a bucket gets its first lease only for a request
    /// that needs it.
    pub is_short_of_ledgers: bool,
}

impl BorrowerInput<'_> {
    /// The pool's estimate of the current Raft time.
    pub(super) fn raft_time(&self) -> Micros {
        self.pool.raft_time() + self.stamp_age.or_zero()
    }

    /// Whether the bucket counts whole tokens or millionths.
    pub(super) fn scale(&self) -> Scale {
        self.pool.scale(self.policy)
    }

    /// The cost of the requests that wait.
    pub(super) fn waiting(&self) -> Tokens {
        (self.queued - self.denied).or_zero()
    }

    /// Whether callers want more than the bucket has. A sliding limit's debt alone does not count as that: it
    /// lasts a whole window, and also arises when the region gives up occupied slots.
    pub(super) fn falls_short(&self) -> bool {
        self.waiting() > if self.kind == LeaseKind::Slots { self.level.or_zero() } else { self.level }
    }

    /// Whether the store may have dropped the lease that the pool counts: see
    /// [`Self::leases_doubted_before`].
    pub(super) fn is_lease_doubted(&self) -> bool {
        self.pool
            .lease(self.bucket, self.region)
            .is_some_and(|lease| lease.requested_at < self.leases_doubted_before)
    }

    /// The region's debt on the bucket.
    pub(super) fn debt(&self) -> Tokens {
        (-self.level).or_zero()
    }
}

/// The result of [`Borrower::consider`](super::Borrower::consider).
#[derive(Clone, Copy, Debug)]
pub struct Decision {
    /// The lease request to send now, if any.
    pub plan: Option<LeasePlan>,
    /// The level below which the bucket should be considered again.
    pub low_water: Tokens,
    /// Requests wait for other regions' tokens only if those regions have at least this many to spare.
    pub least_claim: Tokens,
    /// Tokens may be on their way to the waiting requests.
    pub keeps_waiting: bool,
    /// The bucket's own refill has enough for a waiting request.
    pub has_refilled: bool,
    /// When to consider the bucket again if nothing else prompts it.
    pub again_at: Micros,
}

/// The most that a region keeps of a lease; it returns the rest. Rates are without the discount for clock
/// drift.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseCeiling {
    /// The most rate, burst and tokens to keep of a token bucket.
    Rate(ShrinkTarget),
    /// The level of a quota's bucket, reserve included.
    Quota(Tokens),
    /// The most slots to lease, and the most free slots to keep, the reserve's included.
    Slots(ShrinkTarget),
    /// The most permits (concurrency slots) to lease. The store keeps those in use regardless.
    Permits(Tokens),
}

impl LeaseCeiling {
    /// A ceiling that keeps nothing beyond the `reserve`.
    #[must_use]
    pub fn reserve(kind: LeaseKind, reserve: Tokens) -> Self {
        match kind {
            LeaseKind::Rate => Self::Rate(ShrinkTarget::RESERVE),
            LeaseKind::Slots => Self::Slots(ShrinkTarget::RESERVE),
            LeaseKind::Quota => Self::Quota(reserve),
            LeaseKind::Permits => Self::Permits(Tokens::ZERO),
        }
    }

    /// A ceiling of the same kind that gives up nothing.
    #[must_use]
    pub fn everything(self) -> Self {
        match self {
            Self::Rate(_) => Self::Rate(ShrinkTarget::ALL),
            Self::Slots(_) => Self::Slots(ShrinkTarget::ALL),
            Self::Quota(_) => Self::Quota(Tokens::MAX),
            Self::Permits(_) => Self::Permits(Tokens::MAX),
        }
    }
}

/// What the next lease request gives up and asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeasePlan {
    /// The most that the region keeps. The store stops using the rest before the request is sent.
    pub ceiling: LeaseCeiling,
    /// The demand to report.
    pub demand: Rate,
    /// How many tenants each tenant in this demand counts as: see
    /// [`DemandMix::weighted`](quorate_pool::DemandMix::weighted).
    pub weight: u32,
    /// What the region asks to have. For a token bucket it is the leased burst, for a quota or sliding limit
    /// the level, and for a concurrency limit the number of unused permits.
    pub want: Tokens,
    /// The tokens that the region lacks. For a sliding limit it is the level needed, since only the store
    /// knows how many slots are free.
    pub shortfall: Tokens,
    /// The largest cost of one request.
    pub largest_cost: Tokens,
    /// The cost of the requests that wait. Those tokens are as good as spent.
    pub waiting: Tokens,
    /// The request asks for more than the region holds, so an empty answer is a reason to back off.
    pub asks_more: bool,
    /// The answer may bring tokens for requests that wait, or soon will.
    pub serves_waiting: bool,
    /// The lease request moves tokens to waiting callers, here or in another region, so it is sent without
    /// the usual gap after the previous one.
    pub is_urgent: bool,
    /// The region has been denying requests of a sliding limit for a while: see
    /// [`SlotRequest::is_denying`](quorate_pool::SlotRequest::is_denying).
    pub is_denying: bool,
    /// The turn to book or confirm, where regions take turns at holding a whole token bucket.
    pub booking: Option<TurnBooking>,
}

impl LeasePlan {
    /// A plan that keeps at most `ceiling`, and asks for nothing.
    #[must_use]
    pub fn holding(ceiling: LeaseCeiling, largest_cost: Tokens) -> Self {
        let (demand, want, shortfall, waiting, asks_more, serves_waiting, is_urgent) = Default::default();
        Self {
            weight: 1,
            ceiling,
            demand,
            want,
            shortfall,
            largest_cost,
            waiting,
            asks_more,
            serves_waiting,
            is_urgent,
            is_denying: false,
            booking: None,
        }
    }
}

/// The state of a bucket in the store, after the store has stopped using what a lease plan gives up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PreparedBucket {
    /// The level after shrinking.
    pub level: Tokens,
    /// Tokens that the store removed, which the region may return.
    pub returned: Tokens,
    /// The leased burst that the store still uses. For a quota, it is the total of the window's allotment.
    /// For a concurrency limit, it is the permits that the region must report as held.
    pub burst: Tokens,
    /// The leased rate that the store still uses, without the discount for clock drift.
    pub rate: Rate,
    /// A sliding limit's occupied slots.
    pub forecast: Forecast,
    /// A sliding limit's reserve counts as occupied too, because the store has lost its data.
    pub is_reserve_lost: bool,
}

/// The sender, bucket and time of a lease request.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestContext {
    pub region: RegionId,
    pub epoch: u64,
    pub policy: u32,
    pub bucket: BucketId,
    /// The start of a quota's window.
    pub window_start: Micros,
    /// The parts of their leases that regions keep in a partition. This region's own was passed to
    /// `Store::prepare`.
    pub keeping: LeaseRetention,
    /// The stretch of the region's liveness that the lease belongs to, from which the request returns tokens:
    /// see [`TokenLeaseOptions::held_in`](quorate_pool::TokenLeaseOptions::held_in).
    pub held_in: Option<Incarnation>,
    /// The reserve that was passed to `Store::prepare`.
    pub share: Share,
    /// How far the region may overdraw the bucket: see [`BorrowerInput::overdraft`].
    pub overdraft: Tokens,
    /// The daemon's clock, before anything is sent.
    pub now: Micros,
    /// The store's time as `prepare` read it.
    pub store_now: Micros,
    /// The leader's timestamp on the newest log entry that this region has applied.
    pub seen: Stamp,
    /// The time since the local pool applied `seen`.
    pub age: Micros,
}

/// A new or changed lease for the store to install.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseUpdate {
    /// The lease, with its rate discounted for drift.
    pub lease: Lease,
    /// How long the lease request took to be answered, for the region's average. `None` if the pool has added
    /// to an earlier answer.
    pub waited: Option<Micros>,
}
