//! The entries of the replicated log and their results. They are stored and sent between regions, so only
//! append fields and variants. [`Op`] itself is free to change, since `wire` encodes it.
//!
//! A *member* is a region's Raft node, or a *witness*, which only votes. A *reserve* is the part of a
//! bucket's limit that a region may spend without asking the pool. A *ledger* records which region holds how
//! much of one bucket's pool. An *allotment* is a region's lease of a quota's tokens. A *permit* is one slot
//! of a concurrency limit. A *dataset* is the data of a region's store (its Redis) since that was last empty.
//! An *epoch* numbers one daemon's use of its region's store, and grows when either of them restarts or loses
//! state. A region's *liveness* is one deadline for all its leases, which the region keeps renewing. An
//! *incarnation* is one unbroken stretch of liveness. *Cluster time* is the wall-clock time that a majority
//! of the regions' clocks has reached. *Raft time* is the monotonic time with which the leader stamps log
//! entries. The *feature level* numbers the set of log operations that all Raft nodes support.

mod books;
mod customers;
mod erasures;
mod estimates;
mod gaps;
mod recovery;

pub use super::legacy::loans::LendReserve;
pub use super::legacy::ops::LegacyOp;
pub use books::{AdvanceReport, BucketToReconcile, Reconcile};
pub use customers::{
    Counted, CustomerChange, CustomerRefusal, Resize, Restart, SetCustomers, TopUp, TopUpKind, UsageCount,
    UsageReport, UsageReportOrigin,
};
pub use erasures::{ConfirmErasures, Erase};
pub use estimates::EstimateReport;
pub use gaps::{GapReport, ReplicaUsageOutcome};
pub use recovery::{
    DescribeDataset, Gaps, GiveBack, GiveBackScope, OfferDataset, Recounted, SetBack, TakeOver,
};

use super::demand_mix::DemandMix;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::{BucketId, Forecast, Incarnation, RateAndBurst};
use quorate_quota::customers::{CustomerId, Scheduled};
use quorate_quota::pauses::Pause;
use quorate_quota::policy::{Policy, RegionName};
use quorate_quota::usage::UsageLabel;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// An index into the list of all current and former members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RegionId(pub u16);

/// The term and Raft time that the leader gives a log entry. It reads its [`RaftClock`](super::RaftClock)
/// after the entry's last operation has arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The term in which the leader made the stamp. The stamp is valid only in an entry of that term.
    pub term: u64,
    pub raft_time: Micros,
}

/// One log entry: a batch of operations under one stamp.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub stamp: Stamp,
    /// An entry without operations only advances Raft time.
    pub ops: Vec<Op>,
}

impl Entry {
    /// Whether a member must sync this entry's commit index to disk before applying it, so that a restart
    /// cannot undo the entry even without a majority.
    ///
    /// A region that forgot a change of a customer's window start would give the customer a second window.
    /// One that forgot a top-up would deny what the customer has bought. An [`AckKept`] is irrevocable too.
    #[must_use]
    pub fn is_irrevocable(&self) -> bool {
        let is_irrevocable = |op: &Op| {
            matches!(op, Op::SetCustomers { .. } | Op::Restart(_) | Op::TopUp { .. } | Op::AckKept(_))
                || matches!(op, Op::Erase(_) | Op::MakeDueChanges)
        };
        self.ops.iter().any(is_irrevocable) && !planted(Bug::CustomersForgotten)
    }
}

