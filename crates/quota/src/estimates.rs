//! Tracks *open estimates*. A caller may charge an estimated cost when it checks a request, and *settle* the
//! true cost later. Until then the estimate counts against the limits, but is not billed.
//!
//! The region's store keeps each estimate as a usage counter whose label is an [`EstimateLabel`]. So an
//! estimate changes atomically with its charges. It reaches the Raft log as billed usage does, also through
//! outages, failovers and data loss.

use crate::amount::Micros;
use crate::bucket::BucketId;
use crate::usage::{PaidQuotaWindow, Values};
use serde::{Deserialize, Serialize};

/// The longest that a caller can keep an estimate open by reporting on it, counted from the request's check.
pub const OPEN_MAX: Micros = Micros::seconds(86_400);
/// An estimate can be settled for this long after its check, even if it has lapsed.
pub const SETTLE_WITHIN: Micros = Micros::seconds(2 * 86_400);

/// The label of a usage counter that tracks an unsettled cost estimate. This is a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EstimateLabel {
    /// An open estimate, counted under its id. The check adds 1, and a settlement in the store subtracts it.
    Opened(OpenEstimate),
    /// The label of an estimate's count if the store has received the settlement but not the check.
    Closed,
    /// The caller has reported the cost of the estimate with this id. The pool records that cost.
    CostReported(BucketId, ReportedCost),
}

/// An estimated cost that has been charged but not yet settled. It covers fixed-window quotas, prepaid credit
/// and meters (policies that only count usage).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenEstimate {
    /// The cluster time of the check.
    pub at: Micros,
    /// When the estimate lapses, unless its caller extends it with an interim report.
    pub until: Micros,
    /// The id that the caller gave its request. It may be empty.
    pub request_id: Box<str>,
    pub costs: Vec<EstimatedCost>,
}

/// One cost of a request, with the buckets that were charged for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EstimatedCost {
    /// The buckets charged: one limit or meter, or all quotas that fall back on the same prepaid credit. Each
    /// was charged the same amount.
    pub limits: Vec<Charged>,
    /// The prepaid credit that has paid the rest of the cost, which may be 0.
    pub credit: Option<Charged>,
}

/// A bucket in one window, and what an estimate has charged it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Charged {
    pub to: PaidQuotaWindow,
    /// The bucket's id without a window.
    pub name: BucketId,
    /// The amount charged, in whole tokens.
    pub tokens: i64,
    /// The request's keys and values, to label the bucket's row in the usage table. Empty unless the estimate
    /// is 0, because only then does the charge itself create no row.
    pub values: Values,
}

/// The cost that a caller has reported for an open estimate: interim, or final.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedCost {
    /// The new time at which the estimate lapses. `None` for a settlement.
    pub until: Option<Micros>,
    /// The reported cost in whole tokens for each bucket ([`Charged::name`]), including the part that prepaid
    /// credit pays.
    pub costs: Vec<(BucketId, i64)>,
}

impl EstimatedCost {
    /// The buckets that have paid: the limits, and then the credit.
    pub fn payers(&self) -> impl Iterator<Item = &Charged> + Clone {
        self.limits.iter().chain(&self.credit)
    }

    /// The tokens charged, as `[to each limit, to the prepaid credit]`.
    #[must_use]
    pub fn parts(&self) -> [i64; 2] {
        [self.limits.first(), self.credit.as_ref()].map(|payer| payer.map_or(0, |payer| payer.tokens))
    }
}

impl ReportedCost {
    /// The amount that the caller has reported for this `cost`, or else 0.
    #[must_use]
    pub fn of(&self, cost: &EstimatedCost) -> i64 {
        let mut told = self.costs.iter().filter(|(name, _)| cost.payers().any(|payer| payer.name == *name));
        told.next().map_or(0, |(_, tokens)| *tokens)
    }
}

impl EstimateLabel {
    /// The prefix of an encoded estimate label. No usage label begins with it, so readers of usage skip these
    /// counts.
    const MARK: [u8; 2] = [1, 0xfe];

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Serializing these types to memory cannot fail.
        postcard::to_extend(&(Self::MARK, self), Vec::with_capacity(256)).unwrap_or_default()
    }

    /// Whether `bytes` are an encoded estimate label.
    #[must_use]
    pub fn marks(bytes: &[u8]) -> bool {
        bytes.starts_with(&Self::MARK)
    }

    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes.strip_prefix(&Self::MARK)?).ok()
    }
}
