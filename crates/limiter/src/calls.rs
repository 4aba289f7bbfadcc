//! The options, answers and errors of the limiter's API.
//!
//! A *permit* is one slot of a concurrency limit. A *settlement* replaces a request's estimated cost with its
//! actual cost. An *open estimate* is a charge that counts against its limits, but is not billed until it is
//! settled.

use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::matching::RequestError;
use quorate_quota::policy::RegionName;
use quorate_quota::verdict::Verdict;
use quorate_store::ReceiptStep;
use smallvec::SmallVec;
use std::sync::Arc;
use std::time::Duration;

/// How long a retry with the same request id gets the original admission. Without this bound, the id would
/// admit requests for free forever.
pub const REPEAT_WITHIN: Micros = ReceiptStep::BRIEF_LIFETIME;

/// A request's named costs: pairs of a name, which policies give in `cost`, and whole tokens. Each name
/// occurs once.
pub type Costs<'a> = &'a [(&'a str, i64)];

/// The ids of the buckets that a call may read or charge. A quota's bucket has the same id here in every
/// window.
pub type CallBuckets = SmallVec<[BucketId; 4]>;

/// What a caller wants done with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Charges the request if it fits all matching limits.
    Check,
    /// Charges past usage to every matching limit, even beyond what remains. The verdict says whether a
    /// request would pass afterwards.
    Report,
    /// Like `Check`, and also takes permits of the `concurrent` limits. A denied request gets no permit
    /// handle. A request that matches no such limit gets an empty handle.
    Acquire,
}

/// Whether an admitted request gets a receipt: a token with which its caller later sends the actual cost.
/// Without a receipt, the request's id is kept only for retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiptWanted {
    Always,
    /// Only if a matching policy charges a named cost.
    ForNamedCosts,
    Never,
    /// The caller always gets a receipt, and the cost is an [open estimate](quorate_quota::estimates) until
    /// it is settled.
    ForEstimate,
}

/// The options of a request, apart from its attributes and its unnamed cost.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    pub operation: Operation,
    /// The caller's idempotency key, which makes a retry safe.
    pub id: Option<&'a str>,
    pub costs: Option<Costs<'a>>,
    /// Whether the caller wants a receipt. Ignored for a report.
    pub receipt: ReceiptWanted,
    /// For `Operation::Report`: how long ago the reported tokens were used.
    pub age: Micros,
    /// The longest wait for a lease, after which the caller has no use for an answer.
    pub deadline: Option<Duration>,
}

impl Call<'_> {
    pub const CHECK: Self = Self {
        operation: Operation::Check,
        id: None,
        costs: None,
        receipt: ReceiptWanted::Always,
        age: Micros::ZERO,
        deadline: None,
    };
    pub const REPORT: Self = Self { operation: Operation::Report, ..Self::CHECK };
    pub const ACQUIRE: Self = Self { operation: Operation::Acquire, ..Self::CHECK };

    /// Whether the call has no id, named costs, open estimate or age. The store then keeps no record of the
    /// call.
    pub(crate) fn is_plain(&self) -> bool {
        self.id.is_none()
            && self.costs.is_none()
            && self.receipt != ReceiptWanted::ForEstimate
            && self.age.0 == 0
    }
}

/// The answer to a [`Call`].
#[derive(Clone, Debug, Default)]
pub struct Answer {
    pub verdict: Verdict,
    pub permits: Option<PermitHandle>,
    /// Whether the request was recorded, so that a retry is safe and an estimate can be settled. `None` if
    /// there was nothing to record.
    pub is_remembered: Option<bool>,
    /// The receipt with which the caller settles the estimate of an admitted request.
    pub receipt: Option<String>,
    /// Set for an open estimate: how long it stays open unless the caller settles it or reports progress.
    pub open_for: Option<Micros>,
    /// The names in [`Call::costs`] that no matching policy charges.
    pub unknown_costs: Vec<String>,
}

impl From<Verdict> for Answer {
    fn from(verdict: Verdict) -> Self {
        (verdict, None).into()
    }
}

impl From<(Verdict, Option<PermitHandle>)> for Answer {
    fn from((verdict, permits): (Verdict, Option<PermitHandle>)) -> Self {
        Self {
            verdict,
            permits,
            is_remembered: None,
            receipt: None,
            open_for: None,
            unknown_costs: Vec::new(),
        }
    }
}

/// Why a [`Call`] got no decision.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("{0}; give each request an id of its own")]
    Conflict(#[from] IdConflict),
    /// The request is a retry, and the permits that the original acquired could not be renewed.
    #[error(transparent)]
    Permits(PermitError),
}

/// Why a request with a known id is not accepted as a retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdConflict {
    #[error("this id was used with other values or costs")]
    OtherContent,
    #[error("the request with this id is settled")]
    Settled,
    #[error("the request with this id was admitted over {} s ago", REPEAT_WITHIN.ceil_seconds())]
    TooLate,
    #[error("the permits of the request with this id have ended")]
    Released,
}

/// A limit whose bucket a caller has paused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PausedLimit {
    pub policy: Arc<str>,
    /// The time until the bucket serves again. If it has several pauses, the one that ends last counts.
    pub left: Micros,
}

/// Why `pause` or `explain` could not match a request against the policies.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MatchError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(
        "the policies or the time are not known yet; /readyz on the admin listener says what the region waits for"
    )]
    Undecided,
}

/// A caller's hold on permits. The HTTP API calls it a `lease`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PermitHandle {
    /// The opaque token for renewal and release.
    pub token: String,
    /// The time until the permits expire, unless the caller renews them.
    pub expires: Micros,
}

/// Why permits were not renewed or released.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PermitError {
    /// The handle expired, was released, was lost with the store's data, or never existed.
    #[error("there is no such lease: it has ended, was released, or never was")]
    Unknown,
    /// Only the region that issued a handle can act on it.
    #[error("the lease is one of region `{region}`; send it there")]
    OtherRegion {
        /// The issuing region.
        region: RegionName,
    },
    /// More permits are in use than a lowered limit allows.
    #[error("the limit was lowered and too many permits are in use: the lease is not renewed, and ends in {} ms", left.ceil_millis())]
    TooMany {
        /// The time until the permits expire.
        left: Micros,
    },
    /// The region's store does not answer.
    #[error("the region's store gives no answer; try again")]
    Unavailable,
    /// The region has no policies yet.
    #[error("the policies are not known yet; /readyz on the admin listener says what the region waits for")]
    Undecided,
}