/// One operation on the pool. `wire/ops.rs` has its encodings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Founds the cluster. Ignored once it has members.
    Found {
        /// All members, in the order of their [`RegionId`]s.
        regions: Vec<RegionName>,
        /// The members that only vote. At least one member must serve callers.
        witnesses: Vec<RegionName>,
        /// Version 1 of the policies.
        policies: Vec<Policy>,
    },
    /// A region requests, renews or returns a lease with its own expiry time. That is a lease of permits, or
    /// below [`LEVEL_LIVENESS_LEASES`] of a token bucket.
    RequestLease(LeaseRequest),
    /// A region begins a new epoch, after its daemon or store has lost state.
    Join(Join),
    /// A region acknowledges a policy version.
    Ack {
        ack: Ack,
        /// The latest cluster time that the region has reached by its own clock. `None` below
        /// [`LEVEL_LIVENESS_LEASES`].
        reached: Option<Micros>,
    },
    /// Adds a region to the cluster.
    AddRegion(AddRegion),
    /// Removes a region or witness from the cluster.
    RemoveRegion(RemoveRegion),
    /// A region claims its tokens of an operator's bucket reset.
    TakeReset(TakeReset),
    /// A member reports its wall clock.
    ReportClock {
        report: ClockReport,
        /// How many times the member knows cluster time to have been set back. If present, the pool distrusts
        /// jumps in the reports. If `None`, the pool believes a jump, and ignores the report once cluster
        /// time has ever been set back.
        set_backs: Option<u64>,
    },
    /// Declares that all members support this feature level (see [`FEATURE_LEVEL`]).
    RaiseFeatureLevel(u32),
    /// Adds a witness, a Raft node that only votes, to the cluster.
    AddWitness(AddRegion),
    /// A region reports the id of the dataset in its store.
    NameDataset {
        name: NameDataset,
        /// The epoch in which the region stopped with all of its usage reported, if it did.
        stopped_in: Option<u64>,
    },
    /// A region requests or returns tokens of a quota.
    RequestAllotment(WindowLeaseRequest),
    /// An operator sets how many tokens a bucket has left.
    SetBucket(SetBucket),
    /// Replaces all policies atomically, and notes who did so and why.
    ChangePolicies(SetPolicies, Box<ChangeNote>),
    /// Records in the audit trail who made the bucket reset or correction that precedes this operation in the
    /// log entry.
    NoteReset(Box<ResetNote>),
    /// A region reports the rate limit configuration that its gateways (such as Envoy) have given it.
    FollowGateway(Box<FollowGateway>),
    /// A large [`Self::ChangePolicies`] or [`Self::FollowGateway`], encoded and compressed with DEFLATE.
    Compressed(Vec<u8>),
    /// A region extends its liveness deadline, and with it all its leases of token buckets.
    RenewLiveness(RenewLiveness),
    /// Creates the ledger for one window of a quota whose windows last a minute or less. It precedes every
    /// other operation on that window.
    OpenWindow(OpenWindow),
    /// Adds, changes or removes customers, all or none.
    SetCustomers {
        set: Box<SetCustomers>,
        /// Replaces the scheduled changes of these customers. Each needs an `expected` revision in `set`.
        scheduled: BTreeMap<CustomerId, Scheduled>,
    },
    /// Raises the quota of one window's bucket, or takes such a top-up back.
    TopUp {
        top_up: Box<TopUp>,
        kind: TopUpKind,
        /// The cluster time at which the credit expires. A repeat of the id with another date changes
        /// nothing, and a take-back applies to the top-ups with this date.
        expires: Option<Micros>,
    },
    /// A region reports the usage that it has counted.
    ReportUsage(Box<UsageReport>, UsageReportOrigin),
    /// Sets the quotas of some buckets to the limit overrides that their requests carry.
    Resize(Vec<Resize>),
    /// A region reports the windows whose spending its store has lost.
    DescribeDataset(DescribeDataset),
    /// A region's member allows its standby daemon to take over the region without an operator.
    OfferDataset(OfferDataset),
    /// A standby begins a new epoch with the dataset that its member has offered.
    TakeOver(TakeOver),
    /// Returns the tokens that quotas have assumed spent after a data loss or a change. An operator or the
    /// policy's own setting asks for this.
    GiveBack(Box<GiveBack>, GiveBackScope),
    /// After a restore from a backup, a region confirms that it has reported its store's usage again.
    Recounted(Recounted),
    /// Records in the audit trail an order that an operator has given to one region.
    NoteOrder(Box<ResetNote>),
    /// Ends a customer's running quota windows, and starts new ones from now.
    Restart(Box<Restart>),
    /// A region takes, resizes or returns its lease of a sliding limit.
    RequestSlots(Box<SlotRequest>),
    /// A region acknowledges that it may use less of its standing allotments while it is cut off. See
    /// [`AckKept`].
    AckKept(AckKept),
    /// A region takes, resizes or returns its lease of a token bucket.
    RequestTokens {
        request: RateRequest,
        terms: Box<TokenLeaseOptions>,
        /// How the demand divides among classes and tenants, for a bucket with `yield` or `fair_by`.
        mix: Option<Box<DemandMix>>,
    },
    /// A region reports whether usage in its replicas or in a lost dataset is delivered or may be missing.
    ReportGaps(Box<GapReport>),
    /// An operator declares that this region's open usage gaps (times for which usage may be missing) are
    /// over.
    EndGaps(RegionName),
    /// An operator sets cluster time back.
    SetBack(Box<SetBack>),
    /// Sets the most rows that the usage table may have, for the usage report that follows in the log entry.
    LimitUsage(u32),
    /// A region reports the advances: the costs that prepaid credit has paid in place of quotas.
    ReportAdvances(Box<AdvanceReport>),
    /// A region has found buckets whose remaining tokens disagree with their usage, and asks the pool to
    /// adjust them.
    Reconcile(Box<Reconcile>),
    /// Callers have paused these buckets. Repeating it changes nothing.
    Pause(Vec<(BucketId, Pause)>),
    /// A region states the time up to which it has reported all usage. Its usage report precedes this in the
    /// log entry.
    Counted(Counted),
    /// Erases all data that the pool has about a customer.
    Erase(Box<Erase>),
    /// A region has erased customers from its store. Its usage report comes just before this in the log
    /// entry.
    ConfirmErasures(ConfirmErasures),
    /// Adds a row to the usage table for the bucket that the previous operation has corrected, if the bucket
    /// has none.
    AddUsageRow(Box<UsageLabel>),
    /// A region reports the estimates (provisional charges) that it has opened and settled, and the real
    /// costs that callers have reported.
    ReportEstimates(Box<EstimateReport>),
    /// Applies the scheduled changes of customers that are due by cluster time. The leader proposes it.
    MakeDueChanges,
    /// An operation that only earlier releases wrote, and that has no equivalent today.
    Legacy(LegacyOp),
}

