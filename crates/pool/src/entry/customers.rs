//! The log operations on registered customers and their usage.
//!
//! A *top-up* adds tokens to a customer's quota or prepaid credit. A *dataset* is the data of a region's
//! store (its Redis) since that was last empty. *Cluster time* is the wall-clock time that a majority of the
//! regions' clocks has reached.

use super::{ChangeNote, RegionId};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerTerms;
use quorate_quota::usage::{UsagePeriod, Values};
use serde::{Deserialize, Serialize};

/// Adds, changes or removes several customers atomically.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetCustomers {
    /// At most one change for each customer.
    pub changes: Vec<CustomerChange>,
    pub note: ChangeNote,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomerChange {
    pub name: String,
    /// If set, the change applies only while the customer has this revision. An unknown customer has revision
    /// 0.
    pub expected: Option<u64>,
    /// `None` removes the customer.
    pub terms: Option<CustomerTerms>,
}

/// An operator's purchase of more tokens for one customer's bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopUp {
    /// The [policy's id](crate::PolicyView::id).
    pub policy: u32,
    /// The bucket's id without a window. The pool picks the running window.
    pub name: BucketId,
    /// The name of the bucket's customer, for the audit trail.
    pub customer: String,
    pub amount: u64,
    /// The idempotency key that the operator chose. A second top-up of this bucket with the same id adds
    /// nothing.
    pub id: String,
    pub note: ChangeNote,
}

/// What a [`TopUp`] does with its amount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopUpKind {
    Add,
    TakeBack,
}

/// With the [usage report](UsageReport) of this `epoch` and `seq`, a region has reported all that it spent
/// before the cluster time `until`. The final costs of estimated requests may still follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counted {
    pub region: RegionId,
    pub epoch: u64,
    pub seq: u64,
    pub until: Micros,
}

/// Ends a customer's running calendar windows, and starts new ones now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restart {
    pub customer: String,
    /// The idempotency key that the operator chose. A second restart of this customer with the same id does
    /// nothing.
    pub id: String,
    pub note: ChangeNote,
}

/// Sets the quota of one window's bucket to that of a request's limit override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resize {
    pub policy: u32,
    pub bucket: BucketId,
    pub start: Micros,
    pub quota: u64,
}

/// Why the pool refused a change of customers, a top-up or a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CustomerRefusal {
    #[error("the customer has changed meanwhile; read it and apply your change to that")]
    Conflict,
    #[error("the policies have changed meanwhile, and no longer allow this")]
    Invalid,
    #[error("a name is there twice, or has the same hash as another customer's; choose another")]
    NameTaken,
    #[error("the cluster holds {} customers, and no more; remove some", crate::CUSTOMERS_MAX)]
    TooManyCustomers,
    #[error(
        "the cluster remembers {} top-ups and restarts, and no more; older ones expire",
        crate::TOP_UPS_MAX
    )]
    TooManyTopUps,
    #[error("a majority of the regions has not reported its clocks yet; try again")]
    NoTime,
    #[error("prepaid credit is for registered customers; register this one first")]
    NotRegistered,
    #[error("this id was used with another amount; give each top-up an id of its own")]
    OtherAmount,
    #[error("the quota would exceed {}; add less", quorate_quota::amount::QUOTA_MAX)]
    TooLarge,
    #[error(
        "the running window has top-ups of {0}; take back at most that, or give the customer a lower limit"
    )]
    NotAdded(u64),
    #[error("there is no such customer; register it first")]
    Unknown,
    #[error("one of the customer's windows has begun in this very second; try again")]
    TooSoon,
    #[error("only prepaid credit can have a date, and this top-up ends with its window; leave the date out")]
    NotPrepaid,
    #[error("only the usage tells what is unspent at that date; give the policy `usage` first")]
    NoUsage,
    #[error("that time has passed; give a later one")]
    DatePassed,
    #[error(
        "the balance has {} dates already; give one of those, or wait for the first",
        crate::EXPIRY_DATES_MAX
    )]
    TooManyDates,
    #[error(
        "the top-ups with this date are {0}; take back at most that, and give the date as the balance shows it"
    )]
    NotDated(u64),
    #[error("the top-ups without a date are {0}; to take back one that expires, give its date too")]
    NotUndated(u64),
    #[error(
        "a region has yet to confirm {} erasures; bring it back, or remove it with `quorate region remove`",
        crate::ERASURES_MAX
    )]
    TooManyErasures,
    #[error(
        "a customer has up to {} scheduled changes, and a cluster {}; cancel some with `quorate customers cancel`",
        quorate_quota::customers::SCHEDULED_MAX,
        crate::ALL_SCHEDULED_MAX
    )]
    TooManyScheduled,
}

/// Where the counts of a [`UsageReport`] come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UsageReportOrigin {
    /// The region's store.
    Store,
    /// The region's store, but the region's daemon may have lost some usage that was queued for the store.
    StoreWithGap,
    /// A saved copy of the counts of the lost dataset with this id.
    LostDataset(u64),
}

/// A region's report of usage. Its counts are running totals of one dataset, so a repeated report changes
/// nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageReport {
    pub region: RegionId,
    pub epoch: u64,
    /// Increases with each report of this region and epoch.
    pub seq: u64,
    pub periods: Vec<(UsagePeriod, Vec<UsageCount>)>,
    /// With this report, the region has reported all usage of the windows that end by this cluster time.
    pub complete_until: Micros,
}

/// One bucket's total usage in one window, as one dataset has counted it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageCount {
    pub bucket: BucketId,
    pub values: Values,
    /// Whole tokens: charges minus refunds.
    pub total: i64,
}
