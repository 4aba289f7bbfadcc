//! The replicated state machine. Each bucket has a pool, the part of its limit outside the regions' reserves,
//! from which regions get leases. The design follows escrow accounts (O'Neil, 1986), bounded counters
//! (Balegas et al., 2015) and leases (Gray and Cheriton, 1989).
//!
//! Every member passes the same entries to [`Pool::apply`], and a region reads its leases from its own
//! copy. No entry can make the pool panic or grant more than it has. `docs/design/protocol.md` describes
//! the protocol.
//!
//! | part | knows | its components |
//! | --- | --- | --- |
//! | [`Cluster`] | who takes part, and the time | `members`, `cluster_time`, `liveness`, `datasets` |
//! | [`Limits`] | what each holder may have of a bucket: its `capacity` | `policies`, `customers`, `schedules`, `layouts`, `calendars`, `former_ttls`, `retired`, `corrections`, `given_back`, `books` |
//! | [`Ledgers`] | what each holder has | `ledger`, `record`, `windows`, `standing`, `resets`, `lost_allotments` |
//!
//! A part reads only those above it. `apply` and `restore` change them, `allocate` answers a lease request
//! against one ledger, and `api` and `query` read. `wire` converts stored forms to today's types, and
//! `legacy` applies what only earlier releases wrote.
//!
//! A *ledger* records which region holds how much of one bucket's pool. A *reserve* is the part of a bucket's
//! limit that a region may spend without asking the pool. A *holder* is a region that may hold part of a
//! limit. A *usage row* is what one bucket has used in one window, for billing.
#![deny(clippy::float_arithmetic, clippy::arithmetic_side_effects, clippy::as_conversions)]
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]
#![cfg_attr(test, allow(clippy::arithmetic_side_effects, clippy::as_conversions, clippy::unwrap_used))]
#![cfg_attr(test, allow(clippy::expect_used, clippy::panic, clippy::indexing_slicing))]

mod advances;
mod allocate;
mod api;
mod apply;
mod audit_trail;
mod books;
mod calendars;
mod capacity;
mod clock;
mod cluster;
mod cluster_time;
mod compression;
mod corrections;
mod credit_statements;
mod customers;
mod datasets;
mod dated;
mod demand_mix;
mod entry;
mod erasures;
mod estimates;
mod expiries;
mod former_terms;
mod former_ttls;
mod gaps;
mod given_back;
mod histories;
mod layouts;
mod ledger;
mod ledger_map;
mod ledgers;
mod legacy;
mod levels;
mod limits;
mod liveness;
mod lost_allotments;
mod members;
mod policies;
mod presence;
pub mod probes;
mod query;
mod record;
mod resets;
mod restore;
mod retired;
mod scheduled;
mod schedules;
mod set_backs;
mod sole;
mod sole_permits;
mod split_corrections;
mod standing;
mod unpooled;
mod usage;
mod walks;
mod windows;
mod wire;