impl Op {
    /// Whether this operation reports its result in [`Applied::policies`], which has room for one in each
    /// entry.
    #[must_use]
    pub fn reports_policy_outcome(&self) -> bool {
        matches!(
            self,
            Self::Found { .. }
                | Self::AddWitness(_)
                | Self::FollowGateway(_)
                | Self::Compressed(_)
                | Self::ChangePolicies(..)
                | Self::AddRegion(_)
                | Self::RemoveRegion(_)
                | Self::SetBucket(_)
                | Self::SetCustomers { .. }
                | Self::TopUp { .. }
                | Self::Restart(_)
                | Self::GiveBack(..)
                | Self::SetBack(_)
                | Self::Erase(_)
                | Self::Legacy(LegacyOp::SetPolicies(_) | LegacyOp::ResetBucket(_))
        )
    }

    /// The request, if this operation asks for a lease of a token bucket.
    #[must_use]
    pub fn as_rate_request(&self) -> Option<&RateRequest> {
        match self {
            Self::RequestTokens { request, .. } | Self::Legacy(LegacyOp::RequestTokens(request, _)) => {
                Some(request)
            }
            _ => None,
        }
    }
}

/// The highest feature level that this build supports. A region proposes an operation only when all members
/// support its feature level.
///
/// When you extend [`Op`] or a type inside it, including policies, raise this and update `wire/ops.rs` or
/// `levels.rs`.
pub const FEATURE_LEVEL: u32 = 11;

/// The feature level of the previous release. A node takes no calls or answers from a peer below it, and a
/// region leases only once the log has reached it. It equals [`FEATURE_LEVEL`] until a release adds an
/// operation.
pub const PEER_LEVEL_MIN: u32 = 10;

/// From this feature level on, a lease lasts until its region's liveness deadline, regions no longer lend
/// their reserves to the pool, and a default reserve holds at least one token.
pub const LEVEL_LIVENESS_LEASES: u32 = 6;

/// From this feature level on, a customer's windows can be restarted, top-ups can be taken back, and
/// customers keep their starting credit when a policy changes.
pub(super) const LEVEL_SUBSCRIPTIONS: u32 = 7;

/// From this feature level on, policies choose how regions serve during a partition (`on_partition`).
pub const LEVEL_ON_PARTITION: u32 = 7;

