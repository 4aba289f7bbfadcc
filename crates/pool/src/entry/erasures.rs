//! The operations that erase a customer. None of them has its name.

use super::{ChangeNote, RegionId, SetBucket};
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Erases a customer, who is named only by a hash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Erase {
    pub customer: CustomerId,
    /// The keys whose values name customers.
    pub keys: Vec<Arc<str>>,
    /// The rows of usage that have the name although their policy has no `customer_key`. The pool could find
    /// them only by a walk over all rows.
    pub other_rows: Vec<BucketId>,
    /// Corrections that leave 0 of each prepaid credit. They apply where no books tell what was spent.
    pub credits: Vec<SetBucket>,
    pub note: ChangeNote,
}

/// From the [report](super::UsageReport) of this epoch and `seq` on, the region has no count left of the
/// [erasures](crate::Erasures) up to this `number`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmErasures {
    pub region: RegionId,
    pub epoch: u64,
    pub seq: u64,
    pub number: u64,
}
