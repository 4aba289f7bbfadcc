//! The replicated state machine. Each bucket has a pool, the part of its limit outside the regions' reserves,
//! from which regions get leases. The design follows escrow accounts (O'Neil, 1986), bounded counters
//! (Balegas et al., 2015) and leases (Gray and Cheriton, 1989).
//!
//! Every member passes the same entries to [`Pool::apply`], and a region reads its leases from its own
//! copy. No entry can make the pool panic or grant more than it has. `docs/design/protocol.md` describes
//! the protocol.
//!
//! Modules use only their own row and the rows above it:
//!
//! | modules | job |
//! | --- | --- |
//! | `entry`, `clock`, `members`, `cluster_time` | log entries, membership and time |
//! | `liveness`, `record` | the deadline of all a region's leases, and its lease on one bucket |
//! | `capacity` | the rate and burst that a bucket's pool can lease |
//! | `ledger`, `ledger_map` | the accounting of one bucket, and of all |
//! | `policies` | policy versions, and reserves while a change settles |
//! | `windows`, `standing`, `resets`, `corrections`, `datasets`, `former_ttls` | the other components of the state |
//! | `calendars`, `trail` | changes of time zone, and the audit trail |
//! | `given_back`, `retired` | what operators have given back, and removed quotas whose windows still run |
//! | `customers`, `layouts`, `schedules`, `usage` | customers, how their quotas are divided, and what they have used |
//! | `allocate` | the answer to a lease request: rate, allotment or permits |
//! | `legacy` | the rules that only older logs need |
//! | `state` | lookups and updates that span several components |
//! | `apply`, `restore`, `query`, `api` | the methods that write and read the [`Pool`] |
//! | `formats` | its older snapshot layouts |
#![deny(clippy::float_arithmetic, clippy::arithmetic_side_effects, clippy::as_conversions)]
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]
#![cfg_attr(test, allow(clippy::arithmetic_side_effects, clippy::as_conversions, clippy::unwrap_used))]
#![cfg_attr(test, allow(clippy::expect_used, clippy::panic, clippy::indexing_slicing))]

mod allocate;
mod api;
mod apply;
mod calendars;
mod capacity;
mod clock;
mod cluster_time;
mod compression;
mod corrections;
mod customers;
mod datasets;
mod entry;
mod formats;
mod former_ttls;
mod given_back;
mod layouts;
mod ledger;
mod ledger_map;
mod legacy;
mod liveness;
mod lost_allotments;
mod lost_credit;
mod members;
mod policies;
mod proposing;
mod query;
mod record;
mod resets;
mod restore;
mod retired;
mod schedules;
mod standing;
mod state;
mod trail;
mod usage;
mod windows;

#[cfg(test)]
pub(crate) mod tests;

pub use apply::APPLIED_OPS_MAX;
pub use clock::RaftClock;
pub use cluster_time::ClockSample;
pub use compression::compress;
pub use corrections::Correction;
pub use customers::{CUSTOMERS_MAX, CustomerEvent, CustomerEventKind, OVERRIDES_MAX, TOP_UPS_MAX};
pub use entry::{
    Ack, AddRegion, Applied, ChangeNote, ClockReport, CustomerChange, CustomerRefusal, DescribeDataset,
    Entry, FEATURE_LEVEL, FollowGateway, FoundWithWitnesses, Gaps, GatewayConfig, GiveBack, Join, Keeping,
    LEASES_STAY, LeaseRequest, LendReserve, NameDataset, OfferDataset, Op, OpenWindow, PolicyOutcome,
    RateRequest, Recounted, RegionId, RemoveRegion, RenewLiveness, ResetBucket, ResetNote, ResetRefusal,
    Resize, Restart, SERVES_THROUGH_FAULTS, SetBucket, SetCustomers, SetPolicies, Stamp, StandingAsk,
    TakeOver, TakeReset, TopUp, UsageCount, UsageReport, WindowLeaseRequest,
};
pub use formats::{PoolV4, PoolV5, PoolV7, PoolV8, PoolV9, PoolV10};
pub use ledger::Breach;
pub use members::{Member, MemberPhase, NAMES_MAX, NODE_IDS, REGIONS_MAX};
pub use policies::{POLICIES_MAX, PolicyView, VERSIONS_MAX};
pub use query::allotments::Standing;
pub use query::balance::{LedgerBalance, LedgerView};
pub use query::customers::NeededByCustomers;
pub use query::debts::UncoveredDebt;
pub use query::keeping::Failovers;
pub use query::leases::RateLease;
pub use query::preview::{ChangePreview, Withheld};
pub use query::reach::{LastRequest, Reach};
pub use query::schedules::LayoutChange;
pub use query::views::{PermitsView, QuotaView, RateView};
pub use query::withheld::{WithheldBy, Withholding};
pub use record::{
    CountedReserve, LeaseFlags, LeaseRecord, Need, OrphanedLease, REQUEST_AGE_MAX, Remark, Tenure,
};
pub use resets::{RESET_TEXT_MAX, RESETS_MAX, Reset};
pub use restore::AssumeSpent;
pub use state::BUCKETS_MAX;
pub use trail::{CHANGES_KEPT, RecordedChange, Trail};
pub use usage::{USAGE_ROWS_MAX, Usage, UsageRow};

use crate::quota::amount::Micros;
use crate::quota::bucket::BucketId;
use calendars::LateRegions;
use cluster_time::Lead;
use corrections::Corrections;
use customers::Customers;
use datasets::{DatasetNotes, Datasets};
use former_ttls::FormerTtls;
use given_back::GivenBack;
use layouts::PolicyLayouts;
use ledger_map::LedgerMap;
use legacy::loans::Loans;
use legacy::peaks::Peaks;
use liveness::Lives;
use lost_allotments::LostAllotments;
use members::Members;
use policies::Policies;
use resets::Resets;
use restore::Restore;
use retired::Retired;
use schedules::Schedules;
use serde::{Deserialize, Serialize};
use standing::StandingAllotments;
use std::collections::BTreeSet;
use windows::Windows;

/// One copy of the cluster's replicated state. Only [`Pool::apply`] changes that of a running cluster.
///
/// Snapshots serialize this struct field by field. Any change to its layout, or to a nested type, needs a new
/// snapshot format (see `formats`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    members: Members,
    raft_time: Micros,
    term: u64,
    policies: Policies,
    buckets: LedgerMap,
    /// The eviction scan resumes after this bucket.
    evict_after: Option<BucketId>,
    resets: Resets,
    windows: Windows,
    /// Zero until first raised. Read it through [`Self::feature_level()`].
    feature_level: u32,
    loans: Loans,
    former_ttls: FormerTtls,
    datasets: Datasets,
    corrections: Corrections,
    trail: Trail,
    late_regions: LateRegions,
    gateways: Vec<GatewayConfig>,
    /// See `Windows::after_change`.
    never_pooled: BTreeSet<u32>,
    peaks: Peaks,
    liveness: Lives,
    standing: StandingAllotments,
    lead: Lead,
    #[serde(with = "customers::with_credits")]
    customers: Customers,
    layouts: PolicyLayouts,
    usage: Usage,
    dataset_notes: DatasetNotes,
    given_back: GivenBack,
    retired: Retired,
    restore: Option<Restore>,
    lost_allotments: LostAllotments,
    schedules: Schedules,
}

/// Reads a pool at an estimated Raft time, on behalf of a region.
pub type PoolReader<'a> = dyn FnMut(&Pool, Micros, RegionId) + 'a;