/// From this feature level on, regions take turns with a token bucket that is too small to divide.
pub(super) const LEVEL_BUCKET_TURNS: u32 = 7;

/// From this feature level on, a lease record stores how many tokens its region has left, and adjusts that
/// when the quota's size changes.
pub(super) const LEVEL_REGION_BALANCES: u32 = 7;

/// From this feature level on, a quota's window keeps the layout (mode, reserve and weights) that it began
/// with.
pub(super) const LEVEL_LAYOUT_SCHEDULES: u32 = 7;

/// From this feature level on, regions lease the slots of sliding limits.
pub(super) const LEVEL_SLIDING_LEASES: u32 = 7;

/// From this feature level on, the usage of an ended window keeps the plan that its customer had then.
pub(super) const LEVEL_FORMER_PLANS: u32 = 8;

/// From this feature level on, a request that returns tokens names the incarnation (stretch of the region's
/// liveness) in which they were leased.
pub const LEVEL_REQUEST_INCARNATIONS: u32 = 8;

/// From this feature level on, the pool distinguishes tokens granted after an operator's correction of a
/// bucket from those that the correction's target already includes.
pub(super) const LEVEL_ORDERED_CORRECTIONS: u32 = 8;

/// From this feature level on, quotas with short windows get back the allotments that a store has lost, and a
/// correction does not count a lost overdraft as debt. Lost tokens can be given back even if the loss is
/// reported late, or affects only buckets with larger limits.
pub const LEVEL_RECOVERS_LOST_TOKENS: u32 = 8;

/// From this feature level on, the tokens of a short quota that regions may keep while cut off are shared
/// among the regions. Below it, the first region to ask gets them all.
pub(super) const LEVEL_SHARED_KEPT_PARTS: u32 = 8;

/// From this feature level on, an operator can refill a token bucket that has lost tokens because its
/// regions' shares were divided anew.
pub(super) const LEVEL_REFILLS_MOVED_SHARES: u32 = 8;

/// From this feature level on, regions report the times for which their usage may be missing, and the usage
/// that they have recovered from lost data.
pub(super) const LEVEL_USAGE_GAP_REPORTS: u32 = 8;

/// From this feature level on, a token bucket's lease record shows whether requests have waited for tokens,
/// and whether its region has lost a lease. A lease record of permits shows how many of them are spare.
pub const LEVEL_EXPLAINS_SHORTAGES: u32 = 8;

/// From this feature level on, tokens refunded in one region pay another region's debt in the same bucket.
pub(super) const LEVEL_REFUNDS_PAY_DEBTS: u32 = 8;

/// From this feature level on, the pool pays a region's debt even in grants smaller than one request's cost,
/// and even if the region asks for nothing else.
pub(super) const LEVEL_PARTIAL_DEBT_GRANTS: u32 = 8;

/// From this feature level on, customers' buckets get their new reserves once their own policy's change has
/// settled, without waiting for other policies.
pub(super) const LEVEL_PER_POLICY_SETTLING: u32 = 8;

/// From this feature level on, an idle ledger is not evicted while it has more tokens than a new one would.
pub(super) const LEVEL_KEEPS_FULLER_LEDGERS: u32 = 8;

/// From this feature level on, `max_overshoot` has a default.
pub const LEVEL_DEFAULT_OVERSHOOT: u32 = 8;

/// The feature level from which a cluster with one serving region counts as exactly as a plain counter, and
/// permits can be `approximate`.
pub const LEVEL_EXACT_SINGLE_REGION: u32 = 9;

/// From this feature level on, when an operator corrects a sliding limit, the pool counts the slots as
/// occupied before the region has applied the correction.
pub(super) const LEVEL_COUNTS_CORRECTED_SLOTS: u32 = 9;

/// From this feature level on, a region that asks again for its turn at a small token bucket keeps its place
/// in the queue, and does not get a second one.
pub(super) const LEVEL_ONE_TURN_PER_REGION: u32 = 9;

/// From this feature level on, the caps on usage rows and ledgers can be raised, and registered customers
/// have room beyond them.
pub const LEVEL_ROOM_FOR_CUSTOMERS: u32 = 9;

