//! Encodes the pool for Raft snapshots, and decodes every supported snapshot format.
//!
//! | format | adds |
//! | --- | --- |
//! | 4 | (the oldest supported format) |
//! | 5 | witnesses and the feature level |
//! | 7 | reserve loans |
//! | 8 | former permit lifetimes |
//! | 9 | store identities, corrections, the audit trail, time zones, gateways |
//! | 10 | liveness, leases tied to it, standing allotments, changed quotas' holdings, the regions' lead, customers, usage, what was lost and given back |
//! | 11 | kept parts, lost allotments, schedules; from here on part by part |
//! | 12 | customers' former terms |
//! | 13 | gaps that name their policies; jumps and set-backs of cluster time |
//! | 14 | what balances buckets' books, advances of credit, and pauses |
//! | 15 | open estimates, statements, erasures, histories, scheduled changes |
//!
//! Postcard writes fields in order and without framing, so nested structs and tuples encode like their
//! flattened fields.

use crate::Pool;
use crate::advances::Advances;
use crate::apply::PauseList;
use crate::audit_trail::AuditTrail;
use crate::books::Books;
use crate::calendars::RegionsLateForZoneChange;
use crate::cluster::Cluster;
use crate::cluster_time::{RegionClocksAhead, WallClocks};
use crate::corrections::Corrections;
use crate::credit_statements::CreditStatements;
use crate::customers::CustomerTable;
use crate::datasets::{DatasetGapsAndOffers, Datasets};
use crate::entry::{GatewayConfig, LEVEL_OPEN_ESTIMATES, RegionId};
use crate::erasures::Erasures;
use crate::estimates::Estimates;
use crate::expiries::Expiries;
use crate::former_terms::FormerTerms;
use crate::former_ttls::FormerTtls;
use crate::gaps::UsageGaps;
use crate::given_back::GivenBack;
use crate::histories::Histories;
use crate::layouts::PolicyLayouts;
use crate::ledger_map::LedgerMap;
use crate::ledgers::Ledgers;
use crate::legacy::caps::{Caps, WindowCaps};
use crate::legacy::loans::Loans;
use crate::legacy::peaks::Peaks;
use crate::limits::Limits;
use crate::liveness::RegionLiveness;
use crate::lost_allotments::LossScan;
use crate::members::{MemberState, Members};
use crate::policies::Policies;
use crate::resets::Resets;
use crate::restore::Restore;
use crate::retired::Retired;
use crate::scheduled::ScheduledCustomerChanges;
use crate::set_backs::SetBacks;
use crate::split_corrections::SplitCorrections;
use crate::standing::StandingV10;
use crate::usage::{EstimateTotals, Usage};
use crate::walks::Walks;
use crate::windows::LedgerWindow;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::SharedMap;
use quorate_quota::policy::RegionName;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};

/// The newest snapshot format.
pub const SNAPSHOT_FORMAT: u8 = 15;

impl Pool {
    /// The format to declare for a snapshot of this pool: the oldest that holds all of its state.
    #[must_use]
    pub fn snapshot_format(&self) -> u8 {
        // Format 15 only appends what is empty below `LEVEL_OPEN_ESTIMATES`, and a reader of 14 stops before
        // it.
        if self.cluster.feature_level() < LEVEL_OPEN_ESTIMATES { 14 } else { SNAPSHOT_FORMAT }
    }

    /// Decodes the pool from a snapshot in this `format`. `None` if the format is not supported.
    #[must_use]
    pub fn from_snapshot(format: u8, bytes: &[u8]) -> Option<postcard::Result<Self>> {
        Some(match format {
            SNAPSHOT_FORMAT => postcard::from_bytes(bytes),
            14 => postcard::from_bytes::<PoolV14>(bytes).map(Self::from),
            13 => postcard::from_bytes::<PoolV13>(bytes).map(Self::from),
            12 => postcard::from_bytes::<PoolV12>(bytes).map(Self::from),
            11 => postcard::from_bytes::<PoolV11>(bytes).map(Self::from),
            10 => postcard::from_bytes::<PoolV10>(bytes).map(Self::from),
            9 => postcard::from_bytes::<PoolV9>(bytes).map(Self::from),
            8 => postcard::from_bytes::<PoolV8>(bytes).map(Self::from),
            7 => postcard::from_bytes::<PoolV7>(bytes).map(Self::from),
            5 => postcard::from_bytes::<PoolV5>(bytes).map(Self::from),
            4 => postcard::from_bytes::<PoolV4>(bytes).map(Self::from),
            _ => return None,
        })
    }
}