pub use apply::APPLIED_OPS_MAX;
pub use audit_trail::{AuditTrail, POLICY_CHANGES_KEPT, RecordedChange};
pub use capacity::KnownCapacity;
pub use clock::RaftClock;
pub use cluster::Cluster;
pub use cluster_time::ClockSample;
pub use compression::compress;
pub use corrections::Correction;
pub use credit_statements::{CreditAccount, CreditMonth, CreditStatements, MONTHS_KEPT, Movements};
pub use customers::{CUSTOMERS_MAX, CustomerEvent, CustomerEventKind, OVERRIDES_MAX, TOP_UPS_MAX};
pub use dated::{EXPIRY_DATES_MAX, ExpiringCredit, ExpiringCreditPart, ExpiryStage};
pub use demand_mix::{
    ClassSample, DemandMix, DemandMixPart, MIX_PARTS_MAX, RegionDemand, ShareSample, Tenants,
    keeps_to_fair_rate_share,
};
pub use entry::{
    Ack, AckKept, AddRegion, AdvanceReport, Applied, BucketToReconcile, ChangeNote, ClockReport, Counted,
    CustomerChange, CustomerRefusal, DescribeDataset, Entry, EstimateReport, FEATURE_LEVEL, FollowGateway,
    GapReport, Gaps, GatewayConfig, GiveBack, GiveBackScope, Join, LEVEL_DEFAULT_OVERSHOOT,
    LEVEL_EXACT_SINGLE_REGION, LEVEL_EXPLAINS_SHORTAGES, LEVEL_LIVENESS_LEASES, LEVEL_ON_PARTITION,
    LEVEL_OPEN_ESTIMATES, LEVEL_RECOVERS_LOST_TOKENS, LEVEL_REQUEST_INCARNATIONS, LEVEL_ROOM_FOR_CUSTOMERS,
    LEVEL_SAFE_DEFAULTS, LEVEL_USAGE_RECONCILIATION, LeaseRequest, LeaseRetention, LegacyOp, LendReserve,
    NameDataset, OfferDataset, Op, OpenWindow, PEER_LEVEL_MIN, PolicyOutcome, RateRequest, Reconcile,
    Recounted, RegionId, RemoveRegion, RenewLiveness, ReplicaUsageOutcome, ResetBucket, ResetNote,
    ResetRefusal, Resize, Restart, SetBack, SetBucket, SetCustomers, SetPolicies, SlotRequest, Stamp,
    StandingAllotmentRequest, TakeOver, TakeReset, TokenLeaseOptions, TopUp, TopUpKind, TurnBooking,
    UsageCount, UsageReport, UsageReportOrigin, WindowLeaseRequest,
};
pub use entry::{ConfirmErasures, Erase};
pub use erasures::{ERASED_BUCKETS_MAX, ERASURES_MAX, ErasedNames, Erasure, Erasures};
pub use estimates::{BookedChange, ESTIMATES_MAX, EstimateBooking};
pub use former_terms::FormerTerms;
pub use gaps::{GAP_BUCKETS_MAX, Gap, GapCause, GapPolicies, UsageGaps};
pub use histories::{Corrected, CustomerHistoryEvent, HISTORY_MAX};
pub use ledger::Breach;
pub use ledgers::{BUCKETS_MAX, Ledgers};
pub use limits::Limits;
pub use members::{Member, MemberPhase, NAMES_MAX, NODE_IDS, REGIONS_MAX};
pub use policies::{POLICIES_MAX, PolicyView, VERSIONS_MAX};
pub use query::allotments::StandingAllotment;
pub use query::balance::{LedgerBalance, LedgerView};
pub use query::customers::NeededByCustomers;
pub use query::debts::UncoveredDebt;
pub use query::keeping::Failovers;
pub use query::leases::RateLease;
pub use query::preview::ChangePreview;
pub use query::reach::{LastRequest, Reach, ReachDetails, ReachReading, Unleased};
pub use query::schedules::LayoutChange;
pub use query::slots::{SlotProspect, SlotView};
pub use query::statements::{Statement, Statements};
pub use query::turns::{Turn, TurnsView};
pub use query::views::{PermitsView, QuotaView, RateView};
pub use query::withheld::{WithheldBy, Withholding};
pub use query::withheld_of_plans::PlanWithholding;
pub use record::{
    CountedReserve, LeaseFlags, LeaseRecord, LeaseTenure, OrphanedLease, REQUEST_AGE_MAX, RegionNeed,
    Shortage,
};
pub use resets::{RESET_TEXT_MAX, RESETS_MAX, Reset};
pub use restore::AssumeSpent;
pub use scheduled::{ALL_SCHEDULED_MAX, ScheduledChangesWithNotes, ScheduledCustomerChanges};
pub use set_backs::{SetBacks, WrongClockPeriod};
pub use sole::TargetStock;
pub use usage::{LegacyGap, NO_LIMIT, USAGE_ROWS_MAX, Usage, UsageRow};
pub use walks::{WALK_SCAN_MAX, WALK_STEP};
pub use windows::WindowsUntil;
pub use wire::SNAPSHOT_FORMAT;

use advances::Advances;
use apply::PauseList;
use expiries::Expiries;
use histories::Histories;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::Tenant;
use restore::Restore;
use split_corrections::SplitCorrections;
use walks::Walks;

/// One copy of the cluster's replicated state. Only [`Pool::apply`] changes that of a running cluster.
///
/// Snapshots serialize this struct field by field. Any change to its layout, or to a nested type, needs a new
/// snapshot format (see `wire::snapshots`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pool {
    cluster: Cluster,
    limits: Limits,
    ledgers: Ledgers,
    usage: Usage,
    trail: AuditTrail,
    gateways: Vec<GatewayConfig>,
    restore: Option<Restore>,
    former_terms: FormerTerms,
    gaps: UsageGaps,
    set_backs: SetBacks,
    advances: Advances,
    pauses: PauseList,
    expiries: Expiries,
    walks: Walks,
    estimates: estimates::Estimates,
    credit_statements: CreditStatements,
    erasures: Erasures,
    histories: Histories,
    split_corrections: SplitCorrections,
    scheduled: ScheduledCustomerChanges,
}

impl Pool {
    /// The total number of ledgers, customers and usage rows, which make up nearly all of a snapshot.
    #[must_use]
    pub fn size(&self) -> usize {
        self.ledgers.count().saturating_add(self.customers().size()).saturating_add(self.usage.size())
    }

    /// The number of ledgers at which regions should stop requesting new ones for tenants that are not
    /// registered customers.
    #[must_use]
    pub fn ledgers_max(&self) -> usize {
        ledgers::ledger_caps(&self.cluster).0
    }

    /// Whether the bucket belongs to a registered customer, to a further key of one, or to an unregistered
    /// name, under the policy with this id.
    #[must_use]
    pub fn tenant(&self, policy: u32, bucket: BucketId) -> Tenant {
        let policy = self.limits.policies.policy(policy);
        policy.map_or(Tenant::Stranger, |policy| self.customers().tenant(policy, bucket))
    }
}

/// Reads a pool at an estimated Raft time, on behalf of a region.
pub type PoolReader<'a> = dyn FnMut(&Pool, Micros, RegionId) + 'a;