/// From this feature level on, the pool makes each bucket's remaining tokens agree with its usage, and a
/// quota repays what prepaid credit has paid in its place.
pub const LEVEL_USAGE_RECONCILIATION: u32 = 10;

/// From this feature level on, policies have `yield`, `fair_by`, `pause_max`, `unit` and `explain`.
pub(super) const LEVEL_FAIR_SHARING: u32 = 10;

/// From this feature level on, `on_partition: keep` is the default with several regions too, and a policy can
/// say `limit_override: regional`. When a policy gets `usage`, its first usage rows are marked as possibly
/// incomplete.
pub const LEVEL_SAFE_DEFAULTS: u32 = 11;
/// From this feature level on, the pool tracks open estimates (provisional charges), and keeps monthly
/// statements of prepaid credit.
pub const LEVEL_OPEN_ESTIMATES: u32 = 11;
/// From this feature level on, a change of a customer can be scheduled for a later time.
pub(super) const LEVEL_SCHEDULED_CHANGES: u32 = 11;

/// States what a region still holds of a bucket's pool, what it returns, and what it needs.
///
/// The region *stops using* whatever it releases before it sends the request. Advisory fields steer the
/// allocation but cannot break the limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRequest {
    pub region: RegionId,
    /// The region's epoch (see [`Join`]).
    pub epoch: u64,
    /// The [policy's id](super::PolicyView::id).
    pub policy: u32,
    pub bucket: BucketId,
    /// Increases with each request of this region, bucket and epoch.
    pub seq: u64,
    /// The `seq` in the region's lease record when the region last read the pool's answer there.
    pub read_seq: u64,
    /// The granted tokens that the region saw in its lease record at that reading (see `read_seq`).
    pub read_granted: Tokens,
    /// The leased burst that the region keeps. For an allotment: its total, less what the region returned.
    pub held_burst: Tokens,
    /// The leased rate that the region keeps.
    pub held_rate: Rate,
    /// Unspent tokens that the region returns. Not used for an allotment.
    pub returned: Tokens,
    /// Advisory: the tokens in the region's bucket, minus the capacity of its reserve. Negative if the
    /// reserve is not full. Burst that the region wants to hold empty counts as filled.
    pub level: Tokens,
    /// Advisory: the rate at which callers request tokens.
    pub demand: Rate,
    /// Advisory: the burst that the region would like to hold. A negative value reports a debt.
    pub want: Tokens,
    /// Advisory: if positive, the tokens that the region lacks (`lacking`). The log format has no field for
    /// spare permits (`spares`), so a negative value encodes those. In older entries, a negative value is a
    /// refund to a token bucket.
    pub shortfall: Tokens,
    /// Advisory: the largest cost of a caller's request. A smaller burst is useless.
    pub largest_cost: Tokens,
    /// The newest stamp that the region had applied.
    pub seen: Stamp,
    /// The time since the region applied `seen`, on its own clock.
    pub age: Micros,
}

impl LeaseRequest {
    /// The tokens that the region lacks at present.
    pub(super) fn lacking(&self) -> Tokens {
        self.shortfall.or_zero()
    }

    /// For a concurrency limit: the permits in `want` that no request needs yet.
    pub(super) fn spares(&self) -> Tokens {
        (-self.shortfall).or_zero()
    }

    /// This request for permits, changed to say that the region lacks none and asks for `spares` ahead of
    /// need.
    #[must_use]
    pub fn for_spares(self, spares: Tokens) -> Self {
        Self { shortfall: -spares, ..self }
    }
}

/// A [`LeaseRequest`] for a lease of a token bucket, which lasts as long as the region's liveness.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RateRequest {
    /// The request. Its `want` and `shortfall` are never negative.
    pub request: LeaseRequest,
    /// How far reported usage has taken the region's bucket below zero.
    pub debt: Tokens,
    /// Refunded tokens that did not fit the region's bucket.
    pub refund: Tokens,
}

/// The fields of a token bucket's lease request that [`RateRequest`] lacks: which lease it returns tokens
/// from, how much may outlast a partition, and the region's turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenLeaseOptions {
    /// The incarnation of the lease that the request returns tokens from. The region reads it from its copy
    /// of the pool before it takes the tokens out of its store. The pool accepts the tokens only if the
    /// region's lease record still has this incarnation.
    pub held_in: Option<Incarnation>,
    pub keeping: LeaseRetention,
    /// The region's place in the queue for a bucket that is too small to divide. `None` gives that place up.
    pub booking: Option<TurnBooking>,
}