/// The fields of the pool that follow the list of members in snapshot formats 4 to 10.
#[derive(Debug, Deserialize)]
struct CommonFields {
    raft_time: Micros,
    term: u64,
    policies: Policies,
    buckets: LedgerMap,
    evict_after: Option<BucketId>,
    resets: Resets,
    clocks: WallClocks,
    windows: BTreeMap<BucketId, LedgerWindow>,
    caps: WindowCaps,
}

/// [`Members`] in snapshot format 4, which has no witnesses.
#[derive(Debug, Deserialize)]
struct MembersV4 {
    names: Vec<RegionName>,
    states: Vec<MemberState>,
    next_node: u64,
}

impl From<MembersV4> for Members {
    fn from(v4: MembersV4) -> Self {
        let MembersV4 { names, states, next_node } = v4;
        Self { names, states, next_node, witnesses: BTreeSet::new() }
    }
}

/// Snapshot format 4.
#[derive(Debug, Deserialize)]
struct PoolV4 {
    members: MembersV4,
    common: CommonFields,
}

impl From<PoolV4> for Pool {
    fn from(PoolV4 { members, common }: PoolV4) -> Self {
        PoolV5 { members: members.into(), common, feature_level: 0 }.into()
    }
}

/// Snapshot format 5.
#[derive(Debug, Deserialize)]
struct PoolV5 {
    members: Members,
    common: CommonFields,
    feature_level: u32,
}

impl From<PoolV5> for Pool {
    fn from(PoolV5 { members, common, feature_level }: PoolV5) -> Self {
        let CommonFields { raft_time, term, policies, buckets, evict_after, resets, clocks, windows, caps } =
            common;
        Pool {
            cluster: Cluster { members, raft_time, term, feature_level, clocks, ..Cluster::default() },
            limits: Limits { policies, caps: Caps { windows: caps, ..Caps::default() }, ..Limits::default() },
            ledgers: Ledgers { buckets, windows, evict_after, resets, ..Ledgers::default() },
            ..Pool::default()
        }
    }
}

/// Snapshot format 7.
#[derive(Debug, Deserialize)]
struct PoolV7 {
    v5: PoolV5,
    loans: Loans,
}

impl From<PoolV7> for Pool {
    fn from(PoolV7 { v5, loans }: PoolV7) -> Self {
        let mut pool = Self::from(v5);
        pool.limits.loans = loans;
        pool
    }
}

/// Snapshot format 8.
#[derive(Debug, Deserialize)]
struct PoolV8 {
    v7: PoolV7,
    former_ttls: FormerTtls,
}

impl From<PoolV8> for Pool {
    fn from(PoolV8 { v7, former_ttls }: PoolV8) -> Self {
        let mut pool = Self::from(v7);
        pool.limits.former_ttls = former_ttls;
        pool
    }
}

/// Snapshot format 9.
#[derive(Debug, Deserialize)]
struct PoolV9 {
    v8: PoolV8,
    datasets: Datasets,
    corrections: Corrections,
    trail: AuditTrail,
    late_regions: RegionsLateForZoneChange,
    gateways: Vec<GatewayConfig>,
    never_pooled: BTreeSet<u32>,
}

impl From<PoolV9> for Pool {
    fn from(v9: PoolV9) -> Self {
        let mut pool = Self::from(v9.v8);
        pool.cluster.datasets = v9.datasets;
        pool.limits.corrections = v9.corrections;
        pool.limits.late_regions = v9.late_regions;
        pool.limits.caps.never_pooled = v9.never_pooled;
        pool.trail = v9.trail;
        pool.gateways = v9.gateways;
        pool
    }
}

/// Snapshot format 10.
#[derive(Debug, Deserialize)]
struct PoolV10 {
    v9: PoolV9,
    peaks: Peaks,
    lives: BTreeMap<RegionId, RegionLiveness>,
    standing: StandingV10,
    lead: RegionClocksAhead,
    customers: CustomerTable,
    layouts: PolicyLayouts,
    usage: Usage,
    dataset_notes: DatasetGapsAndOffers,
    given_back: GivenBack,
    retired: Retired,
    restored: BTreeSet<u32>,
}

