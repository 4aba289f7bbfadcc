//! The log operations that erase all data about a customer. None of them contains the customer's name.
//!
//! A *usage row* is what one bucket has used in one window, for billing.

use super::{ChangeNote, RegionId, SetBucket};
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Erases a customer, who is named only by a hash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Erase {
    pub customer: CustomerId,
    /// The request attributes whose values are customers' names.
    pub keys: Vec<Arc<str>>,
    /// The usage rows that contain the customer's name although their policy has no `customer_key`. The pool
    /// could find them only by scanning all rows.
    pub other_rows: Vec<BucketId>,
    /// Operations that set each of the customer's prepaid credits to 0. They apply where the pool cannot tell
    /// from the usage what was spent.
    pub credits: Vec<SetBucket>,
    pub note: ChangeNote,
}

/// A region confirms that it has carried out the [erasures](crate::Erasures) up to this `number`. From the
/// [usage report](super::UsageReport) of this `epoch` and `seq` on, it has no usage of those customers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmErasures {
    pub region: RegionId,
    pub epoch: u64,
    pub seq: u64,
    pub number: u64,
}