/// A [`LeaseRequest`] for slots of a sliding limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotRequest {
    /// The request. Its `want` is the number of free slots to hold, including the reserve's.
    pub request: LeaseRequest,
    pub keeping: LeaseRetention,
    /// When the slots that the region has occupied become free, by its store's clock. The store gave these
    /// times when it prepared the request.
    pub forecast: Forecast,
    /// False after a data loss, while requests that the store has forgotten may still occupy the slots of the
    /// region's reserve.
    pub has_reserve: bool,
    /// Advisory: the cost of the requests that wait.
    pub waiting: Tokens,
    /// Advisory: the region has been denying requests for a while.
    pub is_denying: bool,
}

/// The *kept part* of a lease: how much the region may go on using after its liveness deadline, as in a
/// partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRetention {
    /// The region's own kept part. Its store has shrunk the kept part to this before the region sent the
    /// request.
    pub own: RateAndBurst,
    /// Advisory: the most that all regions together should keep.
    pub all: RateAndBurst,
}

/// A region's request for a turn. Regions take turns at a token bucket that is too small to divide among
/// them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TurnBooking {
    /// A turn of this length after all others, unless the region has one already.
    New(Micros),
    /// The turn that the region has already booked.
    Same,
}

/// Extends a region's liveness, the deadline of all its leases. Ignored until the region has reported its
/// dataset's id in the current epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewLiveness {
    pub region: RegionId,
    /// The nonce of the [`Join`] that began the region's epoch.
    pub nonce: u64,
    /// The store's time before the region sent this renewal.
    pub sent: Micros,
    /// How long the leases stay valid. The store counts this from `sent`, and the pool from the log entry's
    /// stamp.
    pub length: Micros,
    /// Ends the leases of earlier epochs. The store may have rolled back unnoticed, and so still hold tokens
    /// that the region has returned.
    pub distrusts_leases: bool,
}

/// A [`LeaseRequest`] for one window of a quota.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowLeaseRequest {
    /// The start of the window, in microseconds since the Unix epoch.
    pub start: Micros,
    /// Here [`LeaseRequest::want`] is the desired level and [`LeaseRequest::level`] the present one, both
    /// including the reserve. From [`LEVEL_LIVENESS_LEASES`] on, a negative level reports a debt.
    pub request: LeaseRequest,
}

/// Creates the ledger of a quota's window, and deducts the bucket's *standing allotments*: the tokens that a
/// region gets in every window without asking. A window's bucket id is a hash, so the pool could not find
/// those by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenWindow {
    /// The [policy's id](super::PolicyView::id).
    pub policy: u32,
    /// The bucket's id without a window.
    pub name: BucketId,
    /// The start of the window, in microseconds since the Unix epoch.
    pub start: Micros,
    pub ask: Option<StandingAllotmentRequest>,
}

/// A region has run low in a window, and asks for a larger standing allotment (the tokens that it gets in
/// every window without asking). Advisory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandingAllotmentRequest {
    pub region: RegionId,
    /// Requests lack tokens, so other regions should make room.
    pub is_awaited: bool,
    /// The region is short of memory, so no further bucket gets a standing allotment and old ones end.
    pub saves_memory: bool,
}

/// A region acknowledges that it may use less of its standing allotments while it is cut off (their *kept
/// parts*). That frees the difference for other regions.
///
/// The log entry is [irrevocable](Entry::is_irrevocable), and a member acknowledges only the reductions that
/// precede such an entry. So it sends this twice: the first makes the reductions survive any restart, and the
/// second acknowledges them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AckKept {
    pub region: RegionId,
    pub epoch: u64,
    /// Which reductions of kept parts are acknowledged, as
    /// [`Pool::reductions_to_ack`](super::Pool::reductions_to_ack) returned it.
    pub reductions: u64,
    /// The latest cluster time that the region had reached when it read `reductions`.
    pub reached: Micros,
}