impl From<PoolV10> for Pool {
    fn from(v10: PoolV10) -> Self {
        let mut pool = Self::from(v10.v9);
        pool.cluster.liveness.lives = v10.lives;
        pool.cluster.lead = v10.lead;
        pool.cluster.dataset_notes = v10.dataset_notes;
        pool.limits.caps.peaks = v10.peaks;
        pool.limits.caps.restored = v10.restored;
        pool.limits.customers = v10.customers;
        pool.limits.layouts = v10.layouts;
        pool.limits.given_back = v10.given_back;
        pool.limits.retired = v10.retired;
        pool.ledgers.standing = v10.standing.into();
        pool.usage = v10.usage;
        pool
    }
}

/// Snapshot format 11.
#[derive(Debug, Deserialize)]
struct PoolV11 {
    cluster: Cluster,
    limits: Limits,
    ledgers: Ledgers,
    usage: Usage,
    trail: AuditTrail,
    gateways: Vec<GatewayConfig>,
    restore: Option<Restore>,
}

impl From<PoolV11> for Pool {
    fn from(PoolV11 { cluster, limits, ledgers, usage, trail, gateways, restore }: PoolV11) -> Self {
        Self { cluster, limits, ledgers, usage, trail, gateways, restore, ..Self::default() }
    }
}

/// Snapshot format 12.
#[derive(Debug, Deserialize)]
struct PoolV12 {
    v11: PoolV11,
    former_terms: FormerTerms,
}

impl From<PoolV12> for Pool {
    fn from(PoolV12 { v11, former_terms }: PoolV12) -> Self {
        Self { former_terms, ..v11.into() }
    }
}

/// Snapshot format 13.
#[derive(Debug, Deserialize)]
struct PoolV13 {
    v12: PoolV12,
    gaps: UsageGaps,
    set_backs: SetBacks,
}

impl From<PoolV13> for Pool {
    fn from(PoolV13 { v12, gaps, set_backs }: PoolV13) -> Self {
        Self { gaps, set_backs, ..v12.into() }
    }
}

/// Snapshot format 14.
#[derive(Debug, Deserialize)]
struct PoolV14 {
    v13: PoolV13,
    books: Books,
    advances: Advances,
    pauses: PauseList,
    expiries: Expiries,
    loss_scan: Option<LossScan>,
    walks: Walks,
}

impl From<PoolV14> for Pool {
    fn from(PoolV14 { v13, books, advances, pauses, expiries, loss_scan, walks }: PoolV14) -> Self {
        let mut pool = Self { advances, pauses, expiries, walks, ..v13.into() };
        (pool.limits.books, pool.ledgers.loss_scan) = (books, loss_scan);
        pool
    }
}

/// Snapshot format 15.
#[derive(Debug, Deserialize)]
struct PoolV15 {
    v14: PoolV14,
    estimated: SharedMap<BucketId, EstimateTotals>,
    estimates: Estimates,
    credit_statements: CreditStatements,
    erasures: Erasures,
    histories: Histories,
    split_corrections: SplitCorrections,
    scheduled: ScheduledCustomerChanges,
}

impl From<PoolV15> for Pool {
    fn from(v15: PoolV15) -> Self {
        let PoolV15 {
            estimates, credit_statements, erasures, histories, split_corrections, scheduled, ..
        } = v15;
        let mut pool = Self {
            estimates,
            credit_statements,
            erasures,
            histories,
            split_corrections,
            scheduled,
            ..v15.v14.into()
        };
        pool.usage.estimated = v15.estimated;
        pool
    }
}

impl<'de> Deserialize<'de> for Pool {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        PoolV15::deserialize(input).map(Self::from)
    }
}

impl Serialize for Pool {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        let Self { cluster, limits, ledgers, usage, trail, gateways, restore, former_terms, .. } = self;
        let Self { gaps, set_backs, advances, pauses, expiries, walks, estimates, credit_statements, .. } =
            self;
        let Self { erasures, histories, split_corrections, scheduled, .. } = self;
        let v13 = (cluster, limits, ledgers, usage, trail, gateways, restore, former_terms, gaps, set_backs);
        let v14 = (v13, &limits.books, advances, pauses, expiries, &ledgers.loss_scan, walks);
        (
            v14,
            &usage.estimated,
            estimates,
            credit_statements,
            erasures,
            histories,
            split_corrections,
            scheduled,
        )
            .serialize(output)
    }
}