/// Identifies the data in a region's store, so that the pool can tell a daemon restart from data loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameDataset {
    pub region: RegionId,
    /// The nonce of the [`Join`] that began the region's epoch.
    pub nonce: u64,
    /// Changes whenever the store loses data.
    pub dataset_id: u64,
}

/// A reading of a member's wall clock. Cluster time is the latest time that a majority of these clocks has
/// reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockReport {
    pub region: RegionId,
    /// Microseconds since the Unix epoch.
    pub wall_clock: Micros,
}

/// Increments a region's epoch by compare-and-set, after its daemon or store lost state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    pub region: RegionId,
    /// The expected current epoch, or 0 if the region has never joined.
    pub previous: u64,
    /// Lets the sender recognize that its own join succeeded.
    pub nonce: u64,
}

/// Replaces all policies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetPolicies {
    /// If set, the change applies only while this version is in force.
    pub expected: Option<u64>,
    pub policies: Vec<Policy>,
}

/// Who made a change, when and why. The [trail](super::AuditTrail) cuts off long texts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeNote {
    pub by: String,
    /// The region that proposed the change.
    pub region: String,
    /// That region's wall clock, in microseconds since the Unix epoch.
    pub at: Micros,
    pub reason: String,
    /// The version that a rollback restores.
    pub restores: Option<u64>,
}

impl ChangeNote {
    /// [`Self::at`] in milliseconds, if it is known.
    #[must_use]
    pub fn at_ms(&self) -> Option<u64> {
        self.at.is_positive().then(|| self.at.0.div_euclid(1_000).unsigned_abs())
    }
}

/// The audit trail's record of an operator's bucket reset or correction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResetNote {
    /// The policy's name.
    pub policy: String,
    pub bucket: BucketId,
    /// The bucket's keys and values, after redaction.
    pub values: String,
    /// The tokens that the operator has left in the bucket. `None` means the full limit.
    pub left: Option<Tokens>,
    pub note: ChangeNote,
}

impl ResetNote {
    /// The note of a [`GiveBack`] for these `policies`. It concerns all their buckets, and so names none.
    pub(super) fn of_give_back(policies: String, note: ChangeNote) -> Self {
        Self { policy: policies, note, ..Self::default() }
    }

    /// The audit record of an order that an operator has given to one region. It names no bucket, and says
    /// `what` was ordered instead.
    #[must_use]
    pub fn of_order(what: String, note: ChangeNote) -> Self {
        Self { values: what, note, ..Self::default() }
    }

    /// The text of the operator's order, if this was made by [`Self::of_order`].
    #[must_use]
    pub fn order(&self) -> Option<&str> {
        (self.bucket == BucketId::default() && !self.values.is_empty()).then_some(&self.values)
    }

    #[must_use]
    pub fn is_give_back(&self) -> bool {
        self.bucket == BucketId::default() && self.values.is_empty()
    }
}

/// Applies the policy `change`, if there is one. Unless that fails, also replaces the gateway configurations
/// that are on record for `region`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowGateway {
    pub region: RegionName,
    /// Empty if the region follows no gateway.
    pub configs: Vec<GatewayConfig>,
    pub change: Option<(SetPolicies, ChangeNote)>,
}

/// The configuration that one gateway last gave a region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayConfig {
    pub region: RegionName,
    /// Identifies the gateway across regions.
    pub source: Arc<str>,
    /// The URL or folder, for operators.
    pub origin: Arc<str>,
    /// A digest of each policy, by name.
    pub digests: BTreeMap<Arc<str>, u64>,
}

/// A region's acknowledgement of a policy `version`. It promises to use no more than its smallest reserve
/// under any unsettled version up to that one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ack {
    pub region: RegionId,
    pub version: u64,
}

/// Adds a new or former region and divides every limit again. The region gets its share when the change
/// settles. Does nothing if the region is already active.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddRegion {
    pub name: RegionName,
    /// The Raft node id that the region had when it was last a member, or 0. It stops a late duplicate from
    /// adding the region again.
    pub previous: u64,
}

/// Removes a region and divides every limit among the others. They get its share when the change settles,
/// which needs the leaving region's acknowledgement too. Does nothing if the region is already removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoveRegion {
    pub region: RegionId,
    /// The region's Raft node id. It stops a late duplicate from removing the region after it has been added
    /// again.
    pub node: u64,
    /// The operator promises that this node will never admit another request, so the pool does not await its
    /// acknowledgement.
    pub presume_dead: bool,
}

/// Names the bucket of a [`Reset`](super::Reset), the operator and the reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResetBucket {
    /// The [policy's id](super::PolicyView::id).
    pub policy: u32,
    pub bucket: BucketId,
    /// The operator, in at most [`RESET_TEXT_MAX`](super::RESET_TEXT_MAX) bytes.
    pub by: String,
    /// At most [`RESET_TEXT_MAX`](super::RESET_TEXT_MAX) bytes.
    pub reason: String,
}

/// Sets how many tokens a bucket has left across all regions (see [`Correction`](super::Correction)).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetBucket {
    /// The bucket, the operator and the reason.
    pub reset: ResetBucket,
    /// For a quota, the start of the window, in microseconds since the Unix epoch.
    pub start: Option<Micros>,
    /// The tokens that the bucket should have left. `None` means the full limit.
    pub left: Option<Tokens>,
    /// For a quota that is pooled or keeps usage: each region, its epoch, and the spending that it reported
    /// just before this proposal.
    pub spent: Vec<(RegionId, u64, Tokens)>,
}

/// A region claims its tokens of an operator's bucket reset. The region refills its reserve only after this
/// commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeReset {
    pub region: RegionId,
    pub epoch: u64,
    pub bucket: BucketId,
    /// The [reset's number](super::Reset::number).
    pub number: u64,
}

/// The result of applying one log entry to the pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The stamp came from another term, so no operation was applied. The proposer should retry.
    pub refused: bool,
    /// The lease records that changed.
    pub records: Vec<(RegionId, BucketId)>,
    /// Members that have joined, were taken over by a standby, or were removed. Each gets a new epoch.
    pub joined: Vec<RegionId>,
    /// The outcome of the entry's last founding, policy change, membership change, reset or correction.
    pub policies: Option<PolicyOutcome>,
    /// The pool accepted an [`Ack`], a [`TakeReset`] or a [`GiveBack`], or a customer has changed.
    pub acknowledged: bool,
    /// Buckets frozen because their ledgers did not balance. An operator must investigate.
    pub breached: Vec<BucketId>,
}

/// Why a bucket was not reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ResetRefusal {
    /// The policy is unknown or unlimited.
    #[error("the policy has no limit, or has just been removed")]
    NoLimit,
    /// The bucket's ledger has failed a consistency check, and grants nothing.
    #[error(
        "the bucket's ledger did not balance: it is frozen until its leases expire, and then starts empty"
    )]
    Frozen,
    /// Too many resets are pending, or the pool cannot create the ledger.
    #[error("regions still have to hear of too many resets")]
    TooMany,
    /// The operator's name or the reason is too long.
    #[error("who and why are too long")]
    TooLong,
    /// The window is not open.
    #[error("the window has just ended: try again")]
    WindowOver,
}

/// The outcome of a policy change, membership change or reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyOutcome {
    /// The change is in force under this version.
    Set(u64),
    /// This version is in force instead of the expected one.
    Conflict(u64),
    /// Nothing changed, for one of these reasons:
    ///
    /// - The policies are too many, repeat a name, or have amounts out of range.
    /// - The region is one too many, the last one, or still leaving.
    /// - The cluster is not founded yet.
    /// - Too many changes await acknowledgement.
    /// - A quota's time zone changes while a region has missed its previous change.
    /// - The policies lack something that [customers rely on](super::Pool::needed_by_customers).
    Refused,
    /// An operator has reset a bucket, given withheld tokens back, or set cluster time back. The audit trail
    /// lists that under this reset number.
    Reset(u64),
    NotReset(ResetRefusal),
    /// The customers' new [revision](quorate_quota::customers::Customers::revision), or why nothing changed.
    Customers(Result<u64, CustomerRefusal>),
    /// A top-up or restart was repeated and changed nothing, so the customers keep this revision. Below
    /// [`LEVEL_SAFE_DEFAULTS`] this is reported as [`Self::Customers`].
    Repeated(u64),
}
